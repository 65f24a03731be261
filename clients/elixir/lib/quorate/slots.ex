defmodule Quorate.Slots do
  @moduledoc false
  # The queues behind `Quorate.request_slot/2`, which are part of the state of `Quorate.Renewer`.
  # Each name has a queue for as long as it has requests. The renewer monitors each requester, and
  # releases its slot when it dies.

  @typedoc "A request for a slot. Ids increase, so they order the requests that wait."
  @type slot :: {client :: module, name :: String.t(), id :: integer}

  @typedoc """
  The queue of one name. `monitors` has all requests, and `waiting` has those that are not granted
  yet. A waiter gets a slot when it is the first, and fewer than its `count` slots are taken.
  """
  @type t :: %__MODULE__{
          monitors: %{integer => reference},
          waiting: :gb_trees.tree(integer, %{slot: slot, count: pos_integer, pid: pid})
        }
  defstruct monitors: %{}, waiting: :gb_trees.empty()

  @type queues :: %{String.t() => t}

  @doc "Adds a request. Returns `{:ok, queues}` if it has a slot, or else `{:wait, queues}`."
  def request(queues, {_client, name, id} = slot, count, pid) do
    queue = Map.get(queues, name, %__MODULE__{})
    is_free = :gb_trees.is_empty(queue.waiting) and taken(queue) < count

    monitor = :erlang.monitor(:process, pid, tag: {:slot_down, slot})
    queue = put_in(queue.monitors[id], monitor)

    if is_free do
      {:ok, Map.put(queues, name, queue)}
    else
      waiting = :gb_trees.insert(id, %{slot: slot, count: count, pid: pid}, queue.waiting)
      {:wait, Map.put(queues, name, %{queue | waiting: waiting})}
    end
  end

  @doc "Removes a request, and notifies the processes that get a slot. Ignores an unknown slot."
  def release(queues, {_client, name, id}) do
    queue = Map.get(queues, name, %__MODULE__{})
    {monitor, monitors} = Map.pop(queue.monitors, id)
    if monitor, do: Process.demonitor(monitor)

    queue = admit(%{queue | monitors: monitors, waiting: :gb_trees.delete_any(id, queue.waiting)})
    if monitors == %{}, do: Map.delete(queues, name), else: Map.put(queues, name, queue)
  end

  # Grants slots in order, until the first waiter finds none free.
  defp admit(queue) do
    with false <- :gb_trees.is_empty(queue.waiting),
         {_id, first, others} = :gb_trees.take_smallest(queue.waiting),
         true <- taken(queue) < first.count do
      send(first.pid, {:quorate, :slot, first.slot})
      admit(%{queue | waiting: others})
    else
      _ -> queue
    end
  end

  defp taken(queue), do: map_size(queue.monitors) - :gb_trees.size(queue.waiting)
end
