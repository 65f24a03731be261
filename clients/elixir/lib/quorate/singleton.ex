defmodule Quorate.Singleton do
  @moduledoc """
  Runs a process on one BEAM node at a time, and fails over if that node stops or is disconnected.

      children = [
        {Quorate, endpoints: ["http://10.0.0.1:7401", "http://10.0.0.2:7401"]},
        {Quorate.Singleton, name: "scheduler", child: Scheduler}
      ]

  Start this on every node. Each `Quorate.Singleton` waits until the name is free, and then calls
  `Scheduler.start_link(name: {:via, Quorate, "scheduler"})`. `Scheduler` has to pass `:name` on to
  `GenServer.start_link/3` or `Supervisor.start_link/3`. With `child: {Scheduler, interval: 5}` it
  gets `:interval` as well. `:child` may also be a child specification whose only argument is a
  keyword list, or a function that takes the `:via` name and returns any child specification.

  When `Quorate.Singleton` is stopped, the child's `:shutdown` value applies as under a supervisor,
  and the name is released after the child has ended.

  If the process loses its name, `Quorate.Singleton` stops it as a supervisor would, and waits for
  the name again. A process that traps exits has a tenth of the `:ttl` (5 s at most) to run
  `terminate/2`, even if it was already stopping. If the process exits for any other reason,
  `Quorate.Singleton` exits with the same reason, and its supervisor restarts it according to the
  child's `:restart` value. If the child's start returns `:ignore`, this singleton stays idle until
  it is restarted, and leaves the name to other nodes.

  After `quorate yield`, the child is stopped with `{:shutdown, {:quorate, :yielded, name}}`, and
  keeps the name for its `:shutdown` time, or until its deadline if that comes first. The singleton
  then waits at the back of the queue.

  A waiting singleton logs who owns the name, or why no server responds. It exits with
  `{:quorate, :refused, why}` if the servers reject it. In `cp`, the candidates of different clients
  get the name in the order of their arrival.

  In `ap`, each side of a partition runs the process. When the partition heals, all but one of these
  processes are stopped.
  """

  # A singleton waits with a `Quorate.Place` in the name's queue. Where there is no queue, it waits
  # with a `Quorate.Watcher` of the name.
  #
  # The child's `Quorate.Guard` stops the child if the name is lost, and otherwise exits after the
  # child and its workers. The singleton monitors the guard, because a killed child's exit reason
  # does not reveal whether it has lost its name, and the guard's reason does.

  use GenServer
  alias Quorate.{Child, Guard, Log, Place, ProcessTree, Renewer, Validity, Watcher}

  defmodule State do
    @moduledoc false
    # A singleton is in one of three phases:
    #
    # - *Waiting*: `pid` is `nil`. It starts the child when its place has got the name. Without a
    #   place, it does so when the watcher reports that the name is free, or when the timer fires.
    #   The child's own start registers the name, or fails.
    # - *Running*: `pid` is the child. There is never a second child before the first has ended.
    # - *Idle*: the child has returned `:ignore`. This is final.

    @typedoc """
    - `spec`: the child's specification, with the `:via` name among its arguments.
    - `guard`: the monitored guard of the child's name. There is none without a child.
    - `owner`: the name's owner as last reported by the watcher, or `nil` if the name is free.
    - `timer`: the timer of the next attempt to start the child.
    - `logged`: the last reason to wait that was logged.
    """
    @type t :: %__MODULE__{
            name: Quorate.key(),
            mode: :ap | :cp,
            spec: Supervisor.child_spec(),
            idle: boolean,
            place: pid | nil,
            watcher: pid | nil,
            pid: pid | nil,
            guard: pid | nil,
            owner: Quorate.owner() | nil,
            timer: reference | nil,
            logged: Quorate.owner() | :unavailable | nil
          }
    @enforce_keys [:name, :mode, :spec]
    defstruct @enforce_keys ++
                [:place, :watcher, :pid, :guard, :owner, :timer, :logged, idle: false]
  end

  # All times are in ms. While the name has an owner, a `cp` singleton without a place retries at
  # this interval, in case the watch does not report that the name is free.
  @recheck_interval 30_000
  # In `ap`, an owner needs up to 7 s to register again after a restart of all servers.
  @owner_timeout 10_000
  @retry_interval 1_000
  # The time that the singleton needs to kill its child after the grace period.
  @kill_time 5_000

  @doc false
  def child_spec(options) do
    {name, spec} = parse!(options)

    Supervisor.child_spec(super(options),
      id: {__MODULE__, name},
      restart: Map.get(spec, :restart, :permanent),
      shutdown: own_shutdown(spec.shutdown)
    )
  end

  # This is not always `:infinity`, because the singleton is blocked while its child is in `init/1`.
  defp own_shutdown(:infinity), do: :infinity
  defp own_shutdown(:brutal_kill), do: @kill_time
  defp own_shutdown(time), do: time + @kill_time

  @doc "Starts the candidate with the options `:name` and `:child`."
  def start_link(options), do: GenServer.start_link(__MODULE__, parse!(options))

  defp parse!(options) do
    options = Keyword.validate!(options, [:name, :child])
    name = Keyword.fetch!(options, :name)
    {name, Child.spec!(Keyword.fetch!(options, :child), name: {:via, Quorate, name})}
  end

  @impl true
  def init({name, spec}) do
    Process.flag(:trap_exit, true)
    {config, _, _} = Quorate.split(name)

    state = %State{name: name, mode: config.mode, spec: spec}
    {:ok, if(config.mode == :ap, do: watch(state), else: state), {:continue, :start}}
  end

  defp watch(%{watcher: nil, name: name} = state) do
    {config, _, text} = Quorate.split(name)
    {:ok, watcher} = Watcher.start_link(config, :owner, name, text, hold_max: @owner_timeout)
    %{state | watcher: watcher}
  end

  defp watch(state), do: state

  defp stop_watching(state) do
    if state.watcher, do: GenServer.stop(state.watcher)
    %{state | watcher: nil, owner: nil}
  end

  @impl true
  def handle_continue(:start, state), do: try_start(state)

  @impl true
  def handle_info({:quorate, :owner, _name, owner}, state) do
    state = %{state | owner: owner}

    cond do
      state.pid != nil -> {:noreply, state}
      owner != nil -> {:noreply, log_owner(state, owner)}
      true -> try_start(state)
    end
  end

  def handle_info({:place, place, :granted}, %{place: place} = state) do
    result = start_child(%{state | place: nil})
    Place.stop(place)
    result
  end

  def handle_info({:place, place, {:waiting, reason}}, %{place: place} = state) do
    case reason do
      {:error, why} -> {:noreply, log_unavailable(state, why)}
      owner -> {:noreply, log_owner(stop_watching(state), owner)}
    end
  end

  def handle_info(:retry, state) do
    cond do
      state.pid != nil -> {:noreply, state}
      # An attempt could take the name from an owner that is about to restore it.
      state.mode == :ap and state.owner != nil -> {:noreply, state}
      true -> try_start(state)
    end
  end

  # The guard leaves the signal to the parent; see `Quorate.Guard.set_parent/1`.
  def handle_info({:stop_child, pid, {:shutdown, _yielded} = reason}, %{pid: pid} = state) do
    stop_child(state, reason, state.spec.shutdown)
    {:noreply, state}
  end

  def handle_info({:stop_child, pid, reason}, state) do
    Process.exit(pid, reason)
    {:noreply, state}
  end

  def handle_info({:EXIT, pid, reason}, state) do
    cond do
      pid == state.pid -> handle_child_exit(state, reason)
      pid == state.watcher -> {:stop, reason, state}
      pid == state.place -> handle_place_exit(%{state | place: nil}, reason)
      # This is an earlier child, or one that has failed to acquire the name.
      true -> {:noreply, state}
    end
  end

  def handle_info({:DOWN, _, _, guard, reason}, %{guard: guard} = state),
    do: handle_guard_exit(state, reason)

  def handle_info(message, state) do
    Log.unexpected(__MODULE__, message)
    {:noreply, state}
  end

  @impl true
  def terminate(_reason, %{pid: nil} = state), do: Place.stop(state.place)

  # A child without a guard does not hold the name, so it gets no grace period.
  def terminate(_reason, %{guard: nil} = state), do: stop_child(state, :shutdown, :brutal_kill)
  def terminate(_reason, state), do: stop_child(state, :shutdown, state.spec.shutdown)

  ## Starting the child

  # Messages of the watcher or the timer may still arrive after they have become pointless.
  defp try_start(state),
    do: if(state.idle or state.place != nil, do: {:noreply, state}, else: start_child(state))

  defp start_child(%{spec: %{start: {module, function, arguments}}} = state) do
    case apply(module, function, arguments) do
      {:ok, pid} -> attach_guard(%{state | pid: pid, logged: nil})
      {:ok, pid, _info} -> attach_guard(%{state | pid: pid, logged: nil})
      {:error, {:already_started, _owner}} -> queue(state)
      {:error, reason} -> handle_failed_start(state, reason)
      :ignore -> become_idle(state)
    end
  catch
    :exit, reason -> handle_failed_start(state, reason)
  end

  # The child's registration has started a guard, which the singleton now has to find.
  defp attach_guard(%{pid: pid} = state) do
    {config, _, text} = Quorate.split(state.name)

    case Renewer.find(config.name, {:name, text}) do
      %{pid: ^pid, guard: guard} ->
        Process.monitor(guard)
        Guard.set_parent(guard)
        Guard.follow(guard, child_tree(state))
        {:noreply, %{state | guard: guard}}

      # The child has either ignored its name, or has already exited and its signal will follow.
      _not_registered ->
        if Process.alive?(pid), do: {:stop, unnamed_error(state), state}, else: {:noreply, state}
    end
  end

  defp unnamed_error(%{spec: %{start: {module, _function, _arguments}}}),
    do: "#{inspect(module)} has to pass its option :name on to GenServer.start_link/3"

  defp queue(%{mode: :ap} = state), do: await_free_name(state)

  defp queue(state) do
    {config, _, text} = Quorate.split(state.name)
    {:noreply, %{state | place: Place.start_link(config, text)}}
  end

  defp handle_place_exit(state, {:shutdown, :no_queue}), do: await_free_name(watch(state))

  defp handle_place_exit(state, {:shutdown, {:refused, why}}),
    do: {:stop, {:quorate, :refused, why}, state}

  defp handle_place_exit(state, _reason), do: retry_after(state, @retry_interval)

  # An owner that the watch has not reported yet may also exit before the watch sees it.
  defp await_free_name(%{owner: nil} = state), do: retry_after(state, @retry_interval)
  defp await_free_name(state), do: retry_after(log_owner(state, state.owner), @recheck_interval)

  defp handle_failed_start(state, reason) do
    case reason do
      {:quorate, kind, why} when kind in [:unavailable, :unknown] ->
        retry_after(log_unavailable(state, why), @retry_interval)

      # The name may have been lost while the child was still starting.
      _other ->
        if gave_up_name?(reason),
          do: retry_after(state, @retry_interval),
          else: {:stop, reason, state}
    end
  end

  defp gave_up_name?({:quorate, :name_lost, _name, _winner}), do: true
  defp gave_up_name?({:shutdown, {:quorate, :yielded, _name}}), do: true
  defp gave_up_name?(_reason), do: false

  defp retry_after(state, time) do
    if state.timer, do: Process.cancel_timer(state.timer)
    {:noreply, %{state | timer: Process.send_after(self(), :retry, time)}}
  end

  # If a permanent singleton exited instead, its supervisor would restart it until it gives up.
  defp become_idle(state), do: {:noreply, %{stop_watching(state) | idle: true}}

  ## The end of the child

  defp handle_child_exit(state, reason) do
    guard_reason = if state.guard, do: await_guard(state.guard)

    if guard_reason == :name_lost or gave_up_name?(reason),
      do: start_again(state),
      else: {:stop, reason, %{state | pid: nil}}
  end

  defp await_guard(guard) do
    receive do
      {:DOWN, _, _, ^guard, reason} -> reason
    end
  end

  defp handle_guard_exit(state, reason) do
    cond do
      reason == :name_lost ->
        start_again(state)

      # Somebody has called `Quorate.unregister_name/1`. The child must not run without the name.
      Process.alive?(state.pid) ->
        {config, name, _} = Quorate.split(state.name)
        stop_child(state, {:quorate, :name_lost, name, nil}, Validity.time_to_stop(config.ttl))
        start_again(state)

      # The child has exited on its own, and its signal will follow.
      true ->
        {:noreply, %{state | guard: nil}}
    end
  end

  defp start_again(state) do
    # The watcher may still show the child that has just ended.
    owner = if state.owner == state.pid, do: nil, else: state.owner
    try_start(%{state | pid: nil, guard: nil, owner: owner})
  end

  defp stop_child(state, reason, time) do
    # The guard has to know all workers, in case the name is lost during the grace period.
    if state.guard, do: Guard.follow(state.guard, child_tree(state))
    ProcessTree.shut_down(child_tree(state), reason, time, state.name)
  end

  defp child_tree(state) do
    {config, _, _} = Quorate.split(state.name)
    %ProcessTree{pid: state.pid, renewer: Process.whereis(config.name), ttl: config.ttl}
  end

  ## Logging

  defp log_unavailable(state, why),
    do: log_once(state, :unavailable, :warning, "no server is available: #{why}")

  defp log_owner(state, owner) do
    where = if is_pid(owner), do: " on #{node(owner)}"
    log_once(state, owner, :info, "#{inspect(owner)}#{where} has it")
  end

  defp log_once(%{logged: reason} = state, reason, _level, _text), do: state

  defp log_once(%{name: name} = state, reason, level, text) do
    Log.write(level, fn -> "the singleton is waiting for #{inspect(name)}: #{text}" end)
    %{state | logged: reason}
  end
end
