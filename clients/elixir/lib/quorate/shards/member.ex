defmodule Quorate.Shards.Member do
  @moduledoc false
  # Holds a worker's membership. This is a process of its own, so that a slow write never delays
  # stopping a handler.
  #
  # - It writes whenever the view shows other metadata than the worker wants, because a write that
  #   has failed leaves the old metadata there.
  # - It repeats the same write only once a second, because the view may merely be behind.
  # - The client restores a member that is missing.

  alias Quorate.Clock
  alias Quorate.Shards.{Plan, Pool}

  @typedoc """
  - `next`: the reason for the next write. Only with `:compare` does the write depend on the view.
  - `wanted`: the metadata that the worker wants.
  - `shown`: the metadata in the worker's view, or `nil` while the member is missing there.
  - `sent`, `retry_at`: the metadata of the last attempt, and the earliest time to repeat it.
    `retry_at` is set whenever `sent` is.
  - `logged`: true if the current series of failed writes has been logged.
  """
  @type t :: %__MODULE__{
          pool: Pool.t(),
          worker: pid,
          next: :first_join | :rejoin | :compare,
          wanted: map,
          shown: map | nil,
          sent: map | nil,
          retry_at: Clock.monotonic() | nil,
          logged: boolean
        }
  @enforce_keys [:pool, :worker, :wanted]
  defstruct @enforce_keys ++
              [next: :first_join, shown: nil, sent: nil, retry_at: nil, logged: false]

  @retry 1_000

  @doc "Joins as `starting`. The caller gets the message `:joined` after the first success."
  def start_link(pool) do
    state = %__MODULE__{pool: pool, worker: self(), wanted: Plan.meta(pool.count, :starting)}
    spawn_link(fn -> loop(state) end)
  end

  @doc "Reports the metadata that the worker wants, and the metadata that its view shows."
  def compare(member, wanted, shown), do: send(member, {:compare, wanted, shown})

  @doc "Leaves the group, and joins at the back with a new lease."
  def rejoin(member, wanted), do: send(member, {:rejoin, wanted})

  @doc "Ends the process after any write in flight. The client then releases the membership."
  def stop(member) do
    monitor = Process.monitor(member)
    send(member, :stop)
    receive do: ({:DOWN, ^monitor, _, _, _} -> :ok)
  end

  defp loop(%__MODULE__{} = state) do
    receive do
      {:compare, wanted, shown} ->
        loop(%{state | wanted: wanted, shown: shown})

      {:rejoin, wanted} ->
        Quorate.leave(Pool.group(state.pool), state.pool.member)
        next = if state.next == :first_join, do: :first_join, else: :rejoin
        loop(%{state | next: next, wanted: wanted, sent: nil})

      :stop ->
        :ok
    after
      time_to_write(state) ->
        state = write(state)
        loop(%{state | sent: state.wanted, retry_at: Clock.monotonic() + @retry})
    end
  end

  defp time_to_write(state) do
    cond do
      state.next == :compare and state.shown in [nil, state.wanted] -> :infinity
      state.wanted == state.sent -> Clock.time_left(state.retry_at)
      true -> 0
    end
  end

  defp write(%{pool: pool} = state) do
    Quorate.join(Pool.group(pool), member: pool.member, meta: state.wanted)
    if state.next == :first_join, do: send(state.worker, :joined)
    %{state | next: :compare, logged: false}
  catch
    :exit, {:quorate, kind, why} when kind in [:unavailable, :unknown] ->
      action = if state.next == :compare, do: "announce its state", else: "join"
      unless state.logged, do: Pool.warn(pool, "cannot #{action} yet: #{why}")
      %{state | logged: true}
  end
end
