defmodule Quorate.Semaphore.Job do
  @moduledoc false
  # Runs and stops the function of a permit, for a `Quorate.Semaphore.Holder`. A job has up to two
  # processes, both linked to the holder:
  #
  # - The *task* calls the function. It then stays alive until it is stopped, so that the processes
  #   that the function has started can still be found through their links.
  # - The *stopper* stops the task and those processes, and exits normally when all have ended. The
  #   holder does not wait for them itself, because a loss has to cut their grace period short.

  @typedoc "A job. There is no stopper without a task."
  @type t :: %__MODULE__{task: pid | nil, stopper: pid | nil}
  defstruct task: nil, stopper: nil

  @doc """
  Starts the function. When it ends, the permit's holder gets `{:done, {:returned, value}}` or
  `{:done, {:raised, kind, reason, stacktrace}}`.
  """
  def start(fun, permit) do
    {:ok, task} = Task.start_link(fn -> run(fun, permit) end)
    %__MODULE__{task: task}
  end

  defp run(fun, permit) do
    result =
      try do
        {:returned, fun.(permit)}
      catch
        kind, reason -> {:raised, kind, reason, __STACKTRACE__}
      end

    # The function may have trapped exits, but the next signal has to end the task.
    Process.flag(:trap_exit, false)
    send(permit.holder, {:done, result})
    Process.sleep(:infinity)
  end

  @doc "Starts the stopper with the request's `shutdown` time, unless it is already running."
  def begin_stop(%__MODULE__{stopper: nil, task: task} = job, request, reason) do
    %{shutdown: shutdown, permit: %{name: name}} = request
    stop = fn -> Quorate.stop_child(task, reason, shutdown, name: name) end
    %{job | stopper: spawn_link(stop)}
  end

  def begin_stop(job, _request, _reason), do: job

  @doc "Like `begin_stop/3`, for a job whose function has ended."
  def clean_up(job, request) do
    # A function that has returned within its grace period has already consumed the first signal.
    if job.stopper, do: Process.exit(job.task, :shutdown)
    begin_stop(job, request, :shutdown)
  end

  @doc "Stops the task, if there is one, within the request's `stop_time`, and waits for it."
  def abort(job, request) do
    if job.task,
      do: Quorate.stop_child(job.task, :shutdown, request.stop_time, name: request.permit.name)

    # This also kills the processes that an ended task has left behind.
    if job.stopper, do: Process.exit(job.stopper, :kill)
  end
end
