defmodule Quorate.Semaphore do
  @moduledoc """
  Lets at most `limit` functions run at a time across all nodes, in the order in which they asked.

      {:ok, report} = Quorate.Semaphore.run("exports", 3, fn permit -> export(permit.token) end)

  With a limit of 1 this is a fair lock, which also excludes a plain holder of the same name.
  Callers may have different limits: each obeys the smallest among itself and those ahead of it.

  At most `limit + 16` callers of one client wait in the shared queue. Further callers wait on their
  own node, in order, so callers of another client can overtake them.
  """

  # Each place in the queue is a process of its own, the holder, and the function runs in a child of
  # the holder. The client therefore stops the function by the deadline, but never the caller.
  # This module has only the code that runs in the caller.

  require Logger
  alias Quorate.{Child, Clock, Validity}
  alias Quorate.Semaphore.{Holder, Request}

  @typedoc "A permit. `:token` is its fencing token, and the other fields are private."
  @type permit :: %__MODULE__{token: pos_integer}
  @derive {Inspect, only: [:name, :token]}
  defstruct [:client, :name, :group, :limit, :member, :holder, :token]

  # The longest pause in ms before a caller that has lost its place queues again.
  @requeue_delay_max 1_000

  @doc """
  Waits for a permit, calls `fun` with it in a new process, and releases the permit. Returns:

  - `{:ok, result}`. If `fun` raises, throws or exits, so does the caller.
  - `{:error, :timeout}` if there was no permit within the option `:timeout`, in ms. The default is
    `:infinity`, and 0 means one try.
  - `{:error, {:lost, why}}` if the permit was lost, and `fun` was stopped like a named process.
  - `{:error, {:lost, :yielded}}` if `quorate yield` has stopped `fun`. A function that traps exits
    gets the signal `{:shutdown, {:quorate, :yielded, name}}`, and keeps the permit for `:shutdown`
    ms, or until its deadline if that comes first. If it returns by then, its result counts.

  Processes that `fun` has started with a link are stopped before the permit is released. If the
  caller dies, it leaves the queue, or `fun` is stopped. In both cases, processes that trap exits
  are killed after the option `:shutdown`, which is 5,000 ms by default; see `Quorate.stop_child/4`.

  Exits with `{:quorate, :refused, why}` if a server rejects a request, or if the limit is above 1
  and somebody holds the name as a plain lock.
  """
  @spec run(Quorate.key(), pos_integer, (permit -> result),
          timeout: timeout,
          shutdown: timeout | :brutal_kill
        ) ::
          {:ok, result} | {:error, :timeout | {:lost, String.t() | :yielded}}
        when result: term
  def run(key, limit, fun, options \\ []) when is_function(fun, 1) do
    options = Keyword.validate!(options, timeout: :infinity, shutdown: Child.default_shutdown())
    timeout = options[:timeout]
    %{client: client, name: name} = settings = Quorate.resolve(key)

    unless settings.mode == :cp and settings.text == name and is_integer(limit) and limit >= 1 do
      raise ArgumentError,
            "Quorate: a semaphore needs a client with mode: :cp, a valid string as its name " <>
              "and a limit of at least 1, not " <>
              inspect(mode: settings.mode, name: name, limit: limit)
    end

    # A single attempt has to create a lease and ask for the permit, possibly after a failover.
    time = if timeout == 0, do: 3 * settings.timeout, else: timeout

    acquire(%Request{
      permit: %__MODULE__{client: client, name: name, group: name <> "/waiters", limit: limit},
      fun: fun,
      caller: self(),
      one_try: timeout == 0,
      deadline: if(time == :infinity, do: :infinity, else: Clock.monotonic() + time),
      shutdown: Child.shutdown!(options[:shutdown]),
      stop_time: Validity.time_to_stop(settings.ttl)
    })
  end

  @doc "Returns whether a permit of this node is still held, without a request."
  @spec held?(permit) :: boolean
  def held?(%__MODULE__{limit: 1} = permit),
    do: Quorate.fetch_token({permit.client, permit.name}) == {:ok, permit.token}

  def held?(%__MODULE__{client: client, group: group} = permit),
    do: Quorate.fetch_member_token({client, group}, permit.member, permit.holder) != :error

  @doc """
  Returns the guard that lets a write succeed only while a permit is held. It needs a limit of 1,
  because only such a permit holds a name.
  """
  @spec guard(permit) :: Quorate.guard()
  def guard(%__MODULE__{limit: 1} = permit),
    do: {{permit.client, permit.name}, token: permit.token}

  def guard(%__MODULE__{}),
    do: raise(ArgumentError, "Quorate: only a permit with a limit of 1 can guard a write")

  # The caller enforces the deadline, because the holder may be waiting for a response.
  defp acquire(request) do
    {:ok, holder} = Task.start(fn -> Holder.run(request) end)

    # The monitor is also the alias for replies, so no reply arrives once the monitor is gone.
    monitor = :erlang.monitor(:process, holder, alias: :demonitor)
    send(holder, {:reply_to, monitor})

    receive do
      {^monitor, :acquired} ->
        send(holder, :run)
        await_result(monitor)

      {:DOWN, ^monitor, _, _, reason} ->
        not_acquired(request, reason)
    after
      time_left(request) ->
        cancel(holder, monitor)
        {:error, :timeout}
    end
  end

  # Waits until the permit is released. If the function has ended, the holder has sent its result
  # before, and that counts instead of the holder's exit reason.
  defp await_result(monitor) do
    reason =
      receive do
        {:DOWN, ^monitor, _, _, reason} -> reason
      end

    receive do
      {^monitor, sent} -> result({:shutdown, sent})
    after
      0 -> result(reason)
    end
  end

  defp result({:shutdown, {:returned, value}}), do: {:ok, value}
  defp result({:shutdown, {:raised, kind, reason, stack}}), do: :erlang.raise(kind, reason, stack)
  defp result({:shutdown, {kind, why}}) when kind in [:lost, :refused], do: {:error, {:lost, why}}
  defp result({:shutdown, :yielded}), do: {:error, {:lost, :yielded}}
  # The guard has killed a holder that did not stop in time.
  defp result(:killed), do: {:error, Holder.lost()}
  defp result(reason), do: exit(reason)

  defp not_acquired(request, reason) do
    case reason do
      {:shutdown, :busy} ->
        {:error, :timeout}

      {:shutdown, {:refused, why}} ->
        exit({:quorate, :refused, why})

      {:shutdown, {kind, why}} when kind in [:lost, :unavailable, :unknown] ->
        queue_again(request, why)

      :killed ->
        not_acquired(request, {:shutdown, Holder.lost()})

      _crash ->
        exit(reason)
    end
  end

  defp queue_again(%{one_try: true}, why), do: exit({:quorate, :unavailable, why})

  defp queue_again(request, why) do
    name = inspect(request.permit.name)
    Logger.warning("Quorate: a caller of the semaphore #{name} will queue again: #{why}")
    Process.sleep(min(:rand.uniform(@requeue_delay_max), time_left(request)))
    if time_left(request) == 0, do: {:error, :timeout}, else: acquire(request)
  end

  defp cancel(holder, monitor) do
    send(holder, :cancel)
    Process.demonitor(monitor, [:flush])

    # A permit that was granted just now must leave no message behind.
    receive do
      {^monitor, :acquired} -> :ok
    after
      0 -> :ok
    end
  end

  defp time_left(%{deadline: :infinity}), do: :infinity
  defp time_left(request), do: Clock.time_left(request.deadline)
end
