defmodule Quorate.ProcessTree do
  @moduledoc false
  # Stops a process together with its *workers*: the processes that it has spawned and is linked to,
  # and their workers in turn. A worker that traps exits can outlive its parent, and would otherwise
  # keep working after the name has gone to somebody else.

  alias Quorate.{Child, Clock, Log, Validity}

  @typedoc """
  - `pid`: the root of the tree.
  - `workers`: workers that were found earlier. No link leads to them once the root is dead.
  - `renewer`: the client's process, which never counts as a worker, even if the root started it.
  - `ttl`: the client's TTL in ms, which bounds the waits for processes that hang in native code.
  - `parent`: the sender of the exit signal. A pid is asked to send it. With `:caller` or
    `:unknown`, the caller sends it, but an unknown parent may still announce itself.
  """
  @type t :: %__MODULE__{
          pid: pid,
          workers: [pid],
          renewer: pid | nil,
          ttl: pos_integer,
          parent: pid | :caller | :unknown
        }
  @enforce_keys [:pid, :ttl]
  defstruct @enforce_keys ++ [workers: [], renewer: nil, parent: :caller]

  @doc """
  Sends an exit signal to the root, and waits up to `time` ms for the whole tree to exit. Kills the
  remaining processes, and returns their pids.

  `:infinity` applies only to the root. The workers then get the default grace period, because
  nobody else would ever stop a process that the root has left behind.
  """
  def stop(%__MODULE__{pid: pid} = tree, reason, time) do
    started = Clock.monotonic()
    pids = walk(tree, [pid | tree.workers])
    backup = kill_after_caller(pids)

    signal(tree, reason)
    deadline = await_deadline(pid, started, time)
    if tree.parent == :unknown, do: await_late_parent(pid, reason, deadline)
    survivors = Enum.reject(pids, &exits_by?(&1, deadline))

    # A supervisor may have started new children meanwhile.
    killed = walk(tree, survivors)
    Enum.each(killed, &Process.exit(&1, :kill))
    Enum.each(killed, &exits_by?(&1, deadline + Validity.time_to_stop(tree.ttl)))

    Process.exit(backup, :kill)
    killed
  end

  @doc "Sends an exit signal to the root, or asks its parent to do so."
  def signal(%__MODULE__{pid: pid, parent: parent}, reason) do
    if is_pid(parent),
      do: send(parent, {:stop_child, pid, reason}),
      else: Process.exit(pid, reason)
  end

  @doc "Calls `stop/3` for a child's `:shutdown` value, and logs if the time was too short."
  def shut_down(tree, _reason, :brutal_kill, _name), do: stop(tree, :kill, 0)

  def shut_down(tree, reason, time, name) do
    killed = stop(tree, reason, time)

    if killed != [] do
      limit = if time == :infinity, do: "the child had exited", else: "#{time} ms"

      Log.write(:warning, fn ->
        "killed #{inspect(killed)} of #{inspect(name)}, still running after #{limit}"
      end)
    end
  end

  # The caller may be killed while it waits, and no link leads to the workers of a dead child.
  defp kill_after_caller(pids) do
    caller = self()

    kill = fn ->
      await_exit(caller)
      Enum.each(pids, &Process.exit(&1, :kill))
    end

    Process.spawn(kill, priority: :high)
  end

  # Returns the end of the grace period. Without a limit, that is known only after the root's exit.
  defp await_deadline(pid, _started, :infinity) do
    await_exit(pid)
    Clock.monotonic() + Child.default_shutdown()
  end

  defp await_deadline(_pid, started, time), do: started + time

  # A singleton calls `Quorate.Guard.set_parent/1` after its child's `init/1`, and the name may be
  # lost first.
  defp await_late_parent(pid, reason, deadline) do
    monitor = Process.monitor(pid)

    receive do
      {:parent, parent} -> send(parent, {:stop_child, pid, reason})
      {:DOWN, ^monitor, _, _, _} -> :ok
    after
      Clock.time_left(deadline) -> :ok
    end
  end

  @doc "Waits until a process has exited."
  def await_exit(pid) do
    monitor = Process.monitor(pid)

    receive do
      {:DOWN, ^monitor, _, _, _} -> :ok
    end
  end

  # Waits for the exit of a process, but not beyond the deadline.
  defp exits_by?(pid, deadline) do
    monitor = Process.monitor(pid)

    receive do
      {:DOWN, ^monitor, _, _, _} -> true
    after
      Clock.time_left(deadline) ->
        Process.demonitor(monitor, [:flush])
        false
    end
  end

  @doc "Returns the workers to which links lead from the root now."
  def current_workers(tree), do: tl(walk(tree, [tree.pid]))

  # Runs `descend/2` in a separate process, and returns only the roots if that takes too long.
  defp walk(%{renewer: renewer, ttl: ttl}, roots) do
    walk = fn -> exit({:tree, descend(roots, MapSet.new([renewer | roots]))}) end
    {walker, monitor} = Process.spawn(walk, [:monitor, priority: :high])

    receive do
      {:DOWN, ^monitor, _, _, {:tree, pids}} -> pids
    after
      div(Validity.time_to_stop(ttl), 4) ->
        Process.demonitor(monitor, [:flush])
        Process.exit(walker, :kill)
        roots
    end
  end

  @doc """
  Returns these processes and their workers, parents first. This can block, because `Process.info/2`
  waits for a process that hangs in native code.
  """
  def descend([], _excluded), do: []

  def descend(parents, excluded) do
    children =
      for parent <- parents,
          {:links, links} <- [Process.info(parent, :links)],
          link <- links,
          is_pid(link) and node(link) == node() and not MapSet.member?(excluded, link),
          Process.info(link, :parent) == {:parent, parent},
          do: link

    parents ++ descend(children, excluded)
  end
end
