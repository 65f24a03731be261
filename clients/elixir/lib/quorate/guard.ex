defmodule Quorate.Guard do
  @moduledoc false
  # Stops one named process when it loses its name: in `cp`, before another one can get the name.
  #
  # - The guard knows the deadline itself. A keeper that is busy, suspended or dead cannot delay it.
  #   In `ap` there is no deadline.
  # - It makes no request and never waits for a log.
  # - It stops the linked descendants too: the workers of a supervisor may trap exits and be busy.
  # - It stops them also if the process ends by itself. A dead process has no links, so the guard
  #   remembers them. A process's `:parent` does not say whether there was a link, and tracing would
  #   lock debuggers out.
  # - It ends after all that it has stopped. The keeper releases the name only then.

  alias Quorate.{Clock, Log}

  # Timers stand still while the machine sleeps, so the guard looks at the clock this often.
  @check_interval 1_000
  # Pauses between two looks at the links. The first are short: most workers start in `init/1`.
  @first_look 10
  @look_interval 1_000
  @close_look_interval 100

  @doc """
  Starts a guard for the calling keeper. It exits with `:name_lost` if it has stopped the process,
  and with `:normal` if the process has ended by itself or `dismiss/1` was called.
  """
  def start(config, entry) do
    guard = %{
      mode: config.mode,
      ttl: config.ttl,
      keeper: self(),
      pid: entry.pid,
      name: entry.name
    }

    guard = Map.merge(guard, %{parent: nil, workers: [], look_interval: @look_interval})
    renewed = entry.renewed
    Process.spawn(fn -> run(guard, renewed) end, priority: :high)
  end

  @doc "Moves the deadline. `sent` is when the keep-alive was sent."
  def renew(guard, sent), do: send(guard, {:renew, sent})

  @doc "Stops the process now. `why` is for the log."
  def stop(guard, winner, why), do: send(guard, {:stop, winner, why})

  @doc "Ends the guard and lets the process go on, unless it is being stopped already."
  def dismiss(guard), do: send(guard, :dismiss)

  @doc "Tells a guard the workers that its process has now, and has it look more often from now on."
  def follow(guard, process), do: send(guard, {:follow, tl(tree(process, [process.pid]))})

  @doc """
  Makes the guard send `{:stop_child, pid, reason}` to the caller instead of signalling the process,
  because OTP runs `terminate/2` only for the parent's signal. The guard still does the killing.
  """
  def set_parent(guard), do: send(guard, {:parent, self()})

  @doc """
  Returns for how many ms a name is certainly held if no renewal comes through any more. A tenth of
  the ttl is for the process to stop, and one for a clock that is slower than the server's.
  """
  def remaining(%{ttl: ttl}, renewed), do: div(ttl * 8, 10) - Clock.since(renewed)

  @doc "Returns how many ms a process gets to stop before it is killed."
  def time_to_stop(%{ttl: ttl}), do: min(div(ttl, 10), 5_000)

  defp run(guard, renewed) do
    Process.monitor(guard.keeper)
    Process.monitor(guard.pid)
    Process.send_after(self(), {:look, @first_look}, @first_look)
    watch(guard, renewed)
  end

  defp watch(%{pid: pid} = guard, renewed) do
    receive do
      {:renew, sent} -> watch(guard, sent)
      {:stop, winner, why} -> lose(guard, renewed, winner, why)
      :dismiss -> :ok
      {:parent, parent} -> watch(%{guard | parent: parent}, renewed)
      {:look, pause} -> guard |> look(pause) |> watch(renewed)
      {:seen, workers, pause} -> guard |> remember(workers, pause) |> watch(renewed)
      {:follow, workers} -> guard |> look_closely(workers) |> watch(renewed)
      {:DOWN, _, _, ^pid, _} -> stop_workers(guard, renewed)
      {:DOWN, _, _, _keeper, _} -> lose(guard, renewed, nil, "its client has ended")
    after
      check_in(guard, renewed) ->
        if remaining(guard, renewed) > 0,
          do: watch(guard, renewed),
          else: lose(guard, renewed, nil, "its lease was not renewed in time")
    end
  end

  defp check_in(%{mode: :ap}, _renewed), do: :infinity
  defp check_in(guard, renewed), do: guard |> remaining(renewed) |> min(@check_interval) |> max(0)

  defp look(%{pid: pid, keeper: keeper} = guard, pause) do
    caller = self()

    spawn(fn ->
      [_ | workers] = descend([pid], MapSet.new([keeper, pid]))
      # If the process has died meanwhile, the list may be too short.
      if Process.alive?(pid), do: send(caller, {:seen, workers, pause})
    end)

    guard
  end

  # A ms for each worker keeps the cost of a big tree low.
  defp remember(guard, workers, pause) do
    pause = (4 * pause) |> min(guard.look_interval) |> max(length(workers))
    Process.send_after(self(), {:look, pause}, pause)
    %{guard | workers: workers}
  end

  defp look_closely(guard, workers) do
    %{guard | workers: Enum.uniq(guard.workers ++ workers), look_interval: @close_look_interval}
  end

  defp stop_workers(%{workers: []}, _renewed), do: :ok

  defp stop_workers(%{pid: pid, name: name} = guard, renewed) do
    with [_ | _] = killed <- stop_tree(guard, :shutdown, time_left(guard, renewed)) do
      Log.write(:warning, fn ->
        "#{inspect(pid)} had #{inspect(name)} and has ended; " <>
          "its linked processes #{inspect(killed)} went on and were killed"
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
      "#{inspect(pid)} was stopped, as it has lost #{inspect(name)}: #{why}#{now}"
    end)

    exit(:name_lost)
  end

  @doc """
  Sends an exit signal to `pid`. Kills what is left of it, the `workers` and their descendants after
  `time` ms, and returns those.
  """
  def stop_tree(%{pid: pid, workers: workers, keeper: _, ttl: _} = guard, reason, time) do
    deadline = System.monotonic_time(:millisecond) + time
    pids = tree(guard, [pid | workers])
    backup = kill_after_caller(pids)

    if guard[:parent],
      do: send(guard.parent, {:stop_child, pid, reason}),
      else: Process.exit(pid, reason)

    # A supervisor may have started new children meanwhile.
    pids = tree(guard, Enum.reject(pids, &ended?(&1, deadline)))
    Enum.each(pids, &Process.exit(&1, :kill))
    Enum.each(pids, &ended?(&1, deadline + time_to_stop(guard)))
    Process.exit(backup, :kill)
    pids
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

  # Returns these processes and their linked descendants, parents first. Another process asks,
  # because one that hangs in native code does not answer `Process.info/2`.
  defp tree(guard, roots) do
    walk = fn -> exit({:tree, descend(roots, MapSet.new([guard.keeper | roots]))}) end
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
