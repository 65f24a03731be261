defmodule Quorate.Semaphore.Holder do
  @moduledoc false
  # The process behind one place in a semaphore's queue (protocol H5), which has a lease of its own.
  #
  # 1. The holder waits for a local slot, creates the lease, and starts a `Waiter`.
  # 2. When that has the permit, the holder's entry becomes a guarded one: the semaphore's name with
  #    a limit of 1, and otherwise a member that never rejoins. The caller gets `:acquired`.
  # 3. The caller may have timed out, so the function starts only after the caller has sent `:run`.
  #    It runs as a `Quorate.Semaphore.Job` below the holder, so a loss of the permit stops it too.
  # 4. The holder stops the job, revokes the lease, and exits with `{:shutdown, outcome}`.

  alias Quorate.{ClientConfig, Entry, Key, Limiter, Record, Renewer, Semaphore, Table}
  alias Quorate.Semaphore.{Job, Request, Waiter}

  @typedoc """
  - `permit`: the permit, whose `token` and `member` are `nil` until it is granted.
  - `reply_to`: the alias of the caller, which is also the tag of all messages to the caller.
  - `slot`: the slot of `Quorate.request_slot/2`, which is released when the permit is granted.
  - `key`: the key of the holder's entry at the renewer.
  - `waiter`: the process that waits for the permit, until it has ended.
  - `watch`: the watch of the semaphore's name, for a permit with a limit above 1.
  - `job`: the processes that run and stop the function. There are none before `:run`.
  - `yielded`: true once the holder was asked to yield.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          request: Request.t(),
          permit: %Semaphore{},
          reply_to: reference,
          slot: term,
          key: Entry.key(),
          waiter: pid | nil,
          watch: pid | nil,
          job: Job.t(),
          yielded: boolean
        }
  @enforce_keys [:config, :request, :permit, :reply_to, :slot, :key, :waiter]
  defstruct @enforce_keys ++ [watch: nil, job: %Job{}, yielded: false]

  @typedoc """
  The reason for which a holder has ended.

  - `:done`: the job has ended. Its result, if it had one, was already sent to the caller.
  - `:raised`: an exit signal has ended the function.
  - `:cancelled`: the caller has timed out or died before the function started.
  - `:yielded`: like `:done`, after the holder was asked to yield.
  - `:busy`: the caller has only one try, and would have had to wait.
  """
  @type outcome ::
          :done
          | {:raised, :exit, reason :: term, []}
          | :cancelled
          | :yielded
          | :busy
          | {:lost | :refused | :unavailable | :unknown, why :: String.t()}

  # The interval in ms at which the holder checks its permit.
  @check_interval 1_000
  # The function keeps running while the holder looks up a lock that its watch has reported.
  @lock_timeout 500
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

  defp enqueue(%{permit: permit} = request, reply_to) do
    slot = await_slot(request)
    {config, name} = Key.split({permit.client, permit.name})
    entry = %Entry{key: {:place, {name, self()}}, pid: self(), name: name}

    with {:ok, entry} <- Limiter.run(config, fn -> Entry.with_lease(config, entry) end),
         :ok <- Renewer.keep(config.name, entry) do
      %__MODULE__{
        config: config,
        request: request,
        permit: %{permit | holder: self()},
        reply_to: reply_to,
        slot: slot,
        key: entry.key,
        waiter: Waiter.start_link(config, request, entry)
      }
    else
      {:error, outcome} -> exit({:shutdown, outcome})
    end
  end

  # Each waiter in the shared queue has a lease, and takes one of a server's few thousand streams.
  # Local slots limit the number of this client's waiters there.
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
      {:quorate, :entries, _key, entries} ->
        if lock = confirm_lock(state.permit, entries),
          do: finish(state, {:lost, Waiter.describe_lock(state.permit.name, lock.owner)}),
          else: loop(state)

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
          do: loop(%{state | job: Job.begin_stop(job, state.request, :shutdown)}),
          else: finish(state, :cancelled)

      {:EXIT, _guard, {:shutdown, {:quorate, :yielded, _name}}} when job.task == nil ->
        finish(state, :yielded)

      {:EXIT, pid, {:shutdown, {:quorate, :yielded, _name}} = reason} when pid != job.task ->
        loop(%{state | job: Job.begin_stop(job, state.request, reason), yielded: true})

      {:EXIT, pid, reason} ->
        handle_exit(state, pid, reason)
    after
      @check_interval ->
        if state.waiter || Semaphore.held?(state.permit),
          do: loop(state),
          else: finish(state, lost())
    end
  end

  defp handle_exit(%{job: job} = state, pid, reason) do
    cond do
      pid == job.stopper and reason == :normal ->
        finish(%{state | job: %Job{}}, if(state.yielded, do: :yielded, else: :done))

      # The stopper is still waiting for the processes that the task has started.
      pid == job.task and job.stopper != nil ->
        loop(state)

      # The client releases the entries after it has stopped what the task has left behind.
      pid == job.task ->
        exit({:shutdown, {:raised, :exit, reason, []}})

      pid == state.watch and match?({:quorate, :refused, _why}, reason) ->
        {:quorate, :refused, why} = reason
        finish(state, {:refused, why})

      pid == state.waiter ->
        case reason do
          {:shutdown, {:permit, response}} -> accept(%{state | waiter: nil}, response)
          {:shutdown, outcome} -> finish(state, outcome)
          _crash -> exit(reason)
        end

      # Above all, this is the signal with which the client reports a lost membership or name.
      true ->
        finish(state, lost())
    end
  end

  defp reply(state, message), do: send(state.reply_to, {state.reply_to, message})

  ## Acquiring and keeping the permit

  defp accept(%{config: config, permit: permit} = state, %{"place" => place} = response) do
    fields =
      if permit.limit == 1,
        do: %{key: {:name, permit.name}, place_token: place["token"]},
        else: %{key: {:member, permit.group, place["member"], self()}, rejoin: false}

    granted = response["name"] || place
    promote = &Entry.written(Map.merge(%{&1 | meta: granted["meta"]}, fields), granted)

    case Renewer.promote(config.name, state.key, promote) do
      :ok ->
        permit = %{
          permit
          | member: place["member"],
            token: Record.token(config, granted["token"])
        }

        Quorate.release_slot(state.slot)
        reply(state, :acquired)
        loop(%{state | permit: permit, key: fields.key, watch: watch_name(permit)})

      {:taken, _pid} ->
        finish(state, {:lost, "a local process that has lost the name is still running"})

      {:error, {_kind, why}} ->
        finish(state, {:lost, why})
    end
  end

  # A plain lock knows nothing of the permits, so their holders have to give way.
  defp watch_name(%{limit: 1}), do: nil

  defp watch_name(permit) do
    {:ok, watch} = Quorate.watch(:entries, {permit.client, name: permit.name})
    watch
  end

  # The watch may be older than the permit, and still show the name of a previous holder.
  defp confirm_lock(_permit, []), do: nil

  defp confirm_lock(permit, [shown]) do
    Quorate.lookup({permit.client, permit.name}, timeout: @lock_timeout)
  catch
    :exit, {:quorate, _kind, _why} -> shown
  end

  ## Leaving the queue

  @spec finish(t, outcome) :: no_return
  defp finish(state, outcome) do
    Job.abort(state.job, state.request)

    # Releasing before the caller continues keeps its next try from queueing behind this one.
    unless match?({:lost, _why}, outcome), do: release(state)
    exit({:shutdown, outcome})
  end

  # If the permit is no longer held, its key may already belong to another process.
  defp release(%{config: config, permit: permit} = state) do
    if permit.token == nil or Semaphore.held?(permit) do
      keys = [name: permit.name, group: permit.group]
      Table.writing(config, keys, fn -> Quorate.forget(config, state.key) end)
    end
  end

  @doc "Returns the outcome of a holder whose entry is gone."
  def lost, do: {:lost, "the entry was deleted, or its lease was not renewed in time"}
end
