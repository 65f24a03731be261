defmodule Quorate.Semaphore.Holder do
  @moduledoc false
  # The process behind one place in a semaphore's queue (protocol H5). The queue is a group that is
  # ordered by fencing token, and the holder is a member that never rejoins.
  #
  # 1. The holder waits for a local slot, joins the group, and watches it.
  # 2. When `Quorate.Semaphore.Queue` grants the permit, the holder sends `:acquired` to the caller.
  #    With a limit of 1, it first registers the semaphore's name, to exclude a plain lock.
  # 3. The caller may have timed out, so the function starts only after the caller has sent `:run`.
  #    It runs in a *task*, a child of the holder, which the client stops if the permit is lost.
  # 4. The holder stops the task, releases its entries, and exits with `{:shutdown, outcome}`.

  require Logger
  alias Quorate.Semaphore
  alias Quorate.Semaphore.{Queue, Request}

  @typedoc """
  - `permit`: the permit, whose `token` is `nil` until it is granted.
  - `reply_to`: the alias of the caller, which is also the tag of all messages to the caller.
  - `slot`: the local slot, which is released when the permit is granted.
  - `watch`, `entries`: the watch of the group and the name, and its newest view.
  - `task`: the process that runs the function. There is none before the permit is granted.
  - `stopper`: the process that waits for the task during its grace period.
  - `logged`: the last reason to wait that was logged.
  """
  @type t :: %__MODULE__{
          request: Request.t(),
          permit: %Semaphore{},
          reply_to: reference,
          slot: term,
          watch: pid,
          entries: [Quorate.entry()],
          task: pid | nil,
          stopper: pid | nil,
          logged: String.t() | nil
        }
  @enforce_keys [:request, :permit, :reply_to, :slot, :watch]
  defstruct @enforce_keys ++ [entries: [], task: nil, stopper: nil, logged: nil]

  # The interval in ms at which the holder checks its permit if the view does not change.
  @check_interval 1_000
  # The number of a client's callers that may wait in the shared queue beyond the limit.
  @extra_waiters 16

  @doc "Runs the holder in the calling process, whose first message is `{:reply_to, alias}`."
  def run(%Request{} = request) do
    Process.flag(:trap_exit, true)
    Process.monitor(request.caller)

    receive do
      {:reply_to, reply_to} -> request |> enqueue(reply_to) |> loop()
      {:DOWN, _, _, _caller, _} -> exit(:shutdown)
    end
  catch
    :exit, {:quorate, kind, why} -> exit({:shutdown, {kind, why}})
  end

  @doc "Returns the outcome of a holder whose entry is gone."
  def lost, do: {:lost, "the entry was deleted, or its lease was not renewed in time"}

  @doc "Returns the fencing token of a permit's membership, or `nil` if it may be lost."
  def member_token(permit),
    do: Quorate.member_token({permit.client, permit.group}, permit.member, permit.holder)

  @doc "Logs a message about a caller of the permit's semaphore."
  def log(level, permit, text),
    do: Logger.log(level, "Quorate: a caller of the semaphore #{inspect(permit.name)} #{text}")

  defp enqueue(%{permit: %{client: client} = permit} = request, reply_to) do
    slot = await_slot(request)

    member = "#{node()}/#{Base.encode16(:crypto.strong_rand_bytes(8), case: :lower)}"
    meta = %{limit: permit.limit}
    Quorate.join({client, permit.group}, member: member, meta: meta, rejoin: false)

    filters = [group: permit.group, name: permit.name]
    {:ok, watch} = Quorate.watch(:entries, {client, filters}, active: :once)

    permit = %{permit | member: member, holder: self()}
    %__MODULE__{request: request, permit: permit, reply_to: reply_to, slot: slot, watch: watch}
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

  defp loop(%__MODULE__{task: task, stopper: stopper, watch: watch} = state) do
    receive do
      {:quorate, :entries, _key, entries} ->
        Quorate.watch_next(watch)
        loop(check(%{state | entries: entries}))

      :run ->
        loop(start_task(state))

      {:done, outcome} ->
        # The result counts even if the permit expires during its release.
        reply(state, outcome)

        # A function that returns within its grace period has already consumed the first signal.
        if stopper, do: Process.exit(task, :shutdown)
        loop(stop_task(state))

      :cancel ->
        finish(state, :cancelled)

      {:DOWN, _, _, _caller, _} ->
        if task, do: loop(stop_task(state)), else: finish(state, :cancelled)

      {:EXIT, pid, reason} ->
        handle_exit(state, pid, reason)
    after
      @check_interval -> loop(check(state))
    end
  end

  defp handle_exit(%{task: task, stopper: stopper, watch: watch} = state, pid, reason) do
    case {pid, reason} do
      {^stopper, :normal} -> finish(%{state | task: nil}, :done)
      # The stopper is still waiting for the processes that the task has started.
      {^task, _reason} when stopper != nil -> loop(state)
      # The client releases the entries after it has stopped what the task has left behind.
      {^task, _reason} -> exit({:shutdown, {:raised, :exit, reason, []}})
      {^watch, {:quorate, :refused, why}} -> finish(state, {:refused, why})
      # Above all, this is the signal of the guard of the membership or the name.
      _other -> finish(state, lost())
    end
  end

  ## Acquiring and keeping the permit

  # Returns the new state, or exits through `finish/2`.
  defp check(%{permit: %{token: nil} = permit} = state) do
    token = member_token(permit)
    if token == nil, do: finish(state, lost())

    case Queue.decide(state.entries, permit, token) do
      :not_listed -> state
      :granted when permit.limit == 1 -> claim_name(state)
      :granted -> grant(state, token)
      {:wait, why} -> wait(state, why)
      {:refused, _why} = outcome -> finish(state, outcome)
    end
  end

  defp check(%{permit: permit} = state) do
    lock = Queue.lock(state.entries)

    cond do
      permit.limit > 1 and lock != nil ->
        finish(state, {:lost, Queue.describe_lock(permit, lock)})

      not Semaphore.held?(permit) ->
        finish(state, lost())

      true ->
        state
    end
  end

  defp claim_name(%{permit: permit} = state) do
    key = {permit.client, permit.name}

    case Quorate.register_name(key, self(), meta: %{limit: 1}) do
      :yes ->
        token = Quorate.token(key)
        if token, do: grant(state, token), else: finish(state, lost())

      :no ->
        wait(state, "somebody else holds the name")
    end
  catch
    :exit, {:quorate, :unavailable, why} when not state.request.one_try -> wait(state, why)
  end

  defp grant(state, token) do
    state = check(put_in(state.permit.token, token))
    Quorate.release_slot(state.slot)
    reply(state, :acquired)
    state
  end

  defp wait(%{request: %{one_try: true}} = state, _why), do: finish(state, :busy)

  defp wait(state, why) do
    if why != state.logged, do: log(:info, state.permit, "is waiting: #{why}")
    %{state | logged: why}
  end

  defp reply(state, message), do: send(state.reply_to, {state.reply_to, message})

  ## Running and stopping the function

  defp start_task(%{request: %{fun: fun}, permit: permit} = state) do
    {:ok, task} = Task.start_link(fn -> work(fun, permit) end)
    %{state | task: task}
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

  # The holder does not wait itself, because a loss has to cut the grace period short.
  defp stop_task(%{stopper: nil, task: task, permit: permit} = state) do
    shutdown = state.request.shutdown
    stop = fn -> Quorate.stop_child(task, :shutdown, shutdown, name: permit.name) end
    %{state | stopper: spawn_link(stop)}
  end

  defp stop_task(state), do: state

  @spec finish(t, term) :: no_return
  defp finish(%{permit: permit} = state, outcome) do
    if state.task,
      do: Quorate.stop_child(state.task, :shutdown, state.request.stop_time, name: permit.name)

    # This also kills the processes that an ended task has left behind.
    if state.stopper, do: Process.exit(state.stopper, :kill)

    # Releasing before the caller continues keeps its next try from queueing behind this one.
    unless match?({:lost, _why}, outcome), do: release(permit)
    exit({:shutdown, outcome})
  end

  defp release(permit) do
    if permit.limit == 1 and permit.token != nil and Semaphore.held?(permit),
      do: Quorate.unregister_name({permit.client, permit.name})

    Quorate.leave({permit.client, permit.group}, permit.member)
  end
end
