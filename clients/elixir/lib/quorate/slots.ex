defmodule Quorate.Slots do
  @moduledoc false
  # The queues behind `Quorate.request_slot/2`, as a map by name in the state of `Quorate.Renewer`.
  #
  # - A slot is `{client, name, id}`. Ids increase, so they order the requests that wait.
  # - The renewer monitors each requester, and releases its slot when it dies.
  # - A name without requests is removed from the map.

  @doc "Adds a request. Returns `{:ok, queues}` if it has a slot, or else `{:wait, queues}`."
  def request(queues, {_, name, id} = slot, count, pid) do
    queue = queue(queues, name)
    monitor = :erlang.monitor(:process, pid, tag: {:slot_down, slot})
    free = :gb_trees.is_empty(queue.waiting) and taken(queue) < count
    queue = put_in(queue.monitors[id], monitor)

    if free do
      {:ok, Map.put(queues, name, queue)}
    else
      waiting = :gb_trees.insert(id, {slot, count, pid}, queue.waiting)
      {:wait, Map.put(queues, name, %{queue | waiting: waiting})}
    end
  end

  @doc "Removes a request, and notifies the processes that get a slot. Ignores an unknown slot."
  def release(queues, {_, name, id}) do
    queue = queue(queues, name)
    {monitor, monitors} = Map.pop(queue.monitors, id)
    if monitor, do: Process.demonitor(monitor)
    queue = admit(%{monitors: monitors, waiting: :gb_trees.delete_any(id, queue.waiting)})
    if monitors == %{}, do: Map.delete(queues, name), else: Map.put(queues, name, queue)
  end

  defp admit(queue) do
    with false <- :gb_trees.is_empty(queue.waiting),
         {_, {slot, count, pid}, waiting} = :gb_trees.take_smallest(queue.waiting),
         true <- taken(queue) < count do
      send(pid, {:quorate, :slot, slot})
      admit(%{queue | waiting: waiting})
    else
      _ -> queue
    end
  end

  defp queue(queues, name), do: queues[name] || %{monitors: %{}, waiting: :gb_trees.empty()}
  defp taken(queue), do: map_size(queue.monitors) - :gb_trees.size(queue.waiting)
end
