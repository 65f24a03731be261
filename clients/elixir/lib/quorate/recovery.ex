defmodule Quorate.Recovery do
  @moduledoc false
  # Registers entries again that the registry does not show: memberships, and names in `ap`. Those
  # without a lease get one, and then they come back together, in batches.
  #
  # A keeper runs one recovery at a time. Two would hand a name to each other's lease, and the
  # process would be stopped because its token has ended.

  alias Quorate.{Client, Entry, JSON, Owner}

  # Nobody renews a new lease before its batch is answered, so a batch must be quick.
  @batch_size 250
  # Half of what a server takes. The rest is for the tokens of a second round.
  @batch_bytes 512 * 1024

  @doc """
  Sends the keeper outcomes as `Quorate.Renewal.run/3` does, or `{:rejected, entry, why}`. Exits as
  soon as no server responds: some entries may have ended by the time one does.
  """
  def run(config, entries, keeper) do
    for entries <- entries |> Enum.sort_by(&(not Entry.name?(&1))) |> batches() do
      options = [max_concurrency: 16, timeout: :infinity]

      prepared =
        entries
        |> Task.async_stream(&{&1, prepare(config, &1)}, options)
        |> Enum.flat_map(fn {:ok, result} -> ready(result, keeper) end)

      {asked, leased} = Enum.unzip(prepared)
      outcomes = Enum.zip(asked, register(config, Enum.map(leased, &{&1, nil})))
      send(keeper, {:outcomes, outcomes})
      withdraw(config, for({entry, {:lost, _, _}} <- outcomes, do: entry))
    end
  end

  # A lost name may still live under a former lease, across a cut. After the heal that older grant
  # would win, and the new owner would be stopped too.
  defp withdraw(config, entries) do
    commands =
      for %{key: {:name, name}} = entry <- entries,
          {_, token} <- entry.former_grants,
          do: %{unregister: %{name: name, token: token}}

    for commands <- Enum.chunk_every(commands, @batch_size),
        do: Client.call(config, "POST", "/batch?", %{commands: commands})
  end

  defp batches(entries) do
    add = fn entry, {batch, count, bytes} ->
      size = byte_size(JSON.encode(command({entry, nil})))

      if count == @batch_size or (count > 0 and bytes + size > @batch_bytes),
        do: {:cont, batch, {[entry], 1, size}},
        else: {:cont, {[entry | batch], count + 1, bytes + size}}
    end

    Stream.chunk_while(entries, {[], 0, 0}, add, &{:cont, elem(&1, 0), nil})
  end

  # A twin is another process with the same member id. If each took the membership back from the
  # other, they would never stop. So the earlier joiner waits until the member is absent.
  defp prepare(config, entry) do
    with {:ok, false} <- Entry.twin?(config, entry), do: Entry.with_lease(config, entry)
  end

  defp ready({asked, {:ok, %Entry{} = entry}}, _), do: [{asked, entry}]
  defp ready({_, {:ok, _has_twin}}, _), do: []
  defp ready({_, {:error, {:unavailable, _}}}, _), do: exit({:shutdown, :unavailable})

  defp ready({asked, {:error, {:refused, why}}}, keeper) do
    send(keeper, {:outcomes, [{asked, {:rejected, asked, why}}]})
    []
  end

  # Takes entries, each with the token that it replaces or `nil`, and returns their outcomes.
  defp register(_, []), do: []

  defp register(config, claims) do
    outcomes = Enum.zip_with(claims, send_batch(config, claims), &judge/2)
    handovers = register(config, for({:hand_over, claim} <- outcomes, do: claim))

    {outcomes, []} =
      Enum.map_reduce(outcomes, handovers, fn
        {:hand_over, _}, [outcome | rest] -> {outcome, rest}
        outcome, rest -> {outcome, rest}
      end)

    outcomes
  end

  defp send_batch(config, claims) do
    case Client.call(config, "POST", "/batch?", %{commands: Enum.map(claims, &command/1)}) do
      {:ok, 200, %{"results" => results}} ->
        results

      # No server has checked a deferred join yet, and one invalid command fails the whole batch.
      {:ok, status, _} when status in [400, 403, 413, 422] and length(claims) > 1 ->
        {first, second} = Enum.split(claims, div(length(claims), 2))
        send_batch(config, first) ++ send_batch(config, second)

      {:ok, _, problem} ->
        Enum.map(claims, fn _ -> problem end)

      {:error, _} ->
        Enum.map(claims, fn _ -> :error end)
    end
  end

  defp command({%{key: {:member, group, member, _}} = entry, nil}),
    do: %{join: Map.merge(Entry.body(entry), %{group: group, member: member})}

  defp command({%{key: {:name, name}} = entry, token}),
    do: %{register: Map.merge(Entry.body(entry), %{name: name, token: token})}

  defp judge({entry, _}, %{"entry" => %{"token" => token}}),
    do: {:changed, Entry.with_token(entry, token)}

  # The name is under a former lease of this process, or of one in this BEAM that has died.
  defp judge({entry, replaced}, %{"code" => "name_taken", "current" => current}) do
    owner = Owner.parse(current["owner"])

    cond do
      owner not in [entry.pid, nil] -> {:lost, owner, []}
      replaced == nil -> {:hand_over, {entry, current["token"]}}
      true -> {:changed, entry}
    end
  end

  # The client has moved to a server that does not know the lease.
  defp judge({entry, _}, %{"code" => code}) when code in ~w(lease_unknown lease_expired),
    do: {:missing, Entry.without_lease(entry)}

  # No server has answered. The batch may have been applied, so the entry keeps its new lease.
  defp judge({entry, _}, :error), do: {:missing, entry}
  # The next renewal tries again.
  defp judge({entry, _}, problem), do: {:rejected, entry, Client.describe(problem)}
end
