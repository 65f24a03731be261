defmodule Quorate.Guard do
  @moduledoc false
  # Stops one named process when it loses its name. In `cp`, this happens before the lease expires
  # and another process can acquire the name.
  #
  # - The guard tracks the deadline itself, so a busy, suspended or dead renewer cannot delay it. In
  #   `ap` there is no deadline.
  # - It sends no requests and never waits for the logger.
  # - It also stops the workers (linked descendants), because they may trap exits and be busy.
  # - It stops the workers even if the process exits on its own. A dead process has no links, so the
  #   guard scans them periodically. A process's `:parent` does not say whether there was a link,
  #   and tracing would prevent the use of debuggers.
  # - It exits after all the processes that it stops. Only then does the renewer release the name.

  alias Quorate.{Child, Clock, Log}

  # Timers stop while the machine is suspended, so the guard checks the clock at this interval.
  @check_interval 1_000
  # Intervals between link scans. The first ones are short, because most workers start in `init/1`.
  @first_scan 10
  @scan_interval 1_000
  @fast_scan_interval 100

  @doc """
  Starts a guard for the calling renewer. The guard exits with `:name_lost` if it has stopped the
  process, and with `:normal` if the process exited on its own or `dismiss/1` was called.
  """
  def start(config, entry) do
    guard = %{
      mode: config.mode,
      ttl: config.ttl,
      renewer: self(),
      pid: entry.pid,
      name: entry.name
    }

    guard = Map.merge(guard, %{parent: nil, workers: [], scanner: nil})
    renewed = entry.renewed
    Process.spawn(fn -> run(guard, renewed) end, priority: :high)
  end

  @doc "Extends the deadline. `sent` is when the keep-alive was sent."
  def renew(guard, sent), do: send(guard, {:renew, sent})

  @doc "Stops the process now. `why` is for the log."
  def stop(guard, winner, why), do: send(guard, {:stop, winner, why})

  @doc "Stops the guard and leaves the process running, unless it is already being stopped."
  def dismiss(guard), do: send(guard, :dismiss)

  @doc "Sends a guard the current workers of its process, and makes it scan more often."
  def follow(guard, process), do: send(guard, {:follow, tl(tree(process, [process.pid]))})

  @doc """
  Makes the guard send `{:stop_child, pid, reason}` to the caller instead of signalling the process,
  because OTP runs `terminate/2` only for the parent's signal. The guard still does the killing.
  """
  def set_parent(guard), do: send(guard, {:parent, self()})

  @doc """
  Returns the number of ms for which a name is safely held without another keep-alive. A tenth of
  the TTL is reserved for stopping the process, and another tenth for clock drift.
  """
  def remaining(%{ttl: ttl}, renewed), do: div(ttl * 8, 10) - Clock.since(renewed)

  @doc "Returns how many ms a process gets to stop before it is killed."
  def time_to_stop(%{ttl: ttl}), do: min(div(ttl, 10), 5_000)

  defp run(guard, renewed) do
    Process.monitor(guard.renewer)
    Process.monitor(guard.pid)
    watch(%{guard | scanner: start_scanner(guard)}, renewed)
  end

  defp watch(%{pid: pid} = guard, renewed) do
    receive do
      {:renew, sent} -> watch(guard, sent)
      {:stop, winner, why} -> lose(guard, renewed, winner, why)
      :dismiss -> :ok
      {:parent, parent} -> watch(%{guard | parent: parent}, renewed)
      {:seen, workers} -> watch(%{guard | workers: workers}, renewed)
      {:follow, workers} -> guard |> scan_faster(workers) |> watch(renewed)
      {:DOWN, _, _, ^pid, _} -> stop_workers(guard, renewed)
      {:DOWN, _, _, _keeper, _} -> lose(guard, renewed, nil, "its client has stopped")
    after
      check_in(guard, renewed) ->
        if remaining(guard, renewed) > 0,
          do: watch(guard, renewed),
          else: lose(guard, renewed, nil, "its lease was not renewed in time")
    end
  end

  defp check_in(%{mode: :ap}, _renewed), do: :infinity

  defp check_in(guard, renewed),
    do: guard |> remaining(renewed) |> min(until_next(@check_interval)) |> max(0)

  # Timers are aligned, because waking a scheduler costs more than the work of an idle guard.
  defp until_next(period), do: period - Integer.mod(System.monotonic_time(:millisecond), period)

  # The scanner reports only changes. With a process and a message for each scan, a few thousand
  # names would take so much of a slow machine that their leases expire.
  defp start_scanner(%{pid: pid, renewer: renewer}) do
    scanner = %{guard: self(), pid: pid, known: MapSet.new([renewer, pid]), workers: []}

    spawn(fn ->
      Process.monitor(scanner.guard)
      scan(scanner, @first_scan, @scan_interval)
    end)
  end

  defp scan(%{pid: pid} = scanner, pause, interval) do
    receive do
      :faster -> scan(%{scanner | workers: :unknown}, @first_scan, @fast_scan_interval)
      {:DOWN, _, _, _guard, _} -> :ok
    after
      if(pause == interval, do: until_next(pause), else: pause) ->
        [_ | workers] = descend([pid], scanner.known)

        # If the process died during the scan, the list may be incomplete.
        if workers != scanner.workers and Process.alive?(pid),
          do: send(scanner.guard, {:seen, workers})

        # A pause of at least 1 ms per worker bounds the cost of a large tree.
        pause = (4 * pause) |> min(interval) |> max(length(workers))
        scan(%{scanner | workers: workers}, pause, interval)
    end
  end

  defp scan_faster(guard, workers) do
    send(guard.scanner, :faster)
    %{guard | workers: Enum.uniq(guard.workers ++ workers)}
  end

  defp stop_workers(%{workers: []}, _renewed), do: :ok

  defp stop_workers(%{pid: pid, name: name} = guard, renewed) do
    with [_ | _] = killed <- stop_tree(guard, :shutdown, time_left(guard, renewed)) do
      Log.write(:warning, fn ->
        "#{inspect(pid)} held #{inspect(name)} and has exited; " <>
          "its linked processes #{inspect(killed)} kept running and were killed"
      end)
    end
  end

  defp time_left(%{mode: :ap} = guard, _renewed), do: time_to_stop(guard)

  defp time_left(guard, renewed),
    do: min(time_to_stop(guard), div(guard.ttl * 9, 10) - Clock.since(renewed))

  defp lose(%{pid: pid, name: name} = guard, renewed, winner, why) do
    stop_tree(guard, {:quorate, :name_lost, name, winner}, time_left(guard, renewed))

    Log.write(:warning, fn ->
      now = if winner, do: "; #{inspect(winner)} has it now"
      "#{inspect(pid)} was stopped because it lost #{inspect(name)}: #{why}#{now}"
    end)

    exit(:name_lost)
  end

  @doc "Calls `stop_tree/3` for a child's `:shutdown` value, and logs if the time was too short."
  def shut_down(tree, _reason, :brutal_kill, _name), do: stop_tree(tree, :kill, 0)

  def shut_down(tree, reason, time, name) do
    with [_ | _] = killed <- stop_tree(tree, reason, time) do
      limit = if time == :infinity, do: "the child had exited", else: "#{time} ms"

      Log.write(:warning, fn ->
        "killed #{inspect(killed)} of #{inspect(name)}, still running after #{limit}"
      end)
    end
  end

  @doc """
  Sends an exit signal to `pid`, and waits up to `time` ms for it, the `workers` and their
  descendants to exit. Kills the remaining processes, and returns their pids.

  `:infinity` applies only to `pid`. The others then get the default grace period, because nobody
  else would ever stop a process that `pid` has left behind.
  """
  def stop_tree(%{pid: pid, workers: workers, renewer: _, ttl: _} = guard, reason, time) do
    started = System.monotonic_time(:millisecond)
    pids = tree(guard, [pid | workers])
    backup = kill_after_caller(pids)

    if guard[:parent],
      do: send(guard.parent, {:stop_child, pid, reason}),
      else: Process.exit(pid, reason)

    deadline =
      if time == :infinity,
        do: await_exit(pid) + Child.default_shutdown(),
        else: started + time

    if match?(%{parent: nil}, guard), do: await_late_parent(pid, reason, deadline)

    # A supervisor may have started new children meanwhile.
    pids = tree(guard, Enum.reject(pids, &ended?(&1, deadline)))
    Enum.each(pids, &Process.exit(&1, :kill))
    Enum.each(pids, &ended?(&1, deadline + time_to_stop(guard)))
    Process.exit(backup, :kill)
    pids
  end

  # A singleton calls `set_parent/1` after its child's `init/1`, and the name may be lost first.
  defp await_late_parent(pid, reason, deadline) do
    monitor = Process.monitor(pid)

    receive do
      {:parent, parent} -> send(parent, {:stop_child, pid, reason})
      {:DOWN, ^monitor, _, _, _} -> :ok
    after
      max(deadline - System.monotonic_time(:millisecond), 0) -> :ok
    end
  end

  # The caller may be killed while it waits, and no link leads to the workers of a dead child.
  defp kill_after_caller(pids) do
    caller = self()

    kill = fn ->
      Process.monitor(caller)
      receive do: ({:DOWN, _, _, _, _} -> Enum.each(pids, &Process.exit(&1, :kill)))
    end

    Process.spawn(kill, priority: :high)
  end

  # Returns the time of the exit.
  defp await_exit(pid) do
    monitor = Process.monitor(pid)
    receive do: ({:DOWN, ^monitor, _, _, _} -> System.monotonic_time(:millisecond))
  end

  defp ended?(pid, deadline) do
    monitor = Process.monitor(pid)

    receive do
      {:DOWN, ^monitor, _, _, _} -> true
    after
      max(deadline - System.monotonic_time(:millisecond), 0) ->
        Process.demonitor(monitor, [:flush])
        false
    end
  end

  # Returns these processes and their linked descendants, parents first. A separate process walks
  # the tree, because `Process.info/2` blocks on a process that hangs in native code.
  defp tree(guard, roots) do
    walk = fn -> exit({:tree, descend(roots, MapSet.new([guard.renewer | roots]))}) end
    {walker, monitor} = Process.spawn(walk, [:monitor, priority: :high])

    receive do
      {:DOWN, ^monitor, _, _, {:tree, pids}} -> pids
    after
      div(time_to_stop(guard), 4) ->
        Process.demonitor(monitor, [:flush])
        Process.exit(walker, :kill)
        roots
    end
  end

  defp descend([], _known), do: []

  defp descend(parents, known) do
    children =
      for parent <- parents,
          {:links, links} <- [Process.info(parent, :links)],
          link <- links,
          is_pid(link) and node(link) == node() and not MapSet.member?(known, link),
          Process.info(link, :parent) == {:parent, parent},
          do: link

    parents ++ descend(children, known)
  end
end
