defmodule Quorate.Limiter do
  @moduledoc false
  # Bounds the operations that a client's callers have in flight. The others wait in order.
  #
  # - Keep-alives bypass the limiter, so that a burst of registrations cannot make leases expire.
  # - A registration keeps its slot for all its requests, because nobody renews its lease meanwhile.
  # - A caller waits only while servers respond. In an outage it fails after the `:timeout`, instead
  #   of waiting for all callers before it to time out in turn.

  use GenServer

  @slots 32

  def start_link, do: GenServer.start_link(__MODULE__, nil)

  @doc "Returns the result of `fun`, or `{:error, {:unavailable, why}}` without calling it."
  def run(config, fun) do
    with {:ok, slot} <- acquire(config) do
      try do
        fun.()
      after
        GenServer.cast(config.limiter, {:release, slot})
      end
    end
  end

  defp acquire(config) do
    GenServer.call(config.limiter, {:acquire, config.timeout, config.queue_timeout}, :infinity)
  catch
    # Reads and watches continue to work while their client restarts.
    :exit, _ -> {:ok, nil}
  end

  @doc "Notes that a server has responded to a request, so that callers continue to wait."
  def responded(config), do: GenServer.cast(config.limiter, :responded)

  @impl true
  def init(nil) do
    # Ends this process with its parent, even if the parent's reason is `:normal`.
    Process.flag(:trap_exit, true)
    # `running`: the monitors of the callers that have a slot. `waiting`: callers by arrival.
    {:ok, %{running: MapSet.new(), waiting: :gb_trees.empty(), responded: now()}}
  end

  @impl true
  def handle_call({:acquire, timeout, queue_timeout}, from, state) do
    waiter = %{from: from, timeout: timeout, since: now(), deadline: now() + queue_timeout}
    state = wait(state, System.unique_integer([:monotonic]), waiter)
    {:noreply, admit(state)}
  end

  @impl true
  def handle_cast(:responded, state), do: {:noreply, %{state | responded: now()}}
  def handle_cast({:release, slot}, state), do: {:noreply, release(state, slot)}

  @impl true
  def handle_info({:DOWN, slot, _, _, _}, state), do: {:noreply, release(state, slot)}

  def handle_info({:check, id}, state) do
    case :gb_trees.take_any(id, state.waiting) do
      {{waiter, _timer}, waiting} -> {:noreply, check(%{state | waiting: waiting}, id, waiter)}
      :error -> {:noreply, state}
    end
  end

  defp check(state, id, waiter) do
    cond do
      now() >= silence_deadline(state, waiter) ->
        reject(state, waiter, "no server has responded to them for #{waiter.timeout} ms")

      now() >= waiter.deadline ->
        reject(state, waiter, "make fewer calls at a time, or set a longer :queue_timeout")

      true ->
        wait(state, id, waiter)
    end
  end

  defp silence_deadline(state, waiter), do: max(state.responded, waiter.since) + waiter.timeout

  defp reject(state, waiter, detail) do
    why = "the request was not sent, because #{@slots} others are in flight: #{detail}"
    GenServer.reply(waiter.from, {:error, {:unavailable, why}})
    state
  end

  defp wait(state, id, waiter) do
    time = min(silence_deadline(state, waiter), waiter.deadline)
    timer = Process.send_after(self(), {:check, id}, time, abs: true)
    %{state | waiting: :gb_trees.insert(id, {waiter, timer}, state.waiting)}
  end

  defp release(state, slot) do
    Process.demonitor(slot)
    admit(%{state | running: MapSet.delete(state.running, slot)})
  end

  defp admit(state) do
    if MapSet.size(state.running) < @slots and not :gb_trees.is_empty(state.waiting) do
      {_, {%{from: {pid, _} = from}, timer}, waiting} = :gb_trees.take_smallest(state.waiting)
      Process.cancel_timer(timer)
      slot = Process.monitor(pid)
      GenServer.reply(from, {:ok, slot})
      %{state | running: MapSet.put(state.running, slot), waiting: waiting}
    else
      state
    end
  end

  defp now, do: System.monotonic_time(:millisecond)
end
