defmodule Quorate.Semaphore.Queue do
  @moduledoc false
  # Follows the changes of a semaphore for one waiter, and decides whether it gets a permit
  # (protocol H5). Neither step looks at the whole queue.
  #
  # A waiter obeys the smallest limit among itself and the members ahead of it. For example, if A, B
  # and C have joined with the limits 3, 1 and 3, then only A holds a permit.

  @typedoc """
  - `token`: the fencing token of the waiter's own membership.
  - `listed`: true if the view has that membership.
  - `ahead`: the limit of each member with a smaller fencing token.
  - `limits`: the number of those members for each limit, which is never 0.
  - `lock`: the entry of the semaphore's name, or `nil` if the name is free.
  """
  @type t :: %__MODULE__{
          token: pos_integer,
          listed: boolean,
          ahead: %{String.t() => pos_integer},
          limits: %{pos_integer => pos_integer},
          lock: Quorate.entry() | nil
        }
  @enforce_keys [:token]
  defstruct @enforce_keys ++ [listed: false, ahead: %{}, limits: %{}, lock: nil]

  @doc "Applies one change of a watch of `:changes`, for the waiter with this member id."
  @spec update(t, String.t(), Quorate.change()) :: t
  def update(queue, _own, :reset), do: %__MODULE__{token: queue.token}
  def update(queue, _own, {:put, %{name: _} = lock}), do: %{queue | lock: lock}
  def update(queue, _own, {:delete, %{name: _}}), do: %{queue | lock: nil}

  def update(queue, own, {kind, %{member: own, token: token}}),
    do: %{queue | listed: kind == :put and token == queue.token}

  def update(queue, _own, {kind, %{member: member} = entry}) do
    {old, ahead} = Map.pop(queue.ahead, member)
    limits = if old, do: count(queue.limits, old, -1), else: queue.limits

    if kind == :put and entry.token < queue.token do
      limit = limit(entry)
      %{queue | ahead: Map.put(ahead, member, limit), limits: count(limits, limit, 1)}
    else
      %{queue | ahead: ahead, limits: limits}
    end
  end

  defp count(limits, limit, step) do
    case Map.get(limits, limit, 0) + step do
      0 -> Map.delete(limits, limit)
      count -> Map.put(limits, limit, count)
    end
  end

  defp limit(%{meta: %{"limit" => limit}}) when is_integer(limit) and limit >= 1, do: limit
  defp limit(_member), do: 1

  @doc "Decides for the waiter. `:locked` means that only the holder of the name is in its way."
  @spec decide(t, map) :: :granted | :not_listed | {:wait | :locked | :refused, why :: String.t()}
  def decide(%{lock: lock} = queue, permit) do
    smallest = Enum.min([permit.limit | Map.keys(queue.limits)])

    cond do
      # A view that lacks the waiter's own join may lack earlier members, too.
      not queue.listed ->
        :not_listed

      # A holder with a limit of 1 may release the name after its membership, so its lock only
      # delays the permit. Any other lock is a plain lock.
      lock != nil and permit.limit > 1 and not match?(%{"limit" => 1}, lock.meta) ->
        {:refused, describe_lock(permit, lock)}

      map_size(queue.ahead) >= permit.limit ->
        {:wait, "all permits are taken"}

      map_size(queue.ahead) >= smallest ->
        {:wait, "a member ahead of it has the limit #{smallest}, not #{permit.limit}"}

      lock != nil ->
        {:locked, "#{lock.owner} holds the name"}

      true ->
        :granted
    end
  end

  @doc "Formats the error for a plain lock that has the name of a semaphore."
  def describe_lock(permit, lock) do
    "#{lock.owner} holds #{inspect(permit.name)} as a plain lock; give the semaphore another name"
  end
end
