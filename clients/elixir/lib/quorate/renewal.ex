defmodule Quorate.Renewal do
  @moduledoc false
  # One renewal of up to 1,000 entries, in a task of `Quorate.Renewer`. Normally it takes a single
  # keep-alive request.
  #
  # An entry can disappear while its lease is alive, so the response has up to two digests for each
  # lease, which the client compares with those that it expects:
  #
  # - If the digest of the fencing tokens differs, the entry is *unconfirmed*. A second request asks
  #   what has happened to its fencing token (protocol H1).
  # - If the digest of the revisions differs, the entry is *outdated*, and its metadata is written
  #   again (`ap`, protocol H11).
  #
  # Renewals can overlap, so they leave restoring entries to `Quorate.Repair`.

  alias Quorate.{Client, Clock, Entry, Owner, Record, Renewer, Search}

  # An entry that needs attention after a keep-alive. `result` is the part of the response for its
  # lease, and `sent` is the instant at which the keep-alive was sent.
  defmodule Doubt do
    @moduledoc false
    @type t :: %__MODULE__{
            kind: :unconfirmed | :outdated,
            entry: Entry.t(),
            result: map,
            sent: Clock.instant()
          }
    @enforce_keys [:kind, :entry, :result, :sent]
    defstruct @enforce_keys
  end

  @interval_max 5_000
  # This is short, because the losing process keeps running while the client looks up the winner.
  @winner_timeout 500
  @concurrently [max_concurrency: 16, ordered: false, timeout: :infinity]

  @doc "Returns the longest time between two renewals, in ms."
  def interval(config), do: min(div(config.ttl, 4), @interval_max)

  @doc """
  Renews the leases of the entries, and checks the entries that may have been deleted.

  Sends the renewer `{:renewal, :ok | {:error, why}}` and `{:outcomes, [{entry, outcome}]}`; see
  `t:Quorate.Outcome.t/0`. An entry whose state could not be determined is omitted.
  """
  def run(config, entries, renewer) do
    with {:ok, origin, doubts} <- keep_alive(config, entries, renewer) do
      # An unsure server may be partitioned, in which case the leases would expire at all other
      # servers. So renew at a better server if there is one, and only otherwise trust a report that
      # a lease is unknown.
      if Search.move_to_better(config, origin) do
        with {:ok, _origin, doubts} <- keep_alive(config, entries, renewer),
             do: resolve(config, doubts, renewer)
      else
        resolve(config, doubts, renewer)
      end
    end
  end

  # Sends one keep-alive for all leases, and reports the entries that it confirms.
  defp keep_alive(config, entries, renewer) do
    sent = Clock.now()
    body = %{leases: Enum.map(entries, & &1.lease)}
    timeout = 2 * interval(config)

    case Client.request(config, "POST", "/leases/keepalive?", body, timeout: timeout) do
      {:ok, 200, %{"results" => results}, origin} ->
        send(renewer, {:renewal, :ok})
        results = Enum.zip(entries, results)

        {confirmed, unconfirmed} = Enum.split_with(results, &confirmed?/1)
        outcomes = for {entry, _result} <- confirmed, do: {summary(entry), {:renewed, sent}}
        send(renewer, {:outcomes, outcomes})

        outdated = Enum.filter(confirmed, &outdated?/1)

        {:ok, origin,
         doubts(:unconfirmed, unconfirmed, sent) ++ doubts(:outdated, outdated, sent)}

      other ->
        {:error, {_kind, why}} = Client.failure(other)
        send(renewer, {:renewal, {:error, why}})
        :error
    end
  end

  # An entry without a fencing token is waiting for a repair, so only its lease has to be alive.
  defp confirmed?({entry, %{"status" => 200, "digest" => digest} = result}),
    do: entry.token == nil or (digest == entry.digest and lost_conflict(entry, result) == nil)

  defp confirmed?(_lease_is_gone), do: false

  # Servers send no `meta_digest` in `cp`.
  defp outdated?({entry, %{"meta_digest" => shown}}),
    do: entry.token != nil and shown != entry.meta_digest

  defp outdated?(_cp), do: false

  # Copying entries is much of an idle client's work, so this has only what the renewer compares.
  defp summary(%Entry{key: key, pid: pid, lease: lease, token: token, meta: meta}),
    do: %{key: key, pid: pid, lease: lease, token: token, meta: meta}

  defp doubts(kind, results, sent) do
    for {entry, result} <- results,
        do: %Doubt{kind: kind, entry: entry, result: result, sent: sent}
  end

  ## Resolving doubts

  defp resolve(config, doubts, renewer) do
    # Report the outcomes that need no further request first.
    classified = for doubt <- doubts, do: {doubt, evident_outcome(config, doubt)}
    outcomes = for {doubt, outcome} <- classified, outcome != nil, do: {doubt.entry, outcome}
    if outcomes != [], do: send(renewer, {:outcomes, outcomes})

    # Doubts that do not fit into this interval are left to the next renewal, and shuffling keeps
    # them from being starved.
    open = for {doubt, nil} <- classified, do: doubt
    started = Clock.now()

    open
    |> Enum.shuffle()
    |> Enum.sort_by(&rank/1)
    |> Stream.take_while(fn _doubt -> Clock.since(started) < interval(config) end)
    |> Task.async_stream(&investigate(config, &1, renewer), @concurrently)
    |> Stream.run()
  end

  # Metadata comes last. Within each kind, the entries whose loss stops a process come first.
  defp rank(doubt), do: {doubt.kind == :outdated, not Entry.guarded?(doubt.entry)}

  defp evident_outcome(config, %Doubt{entry: entry, result: result}) do
    cond do
      match?(%{"status" => 200}, result) -> lost_conflict(entry, result)
      result["yielded"] && (Entry.guarded?(entry) or Entry.place?(entry)) -> :yielded
      Entry.lost_with_lease?(config, entry) -> {:lost, nil, []}
      true -> {:missing, Entry.without_lease(entry)}
    end
  end

  # Returns the outcome `:lost` if a conflict record names the entry as its loser, or else `nil`.
  defp lost_conflict(entry, result) do
    records = Map.get(result, "lost", [])
    record = Enum.find(records, &(&1["loser"]["token"] == entry.token))
    if record, do: {:lost, Owner.parse(record["winner"]["owner"]), Enum.map(records, & &1["id"])}
  end

  defp investigate(config, %Doubt{entry: entry} = doubt, renewer) do
    outcome =
      case doubt.kind do
        :unconfirmed -> check_token(config, %{entry | renewed: doubt.sent})
        :outdated -> rewrite(config, entry, doubt.result["meta_digest"])
      end

    if outcome, do: send(renewer, {:outcomes, [{entry, outcome}]})
  end

  defp check_token(config, entry) do
    path = "/leases/#{Entry.encode(entry.lease)}/keepalive?"

    case Client.call(config, "POST", path, %{tokens: Entry.tokens(entry)}) do
      {:ok, 200, %{"digest" => digest} = result} ->
        cond do
          # Registering a deleted name again could undo an operator's work (protocol H2).
          result["ended"] && Entry.guarded?(entry) ->
            lost_conflict(entry, result) || {:lost, winner(config, entry), []}

          result["ended"] || result["unconfirmed"] ->
            {:missing, Entry.without_token(entry)}

          # The lease holds an extra *grant*, a second registration with its own fencing token, for
          # example from a retried write. Remember the digest to avoid repeating the check.
          true ->
            {:changed, %{entry | digest: digest}}
        end

      _failure ->
        nil
    end
  end

  defp winner(_config, %{key: {:member, _group, _member, _pid}}), do: nil

  defp winner(config, %{key: {:name, name}}) do
    case Entry.owner(%{config | timeout: min(div(config.ttl, 10), @winner_timeout)}, name) do
      {:ok, owner, _origin} -> owner
      {:error, _} -> nil
    end
  end

  # If this write overtakes one of the application, the renewer still records the application's
  # revision, so the next renewal writes again. It cannot undo a release, which revokes the lease.
  defp rewrite(config, entry, shown_digest) do
    # The other revision may come from a write of the application during this renewal.
    wanted? = fn -> Renewer.last_write?(config, entry) end

    with {:ok, false} <- Entry.twin?(config, entry),
         {:written, json} <- Record.put_meta(config, entry, wanted?: wanted?) do
      new = Entry.written(entry, json)

      # If nothing was outdated, the digests differ because the lease holds an extra grant.
      if new.revision == entry.revision and new.digest != entry.digest,
        do: {:rewritten, %{entry | meta_digest: shown_digest}},
        else: {:rewritten, new}
    else
      _ -> nil
    end
  end
end
