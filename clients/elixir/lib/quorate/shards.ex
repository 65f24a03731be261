defmodule Quorate.Shards do
  @moduledoc """
  Divides a fixed number of shards evenly among the nodes, and runs a child for each owned shard.

      {Quorate.Shards, name: "mail", count: 12, child: Mailer}

  Start this on every node, after a `cp` client. For each shard that the node gets, it calls
  `Mailer.start_link(shard: index, token: fencing_token)`. With `child: {Mailer, batch: 5}` the
  child gets `:batch` as well. `:child` may be a function that takes the index and the fencing token,
  and returns any child specification. `:worker` is a label for this node, by default its name.

  A child is stopped by its parent, so its `terminate/2` runs if it traps exits:

  - When the shard moves or the pool stops, the reason is `:shutdown`. The shard is released after
    the child has ended. The child is killed after its `:shutdown` time, or 5 s if that is infinite.
    That time also applies to a child that is still in `init/1`.
  - When the shard is lost, the reason is `{:quorate, :name_lost, name, winner}`, and the child is
    killed after a tenth of the `:ttl` (5 s at most).

  If a child ends by itself, its shard is released, and claimed again after a second. The pool
  survives outages. It exits with `{:quorate, :refused, why}` if a server rejects a request, or if
  the oldest worker has another `:count`.
  """

  # Each shard has a process of its own, the holder, which registers the name. Safety rests on
  # that name alone. The pool only starts and stops holders. The child's parent is another process
  # below the holder, because a parent is blocked for as long as its child is in `init/1`.

  use GenServer, shutdown: :infinity
  require Logger

  @typedoc """
  `:not_a_process` means that the owner is a worker in another language, or runs on a BEAM node that
  this node has never been connected to. `:unreachable` comes with the reason of the failed call.
  """
  @type error :: :no_owner | {:not_a_process, String.t()} | {:unreachable, term}

  @retry 1_000
  @shutdown 5_000

  @doc false
  def child_spec(options), do: %{super(options) | id: {__MODULE__, options[:name]}}

  @doc "Starts a worker of the pool, with the options `:name`, `:count`, `:child` and `:worker`."
  @spec start_link(keyword) :: GenServer.on_start()
  def start_link(options) do
    options = Keyword.validate!(options, [:name, :count, :child, worker: node()])
    count = Keyword.fetch!(options, :count)
    %{client: client, name: name, mode: mode} = Quorate.resolve(Keyword.fetch!(options, :name))
    member = "#{options[:worker]}/#{Base.encode16(:crypto.strong_rand_bytes(8), case: :lower)}"
    child = Keyword.fetch!(options, :child)
    pool = %{client: client, name: name, count: count, child: child, member: member}

    unless mode == :cp and is_integer(count) and count >= 1 and valid_name?(pool) do
      raise ArgumentError,
            "Quorate: shards need a client with mode: :cp, a valid string as their name and a " <>
              "count of at least 1, not #{inspect(mode: mode, name: name, count: count)}"
    end

    # An invalid child fails here, instead of once a second for each shard.
    unless is_function(child, 2), do: Supervisor.child_spec(child(child, 0, 1), [])
    GenServer.start_link(__MODULE__, pool)
  end

  defp valid_name?(pool) do
    is_binary(pool.name) and
      Enum.all?([{pool.client, pool.name}, key(pool, pool.count - 1)], fn key ->
        match?(%{name: same, text: same}, Quorate.resolve(key))
      end)
  end

  defp key(pool, index), do: {pool.client, "#{pool.name}/shards/#{index}"}

  @doc """
  Returns the child that runs a shard, on any node. The caller need not be a worker, so the count is
  not checked: an index of `count` or more gives `{:error, :no_owner}`. A negative index raises.
  """
  @spec whereis(Quorate.key(), non_neg_integer, timeout) :: {:ok, pid} | {:error, error}
  def whereis(pool, index, timeout \\ 5_000) when is_integer(index) do
    if index < 0,
      do: raise(ArgumentError, "Quorate: a shard's index has to be 0 or more, not #{index}")

    case Quorate.owner(key(Quorate.resolve(pool), index)) do
      nil -> {:error, :no_owner}
      holder when is_pid(holder) -> ask_holder(holder, timeout)
      owner -> {:error, {:not_a_process, owner}}
    end
  end

  defp ask_holder(holder, timeout) do
    monitor = :erlang.monitor(:process, holder, alias: :reply_demonitor)
    send(holder, {:which_child, monitor})

    receive do
      {^monitor, child} -> {:ok, child}
      {:DOWN, ^monitor, _, _, :noconnection} -> {:error, {:unreachable, :noconnection}}
      {:DOWN, ^monitor, _, _, _} -> {:error, :no_owner}
    after
      timeout ->
        Process.demonitor(monitor, [:flush])

        receive do
          {^monitor, child} -> {:ok, child}
        after
          0 -> {:error, {:unreachable, :timeout}}
        end
    end
  end

  @doc """
  Finds a shard's child with `whereis/3`, and calls it. `timeout` applies to each of the two steps.
  After an error the request was not sent. Once it is sent, this exits as `GenServer.call/3` does.
  """
  @spec call(Quorate.key(), non_neg_integer, term, timeout) :: {:ok, term} | {:error, error}
  def call(pool, index, request, timeout \\ 5_000) do
    with {:ok, child} <- whereis(pool, index, timeout),
         do: {:ok, GenServer.call(child, request, timeout)}
  end

  @impl true
  def init(pool) do
    Process.flag(:trap_exit, true)
    # A client that restarts has forgotten the membership.
    Process.monitor(pool.client)
    filters = [group: "#{pool.name}/workers", name_prefix: "#{pool.name}/shards/"]
    {:ok, watch} = Quorate.watch(:entries, {pool.client, filters}, active: :once)
    send(self(), :join)
    # `holders`: the index of each holder. `active`: the holders that are not stopping, newest
    # first. `paused`: the indexes whose holder has ended within the last second.
    {:ok, %{pool: pool, watch: watch, entries: [], holders: %{}, active: [], paused: []}}
  end

  @impl true
  def handle_info(:join, %{pool: pool} = state) do
    join(pool, %{shards: pool.count})
    {:noreply, state}
  catch
    :exit, {:quorate, :unavailable, why} ->
      log(pool, "cannot join yet: #{why}")
      Process.send_after(self(), :join, @retry)
      {:noreply, state}
  end

  def handle_info({:quorate, :entries, _, entries}, state) do
    Quorate.watch_next(state.watch)
    rebalance(%{state | entries: entries})
  end

  def handle_info({:resume, index}, state),
    do: rebalance(%{state | paused: state.paused -- [index]})

  def handle_info({:stopping, holder}, state),
    do: rebalance(%{state | active: state.active -- [holder]})

  def handle_info({:EXIT, holder, reason}, state) when is_map_key(state.holders, holder) do
    {index, state} = pop_in(state.holders[holder])
    state = %{state | active: state.active -- [holder], paused: [index | state.paused]}
    Process.send_after(self(), {:resume, index}, @retry)

    case reason do
      {:quorate, :refused, _} ->
        {:stop, reason, state}

      :normal ->
        rebalance(state)

      _ ->
        log(state.pool, "will retry shard #{index} after #{Exception.format_exit(reason)}")
        rebalance(state)
    end
  end

  def handle_info({:EXIT, _watch, reason}, state), do: {:stop, reason, state}
  def handle_info({:DOWN, _, _, _client, reason}, state), do: {:stop, reason, state}

  # The client releases each name and the membership as soon as its process has ended.
  @impl true
  def terminate(_reason, state) do
    holders = Map.keys(state.holders)
    Enum.each(holders, &send(&1, :stop))
    if holders != [], do: announce_leaving(state.pool)

    for holder <- holders do
      monitor = Process.monitor(holder)
      receive do: ({:DOWN, ^monitor, _, _, _} -> :ok)
    end
  end

  # The other workers can then claim each shard as soon as it is free. Leaving the group would do
  # that too, but would let a pool with another count start while children still run here.
  defp announce_leaving(pool) do
    join(pool, %{shards: pool.count, leaving: true})
  catch
    :exit, reason ->
      log(
        pool,
        "keeps its share until all children have stopped: #{Exception.format_exit(reason)}"
      )
  end

  defp join(pool, meta),
    do: Quorate.join({pool.client, "#{pool.name}/workers"}, member: pool.member, meta: meta)

  defp rebalance(%{pool: %{count: count} = pool} = state) do
    members = state.entries |> Enum.filter(& &1[:group]) |> Enum.sort_by(& &1.token)
    peers = Enum.filter(members, &(&1.meta["shards"] == count and &1.meta["leaving"] != true))
    rank = Enum.find_index(peers, &(&1.member == pool.member))

    cond do
      # The client rejoins automatically. Until then, the worker keeps its shards.
      rank == nil ->
        {:noreply, state}

      hd(members).meta["shards"] != count ->
        why =
          "#{hd(members).member} uses #{inspect(pool.name)} with " <>
            "#{inspect(hd(members).meta["shards"])} shards, not #{count}; use one count everywhere"

        {:stop, {:quorate, :refused, why}, state}

      true ->
        share = div(count, length(peers)) + if(rank < rem(count, length(peers)), do: 1, else: 0)
        state = stop_surplus(state, share)
        earlier = Enum.take_while(members, &(&1.member != pool.member))
        earlier_agree = Enum.all?(earlier, &(&1.meta["shards"] == count))
        unless earlier_agree, do: log(pool, "is waiting for a worker with another count to leave")
        {:noreply, if(earlier_agree, do: claim_free(state, share), else: state)}
    end
  end

  defp stop_surplus(state, share) do
    {surplus, active} = Enum.split(state.active, max(length(state.active) - share, 0))
    Enum.each(surplus, &send(&1, :stop))
    %{state | active: active}
  end

  defp claim_free(%{pool: pool} = state, share) do
    taken = for %{name: name} <- state.entries, into: MapSet.new(), do: {pool.client, name}
    busy = MapSet.new(Map.values(state.holders) ++ state.paused)
    free = Enum.reject(0..(pool.count - 1), &(&1 in busy or key(pool, &1) in taken))
    worker = self()

    for index <- Enum.take_random(free, share - length(state.active)), reduce: state do
      state ->
        holder = spawn_link(fn -> hold(pool, index, worker) end)
        %{state | holders: Map.put(state.holders, holder, index), active: [holder | state.active]}
    end
  end

  defp log(pool, text), do: Logger.warning("Quorate: the pool #{inspect(pool.name)} #{text}")

  # The functions below run in a holder.
  defp hold(pool, index, worker) do
    Process.flag(:trap_exit, true)
    key = key(pool, index)

    with :yes <- Quorate.register_name(key, self()),
         token when token != nil <- Quorate.token(key),
         :wanted <- receive(do: (:stop -> :surplus), after: (0 -> :wanted)) do
      spec = Supervisor.child_spec(child(pool.child, index, token), [])
      time = shutdown_time(spec[:shutdown])
      parent = spawn_link(fn -> run_child(spec.start, time) end)
      :timer.send_interval(@retry, :check)
      reason = await_stop(key, token, parent)
      send(worker, {:stopping, self()})
      Quorate.stop_child(parent, reason, time)
    end
  end

  defp child(fun, index, token) when is_function(fun, 2), do: fun.(index, token)

  defp child({module, options}, index, token),
    do: {module, [shard: index, token: token] ++ options}

  defp child(module, index, token), do: child({module, []}, index, token)

  defp shutdown_time(:brutal_kill), do: 0
  defp shutdown_time(time), do: if(is_integer(time), do: time, else: @shutdown)

  defp await_stop({_, name} = key, token, parent) do
    receive do
      {:which_child, _} = request ->
        send(parent, request)
        await_stop(key, token, parent)

      :stop ->
        :shutdown

      {:EXIT, ^parent, reason} ->
        exit(reason)

      {:EXIT, _, reason} when reason != :normal ->
        reason

      # `Quorate.unregister_name/1` on this node frees the name without an exit signal.
      :check ->
        if Quorate.token(key) == token,
          do: await_stop(key, token, parent),
          else: {:quorate, :name_lost, name, nil}

      _other ->
        await_stop(key, token, parent)
    end
  end

  # The functions below run in the parent of a child.
  defp run_child({module, function, arguments}, time) do
    Process.flag(:trap_exit, true)

    case apply(module, function, arguments) do
      {:ok, child} -> supervise(child, time)
      {:ok, child, _info} -> supervise(child, time)
      other -> exit({:child_not_started, other})
    end
  end

  defp supervise(child, time) do
    receive do
      {:which_child, reply_to} ->
        send(reply_to, {reply_to, child})
        supervise(child, time)

      {:EXIT, ^child, reason} ->
        exit({:child_ended, reason})

      {:EXIT, _, reason} when reason != :normal ->
        Quorate.stop_child(child, reason, time)

      _other ->
        supervise(child, time)
    end
  end
end
