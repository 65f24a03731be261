defmodule Quorate.Epoch do
  @moduledoc false
  # Keeps the abandoned attempts under one lease from undoing later writes.
  #
  # An attempt is *abandoned* if the client stops waiting without knowing its outcome. A paused
  # server or a slow network may still deliver it at any later time.
  #
  # - In `cp`, each write under a lease carries the lease's *epoch*, and the registry rejects an
  #   epoch that is lower than one it has seen. Raising the epoch therefore fences all earlier
  #   attempts, as soon as the registry has responded to one later write.
  # - `ap` enforces no epochs, and needs no record of abandoned attempts. A lease has only one
  #   entry, and its release revokes the lease. So a late attempt can only restore old metadata,
  #   which `Quorate.Renewal` repairs.
  #
  # The *incarnation* is a revision at which the lease was alive, which tells it from a later lease
  # with the same id. Servers send none in `ap`.
  #
  # All copies of an entry share the epoch, which is an atomic, and never decreases.

  @typedoc "The epoch of a lease that this client keeps alive."
  @type t :: %__MODULE__{
          lease: String.t(),
          incarnation: pos_integer | nil,
          counter: :atomics.atomics_ref()
        }
  @enforce_keys [:lease, :incarnation, :counter]
  defstruct @enforce_keys

  @doc "Returns the epoch of a new lease. `incarnation` is that of the response, or `nil`."
  @spec new(String.t(), pos_integer | nil) :: t
  def new(lease, incarnation),
    do: %__MODULE__{
      lease: lease,
      incarnation: incarnation,
      counter: :atomics.new(1, signed: false)
    }

  @doc "Returns whether the registry enforces the lease's epochs."
  @spec enforced?(t) :: boolean
  def enforced?(epoch), do: epoch.incarnation != nil

  @spec current(t) :: non_neg_integer
  def current(epoch), do: :atomics.get(epoch.counter, 1)

  @doc "Makes all later attempts carry at least this epoch."
  @spec raise_to(t, non_neg_integer) :: :ok
  def raise_to(epoch, value) do
    old = current(epoch)

    if old >= value or :atomics.compare_exchange(epoch.counter, 1, old, value) == :ok,
      do: :ok,
      else: raise_to(epoch, value)
  end

  @doc "Returns the header line of an attempt with this value of the epoch."
  @spec header(t, non_neg_integer) :: String.t()
  def header(epoch, value), do: "quorate-epoch: #{epoch.lease} #{epoch.incarnation} #{value}"
end
