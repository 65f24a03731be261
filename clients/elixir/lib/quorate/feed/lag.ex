defmodule Quorate.Feed.Lag do
  @moduledoc false
  # Measures how far a stream is behind its server (protocol M4). The server cannot see what is
  # queued in proxies and sockets. That delay shows in heartbeats that arrive further apart than
  # they were sent, so the two clocks need not agree. All times are in ms.

  alias Quorate.Clock

  @typedoc """
  - `sent`, `arrived`: the server's and the client's time of the last heartbeat.
  - `delay`: the time by which that heartbeat has travelled longer than the fastest one.
  - `current_until`: the time at which the stream is behind, unless another heartbeat comes first.
  """
  @type t :: %__MODULE__{
          sent: integer,
          arrived: Clock.monotonic(),
          delay: non_neg_integer,
          current_until: Clock.monotonic()
        }
  defstruct [:sent, :arrived, :delay, :current_until]

  # The age of a possibly missing change from which a stream is behind.
  @behind_age 4_000

  @doc "Records a heartbeat. `last` is `nil` for the first one of a stream."
  def record(last, %{"elapsed_ms" => sent, "lag_ms" => lag}, now) do
    # Without the allowance, a slow server clock would add up to a large delay over time.
    delay =
      if last,
        do: max(last.delay + now - last.arrived - div((sent - last.sent) * 101, 100), 0),
        else: 0

    until = now + @behind_age - delay - lag
    %__MODULE__{sent: sent, arrived: now, delay: delay, current_until: until}
  end
end
