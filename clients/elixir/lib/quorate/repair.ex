defmodule Quorate.Repair do
  @moduledoc false
  # Restores entries that are missing from the registry: memberships in both modes, and names in
  # `ap` (protocol H2, H4). This runs in a task of `Quorate.Renewer`, and takes a batch at a time:
  #
  # 1. Each entry gets a lease if it needs one.
  # 2. One request registers all entries of the batch.
  # 3. A name may be taken by a former lease of its own process, or by a dead local process. A
  #    second request *takes over* those names, by naming the fencing token that it replaces.
  #
  # In `cp`, each member gets a request of its own, because a request carries the epoch of only one
  # lease; see `Quorate.Epoch`.
  #
  # A *claim* is `{entry, replaced}`, with that fencing token, or with `nil` in the first request.

  alias Quorate.{Client, Entry, JSON, Owner, Renewer, Response}

  # New leases are not renewed until their batch completes, so batches must be small.
  @batch_size 250
  # Half of the server's limit, which leaves room for the fencing tokens of the second request.
  @batch_bytes 512 * 1024
  @empty_batch %{entries: [], count: 0, bytes: 0}
  @concurrency 16
  @concurrently [max_concurrency: @concurrency, timeout: :infinity]

  @doc """
  Sends the renewer `{:outcomes, [{entry, outcome}]}`; see `t:Quorate.Outcome.t/0`. Exits if no
  server responds, because the list of entries may be outdated when the outage ends.
  """
  def run(%{mode: :cp} = config, entries, renewer) do
    for batch <- Enum.chunk_every(entries, @concurrency) do
      prepared = prepare_all(config, batch, renewer)

      # If the application joins again from now on, it uses the same lease, and fences this repair.
      leases = for {original, leased} <- prepared, do: {original, {:changed, leased}}
      send(renewer, {:outcomes, leases})

      results = Task.async_stream(prepared, &rejoin(config, elem(&1, 1)), @concurrently)
      send(renewer, {:outcomes, Enum.map(results, fn {:ok, outcome} -> outcome end)})
    end
  end

  def run(%{mode: :ap} = config, entries, renewer) do
    {names, memberships} = Enum.split_with(entries, &Entry.name?/1)

    for batch <- batches(names ++ memberships) do
      {originals, leased} = config |> prepare_all(batch, renewer) |> Enum.unzip()
      claims = for entry <- leased, do: {entry, nil}
      outcomes = Enum.zip(originals, register(config, claims))
      send(renewer, {:outcomes, outcomes})

      lost = for {entry, {:lost, _winner, _records}} <- outcomes, do: entry
      withdraw(config, lost)
    end
  end

  defp rejoin(config, entry) do
    claim = {entry, nil}
    [result] = send_batch(config, [claim], wanted?: fn -> Renewer.last_write?(config, entry) end)
    {entry, classify(claim, result)}
  end

  defp batches(entries),
    do: Stream.chunk_while(entries, @empty_batch, &fill_batch/2, &{:cont, &1.entries, nil})

  defp fill_batch(entry, batch) do
    size = byte_size(JSON.encode(command({entry, nil})))

    if batch.count == @batch_size or (batch.count > 0 and batch.bytes + size > @batch_bytes),
      do: {:cont, batch.entries, add(@empty_batch, entry, size)},
      else: {:cont, add(batch, entry, size)}
  end

  defp add(batch, entry, size),
    do: %{entries: [entry | batch.entries], count: batch.count + 1, bytes: batch.bytes + size}

  # Returns `{original, entry with a lease}` for each entry that can be registered now.
  defp prepare_all(config, entries, renewer) do
    entries
    |> Task.async_stream(&{&1, prepare(config, &1)}, @concurrently)
    |> Enum.flat_map(fn {:ok, {original, result}} ->
      case result do
        {:ok, leased} ->
          [{original, leased}]

        :yields_to_twin ->
          []

        {:error, {:refused, why}} ->
          send(renewer, {:outcomes, [{original, {:rejected, original, why}}]})
          []

        {:error, {:unavailable, _why}} ->
          exit({:shutdown, :unavailable})
      end
    end)
  end

  # A twin is another process with the same member id. Twins must not keep taking the membership
  # from each other, so the one that joined earlier waits until the member is absent.
  defp prepare(config, entry) do
    case Entry.twin?(config, entry) do
      {:ok, false} -> Entry.with_lease(config, entry)
      {:ok, true} -> :yields_to_twin
      {:error, _} = error -> error
    end
  end

  # Returns the outcome of each claim, in order.
  defp register(_config, []), do: []

  defp register(config, claims) do
    results = Enum.zip_with(claims, send_batch(config, claims), &classify/2)
    takeovers = for {:take_over, claim} <- results, do: claim
    fill_in(results, register(config, takeovers))
  end

  # Replaces each `:take_over` with the outcome of that takeover.
  defp fill_in([], []), do: []
  defp fill_in([{:take_over, _} | rest], [outcome | later]), do: [outcome | fill_in(rest, later)]
  defp fill_in([outcome | rest], later), do: [outcome | fill_in(rest, later)]

  # Returns the server's result for each claim, `:no_response` or `:superseded`.
  defp send_batch(config, claims, options \\ []) do
    body = %{commands: Enum.map(claims, &command/1)}
    epochs = for {entry, _replaced} <- claims, do: entry.epoch

    case Client.call(config, "POST", "/batch?", body, [epochs: epochs] ++ options) do
      {:ok, 200, %{"results" => results}} ->
        results

      # No server has checked a deferred join yet, and one invalid command fails the whole batch.
      {:ok, status, _problem} when status in [400, 403, 413, 422] and length(claims) > 1 ->
        {first, second} = Enum.split(claims, div(length(claims), 2))
        send_batch(config, first) ++ send_batch(config, second)

      {:ok, _status, problem} ->
        List.duplicate(problem, length(claims))

      {:error, :superseded} ->
        List.duplicate(:superseded, length(claims))

      {:error, _why} ->
        List.duplicate(:no_response, length(claims))
    end
  end

  defp command({%{key: {:member, group, member, _pid}} = entry, nil}),
    do: %{join: Map.merge(Entry.body(entry), %{group: group, member: member})}

  defp command({%{key: {:name, name}} = entry, replaced}),
    do: %{register: Map.merge(Entry.body(entry), %{name: name, token: replaced})}

  defp classify({entry, replaced}, result) do
    case result do
      %{"entry" => json} ->
        {:changed, Entry.written(entry, json)}

      %{"code" => "name_taken", "current" => current} ->
        classify_taken(entry, replaced, current)

      # The client has failed over to a server that does not know the lease.
      %{"code" => code} when code in ~w(lease_unknown lease_expired) ->
        {:missing, Entry.without_lease(entry)}

      # The batch may have been applied, so the entry keeps its new lease.
      :no_response ->
        {:missing, entry}

      # The entry stays missing if the application's write fails, until the next renewal.
      :superseded ->
        {:changed, entry}

      problem ->
        {:rejected, entry, Response.describe(problem)}
    end
  end

  defp classify_taken(entry, replaced, current) do
    # The owner is `nil` if it is a dead local process.
    owner = Owner.parse(current["owner"])

    cond do
      owner not in [entry.pid, nil] -> {:lost, owner, []}
      replaced == nil -> {:take_over, {entry, current["token"]}}
      # The takeover has failed too. The entry stays missing, so the next renewal tries again.
      true -> {:changed, entry}
    end
  end

  # A lost name may still exist under a former lease on the other side of a partition. When the
  # partition heals, that older grant would win, and the new owner would be stopped too.
  defp withdraw(config, entries) do
    commands =
      for %{key: {:name, name}} = entry <- entries,
          {_lease, token} <- entry.former_grants,
          do: %{unregister: %{name: name, token: token}}

    for commands <- Enum.chunk_every(commands, @batch_size),
        do: Client.call(config, "POST", "/batch?", %{commands: commands})
  end
end
