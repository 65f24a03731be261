defmodule Quorate.Semaphore.Holder do
  @moduledoc false
  # The process behind one place in a semaphore's queue (protocol H5). The queue is a group that is
  # ordered by fencing token, and the holder is a member that never rejoins.
  #
  # 1. The holder waits for a local slot, joins the group, and watches it.
  # 2. When `Quorate.Semaphore.Queue` grants the permit, the holder sends `:acquired` to the caller.
  #    With a limit of 1, it first registers the semaphore's name, to exclude a plain lock.
  # 3. The caller may have timed out, so the function starts only after the caller has sent `:run`.
  #    It runs as a `Quorate.Semaphore.Job` below the holder, so a loss of the permit stops it too.
  # 4. The holder stops the job, releases its entries, and exits with `{:shutdown, outcome}`.

  require Logger
  alias Quorate.{Place, Semaphore}
  alias Quorate.Semaphore.{Job, Queue, Request}

  @typedoc """
  - `permit`: the permit, whose `token` is `nil` until it is granted.
  - `reply_to`: the alias of the caller, which is also the tag of all messages to the caller.
  - `slot`: the slot of `Quorate.request_slot/2`, which is released when the permit is granted.
  - `watch`, `queue`: the watch of the group and the name, and what it has reported.
  - `place`: the `Quorate.Place` with which a holder with a limit of 1 waits for the name, or
    `:no_queue` if the name has no queue.
  - `job`: the processes that run and stop the function. There are none before `:run`.
  - `logged`: the last reason to wait that was logged.
  """
  @type t :: %__MODULE__{
          request: Request.t(),
          permit: %Semaphore{},
          reply_to: reference,
          slot: term,
          watch: pid,
          queue: Queue.t(),
          place: pid | :no_queue | nil,
          job: Job.t(),
          logged: String.t() | nil
        }
  @enforce_keys [:request, :permit, :reply_to, :slot, :watch, :queue]
  defstruct @enforce_keys ++ [place: nil, job: %Job{}, logged: nil]

  @typedoc """
  The reason for which a holder has ended.

  - `:done`: the job has ended. Its result, if it had one, was already sent to the caller.
  - `:raised`: an exit signal has ended the function.
  - `:cancelled`: the caller has timed out or died before the function started.
  - `:busy`: the caller has only one try, and would have had to wait.
  """
  @type outcome ::
          :done
          | {:raised, :exit, reason :: term, []}
          | :cancelled
          | :busy
          | {:lost | :refused | :unavailable | :unknown, why :: String.t()}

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

  ## Joining the queue

  defp enqueue(%{permit: %{client: client} = permit} = request, reply_to) do
    slot = await_slot(request)

    member = "#{node()}/#{Base.encode16(:crypto.strong_rand_bytes(8), case: :lower)}"
    meta = %{limit: permit.limit}
    Quorate.join({client, permit.group}, member: member, meta: meta, rejoin: false)

    filters = [group: permit.group, name: permit.name]
    {:ok, watch} = Quorate.watch(:changes, {client, filters}, active: :once)

    permit = %{permit | member: member, holder: self()}
    token = member_token(permit) || exit({:shutdown, lost()})

    %__MODULE__{
      request: request,
      permit: permit,
      reply_to: reply_to,
      slot: slot,
      watch: watch,
      queue: %Queue{token: token}
    }
  end

  # Each waiter in the shared queue has a lease, and hears of every change of that queue. Local
  # slots limit the number of this client's waiters there.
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

  ## Handling messages

  defp loop(%__MODULE__{job: job} = state) do
    receive do
      {:quorate, :changes, _key, changes} ->
        Quorate.watch_next(state.watch)
        update = &Queue.update(&2, state.permit.member, &1)
        check(%{state | queue: Enum.reduce(changes, state.queue, update)})

      {:place, _place, {:waiting, _reason}} ->
        loop(state)

      {:place, place, :granted} ->
        verdict = try_acquire(%{state | place: nil, queue: %{state.queue | lock: nil}})
        Place.stop(place)
        continue(state, verdict)

      :run ->
        loop(%{state | job: Job.start(state.request.fun, state.permit)})

      {:done, result} ->
        # The result counts even if the permit expires during its release.
        reply(state, result)
        loop(%{state | job: Job.clean_up(job, state.request)})

      :cancel ->
        finish(state, :cancelled)

      {:DOWN, _, _, _caller, _} ->
        if job.task,
          do: loop(%{state | job: Job.begin_stop(job, state.request)}),
          else: finish(state, :cancelled)

      {:EXIT, pid, reason} ->
        handle_exit(state, pid, reason)
    after
      @check_interval -> check(state)
    end
  end

  defp handle_exit(%{job: job} = state, pid, reason) do
    cond do
      pid == job.stopper and reason == :normal ->
        finish(%{state | job: %Job{}}, :done)

      # The stopper is still waiting for the processes that the task has started.
      pid == job.task and job.stopper != nil ->
        loop(state)

      # The client releases the entries after it has stopped what the task has left behind.
      pid == job.task ->
        exit({:shutdown, {:raised, :exit, reason, []}})

      pid == state.watch and match?({:quorate, :refused, _why}, reason) ->
        {:quorate, :refused, why} = reason
        finish(state, {:refused, why})

      pid == state.place ->
        loop(%{state | place: if(reason == {:shutdown, :no_queue}, do: :no_queue)})

      # Above all, this is the signal with which the client reports a lost membership or name.
      true ->
        finish(state, lost())
    end
  end

  defp reply(state, message), do: send(state.reply_to, {state.reply_to, message})

  ## Acquiring and keeping the permit

  # The other functions of this section return `{:continue, state}` or `{:finish, outcome}`.
  defp check(state) do
    continue(state, if(state.permit.token == nil, do: try_acquire(state), else: confirm(state)))
  end

  defp continue(_state, {:continue, state}), do: loop(state)
  defp continue(state, {:finish, outcome}), do: finish(state, outcome)

  defp try_acquire(%{permit: permit} = state) do
    token = member_token(permit)
    decision = if token, do: Queue.decide(state.queue, permit), else: :lost

    case decision do
      :lost -> {:finish, lost()}
      :not_listed -> {:continue, state}
      # The place is about to report that it has the name.
      :granted when is_pid(state.place) -> {:continue, state}
      :granted when permit.limit == 1 -> claim_name(state)
      :granted -> grant(state, token)
      {:wait, why} -> wait(state, why)
      {:locked, why} -> wait(queue_for_name(state), why)
      {:refused, why} -> {:finish, {:refused, why}}
    end
  end

  # Candidates of an election pass the name on to each other, so it may never be free.
  defp queue_for_name(%{place: nil, permit: %{limit: 1}, request: %{one_try: false}} = state) do
    {config, _, name} = Quorate.split({state.permit.client, state.permit.name})
    %{state | place: Place.start_link(config, name, %{limit: 1})}
  end

  defp queue_for_name(state), do: state

  defp claim_name(%{permit: permit} = state) do
    key = {permit.client, permit.name}

    case Quorate.register_name(key, self(), meta: %{limit: 1}) do
      :yes ->
        case Quorate.fetch_token(key) do
          {:ok, token} -> grant(state, token)
          :error -> {:finish, lost()}
        end

      :no ->
        wait(state, "somebody else holds the name")
    end
  catch
    :exit, {:quorate, kind, why} when kind != :refused and not state.request.one_try ->
      wait(state, why)
  end

  defp grant(state, token) do
    with {:continue, state} <- confirm(put_in(state.permit.token, token)) do
      Quorate.release_slot(state.slot)
      reply(state, :acquired)
      {:continue, state}
    end
  end

  defp confirm(%{permit: permit} = state) do
    lock = state.queue.lock

    cond do
      permit.limit > 1 and lock != nil -> {:finish, {:lost, Queue.describe_lock(permit, lock)}}
      not Semaphore.held?(permit) -> {:finish, lost()}
      true -> {:continue, state}
    end
  end

  defp wait(%{request: %{one_try: true}}, _why), do: {:finish, :busy}

  defp wait(state, why) do
    if why != state.logged, do: log(:info, state.permit, "is waiting: #{why}")
    {:continue, %{state | logged: why}}
  end

  ## Leaving the queue

  @spec finish(t, outcome) :: no_return
  defp finish(state, outcome) do
    Job.abort(state.job, state.request)

    # Releasing before the caller continues keeps its next try from queueing behind this one.
    unless match?({:lost, _why}, outcome), do: release(state.permit)
    exit({:shutdown, outcome})
  end

  defp release(permit) do
    if permit.limit == 1 and permit.token != nil and Semaphore.held?(permit),
      do: Quorate.unregister_name({permit.client, permit.name})

    Quorate.leave({permit.client, permit.group}, permit.member)
  end

  ## Helpers that the caller uses too

  @doc "Returns the outcome of a holder whose entry is gone."
  def lost, do: {:lost, "the entry was deleted, or its lease was not renewed in time"}

  @doc "Returns the fencing token of a permit's membership, or `nil` if it may be lost."
  def member_token(permit) do
    case Quorate.fetch_member_token({permit.client, permit.group}, permit.member, permit.holder) do
      {:ok, token} -> token
      :error -> nil
    end
  end

  def log(level, permit, text),
    do: Logger.log(level, "Quorate: a caller of the semaphore #{inspect(permit.name)} #{text}")
end
