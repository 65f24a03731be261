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
  # with the same id. Servers send none in `ap`, or before cluster version 4.
  #
  # All copies of an entry share the numbers, which are atomics, and never decrease.

  @typedoc "The fence of a lease that this client keeps alive. An incarnation of 0 is unknown."
  @type t :: %__MODULE__{lease: String.t(), numbers: :atomics.atomics_ref()}
  @enforce_keys [:lease, :numbers]
  defstruct @enforce_keys

  @incarnation 1
  @epoch 2

  @doc "Returns the fence of a new lease. `incarnation` is that of the response, or `nil`."
  @spec new(String.t(), pos_integer | nil) :: t
  def new(lease, incarnation) do
    fence = %__MODULE__{lease: lease, numbers: :atomics.new(2, signed: false)}
    note_incarnation(fence, incarnation)
    fence
  end

  @doc "Records the incarnation in a response that has renewed the lease, if there is one."
  @spec note_incarnation(t | nil, pos_integer | nil) :: :ok
  def note_incarnation(fence, incarnation) when fence == nil or incarnation == nil, do: :ok
  def note_incarnation(fence, incarnation), do: put_max(fence.numbers, @incarnation, incarnation)

  @doc "Returns whether the cluster enforces the lease's epochs. If so, that never changes."
  @spec enforced?(t) :: boolean
  def enforced?(fence), do: :atomics.get(fence.numbers, @incarnation) > 0

  @spec epoch(t) :: non_neg_integer
  def epoch(fence), do: :atomics.get(fence.numbers, @epoch)

  @doc "Makes all later attempts carry at least this epoch."
  @spec raise_to(t, non_neg_integer) :: :ok
  def raise_to(fence, epoch), do: put_max(fence.numbers, @epoch, epoch)

  @doc "Returns the header line of an attempt with this epoch."
  @spec header(t, non_neg_integer) :: String.t()
  def header(fence, epoch),
    do: "quorate-epoch: #{fence.lease} #{:atomics.get(fence.numbers, @incarnation)} #{epoch}"

  defp put_max(numbers, index, value) do
    old = :atomics.get(numbers, index)

    if old >= value or :atomics.compare_exchange(numbers, index, old, value) == :ok,
      do: :ok,
      else: put_max(numbers, index, value)
  end
end
