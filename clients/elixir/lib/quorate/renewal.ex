defmodule Quorate.Renewal do
  @moduledoc false
  # One renewal of up to 1,000 entries, in a task of `Quorate.Keeper`. That is one request, unless
  # the digest in an answer says that a lease does not hold what its entry believes. Renewals
  # overlap, so they register nothing: `Quorate.Recovery` does that.

  alias Quorate.{Client, Clock, Entry, Owner}

  # The loser is still working while this client asks who has won.
  @winner_timeout 500

  @doc "Returns the longest time between two renewals, in ms."
  def interval(config), do: min(div(config.ttl, 4), 5_000)

  @doc """
  Renews the leases of the entries, and checks those that may have ended.

  The keeper gets `{:renewal, :ok | {:error, why}}`, and `{:outcomes, [{entry, outcome}]}`. Without
  an outcome nothing is known about an entry. An outcome is one of:

  - `{:renewed, sent}`: the lease holds what the entry believes.
  - `{:changed, entry}`: the entry has another token, digest or lease now.
  - `{:missing, entry}`: the same, and the entry has to be registered again.
  - `{:lost, winner, records}`: the name has ended for good.
  """
  def run(config, entries, keeper) do
    # An unsure server may be cut off. Then the leases end at all the others, and its word that a
    # lease is unknown counts only if no server is better.
    {from, doubts} = keep_alive(config, entries, keeper)

    {_, doubts} =
      if from && Client.move_to_better(config, from),
        do: keep_alive(config, entries, keeper),
        else: {from, doubts}

    resolve(config, doubts, keeper)
  end

  # Reports the leases that are renewed. Returns who has answered, and the other entries.
  defp keep_alive(config, entries, keeper) do
    sent = Clock.now()
    body = %{leases: Enum.map(entries, & &1.lease)}

    case Client.request(config, "POST", "/leases/keepalive?", body, 2 * interval(config)) do
      {:ok, 200, %{"results" => results}, from} ->
        send(keeper, {:renewal, :ok})
        {renewed, doubts} = entries |> Enum.zip(results) |> Enum.split_with(&renewed?/1)
        send(keeper, {:outcomes, for({entry, _} <- renewed, do: {entry, {:renewed, sent}})})
        doubts = for {entry, result} <- doubts, do: {entry, result, sent}
        {from, doubts}

      other ->
        {:error, {_, why}} = Client.failure(other)
        send(keeper, {:renewal, {:error, why}})
        {nil, []}
    end
  end

  defp renewed?({entry, %{"status" => 200, "digest" => digest} = result}),
    do: entry.token == nil or (digest == entry.digest and conflict(entry, result) == nil)

  defp renewed?(_), do: false

  defp resolve(config, doubts, keeper) do
    judged = for {entry, result, sent} <- doubts, do: {entry, judge(config, entry, result, sent)}
    {differing, outcomes} = Enum.split_with(judged, &match?({_, {:differs, _}}, &1))
    if outcomes != [], do: send(keeper, {:outcomes, outcomes})

    # Names come first. The next renewal goes on with the rest, which must not always be the same.
    answered = Clock.now()

    differing
    |> Enum.shuffle()
    |> Enum.sort_by(fn {entry, _} -> not Entry.guarded?(entry) end)
    |> Stream.take_while(fn _ -> Clock.since(answered) < interval(config) end)
    |> Task.async_stream(
      fn {entry, {:differs, sent}} ->
        outcome = check(config, %{entry | renewed: sent})
        if outcome, do: send(keeper, {:outcomes, [{entry, outcome}]})
      end,
      max_concurrency: 16,
      ordered: false,
      timeout: :infinity
    )
    |> Stream.run()
  end

  defp judge(_, entry, %{"status" => 200} = result, sent),
    do: conflict(entry, result) || {:differs, sent}

  defp judge(config, entry, _lease_is_gone, _sent) do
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
          # The lease holds more than this entry, for instance a repeated write. Do not ask again.
          !result["ended"] and !result["unconfirmed"] ->
            {:changed, %{entry | digest: digest}}

          result["ended"] && Entry.guarded?(entry) ->
            conflict(entry, result) || {:lost, winner(config, entry), []}

          true ->
            {:missing, Entry.with_token(entry, nil)}
        end

      _ ->
        nil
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
