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

  require Logger
  alias Quorate.{Child, Guard}

  @typedoc "A permit. `:token` is its fencing token, and the other fields are private."
  @type permit :: %__MODULE__{token: pos_integer}
  @derive {Inspect, only: [:name, :token]}
  defstruct [:client, :name, :group, :limit, :member, :holder, :token]

  @retry 1_000
  @extra_waiters 16

  @doc """
  Waits for a permit, calls `fun` with it in a new process, and releases the permit. Returns:

  - `{:ok, result}`. If `fun` raises, throws or exits, so does the caller.
  - `{:error, :timeout}` if there was no permit within the option `:timeout`, in ms. The default is
    `:infinity`, and 0 means one try.
  - `{:error, {:lost, why}}` if the permit was lost, and `fun` was stopped like a named process.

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
          {:ok, result} | {:error, :timeout | {:lost, String.t()}}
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

    # A single attempt has to join, read the queue and possibly register the name.
    time = if timeout == 0, do: 3 * settings.timeout, else: timeout

    acquire(%{
      permit: %__MODULE__{client: client, name: name, group: name <> "/waiters", limit: limit},
      fun: fun,
      caller: self(),
      one_try: timeout == 0,
      deadline: if(time != :infinity, do: System.monotonic_time(:millisecond) + time),
      shutdown: Child.shutdown!(options[:shutdown]),
      stop_time: Guard.time_to_stop(settings)
    })
  end

  @doc "Returns whether a permit of this node is still held, without a request."
  @spec held?(permit) :: boolean
  def held?(%__MODULE__{} = permit) do
    member_token(permit) != nil and
      (permit.limit > 1 or Quorate.token({permit.client, permit.name}) == permit.token)
  end

  defp member_token(permit),
    do: Quorate.member_token({permit.client, permit.group}, permit.member, permit.holder)

  # The caller enforces the deadline, because the holder may be waiting for a response.
  defp acquire(request) do
    {:ok, holder} = Task.start(fn -> enqueue(request) end)
    monitor = :erlang.monitor(:process, holder, alias: :demonitor)
    send(holder, {:reply_to, monitor})

    receive do
      {^monitor, :acquired} ->
        send(holder, :run)
        reason = receive do: ({:DOWN, ^monitor, _, _, reason} -> reason)

        receive do: ({^monitor, outcome} -> result({:shutdown, outcome})),
                after: (0 -> result(reason))

      {:DOWN, ^monitor, _, _, reason} ->
        not_acquired(request, reason)
    after
      time_left(request) ->
        send(holder, :cancel)
        Process.demonitor(monitor, [:flush])
        receive do: ({^monitor, :acquired} -> :ok), after: (0 -> :ok)
        {:error, :timeout}
    end
  end

  defp not_acquired(_, {:shutdown, :busy}), do: {:error, :timeout}
  defp not_acquired(_, {:shutdown, {:refused, why}}), do: exit({:quorate, :refused, why})
  defp not_acquired(request, :killed), do: not_acquired(request, {:shutdown, lost()})

  defp not_acquired(request, {:shutdown, {kind, why}}) when kind in [:lost, :unavailable] do
    if request.one_try, do: exit({:quorate, :unavailable, why})
    log(:warning, request.permit, "will queue again: #{why}")
    Process.sleep(min(:rand.uniform(@retry), time_left(request)))
    if time_left(request) == 0, do: {:error, :timeout}, else: acquire(request)
  end

  defp not_acquired(_, reason), do: exit(reason)

  defp result({:shutdown, {:returned, value}}), do: {:ok, value}
  defp result({:shutdown, {:raised, kind, reason, stack}}), do: :erlang.raise(kind, reason, stack)
  defp result({:shutdown, {kind, why}}) when kind in [:lost, :refused], do: {:error, {:lost, why}}
  defp result(:killed), do: {:error, lost()}
  defp result(reason), do: exit(reason)

  defp time_left(%{deadline: nil}), do: :infinity
  defp time_left(request), do: max(request.deadline - System.monotonic_time(:millisecond), 0)

  # The functions below run in the holder, which reports its outcome as its exit reason.
  defp enqueue(%{permit: %{client: client} = permit} = request) do
    Process.flag(:trap_exit, true)
    Process.monitor(request.caller)

    reply_to =
      receive do
        {:reply_to, reply_to} -> reply_to
        {:DOWN, _, _, _, _} -> exit(:shutdown)
      end

    slot = await_slot(request)
    member = "#{node()}/#{Base.encode16(:crypto.strong_rand_bytes(8), case: :lower)}"
    meta = %{limit: permit.limit}
    Quorate.join({client, permit.group}, member: member, meta: meta, rejoin: false)
    filters = [group: permit.group, name: permit.name]
    {:ok, watch} = Quorate.watch(:entries, {client, filters}, active: :once)

    permit = %{permit | member: member, holder: self()}
    # `stopper`: the process that waits during the grace period. `why`: the logged reason to wait.
    state = %{permit: permit, reply_to: reply_to, slot: slot, watch: watch, entries: []}
    state = Map.merge(state, %{task: nil, stopper: nil, why: nil})
    loop(Map.merge(request, state))
  catch
    :exit, {:quorate, kind, why} -> exit({:shutdown, {kind, why}})
  end

  # Each waiter in the shared queue watches all others, so their cost grows quadratically.
  defp await_slot(%{permit: permit} = request) do
    client = Process.monitor(permit.client)
    count = permit.limit + @extra_waiters
    {status, slot} = Quorate.request_slot({permit.client, permit.name}, count)

    if status == :wait do
      if request.one_try, do: exit({:shutdown, :busy})

      # Only the waiters in the shared queue log why they wait. Thousands would flood the logger.
      receive do
        {:quorate, :slot, ^slot} -> :ok
        {:DOWN, ^client, _, _, _} -> exit({:shutdown, {:lost, "its client has stopped"}})
        {:DOWN, _, _, _caller, _} -> exit({:shutdown, :cancelled})
        :cancel -> exit({:shutdown, :cancelled})
      end
    end

    Process.demonitor(client, [:flush])
    slot
  end

  defp loop(%{task: task, stopper: stopper, watch: watch} = state) do
    receive do
      {:quorate, :entries, _, entries} ->
        Quorate.watch_next(watch)
        loop(check(%{state | entries: entries}))

      :run ->
        {:ok, task} = Task.start_link(fn -> work(state.fun, state.permit) end)
        loop(%{state | task: task})

      {:done, outcome} ->
        # The result counts even if the permit expires during its release.
        send(state.reply_to, {state.reply_to, outcome})
        # A function that returns within its grace period has already consumed the first signal.
        if stopper, do: Process.exit(task, :shutdown)
        loop(stop_task(state))

      :cancel ->
        finish(state, :cancelled)

      {:DOWN, _, _, _caller, _} ->
        if task, do: loop(stop_task(state)), else: finish(state, :cancelled)

      {:EXIT, ^stopper, :normal} ->
        finish(%{state | task: nil}, :done)

      {:EXIT, ^task, _} when stopper != nil ->
        loop(state)

      # The client releases the entries after it has stopped what the task has left behind.
      {:EXIT, ^task, reason} ->
        exit({:shutdown, {:raised, :exit, reason, []}})

      {:EXIT, ^watch, {:quorate, :refused, why}} ->
        finish(state, {:refused, why})

      {:EXIT, _, _} ->
        finish(state, lost())
    after
      @retry -> loop(check(state))
    end
  end

  # The holder does not wait itself, because a loss has to cut the grace period short.
  defp stop_task(%{stopper: nil, task: task, shutdown: shutdown, permit: permit} = state) do
    stop = fn -> Quorate.stop_child(task, :shutdown, shutdown, name: permit.name) end
    %{state | stopper: spawn_link(stop)}
  end

  defp stop_task(state), do: state

  defp check(%{permit: %{token: nil} = permit} = state) do
    token = member_token(permit) || finish(state, lost())
    members = state.entries |> Enum.filter(& &1[:group]) |> Enum.sort_by(& &1.token)
    {earlier, rest} = Enum.split_while(members, &(&1.token != token))

    # A view that lacks our own join may lack earlier members, too.
    case rest != [] && classify(permit, earlier, lock(state)) do
      false -> state
      :granted when permit.limit == 1 -> claim_name(state)
      :granted -> grant(state, token)
      {:wait, why} -> wait(state, why)
      {:refused, _} = outcome -> finish(state, outcome)
    end
  end

  defp check(%{permit: permit} = state) do
    owner = lock(state)[:owner]

    cond do
      permit.limit > 1 and owner != nil -> finish(state, {:lost, locked(permit, owner)})
      not held?(permit) -> finish(state, lost())
      true -> state
    end
  end

  defp classify(permit, earlier, lock) do
    smallest = Enum.min([permit.limit | Enum.map(earlier, &limit/1)])

    cond do
      # A holder with a limit of 1 may release the name after its membership.
      lock != nil and permit.limit > 1 and lock.meta["limit"] !== 1 ->
        {:refused, locked(permit, lock.owner)}

      length(earlier) >= permit.limit ->
        {:wait, "all permits are taken"}

      length(earlier) >= smallest ->
        {:wait, "a member ahead of it has the limit #{smallest}, not #{permit.limit}"}

      lock != nil ->
        {:wait, "#{lock.owner} holds the name"}

      true ->
        :granted
    end
  end

  defp limit(%{meta: %{"limit" => limit}}) when is_integer(limit) and limit >= 1, do: limit
  defp limit(_member), do: 1

  defp claim_name(%{permit: permit} = state) do
    key = {permit.client, permit.name}

    case Quorate.register_name(key, self(), meta: %{limit: 1}) do
      :yes -> grant(state, Quorate.token(key) || finish(state, lost()))
      :no -> wait(state, "somebody else holds the name")
    end
  catch
    :exit, {:quorate, :unavailable, why} when not state.one_try -> wait(state, why)
  end

  defp grant(state, token) do
    state = check(put_in(state.permit.token, token))
    Quorate.release_slot(state.slot)
    send(state.reply_to, {state.reply_to, :acquired})
    state
  end

  defp wait(%{one_try: true} = state, _why), do: finish(state, :busy)

  defp wait(state, why) do
    if why != state.why, do: log(:info, state.permit, "is waiting: #{why}")
    %{state | why: why}
  end

  defp work(fun, permit) do
    outcome =
      try do
        {:returned, fun.(permit)}
      catch
        kind, reason -> {:raised, kind, reason, __STACKTRACE__}
      end

    # The task stays alive until it is stopped, so that its linked processes can still be found.
    Process.flag(:trap_exit, false)
    send(permit.holder, {:done, outcome})
    Process.sleep(:infinity)
  end

  defp finish(%{permit: permit} = state, outcome) do
    if state.task,
      do: Quorate.stop_child(state.task, :shutdown, state.stop_time, name: permit.name)

    # This also kills the processes that an ended task has left behind.
    if state.stopper, do: Process.exit(state.stopper, :kill)

    # Releasing before the caller continues keeps its next try from queueing behind this one.
    unless match?({:lost, _}, outcome) do
      if permit.limit == 1 and permit.token != nil and held?(permit),
        do: Quorate.unregister_name({permit.client, permit.name})

      Quorate.leave({permit.client, permit.group}, permit.member)
    end

    exit({:shutdown, outcome})
  end

  defp lock(state), do: Enum.find(state.entries, & &1[:owner])
  defp lost, do: {:lost, "the entry was deleted, or its lease was not renewed in time"}

  defp locked(permit, owner),
    do: "#{owner} holds #{inspect(permit.name)} as a plain lock; give the semaphore another name"

  defp log(level, permit, text),
    do: Logger.log(level, "Quorate: a caller of the semaphore #{inspect(permit.name)} #{text}")
end
