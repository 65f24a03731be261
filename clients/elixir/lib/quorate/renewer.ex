defmodule Quorate.Renewer do
  @moduledoc false
  # Tracks a client's entries. It renews their leases, restores missing entries, and releases
  # entries when their processes exit. Requests run in tasks, so that a slow server never blocks the
  # renewer. Each name has a `Quorate.Guard`, which stops its process when the name is lost.

  use GenServer, shutdown: 10_000
  alias Quorate.{Client, Clock, Entry, Feeds, Guard, Limiter, Log, Repair, Release, Renewal}
  alias Quorate.Slots

  # The fields of an entry that describe its last acknowledged write.
  @written [:token, :digest, :revision, :meta_digest]

  def start_link(options) do
    options = Client.hide_secrets(options)
    GenServer.start_link(__MODULE__, options, name: Keyword.get(options, :name, Quorate))
  end

  @doc """
  Starts keeping an entry alive. Returns `:ok`, `{:taken, pid}` if another local process has the
  name, or an error if the registration took so long that its lease may be about to expire.
  """
  def keep(client, entry), do: GenServer.call(client, {:keep, entry})

  @doc "Keeps a membership that no server has confirmed, and joins in the background."
  def defer(client, entry), do: GenServer.call(client, {:defer, entry})

  @doc "Returns whether a deferred join is still waiting for a server."
  def deferring?(client), do: GenServer.call(client, :deferring?)

  @doc "Records written metadata. Returns `:stale` if the fencing token has changed since."
  def set_meta(client, entry, json), do: GenServer.call(client, {:set_meta, entry, json})

  @doc "Like `find/2`, but keeps renewals from undoing the write that the caller is about to send."
  def begin_write(client, key), do: GenServer.call(client, {:begin_write, key})

  @doc "Releases entries in the background, and keeps trying until a server responds."
  def release_later(client, entries), do: GenServer.cast(client, {:release, entries})

  @doc "Returns the entry with this key, or `nil`."
  def find(client, key), do: GenServer.call(client, {:find, key})

  @doc "Waits until the guard has stopped the workers, if the process with this name has died."
  def await_workers(client, key) do
    entry = find(client, key)
    if entry && not Process.alive?(entry.pid), do: await_end(entry.guard)
  end

  @doc """
  Stops tracking the entry with this key, and returns the entries for the caller to release. If the
  key's process is not a member, this applies to all processes that use the key's member id.
  """
  def forget(client, key), do: GenServer.call(client, {:forget, key})

  @doc "Implements `Quorate.request_slot/2`."
  def request_slot(client, name, count), do: GenServer.call(client, {:request_slot, name, count})

  @doc "Implements `Quorate.release_slot/1`."
  def release_slot({client, _, _} = slot), do: GenServer.cast(client, {:release_slot, slot})

  @doc "Returns whether an entry has a fencing token and a lease that was renewed in time."
  def valid?(config, entry), do: entry.token != nil and Guard.remaining(config, entry.renewed) > 0

  # Only a guarded entry in `cp` is lost with its lease. Other entries get a new lease.
  defp kept?(config, entry) do
    if config.mode == :cp and Entry.guarded?(entry),
      do: valid?(config, entry),
      else: not entry.lost
  end

  @impl true
  def init(options) do
    Process.flag(:trap_exit, true)
    # On a busy node, each step of a renewal would otherwise wait behind all runnable processes.
    Process.flag(:priority, :high)
    # Loading this can take seconds. Inside the first registrations, it would look like an outage.
    Code.ensure_loaded!(:crypto)
    {:ok, limiter} = Limiter.start_link()
    {:ok, feeds} = Feeds.start_link()
    config = Client.publish(options, %{limiter: limiter, feeds: feeds})
    send(self(), :renew)
    # `monitors`: the key of each entry's monitor. `releaser`: the releasing task and its entries.
    # `released`: entries for the next releaser. `failing`: the last renewal has failed.
    state = %{
      config: config,
      entries: %{},
      monitors: %{},
      releaser: nil,
      released: [],
      slots: %{}
    }

    # `recovery`: the task that registers entries again. `missing`: keys for the next recovery.
    recovery = %{failing: false, deferring: false, recovery: nil, missing: MapSet.new()}
    {:ok, Map.merge(state, recovery)}
  end

  @impl true
  def handle_call({:keep, %{key: key, pid: pid} = entry}, _from, state) do
    known = state.entries[key]

    cond do
      not kept?(state.config, entry) ->
        why = "the registration took most of the :ttl of #{state.config.ttl} ms; set a longer one"
        {:reply, {:error, {:unavailable, why}}, release(state, entry)}

      known == nil ->
        {:reply, :ok, add(state, entry)}

      known.lease == entry.lease ->
        {:reply, :ok, put(state, %{entry | monitor: known.monitor})}

      known.pid != pid and Process.alive?(known.pid) ->
        {:reply, {:taken, known.pid}, release(state, entry)}

      true ->
        {:reply, :ok, state |> drop(Entry.except(known, entry)) |> add(entry)}
    end
  end

  def handle_call({:defer, %{key: key} = entry}, _from, state) do
    state = if state.entries[key], do: state, else: add(state, %{entry | renewed: Clock.now()})
    entry = %{Entry.without_token(state.entries[key]) | meta: entry.meta, deferred: true}
    {:reply, :ok, %{state | deferring: true} |> mark_missing(entry) |> start_recovery()}
  end

  def handle_call(:deferring?, _from, state),
    do: {:reply, state.deferring and state.recovery != nil, state}

  def handle_call({:set_meta, %{token: token} = entry, json}, _from, state) do
    case state.entries[entry.key] do
      %{token: ^token} = known ->
        {:reply, :ok, put(state, Entry.written(%{known | meta: entry.meta}, json))}

      _ ->
        {:reply, :stale, state}
    end
  end

  def handle_call({:begin_write, key}, _from, state) do
    case state.entries[key] do
      nil -> {:reply, nil, state}
      entry -> {:reply, entry, put(state, %{entry | writing_since: Clock.now()})}
    end
  end

  def handle_call({:find, key}, _from, state), do: {:reply, state.entries[key], state}

  def handle_call({:forget, key}, _from, state) do
    entries =
      case {state.entries[key], key} do
        {nil, {:member, group, member, _}} ->
          for {{:member, ^group, ^member, _}, entry} <- state.entries, do: entry

        {entry, _} ->
          List.wrap(entry)
      end

    {:reply, entries, Enum.reduce(entries, state, &remove(&2, &1))}
  end

  def handle_call({:request_slot, name, count}, {pid, _}, state) do
    slot = {state.config.name, name, System.unique_integer([:monotonic])}
    {status, slots} = Slots.request(state.slots, slot, count, pid)
    {:reply, {status, slot}, %{state | slots: slots}}
  end

  @impl true
  def handle_cast({:release_slot, slot}, state),
    do: {:noreply, %{state | slots: Slots.release(state.slots, slot)}}

  def handle_cast({:release, entries}, state),
    do: {:noreply, start_releaser(%{state | released: entries ++ state.released})}

  # Renewals may overlap, so that one that hangs does not delay the next.
  @impl true
  def handle_info(:renew, %{config: config} = state) do
    pause = round(Renewal.interval(config) * (0.8 + 0.2 * :rand.uniform()))
    Process.send_after(self(), :renew, pause)
    kept = for {_, entry} <- state.entries, kept?(config, entry), do: expire(config, entry)

    for entries <- kept |> Enum.filter(& &1.lease) |> Enum.chunk_every(1_000),
        do: Process.spawn(Renewal, :run, [config, entries, self()], [:link, priority: :high])

    missing = Enum.filter(kept, &(&1.token == nil))
    {:noreply, missing |> Enum.reduce(state, &mark_missing(&2, &1)) |> start_recovery()}
  end

  def handle_info({:renewal, result}, state) do
    case {result, state.failing} do
      {{:error, why}, false} -> Log.write(:warning, fn -> "cannot renew leases: #{why}" end)
      {:ok, true} -> Log.write(:info, fn -> "lease renewal has recovered" end)
      _ -> nil
    end

    {:noreply, %{state | failing: result != :ok}}
  end

  def handle_info({:outcomes, outcomes}, state) do
    state = %{state | deferring: false}
    {:noreply, outcomes |> Enum.reduce(state, &apply_outcome/2) |> start_recovery()}
  end

  # A recovery that reached no server has already waited, so the next one can start immediately.
  def handle_info({:EXIT, pid, reason}, %{recovery: {pid, keys}} = state) do
    again = if reason == {:shutdown, :unavailable}, do: keys, else: MapSet.new()
    missing = MapSet.union(state.missing, again)
    {:noreply, start_recovery(%{state | recovery: nil, missing: missing})}
  end

  def handle_info({:EXIT, pid, _}, %{releaser: {pid, _}} = state) do
    {:noreply, start_releaser(%{state | releaser: nil})}
  end

  def handle_info({:EXIT, pid, reason}, %{config: config} = state)
      when pid in [config.limiter, config.feeds],
      do: {:stop, reason, state}

  def handle_info({:EXIT, _renewal, _}, state), do: {:noreply, state}

  def handle_info({{:slot_down, slot}, _, _, _, _}, state),
    do: handle_cast({:release_slot, slot}, state)

  def handle_info({:DOWN, monitor, :process, _, _}, state)
      when is_map_key(state.monitors, monitor) do
    entry = state.entries[state.monitors[monitor]]
    # The process is dead already, unless somebody has killed its guard.
    Process.exit(entry.pid, :kill)
    {:noreply, drop(state, entry)}
  end

  def handle_info(message, state) do
    Log.unexpected(state.config.name, message)
    {:noreply, state}
  end

  @impl true
  def terminate(_reason, %{config: config} = state) do
    # Leases are no longer renewed, so stop the named processes, and then release their names.
    with {pid, _} <- state.recovery, do: Process.exit(pid, :kill)
    guards = for {_, %{guard: guard}} <- state.entries, guard, do: guard
    Enum.each(guards, &Guard.stop(&1, nil, "its client has stopped"))
    Enum.each(guards, &await_end/1)
    Release.run(config, stop_releaser(state) ++ Map.values(state.entries), wait_for: :all)
  end

  # Returns the entries that may not have been released yet.
  defp stop_releaser(%{releaser: nil} = state), do: state.released

  defp stop_releaser(%{releaser: {pid, entries}} = state) do
    Process.exit(pid, :kill)
    state.released ++ entries
  end

  defp await_end(pid) do
    monitor = Process.monitor(pid)
    receive do: ({:DOWN, ^monitor, _, _, _} -> :ok)
  end

  # In `ap`, a lease that was not renewed in time may have expired at only some of the servers.
  defp expire(config, entry) do
    if config.mode == :ap and Guard.remaining(config, entry.renewed) <= 0,
      do: Entry.without_lease(entry),
      else: entry
  end

  defp mark_missing(state, entry),
    do: put(%{state | missing: MapSet.put(state.missing, entry.key)}, entry)

  defp start_recovery(%{recovery: nil, config: config} = state) do
    entries =
      for key <- state.missing,
          %{token: nil, lost: false} = entry <- [state.entries[key]],
          do: entry

    recovery =
      if entries != [] do
        {:ok, pid} = Task.start_link(Repair, :run, [config, entries, self()])
        {pid, state.missing}
      end

    %{state | recovery: recovery, missing: MapSet.new()}
  end

  defp start_recovery(state), do: state

  # Applies the outcome of a renewal or recovery, unless the entry has since been removed or
  # changed.
  defp apply_outcome({original, outcome}, state) do
    entry = state.entries[original.key]

    if entry && kept?(state.config, entry) && unchanged?(entry, original),
      do: apply_outcome(state, entry, outcome),
      else: discard(state, entry, outcome)
  end

  # Unlike a recovery, a renewal must count even if the metadata keeps changing.
  defp unchanged?(entry, %{pid: pid, lease: lease, token: token} = original) do
    match?(%{pid: ^pid, lease: ^lease, token: ^token}, entry) and
      (token != nil or entry.meta == original.meta)
  end

  defp apply_outcome(state, entry, {:renewed, sent}) do
    renewed = max(entry.renewed, sent)
    if entry.guard, do: Guard.renew(entry.guard, renewed)
    put(state, %{entry | renewed: renewed})
  end

  defp apply_outcome(state, entry, {:changed, new}) do
    if entry.deferred and new.token != nil,
      do: Log.write(:info, fn -> "#{inspect(entry.pid)} has joined #{inspect(entry.name)}" end)

    fields = [:lease, :former, :token, :former_grants, :digest, :deferred, :rejection]
    # With the same fencing token, the application may have written a newer revision meanwhile.
    fields = if new.token == entry.token, do: fields, else: fields ++ @written
    apply_outcome(state, Map.merge(entry, Map.take(new, fields)), {:renewed, new.renewed})
  end

  defp apply_outcome(state, entry, {:rewritten, new}) do
    if entry.meta === new.meta,
      do: put(state, Map.merge(entry, Map.take(new, @written))),
      else: state
  end

  defp apply_outcome(state, entry, {:rejected, new, why}) do
    if why != entry.rejection do
      Log.write(:error, fn ->
        "#{inspect(entry.pid)} is not listed under #{inspect(entry.name)}, because the registry " <>
          "rejects the entry: #{why}. The client tries again at each renewal"
      end)
    end

    apply_outcome(state, entry, {:changed, %{new | rejection: why}})
  end

  defp apply_outcome(state, entry, {:missing, new}) do
    state = apply_outcome(state, entry, {:changed, new})
    mark_missing(state, state.entries[entry.key])
  end

  defp apply_outcome(state, entry, {:lost, winner, records}) do
    Guard.stop(entry.guard, winner, "its registration was removed from the registry")
    put(state, %{Entry.without_token(entry) | lost: true, records: records})
  end

  # A recovery has restored an entry that was since removed, or now has another lease or metadata.
  defp discard(state, entry, {:changed, %{token: token} = new}) when token != nil do
    cond do
      entry == nil or new.lease not in Entry.leases(entry) ->
        release(state, Entry.except(new, entry))

      # The old metadata may have overwritten the new metadata.
      entry.meta != new.meta ->
        put(state, Entry.without_token(entry))

      true ->
        state
    end
  end

  defp discard(state, _, _), do: state

  defp add(state, entry) do
    guard = if Entry.guarded?(entry), do: Guard.start(state.config, entry)
    monitor = Process.monitor(guard || entry.pid)
    state = %{state | monitors: Map.put(state.monitors, monitor, entry.key)}
    put(state, %{entry | guard: guard, monitor: monitor})
  end

  defp put(state, entry), do: %{state | entries: Map.put(state.entries, entry.key, entry)}

  defp remove(state, entry) do
    Process.demonitor(entry.monitor, [:flush])
    if entry.guard, do: Guard.dismiss(entry.guard)
    monitors = Map.delete(state.monitors, entry.monitor)
    %{state | entries: Map.delete(state.entries, entry.key), monitors: monitors}
  end

  defp drop(state, entry), do: state |> remove(entry) |> release(entry)

  defp release(state, entry), do: start_releaser(%{state | released: [entry | state.released]})

  # Runs one task at a time, which bounds the number of connections when many processes exit.
  defp start_releaser(%{releaser: nil, released: [_ | _]} = state) do
    %{config: config, released: entries} = state
    renewer = self()
    {:ok, pid} = Task.start_link(fn -> release_later(renewer, Release.retry(config, entries)) end)
    %{state | releaser: {pid, entries}, released: []}
  end

  defp start_releaser(state), do: state
end
