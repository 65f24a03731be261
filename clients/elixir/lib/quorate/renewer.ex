defmodule Quorate.Renewer do
  @moduledoc false
  # The process of a client. It tracks the entries of local processes, renews their leases, restores
  # missing entries, and releases entries when their processes exit.
  #
  # Callers register an entry themselves, and then hand it over with `keep/2`. All other requests
  # run in tasks, so that a slow server never blocks the renewer:
  #
  # - A `Quorate.Renewal` sends keep-alives, and compares the entries with the registry.
  # - A `Quorate.Repair` registers missing entries again.
  # - A `Quorate.Release` revokes the leases of entries that are no longer wanted.
  #
  # The first two report a `Quorate.Outcome` for each entry. The renewer does not stop a process
  # that has lost its name. That is left to the name's `Quorate.Guard`.

  use GenServer, shutdown: 10_000

  alias Quorate.{ClientConfig, Clock, Entry, Epoch, Feeds, Guard, Limiter, Log, Outcome}
  alias Quorate.{ProcessTree, Release, Renewal, Slots, Table}
  alias Quorate.HTTP.Pool
  alias Quorate.Renewer.{Bindings, Releases, Repairs}

  @typedoc """
  - `bindings`: the entries that local processes hold or want.
  - `repairs`: the keys of the entries that have to be registered again.
  - `releases`: the entries that have left `bindings`, and whose leases are not revoked yet.
  - `slots`: the queues of `Quorate.request_slot/2`.
  - `failing`: true if the last renewal has failed, so that an outage is logged only once.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          bindings: Bindings.t(),
          repairs: Repairs.t(),
          releases: Releases.t(),
          slots: Slots.queues(),
          failing: boolean
        }
  @enforce_keys [:config]
  defstruct config: nil,
            bindings: %Bindings{},
            repairs: %Repairs{},
            releases: %Releases{},
            slots: %{},
            failing: false

  @leases_per_renewal 1_000

  def start_link(options) do
    options = ClientConfig.hide_secrets(options)
    GenServer.start_link(__MODULE__, options, name: Keyword.get(options, :name, Quorate))
  end

  @doc """
  Starts keeping an entry alive. Returns `:ok`, `{:taken, pid}` if another local process has the
  name, or an error if the registration took so long that its lease may be about to expire.
  """
  def keep(client, entry), do: GenServer.call(client, {:keep, entry})

  @doc "Records that a `Quorate.Place` has got its name, with this fencing token."
  def grant_place(client, entry, token), do: GenServer.call(client, {:grant_place, entry, token})

  @doc """
  Returns the entry of the place that has got this name, or `nil`. From then on, the caller has to
  either `keep/2` or release its lease.
  """
  def take_place(client, {:name, name}) do
    GenServer.call(client, {:take_place, {:place, name}})
  catch
    # A singleton that only waits outlasts a restart of its client.
    :exit, {:noproc, _} -> nil
  end

  def take_place(_client, _membership), do: nil

  @doc """
  Replaces the entry of a place with `fun.(entry)`, which has another key but the same lease and
  deadline. Returns what `keep/2` does.
  """
  def promote(client, key, fun), do: GenServer.call(client, {:promote, key, fun})

  @doc "Keeps a membership that no server has confirmed, and joins in the background."
  def defer(client, entry), do: GenServer.call(client, {:defer, entry})

  @doc "Returns whether a deferred join is still waiting for a server."
  def deferring?(client), do: GenServer.call(client, :deferring?)

  @doc "Returns the entry with this key, or `nil`."
  def find(client, key), do: GenServer.call(client, {:find, key})

  @doc "Returns the entry of a dead process, ready for release, if it still has this lease."
  def find_ending(client, key, lease), do: GenServer.call(client, {:find_ending, key, lease})

  @doc "Like `find/2`, but keeps the client from undoing the caller's next write."
  def begin_write(client, key), do: GenServer.call(client, {:begin_write, key})

  @doc "Returns whether a task's copy of an entry is current, and the application is not writing."
  def last_write?(config, %{lease: lease, revision: revision, token: token, meta: meta} = entry) do
    case find(config.name, entry.key) do
      %{lease: ^lease, revision: ^revision, token: ^token, meta: ^meta, writing_since: since} ->
        since == nil or Clock.since(since) > config.timeout

      _changed ->
        false
    end
  end

  @doc "Records written metadata. Returns `:stale` if the fencing token has changed since."
  def set_meta(client, entry, json), do: GenServer.call(client, {:set_meta, entry, json})

  @doc "Waits until the guard has stopped the workers, if the process with this name has died."
  def await_workers(client, key) do
    entry = find(client, key)
    if entry && not Process.alive?(entry.pid), do: ProcessTree.await_exit(entry.guard)
  end

  @doc """
  Stops tracking the entry with this key, and returns the entries for the caller to release. If the
  key's process is not a member, this applies to all processes that use the key's member id.
  """
  def forget(client, key), do: GenServer.call(client, {:forget, key})

  @doc "Releases entries in the background, and keeps trying until a server responds."
  def release_later(client, entries), do: GenServer.cast(client, {:release, entries})

  @doc "Implements `Quorate.request_slot/2`."
  def request_slot(client, name, count), do: GenServer.call(client, {:request_slot, name, count})

  @doc "Implements `Quorate.release_slot/1`."
  def release_slot({client, _name, _id} = slot), do: GenServer.cast(client, {:release_slot, slot})

  @impl true
  def init(options) do
    Process.flag(:trap_exit, true)
    # On a busy node, each step of a renewal would otherwise wait behind all runnable processes.
    Process.flag(:priority, :high)
    # Loading this can take seconds. Inside the first registrations, it would look like an outage.
    Code.ensure_loaded!(:crypto)

    {:ok, limiter} = Limiter.start_link()
    {:ok, feeds} = Feeds.start_link()
    {:ok, pool} = Pool.start_link()
    {:ok, table} = Table.Store.start_link()
    parts = [limiter: limiter, feeds: feeds, pool: pool, table: table]
    config = ClientConfig.publish(options, parts)

    send(self(), :renew)
    {:ok, %__MODULE__{config: config}}
  end

  @impl true
  def handle_call({:keep, entry}, _from, state) do
    known = get(state, entry.key)

    cond do
      not Entry.kept?(state.config, entry) ->
        why = "the registration took most of the :ttl of #{state.config.ttl} ms; set a longer one"
        {:reply, {:error, {:unavailable, why}}, release(state, [entry])}

      known == nil ->
        {:reply, :ok, add(state, entry)}

      # A member has joined again to change its metadata.
      known.lease == entry.lease ->
        {:reply, :ok, put(state, %{entry | monitor: known.monitor})}

      known.pid != entry.pid and Process.alive?(known.pid) ->
        {:reply, {:taken, known.pid}, release(state, [entry])}

      # The known entry belongs to a dead process, or to an earlier lease of the same process.
      true ->
        {:reply, :ok, state |> drop(Entry.except(known, entry)) |> add(entry)}
    end
  end

  def handle_call({:grant_place, %{key: key, lease: lease} = entry, token}, _from, state) do
    case get(state, key) do
      %Entry{lease: ^lease} = known -> {:reply, :ok, put(state, %{known | stand_in: token})}
      _gone -> {:reply, {:error, {:unavailable, "its lease has ended"}}, release(state, [entry])}
    end
  end

  def handle_call({:take_place, key}, _from, state) do
    place = get(state, key)

    if place && place.stand_in && place.lease,
      do: {:reply, place, remove(state, place)},
      else: {:reply, nil, state}
  end

  def handle_call({:promote, key, fun}, from, state) do
    place = get(state, key)

    if place && place.lease,
      do: handle_call({:keep, fun.(place)}, from, remove(state, place)),
      else: {:reply, {:error, {:unavailable, "its lease has ended"}}, state}
  end

  def handle_call({:defer, %{key: key} = entry}, _from, state) do
    state = if get(state, key), do: state, else: add(state, %{entry | renewed: Clock.now()})
    missing = Entry.without_token(get(state, key))
    deferred = %{missing | meta: entry.meta, deferred: true, writing_since: nil}
    state = update_in(state.repairs, &Repairs.note_deferred_join/1)
    {:reply, :ok, state |> mark_missing(deferred) |> start_repair()}
  end

  def handle_call(:deferring?, _from, state),
    do: {:reply, Repairs.deferring?(state.repairs), state}

  def handle_call({:find, key}, _from, state), do: {:reply, get(state, key), state}

  def handle_call({:find_ending, key, lease}, _from, state) do
    case get(state, key) do
      %Entry{lease: ^lease} = entry -> {:reply, Entry.ending(state.config, entry), state}
      _removed -> {:reply, Releases.find(state.releases, lease), state}
    end
  end

  def handle_call({:begin_write, key}, _from, state) do
    case get(state, key) do
      nil ->
        {:reply, nil, state}

      entry ->
        # A repair of a missing entry may have an attempt in flight, with the old metadata.
        if entry.token == nil and entry.epoch != nil,
          do: Epoch.raise_to(entry.epoch, Epoch.current(entry.epoch) + 1)

        {:reply, entry, put(state, %{entry | writing_since: Clock.now()})}
    end
  end

  def handle_call({:set_meta, %{token: token} = entry, json}, _from, state) do
    case get(state, entry.key) do
      %Entry{token: ^token} = known ->
        {:reply, :ok, put(state, Entry.written(%{known | meta: entry.meta}, json))}

      _changed ->
        {:reply, :stale, state}
    end
  end

  def handle_call({:forget, key}, _from, state) do
    entries = Bindings.matching(state.bindings, key)
    {:reply, ending(state, entries), Enum.reduce(entries, state, &remove(&2, &1))}
  end

  def handle_call({:request_slot, name, count}, {pid, _tag}, state) do
    slot = {state.config.name, name, System.unique_integer([:monotonic])}
    {status, slots} = Slots.request(state.slots, slot, count, pid)
    {:reply, {status, slot}, %{state | slots: slots}}
  end

  @impl true
  def handle_cast({:release, entries}, state), do: {:noreply, release(state, entries)}

  def handle_cast({:release_slot, slot}, state),
    do: {:noreply, %{state | slots: Slots.release(state.slots, slot)}}

  @impl true
  def handle_info(:renew, state) do
    pause = round(Renewal.interval(state.config) * (0.8 + 0.2 * :rand.uniform()))
    Process.send_after(self(), :renew, pause)
    {:noreply, renew(state)}
  end

  def handle_info({:renewal, result}, state) do
    case {result, state.failing} do
      {{:error, why}, false} -> Log.write(:warning, fn -> "cannot renew leases: #{why}" end)
      {:ok, true} -> Log.write(:info, fn -> "lease renewal has recovered" end)
      _unchanged -> nil
    end

    {:noreply, %{state | failing: result != :ok}}
  end

  def handle_info({:outcomes, outcomes}, state) do
    state = update_in(state.repairs, &Repairs.note_outcomes/1)
    {:noreply, outcomes |> Enum.reduce(state, &apply_outcome/2) |> start_repair()}
  end

  def handle_info({:EXIT, pid, reason}, %{config: config} = state) do
    cond do
      pid == state.repairs.task ->
        {:noreply, start_repair(%{state | repairs: Repairs.finish(state.repairs, reason)})}

      pid == state.releases.task ->
        {:noreply, %{state | releases: Releases.finish(state.releases, config)}}

      pid in [config.limiter, config.feeds, config.pool, config.table.store] ->
        {:stop, reason, state}

      # A renewal has ended.
      true ->
        {:noreply, state}
    end
  end

  def handle_info({:DOWN, monitor, :process, _, _}, state)
      when is_map_key(state.bindings.monitors, monitor) do
    entry = Bindings.monitored_by(state.bindings, monitor)

    # The process is dead already, unless somebody has killed its guard.
    Process.exit(entry.pid, :kill)
    {:noreply, drop(state, entry)}
  end

  def handle_info({{:slot_down, slot}, _monitor, _, _, _}, state),
    do: handle_cast({:release_slot, slot}, state)

  def handle_info(message, state) do
    Log.unexpected(state.config.name, message)
    {:noreply, state}
  end

  @impl true
  def terminate(_reason, state) do
    Repairs.cancel(state.repairs)

    # Leases are no longer renewed, so stop the named processes, and only then release their names.
    entries = ending(state, Bindings.all(state.bindings))
    guards = for entry <- entries, entry.guard != nil, do: entry.guard
    Enum.each(guards, &Guard.stop(&1, nil, "its client has stopped"))
    Enum.each(guards, &ProcessTree.await_exit/1)

    unreleased = Releases.cancel(state.releases)
    Release.run(state.config, unreleased ++ entries, wait_for: :all)
  end

  defp renew(%{config: config} = state) do
    kept =
      for entry <- Bindings.all(state.bindings),
          Entry.kept?(config, entry),
          do: Entry.without_expired_lease(config, entry)

    # Renewals may overlap, so that one that hangs does not delay the next.
    for entries <- kept |> Enum.filter(& &1.lease) |> Enum.chunk_every(@leases_per_renewal),
        do: Process.spawn(Renewal, :run, [config, entries, self()], [:link, priority: :high])

    missing = Enum.filter(kept, &(&1.token == nil))
    missing |> Enum.reduce(state, &mark_missing(&2, &1)) |> start_repair()
  end

  defp apply_outcome({original, outcome}, state) do
    case Outcome.handle(state.config, get(state, original.key), original, outcome) do
      {:update, entry} -> put(state, entry)
      {:repair, entry} -> mark_missing(state, entry)
      {:release, entry} -> release(state, [entry])
      :ignore -> state
    end
  end

  defp mark_missing(state, entry),
    do: %{put(state, entry) | repairs: Repairs.add(state.repairs, entry.key)}

  defp start_repair(state),
    do: %{state | repairs: Repairs.start(state.repairs, state.config, state.bindings)}

  defp drop(state, entry), do: state |> remove(entry) |> release([entry])

  defp release(state, entries),
    do: %{state | releases: Releases.add(state.releases, state.config, ending(state, entries))}

  defp ending(state, entries), do: Enum.map(entries, &Entry.ending(state.config, &1))

  defp get(state, key), do: Bindings.get(state.bindings, key)

  defp add(state, entry) do
    Table.set_held(state.config, entry, true)
    update_in(state.bindings, &Bindings.add(&1, state.config, entry))
  end

  defp put(state, entry) do
    if entry.lost, do: Table.set_held(state.config, entry, false)
    update_in(state.bindings, &Bindings.put(&1, entry))
  end

  defp remove(state, entry) do
    Table.set_held(state.config, entry, false)
    update_in(state.bindings, &Bindings.remove(&1, entry))
  end
end
