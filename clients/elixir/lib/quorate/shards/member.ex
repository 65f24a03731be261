defmodule Quorate.Shards.Member do
  @moduledoc false
  # Holds a worker's membership. This is a process of its own, so that a slow write never delays
  # stopping a handler.
  #
  # - It writes whenever the view shows other metadata than the worker wants, because the delayed
  #   duplicate of an earlier write can restore old metadata.
  # - It repeats the same write only once a second, because the view may merely be behind.
  # - The client restores a member that is missing.

  alias Quorate.Shards.{Plan, Pool}

  @retry 1_000

  @doc "Joins as `starting`. The caller gets the message `:joined` after the first success."
  def start_link(pool) do
    # `next`: `:first_join`, `:rejoin` or `:compare`. `sent`: the metadata of the last attempt.
    state = %{
      pool: pool,
      worker: self(),
      next: :first_join,
      wanted: Plan.meta(pool.count, :starting),
      shown: nil,
      sent: nil,
      retry_at: nil,
      logged: false
    }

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

  defp loop(state) do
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
        loop(%{state | sent: state.wanted, retry_at: now() + @retry})
    end
  end

  defp time_to_write(state) do
    cond do
      state.next == :compare and state.shown in [nil, state.wanted] -> :infinity
      state.wanted == state.sent -> max(state.retry_at - now(), 0)
      true -> 0
    end
  end

  defp write(%{pool: pool} = state) do
    Quorate.join(Pool.group(pool), member: pool.member, meta: state.wanted)
    if state.next == :first_join, do: send(state.worker, :joined)
    %{state | next: :compare, logged: false}
  catch
    :exit, {:quorate, :unavailable, why} ->
      action = if state.next == :compare, do: "announce its state", else: "join"
      unless state.logged, do: Pool.warn(pool, "cannot #{action} yet: #{why}")
      %{state | logged: true}
  end

  defp now, do: System.monotonic_time(:millisecond)
end
