defmodule Quorate.Semaphore.Queue do
  @moduledoc false
  # Decides from one view of a semaphore whether a waiter gets a permit (protocol H5).
  #
  # A view has the members of the queue, and the *lock* if somebody holds the semaphore's name. A
  # waiter obeys the smallest limit among itself and the members ahead of it. For example, if A, B
  # and C have joined with the limits 3, 1 and 3, then only A holds a permit.

  @doc "Decides for the waiter whose membership has this fencing token."
  @spec decide([Quorate.entry()], map, pos_integer) ::
          :granted | :not_listed | {:wait | :refused, why :: String.t()}
  def decide(entries, permit, token) do
    members = entries |> Enum.filter(& &1[:group]) |> Enum.sort_by(& &1.token)

    case Enum.split_while(members, &(&1.token != token)) do
      # A view that lacks the waiter's own join may lack earlier members, too.
      {_members, []} -> :not_listed
      {ahead, _rest} -> decide_behind(ahead, permit, lock(entries))
    end
  end

  defp decide_behind(ahead, permit, lock) do
    smallest = Enum.min([permit.limit | Enum.map(ahead, &limit/1)])

    cond do
      # A holder with a limit of 1 may release the name after its membership, so its lock only
      # delays the permit. Any other lock is a plain lock.
      lock != nil and permit.limit > 1 and lock.meta["limit"] !== 1 ->
        {:refused, describe_lock(permit, lock)}

      length(ahead) >= permit.limit ->
        {:wait, "all permits are taken"}

      length(ahead) >= smallest ->
        {:wait, "a member ahead of it has the limit #{smallest}, not #{permit.limit}"}

      lock != nil ->
        {:wait, "#{lock.owner} holds the name"}

      true ->
        :granted
    end
  end

  defp limit(%{meta: %{"limit" => limit}}) when is_integer(limit) and limit >= 1, do: limit
  defp limit(_member), do: 1

  @doc "Returns the entry of the semaphore's name, or `nil` if the name is free."
  def lock(entries), do: Enum.find(entries, & &1[:owner])

  @doc "Formats the error for a plain lock that has the name of a semaphore."
  def describe_lock(permit, lock) do
    "#{lock.owner} holds #{inspect(permit.name)} as a plain lock; give the semaphore another name"
  end
end
