defmodule Quorate.Fence do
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

  @typedoc "The fence of a lease that this client keeps alive."
  @type t :: %__MODULE__{
          lease: String.t(),
          incarnation: pos_integer | nil,
          epoch: :atomics.atomics_ref()
        }
  @enforce_keys [:lease, :incarnation, :epoch]
  defstruct @enforce_keys

  @doc "Returns the fence of a new lease. `incarnation` is that of the response, or `nil`."
  @spec new(String.t(), pos_integer | nil) :: t
  def new(lease, incarnation),
    do: %__MODULE__{lease: lease, incarnation: incarnation, epoch: :atomics.new(1, signed: false)}

  @doc "Returns whether the registry enforces the lease's epochs."
  @spec enforced?(t) :: boolean
  def enforced?(fence), do: fence.incarnation != nil

  @spec epoch(t) :: non_neg_integer
  def epoch(fence), do: :atomics.get(fence.epoch, 1)

  @doc "Makes all later attempts carry at least this epoch."
  @spec raise_to(t, non_neg_integer) :: :ok
  def raise_to(fence, epoch) do
    old = epoch(fence)

    if old >= epoch or :atomics.compare_exchange(fence.epoch, 1, old, epoch) == :ok,
      do: :ok,
      else: raise_to(fence, epoch)
  end

  @doc "Returns the header line of an attempt with this epoch."
  @spec header(t, non_neg_integer) :: String.t()
  def header(fence, epoch), do: "quorate-epoch: #{fence.lease} #{fence.incarnation} #{epoch}"
end
