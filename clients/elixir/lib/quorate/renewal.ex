defmodule Quorate.Renewal do
  @moduledoc false
  # One renewal of up to 1,000 entries, in a task of `Quorate.Keeper`. That is one request, unless
  # the digest in an answer says that a lease does not hold what its entry believes.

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
  - `{:lost, winner, records}`: the name has ended for good.
  """
  def run(config, entries, keeper) do
    sent = Clock.now()
    {leased, unleased} = Enum.split_with(entries, & &1.lease)

    outcomes =
      for {entry, result} <- keep_alive(config, leased, keeper),
          outcome = judge(config, entry, result, sent),
          do: {entry, outcome}

    {doubts, outcomes} = Enum.split_with(outcomes, &(elem(&1, 1) in [:differs, :expired]))
    send(keeper, {:outcomes, outcomes})

    # Names come first. The next renewal goes on with the rest, which must not always be the same.
    answered = Clock.now()

    (doubts ++ Enum.map(unleased, &{&1, :expired}))
    |> Enum.shuffle()
    |> Enum.sort_by(fn {entry, _} -> not Entry.name?(entry) end)
    |> Stream.take_while(fn _ -> Clock.since(answered) < interval(config) end)
    |> Task.async_stream(
      fn {entry, doubt} ->
        outcome = check(config, entry, doubt, sent)
        if outcome, do: send(keeper, {:outcomes, [{entry, outcome}]})
      end,
      max_concurrency: 16,
      ordered: false,
      timeout: :infinity
    )
    |> Stream.run()
  end

  defp keep_alive(_, [], _), do: []

  defp keep_alive(config, entries, keeper) do
    body = %{leases: Enum.map(entries, & &1.lease)}

    case Client.call(config, "POST", "/leases/keepalive?", body, 2 * interval(config)) do
      {:ok, 200, %{"results" => results}} ->
        send(keeper, {:renewal, :ok})
        Enum.zip(entries, results)

      other ->
        {:error, {_, why}} = Client.failure(other)
        send(keeper, {:renewal, {:error, why}})
        []
    end
  end

  defp judge(_, entry, %{"status" => 200, "digest" => digest} = result, sent) do
    conflict(entry, result) || if(digest == entry.digest, do: {:renewed, sent}, else: :differs)
  end

  # `ap`: that server has not heard of the lease yet, or all servers were restarted.
  defp judge(config, entry, %{"retryable" => true}, sent) do
    if Clock.since(entry.renewed, sent) > config.ttl, do: expired(entry)
  end

  defp judge(_, entry, _, _), do: expired(entry)

  defp expired(entry), do: if(Entry.name?(entry), do: {:lost, nil, []}, else: :expired)

  defp conflict(entry, result) do
    records = Map.get(result, "lost", [])
    record = Enum.find(records, &(&1["loser"]["token"] == entry.token))
    if record, do: {:lost, Owner.parse(record["winner"]["owner"]), Enum.map(records, & &1["id"])}
  end

  defp check(config, entry, :expired, _sent), do: rejoin(config, %{entry | lease: nil})

  defp check(config, %{token: nil} = entry, :differs, sent),
    do: rejoin(config, %{entry | renewed: sent})

  defp check(config, entry, :differs, sent) do
    path = "/leases/#{Entry.encode(entry.lease)}/keepalive?"
    entry = %{entry | renewed: sent}

    case Client.call(config, "POST", path, %{tokens: [entry.token]}) do
      {:ok, 200, %{"digest" => digest} = result} ->
        cond do
          # The lease holds more than this entry, for instance a repeated write. Do not ask again.
          !result["ended"] and !result["unconfirmed"] -> {:changed, %{entry | digest: digest}}
          not Entry.name?(entry) -> rejoin(config, entry)
          result["ended"] -> conflict(entry, result) || {:lost, winner(config, entry), []}
          true -> register_again(config, entry)
        end

      _ ->
        nil
    end
  end

  defp winner(config, %{key: {:name, name}}) do
    case Entry.owner(%{config | timeout: min(div(config.ttl, 10), @winner_timeout)}, name) do
      {:ok, owner} -> owner
      {:error, _} -> nil
    end
  end

  defp register_again(config, entry) do
    case Entry.claim(config, entry) do
      {:ok, entry} -> {:changed, entry}
      {:taken, winner} -> {:lost, winner, []}
      {:error, _} -> nil
    end
  end

  # A twin is another process with the same member id. If each took the membership back from the
  # other, they would never stop. So the entry waits without a token until the member is absent.
  defp rejoin(config, entry) do
    with {:ok, false} <- Entry.twin?(config, entry),
         {:ok, entry} <- Entry.claim(config, entry) do
      {:changed, entry}
    else
      _ -> {:changed, Entry.with_token(entry, nil)}
    end
  end
end
