defmodule Quorate.Guard do
  @moduledoc false
  # Stops one named process when it loses its name (protocol H3). In `cp`, this happens before the
  # lease expires and another process can acquire the name.
  #
  # - The guard tracks the deadline itself, so a busy, suspended or dead renewer cannot delay it. In
  #   `ap` there is no deadline.
  # - It sends no requests and never waits for the logger.
  # - It also stops the process's *workers*, which are its linked descendants, because they may trap
  #   exits and be busy. It does so even if the process exits on its own.
  # - After a yield, it only signals the process, which may then work until the deadline.
  # - It exits after all the processes that it stops. Only then does the renewer release the name.

  alias Quorate.{Clock, Log, ProcessTree, Scanner, Validity}

  @typedoc """
  - `name`: the name as the user's term, for the exit reason and the log.
  - `tree`: the named process, and its workers as last reported.
  - `validity`: the deadline, which only the renewer extends.
  - `scanner`: the `Quorate.Scanner` that reports the workers, and ends with the guard.
  - `yielded`: true once the process was asked to yield.
  """
  @type t :: %__MODULE__{
          name: Quorate.name(),
          tree: ProcessTree.t(),
          validity: Validity.t(),
          scanner: pid,
          yielded: boolean
        }
  @enforce_keys [:name, :tree, :validity, :scanner]
  defstruct @enforce_keys ++ [yielded: false]

  # Timers stop while the machine is suspended, so the guard checks the clock at this interval.
  @check_interval 1_000

  @doc """
  Starts a guard for the calling renewer. The guard exits with `:name_lost` if it has stopped the
  process or asked it to yield, and with `:normal` if the process exited on its own or `dismiss/1`
  was called.
  """
  def start(config, %{pid: pid, name: name} = entry) do
    tree = %ProcessTree{pid: pid, ttl: config.ttl, renewer: self(), parent: :unknown}
    validity = Validity.of(config, entry)
    Process.spawn(fn -> init(name, tree, validity) end, priority: :high)
  end

  @doc "Extends the deadline. `sent` is the instant at which the keep-alive was sent."
  def renew(guard, sent), do: send(guard, {:renew, sent})

  @doc "Stops the process now. `winner` is the name's new owner or `nil`, and `why` is for the log."
  def stop(guard, winner, why), do: send(guard, {:stop, winner, why})

  @doc "Asks the process to stop in an orderly way, and keeps enforcing the deadline."
  def yield(guard), do: send(guard, :yield)

  @doc "Stops the guard and leaves the process running, unless it is already being stopped."
  def dismiss(guard), do: send(guard, :dismiss)

  @doc "Sends a guard the current workers of its process, and makes it scan more often."
  def follow(guard, tree), do: send(guard, {:follow, ProcessTree.current_workers(tree)})

  @doc """
  Makes the guard send `{:stop_child, pid, reason}` to the caller instead of signalling the process,
  because OTP runs `terminate/2` only for the parent's signal. The guard still does the killing.
  """
  def set_parent(guard), do: send(guard, {:parent, self()})

  defp init(name, tree, validity) do
    Process.monitor(tree.renewer)
    Process.monitor(tree.pid)
    loop(%__MODULE__{name: name, tree: tree, validity: validity, scanner: Scanner.start(tree)})
  end

  defp loop(%__MODULE__{tree: %{pid: pid}} = guard) do
    receive do
      {:renew, sent} -> loop(put_in(guard.validity.renewed, sent))
      {:parent, parent} -> loop(signal_yield(put_in(guard.tree.parent, parent)))
      :yield -> loop(begin_yield(guard))
      {:scanned, workers} -> loop(put_in(guard.tree.workers, workers))
      {:follow, workers} -> loop(add_workers(guard, workers))
      :dismiss -> :ok
      {:stop, winner, why} -> lose(guard, winner, why)
      {:DOWN, _, _, ^pid, _} -> finish(guard)
      {:DOWN, _, _, _renewer, _} -> lose(guard, nil, "its client has stopped")
    after
      time_to_check(guard.validity) ->
        if Validity.expired?(guard.validity),
          do: lose(guard, nil, describe_deadline(guard)),
          else: loop(guard)
    end
  end

  defp time_to_check(%Validity{mode: :ap}), do: :infinity

  defp time_to_check(validity),
    do: Validity.remaining(validity) |> min(Clock.until_next(@check_interval)) |> max(0)

  defp add_workers(guard, workers) do
    Scanner.speed_up(guard.scanner)
    put_in(guard.tree.workers, Enum.uniq(guard.tree.workers ++ workers))
  end

  defp begin_yield(%{tree: %{pid: pid}, name: name} = guard) do
    Log.write(:info, fn -> "#{inspect(pid)} is asked to yield #{inspect(name)}" end)

    # The last scan may be a second old, and no link leads to the workers once the process is dead.
    guard = add_workers(guard, ProcessTree.current_workers(guard.tree))
    signal_yield(%{guard | yielded: true})
  end

  # A parent that announces itself after the yield has to repeat the signal.
  defp signal_yield(guard) do
    if guard.yielded,
      do: ProcessTree.signal(guard.tree, {:shutdown, {:quorate, :yielded, guard.name}})

    guard
  end

  defp describe_deadline(%{yielded: true}), do: "it was asked to yield, and did not stop in time"
  defp describe_deadline(_guard), do: "its lease was not renewed in time"

  defp lose(%{tree: %{pid: pid}, name: name} = guard, winner, why) do
    reason = {:quorate, :name_lost, name, winner}
    ProcessTree.stop(guard.tree, reason, Validity.grace_period(guard.validity))

    Log.write(:warning, fn ->
      new_owner = if winner, do: "; #{inspect(winner)} has it now"
      "#{inspect(pid)} was stopped because it lost #{inspect(name)}: #{why}#{new_owner}"
    end)

    exit(:name_lost)
  end

  defp finish(guard) do
    stop_workers(guard)
    if guard.yielded, do: exit(:name_lost)
  end

  # The process has exited on its own, and its workers must not outlive the name.
  defp stop_workers(%{tree: %{workers: []}}), do: :ok

  defp stop_workers(%{tree: %{pid: pid}, name: name} = guard) do
    killed = ProcessTree.stop(guard.tree, :shutdown, Validity.grace_period(guard.validity))

    if killed != [] do
      Log.write(:warning, fn ->
        "#{inspect(pid)} held #{inspect(name)} and has exited; " <>
          "its linked processes #{inspect(killed)} kept running and were killed"
      end)
    end
  end
end
