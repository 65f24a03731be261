defmodule Quorate.Clock do
  @moduledoc false
  # The client's two kinds of time, both in ms.
  #
  # Leases use *instants*, which count the time during which the machine was suspended. The
  # monotonic clock stops during a suspend, and the wall clock can be set back, so an instant has
  # both, and the greater of the two intervals counts. If the wall clock jumps forward, names are
  # given up early, which is safe.
  #
  # Timeouts use the monotonic clock alone.

  @type instant :: {monotonic :: integer, wall :: integer}
  @type monotonic :: integer

  @spec now() :: instant
  def now, do: {monotonic(), :os.system_time(:millisecond)}

  @doc "Returns the ms that have passed since an instant."
  def since({monotonic, wall}, {monotonic_now, wall_now} \\ now()) do
    max(monotonic_now - monotonic, wall_now - wall)
  end

  @spec monotonic() :: monotonic
  def monotonic, do: System.monotonic_time(:millisecond)

  @doc "Returns the ms until a monotonic deadline, or 0 if it has passed."
  def time_left(deadline), do: max(deadline - monotonic(), 0)

  @doc """
  Returns the ms until the next multiple of `period`. Timers that use this fire together, which
  matters because waking a scheduler costs more than the work of an idle guard.
  """
  def until_next(period), do: period - Integer.mod(monotonic(), period)
end
