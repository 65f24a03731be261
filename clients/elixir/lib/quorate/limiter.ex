defmodule Quorate.Limiter do
  @moduledoc false
  # Bounds the operations that a client's callers have in flight. The others wait in order.
  #
  # - Keep-alives bypass the limiter, so that a burst of registrations cannot make leases expire.
  # - A registration keeps its slot for all its requests, because nobody renews its lease meanwhile.
  # - A caller waits only while servers respond. In an outage it fails after the `:timeout`, instead
  #   of waiting for all callers before it to time out in turn.

  use GenServer
  alias Quorate.Clock

  # A caller without a slot. `timeout` is the longest silence of the servers that it accepts, in ms.
  # `timer` fires when the caller may have to be rejected.
  defmodule Waiter do
    @moduledoc false
    @type t :: %__MODULE__{
            from: GenServer.from(),
            timeout: pos_integer,
            since: Clock.monotonic(),
            deadline: Clock.monotonic(),
            timer: reference | nil
          }
    @enforce_keys [:from, :timeout, :since, :deadline]
    defstruct @enforce_keys ++ [timer: nil]
  end

  @typedoc """
  Between messages, callers wait only if all slots are taken.

  - `running`: the taken slots. A slot is the monitor of its caller, so a dead caller frees it.
  - `waiting`: the waiters, by an id that increases with their arrival.
  - `responded`: the time of the last response of any server.
  """
  @type t :: %__MODULE__{
          running: MapSet.t(reference),
          waiting: :gb_trees.tree(integer, Waiter.t()),
          responded: Clock.monotonic()
        }
  @enforce_keys [:responded]
  defstruct running: MapSet.new(), waiting: :gb_trees.empty(), responded: nil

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
    {:ok, %__MODULE__{responded: Clock.monotonic()}}
  end

  @impl true
  def handle_call({:acquire, timeout, queue_timeout}, from, state) do
    now = Clock.monotonic()
    waiter = %Waiter{from: from, timeout: timeout, since: now, deadline: now + queue_timeout}
    state = wait(state, System.unique_integer([:monotonic]), waiter)
    {:noreply, admit(state)}
  end

  @impl true
  def handle_cast(:responded, state), do: {:noreply, %{state | responded: Clock.monotonic()}}
  def handle_cast({:release, slot}, state), do: {:noreply, release(state, slot)}

  @impl true
  def handle_info({:DOWN, slot, _, _, _}, state), do: {:noreply, release(state, slot)}

  def handle_info({:check, id}, state) do
    case :gb_trees.take_any(id, state.waiting) do
      {waiter, waiting} -> {:noreply, check(%{state | waiting: waiting}, id, waiter)}
      :error -> {:noreply, state}
    end
  end

  defp check(state, id, waiter) do
    cond do
      Clock.monotonic() >= silence_deadline(state, waiter) ->
        reject(state, waiter, "no server has responded to them for #{waiter.timeout} ms")

      Clock.monotonic() >= waiter.deadline ->
        reject(state, waiter, "make fewer calls at a time, or set a longer :queue_timeout")

      # A server has responded since the timer was set.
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
    %{state | waiting: :gb_trees.insert(id, %{waiter | timer: timer}, state.waiting)}
  end

  defp release(state, slot) do
    Process.demonitor(slot)
    admit(%{state | running: MapSet.delete(state.running, slot)})
  end

  # Admits one waiter, which is enough because each message adds one waiter or frees one slot.
  defp admit(state) do
    if MapSet.size(state.running) < @slots and not :gb_trees.is_empty(state.waiting) do
      {_id, waiter, waiting} = :gb_trees.take_smallest(state.waiting)
      Process.cancel_timer(waiter.timer)

      {pid, _tag} = waiter.from
      slot = Process.monitor(pid)
      GenServer.reply(waiter.from, {:ok, slot})
      %{state | running: MapSet.put(state.running, slot), waiting: waiting}
    else
      state
    end
  end
end
