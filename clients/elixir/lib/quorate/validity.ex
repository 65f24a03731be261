defmodule Quorate.Validity do
  @moduledoc false
  # Computes a holder's deadline: how long the holder may rely on its lease (protocol C5).
  #
  # A `cp` lease lives for at least its TTL after the last acknowledged keep-alive was *sent*. The
  # client counts from the same instant, and divides the TTL like this:
  #
  #     renewed                              80%          90%           100%
  #        |------------ valid ---------------|--- stop ---|--- drift ---|
  #                                      exit signal      kill     the lease may expire
  #
  # The following is always true of the deadline that a `Quorate.Guard` enforces in `cp`:
  #
  # - `renewed` is taken before its request is sent, so a slow response never lengthens the lease.
  # - `renewed` moves only forwards, although the responses to renewals can arrive out of order.
  #   `Quorate.Outcome` takes the maximum.
  # - Only a response that confirms the entry's fencing token extends the deadline (protocol H1).
  # - A response that the renewer handles after the deadline does not extend it, because the guard
  #   may already be stopping the process.
  # - Time during which the machine was suspended counts; see `Quorate.Clock`.
  #
  # In `ap`, no process is stopped at the deadline. Its entry gets a new lease instead.

  alias Quorate.Clock

  @typedoc "A lease's TTL in ms, and the instant of its creation or last confirmed keep-alive."
  @type t :: %__MODULE__{mode: :ap | :cp, ttl: pos_integer, renewed: Clock.instant()}
  @enforce_keys [:mode, :ttl, :renewed]
  defstruct @enforce_keys

  @time_to_stop_max 5_000

  @doc "Returns the validity of an entry's lease."
  def of(config, entry),
    do: %__MODULE__{mode: config.mode, ttl: config.ttl, renewed: entry.renewed}

  @doc "Returns the ms until the deadline, which are negative after it."
  def remaining(validity), do: div(validity.ttl * 8, 10) - Clock.since(validity.renewed)

  def expired?(validity), do: remaining(validity) <= 0

  @doc "Returns how many ms a process gets to stop before it is killed, if it is signalled in time."
  def time_to_stop(ttl), do: min(div(ttl, 10), @time_to_stop_max)

  @doc "Returns how many ms a process gets to stop from now on. A late signal leaves less, or none."
  def grace_period(%__MODULE__{mode: :ap, ttl: ttl}), do: time_to_stop(ttl)

  def grace_period(%__MODULE__{mode: :cp, ttl: ttl, renewed: renewed}),
    do: min(time_to_stop(ttl), div(ttl * 9, 10) - Clock.since(renewed))
end
