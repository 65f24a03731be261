defmodule Quorate.Guard do
  @moduledoc false
  # Stops one named process before its name can be given to another one.
  #
  # - The guard knows the deadline itself. A keeper that is busy, suspended or dead cannot delay it.
  # - It makes no request and never waits for a log.
  # - It stops the linked descendants too: the workers of a supervisor may trap exits and be busy.
  # - It ends after all that it has stopped. The keeper releases the name only then.

  alias Quorate.{Clock, Log}

  # Timers stand still while the machine sleeps, so the guard looks at the clock this often.
  @check_interval 1_000

  @doc """
  Starts a guard for the calling keeper. It exits with `:name_lost` if it has stopped the process,
  and with `:normal` if the process has ended by itself or `dismiss/1` was called.
  """
  def start(config, entry) do
    guard = %{ttl: config.ttl, keeper: self(), pid: entry.pid, name: entry.name}
    renewed = entry.renewed
    Process.spawn(fn -> run(guard, renewed) end, priority: :high)
  end

  @doc "Moves the deadline. `sent` is when the keep-alive was sent."
  def renew(guard, sent), do: send(guard, {:renew, sent})

  @doc "Stops the process now. `why` is for the log."
  def stop(guard, winner, why), do: send(guard, {:stop, winner, why})

  @doc "Ends the guard and lets the process go on, unless it is being stopped already."
  def dismiss(guard), do: send(guard, :dismiss)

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
    watch(guard, renewed)
  end

  defp watch(%{pid: pid} = guard, renewed) do
    receive do
      {:renew, sent} -> watch(guard, sent)
      {:stop, winner, why} -> lose(guard, renewed, winner, why)
      :dismiss -> :ok
      {:DOWN, _, _, ^pid, _} -> :ok
      {:DOWN, _, _, _keeper, _} -> lose(guard, renewed, nil, "its client has ended")
    after
      guard |> remaining(renewed) |> min(@check_interval) |> max(0) ->
        if remaining(guard, renewed) > 0,
          do: watch(guard, renewed),
          else: lose(guard, renewed, nil, "its lease was not renewed in time")
    end
  end

  defp lose(%{pid: pid, name: name} = guard, renewed, winner, why) do
    time = min(time_to_stop(guard), div(guard.ttl * 9, 10) - Clock.since(renewed))
    stop_tree(guard, {:quorate, :name_lost, name, winner}, time)

    Log.write(:warning, fn ->
      now = if winner, do: "; #{inspect(winner)} has it now"
      "#{inspect(pid)} was stopped, as it has lost #{inspect(name)}: #{why}#{now}"
    end)

    exit(:name_lost)
  end

  @doc "Sends an exit signal to `pid`. Kills what is left of it and its descendants after `time` ms."
  def stop_tree(%{pid: pid, keeper: _, ttl: _} = guard, reason, time) do
    deadline = System.monotonic_time(:millisecond) + time
    pids = tree(guard, [pid])
    Process.exit(pid, reason)

    # A supervisor may have started new children meanwhile.
    pids = tree(guard, Enum.reject(pids, &ended?(&1, deadline)))
    Enum.each(pids, &Process.exit(&1, :kill))
    Enum.all?(pids, &ended?(&1, deadline + time_to_stop(guard)))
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
