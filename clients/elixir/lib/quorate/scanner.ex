defmodule Quorate.Scanner do
  @moduledoc false
  # Periodically lists the workers (linked descendants) of a named process for its `Quorate.Guard`.
  #
  # A dead process has no links, so the guard has to know the workers before the process exits. A
  # process's `:parent` does not say whether there was a link, and tracing would prevent the use of
  # debuggers, which leaves scanning.
  #
  # The scanner reports only changes. With a process and a message for each scan, a few thousand
  # names would take so much of a slow machine that their leases expire.

  alias Quorate.{Clock, ProcessTree}

  # The first pauses are short, because most workers start in `init/1`. All three are in ms.
  @first_pause 10
  @interval 1_000
  @fast_interval 100

  @typedoc """
  - `pid`: the named process.
  - `excluded`: the processes that are never workers.
  - `reported`: the workers that the guard has, or `:unknown` if it has others from elsewhere.
  - `pause`: the ms until the next scan. The pause grows fourfold until it reaches `interval`.
  """
  @type t :: %__MODULE__{
          guard: pid,
          pid: pid,
          excluded: MapSet.t(pid),
          reported: [pid] | :unknown,
          pause: pos_integer,
          interval: pos_integer
        }
  @enforce_keys [:guard, :pid, :excluded]
  defstruct @enforce_keys ++ [reported: [], pause: @first_pause, interval: @interval]

  @doc "Starts a scanner that sends `{:scanned, workers}` to the caller, and ends with the caller."
  def start(%ProcessTree{pid: pid, renewer: renewer}) do
    scanner = %__MODULE__{guard: self(), pid: pid, excluded: MapSet.new([renewer, pid])}

    spawn(fn ->
      Process.monitor(scanner.guard)
      loop(scanner)
    end)
  end

  @doc "Makes the scanner report its next scan, and scan more often from now on."
  def speed_up(scanner), do: send(scanner, :speed_up)

  defp loop(%__MODULE__{} = scanner) do
    receive do
      :speed_up ->
        loop(%{scanner | reported: :unknown, pause: @first_pause, interval: @fast_interval})

      {:DOWN, _, _, _guard, _} ->
        :ok
    after
      time_to_scan(scanner) -> loop(scan(scanner))
    end
  end

  defp time_to_scan(%{pause: pause, interval: interval}),
    do: if(pause == interval, do: Clock.until_next(interval), else: pause)

  defp scan(%{pid: pid} = scanner) do
    [^pid | workers] = ProcessTree.descend([pid], scanner.excluded)

    # If the process died during the scan, the list may be incomplete.
    if workers != scanner.reported and Process.alive?(pid),
      do: send(scanner.guard, {:scanned, workers})

    # A pause of at least 1 ms per worker bounds the cost of a large tree.
    pause = (4 * scanner.pause) |> min(scanner.interval) |> max(length(workers))
    %{scanner | reported: workers, pause: pause}
  end
end
