defmodule Quorate.Clock do
  @moduledoc false
  # Measures elapsed time, including time during which the machine was suspended. The monotonic
  # clock stops during a suspend, and the wall clock can be set back, so this uses the greater of
  # the two intervals. If the wall clock jumps forward, names are given up early, which is safe.

  def now, do: {System.monotonic_time(:millisecond), :os.system_time(:millisecond)}

  def since({monotonic, wall}, {monotonic_now, wall_now} \\ now()) do
    max(monotonic_now - monotonic, wall_now - wall)
  end
end
