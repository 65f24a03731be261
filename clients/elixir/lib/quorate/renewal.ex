defmodule Quorate.Renewal do
  @moduledoc false
  # One renewal of up to 1,000 entries, in a task of `Quorate.Renewer`. It takes one keep-alive
  # request, unless a digest in the response differs from the expected one. Renewals can overlap, so
  # they leave restoring entries to `Quorate.Repair`.

  alias Quorate.{Client, Clock, Entry, Renewer, Owner, Record}

  # This is short, because the losing process keeps running while the client looks up the winner.
  @winner_timeout 500

  @doc "Returns the longest time between two renewals, in ms."
  def interval(config), do: min(div(config.ttl, 4), 5_000)

  @doc """
  Renews the leases of the entries, and checks the entries that may have been deleted.

  Sends the renewer `{:renewal, :ok | {:error, why}}` and `{:outcomes, [{entry, outcome}]}`. An entry
  whose state could not be determined is omitted. An outcome is one of:

  - `{:renewed, sent}`: the lease still holds the entry.
  - `{:changed, entry}`: the entry has a new fencing token, digest or lease.
  - `{:rewritten, entry}`: the registry had another revision, so the metadata was written again.
  - `{:missing, entry}`: the entry has changed, and must be registered again.
  - `{:lost, winner, records}`: the name is permanently lost.
  """
  def run(config, entries, renewer) do
    # An unsure server may be partitioned, in which case the leases would expire at all other
    # servers. So renew at a better server if there is one, and only otherwise trust a report that a
    # lease is unknown.
    {from, unconfirmed} = keep_alive(config, entries, renewer)

    {_, unconfirmed} =
      if from && Client.move_to_better(config, from),
        do: keep_alive(config, entries, renewer),
        else: {from, unconfirmed}

    resolve(config, unconfirmed, renewer)
  end

  # Reports the renewed leases. Returns the responding server and the unconfirmed entries.
  defp keep_alive(config, entries, renewer) do
    sent = Clock.now()
    body = %{leases: Enum.map(entries, & &1.lease)}

    case Client.request(config, "POST", "/leases/keepalive?", body, 2 * interval(config)) do
      {:ok, 200, %{"results" => results}, from} ->
        send(renewer, {:renewal, :ok})
        {renewed, unconfirmed} = entries |> Enum.zip(results) |> Enum.split_with(&renewed?/1)
        send(renewer, {:outcomes, for({entry, _} <- renewed, do: renewed(entry, sent))})
        unconfirmed = unconfirmed ++ Enum.filter(renewed, &outdated?/1)
        {from, for({entry, result} <- unconfirmed, do: {entry, result, sent})}

      other ->
        {:error, {_, why}} = Client.failure(other)
        send(renewer, {:renewal, {:error, why}})
        {nil, []}
    end
  end

  # Copying entries is much of an idle client's work, so this has only what the renewer compares.
  defp renewed(%{key: key, pid: pid, lease: lease, token: token, meta: meta}, sent),
    do: {%{key: key, pid: pid, lease: lease, token: token, meta: meta}, {:renewed, sent}}

  defp renewed?({entry, %{"status" => 200, "digest" => digest} = result}),
    do: entry.token == nil or (digest == entry.digest and conflict(entry, result) == nil)

  defp renewed?(_), do: false

  # Servers send no `meta_digest` in `cp`.
  defp outdated?({entry, %{"meta_digest" => shown}}),
    do: entry.token != nil and shown != entry.meta_digest

  defp outdated?(_), do: false

  defp resolve(config, unconfirmed, renewer) do
    classified =
      for {entry, result, sent} <- unconfirmed, do: {entry, classify(config, entry, result, sent)}

    {differing, outcomes} = Enum.split_with(classified, &match?({_, {:differs, _, _}}, &1))
    if outcomes != [], do: send(renewer, {:outcomes, outcomes})

    # Check names first, and metadata last. Entries that do not fit into this interval are left to
    # the next renewal, and shuffling keeps them from being starved.
    responded = Clock.now()

    differing
    |> Enum.shuffle()
    |> Enum.sort_by(fn {entry, {:differs, result, _}} ->
      {renewed?({entry, result}), not Entry.guarded?(entry)}
    end)
    |> Stream.take_while(fn _ -> Clock.since(responded) < interval(config) end)
    |> Task.async_stream(
      fn {entry, {:differs, result, sent}} ->
        outcome =
          if renewed?({entry, result}),
            do: rewrite(config, entry, result["meta_digest"]),
            else: check(config, %{entry | renewed: sent})

        if outcome, do: send(renewer, {:outcomes, [{entry, outcome}]})
      end,
      max_concurrency: 16,
      ordered: false,
      timeout: :infinity
    )
    |> Stream.run()
  end

  defp classify(_, entry, %{"status" => 200} = result, sent),
    do: conflict(entry, result) || {:differs, result, sent}

  defp classify(config, entry, _lease_is_gone, _sent) do
    if config.mode == :cp and Entry.guarded?(entry),
      do: {:lost, nil, []},
      else: {:missing, Entry.without_lease(entry)}
  end

  defp conflict(entry, result) do
    records = Map.get(result, "lost", [])
    record = Enum.find(records, &(&1["loser"]["token"] == entry.token))
    if record, do: {:lost, Owner.parse(record["winner"]["owner"]), Enum.map(records, & &1["id"])}
  end

  defp check(config, entry) do
    path = "/leases/#{Entry.encode(entry.lease)}/keepalive?"

    case Client.call(config, "POST", path, %{tokens: [entry.token]}) do
      {:ok, 200, %{"digest" => digest} = result} ->
        cond do
          # The lease holds an extra grant, for example from a retried write. Remember the digest to
          # avoid repeating the check.
          !result["ended"] and !result["unconfirmed"] ->
            {:changed, %{entry | digest: digest}}

          result["ended"] && Entry.guarded?(entry) ->
            conflict(entry, result) || {:lost, winner(config, entry), []}

          true ->
            {:missing, Entry.without_token(entry)}
        end

      _ ->
        nil
    end
  end

  # If this write overtakes one of the application, the renewer still records the application's
  # revision, so the next renewal writes again. It cannot undo a release, which revokes the lease.
  defp rewrite(config, entry, shown) do
    with {:ok, false} <- Entry.twin?(config, entry),
         true <- last_write?(config, entry),
         {:written, json} <- Record.put_meta(config, entry) do
      new = Entry.written(entry, json)

      # If nothing was outdated, the digests differ because the lease holds an extra grant.
      if new.revision == entry.revision and new.digest != entry.digest,
        do: {:rewritten, %{entry | meta_digest: shown}},
        else: {:rewritten, new}
    else
      _ -> nil
    end
  end

  # The other revision may come from a write of the application during this renewal.
  defp last_write?(config, %{revision: revision, token: token, meta: meta} = entry) do
    case Renewer.find(config.name, entry.key) do
      %{revision: ^revision, token: ^token, meta: ^meta, writing_since: since} ->
        since == nil or Clock.since(since) > config.timeout

      _ ->
        false
    end
  end

  defp winner(_config, %{key: {:member, _, _, _}}), do: nil

  defp winner(config, %{key: {:name, name}}) do
    case Entry.owner(%{config | timeout: min(div(config.ttl, 10), @winner_timeout)}, name) do
      {:ok, owner} -> owner
      {:error, _} -> nil
    end
  end
end
