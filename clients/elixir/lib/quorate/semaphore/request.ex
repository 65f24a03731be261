defmodule Quorate.Semaphore.Request do
  @moduledoc false
  # The arguments of one call of `Quorate.Semaphore.run/4`. They stay the same if the caller has to
  # queue again with a new holder.

  @typedoc """
  - `permit`: the semaphore's keys and limit, still without a member, a holder or a fencing token.
  - `one_try`: true if the caller does not wait for other holders.
  - `deadline`: the time at which the caller stops waiting for a permit.
  - `shutdown`: the grace period after the function has returned or the caller has died.
  - `stop_time`: the grace period in ms after the permit was lost.
  """
  @type t :: %__MODULE__{
          permit: struct,
          fun: (Quorate.Semaphore.permit() -> term),
          caller: pid,
          one_try: boolean,
          deadline: Quorate.Clock.monotonic() | :infinity,
          shutdown: timeout | :brutal_kill,
          stop_time: non_neg_integer
        }
  @enforce_keys [:permit, :fun, :caller, :one_try, :deadline, :shutdown, :stop_time]
  defstruct @enforce_keys
end
