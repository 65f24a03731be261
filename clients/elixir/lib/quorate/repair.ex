defmodule Quorate.Repair do
  @moduledoc false
  # Restores entries that are missing from the registry: memberships in both modes, and names in
  # `ap`. Creates a lease for each entry that needs one, and then registers the entries in batches.
  #
  # A renewer runs one recovery at a time. Concurrent recoveries would take a name from each other's
  # leases, which would invalidate its fencing token and stop the process.

  alias Quorate.{Client, Entry, JSON, Owner}

  # New leases are not renewed until their batch completes, so batches must be small.
  @batch_size 250
  # Half of the server's limit, which leaves room for the fencing tokens of a second round.
  @batch_bytes 512 * 1024

  @doc """
  Sends the renewer the same outcomes as `Quorate.Renewal.run/3`, or `{:rejected, entry, why}`. Exits
  if no server responds, because the list of entries may be outdated when the outage ends.
  """
  def run(config, entries, renewer) do
    for entries <- entries |> Enum.sort_by(&(not Entry.name?(&1))) |> batches() do
      options = [max_concurrency: 16, timeout: :infinity]

      prepared =
        entries
        |> Task.async_stream(&{&1, prepare(config, &1)}, options)
        |> Enum.flat_map(fn {:ok, result} -> ready(result, renewer) end)

      {original, leased} = Enum.unzip(prepared)
      outcomes = Enum.zip(original, register(config, Enum.map(leased, &{&1, nil})))
      send(renewer, {:outcomes, outcomes})
      withdraw(config, for({entry, {:lost, _, _}} <- outcomes, do: entry))
    end
  end

  # A lost name may still exist under a former lease on the other side of a partition. When the
  # partition heals, that older grant would win, and the new owner would be stopped too.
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

  # A twin is another process with the same member id. Twins must not keep taking the membership
  # from each other, so the one that joined earlier waits until the member is absent.
  defp prepare(config, entry) do
    with {:ok, false} <- Entry.twin?(config, entry), do: Entry.with_lease(config, entry)
  end

  defp ready({original, {:ok, %Entry{} = entry}}, _), do: [{original, entry}]
  defp ready({_, {:ok, _has_twin}}, _), do: []
  defp ready({_, {:error, {:unavailable, _}}}, _), do: exit({:shutdown, :unavailable})

  defp ready({original, {:error, {:refused, why}}}, renewer) do
    send(renewer, {:outcomes, [{original, {:rejected, original, why}}]})
    []
  end

  # Takes entries, each with the token that it replaces or `nil`, and returns their outcomes.
  defp register(_, []), do: []

  defp register(config, claims) do
    outcomes = Enum.zip_with(claims, send_batch(config, claims), &classify/2)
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

  defp classify({entry, _}, %{"entry" => json}), do: {:changed, Entry.written(entry, json)}

  # Take the name over if it belongs to a former lease of this process, or to a dead local process.
  defp classify({entry, replaced}, %{"code" => "name_taken", "current" => current}) do
    owner = Owner.parse(current["owner"])

    cond do
      owner not in [entry.pid, nil] -> {:lost, owner, []}
      replaced == nil -> {:hand_over, {entry, current["token"]}}
      true -> {:changed, entry}
    end
  end

  # The client has failed over to a server that does not know the lease.
  defp classify({entry, _}, %{"code" => code}) when code in ~w(lease_unknown lease_expired),
    do: {:missing, Entry.without_lease(entry)}

  # No server responded. The batch may have been applied, so the entry keeps its new lease.
  defp classify({entry, _}, :error), do: {:missing, entry}
  # The next renewal tries again.
  defp classify({entry, _}, problem), do: {:rejected, entry, Client.describe(problem)}
end
