defmodule Quorate.Renewer.Repairs do
  @moduledoc false
  # The queue of entries that a `Quorate.Renewer` has to register again.
  #
  # - At most one `Quorate.Repair` runs at a time. Concurrent repairs would take a name from each
  #   other's leases, which would invalidate its fencing token and stop the process.
  # - The queue has only keys, so a repair starts from the newest version of each entry.

  alias Quorate.{Entry, Repair}
  alias Quorate.Renewer.Bindings

  @typedoc """
  - `queued`: the keys for the next repair.
  - `task`, `running`: the current repair and its keys. `running` is empty without a task.
  - `has_deferred_join`: true from a deferred join until a task next reports outcomes.
  """
  @type t :: %__MODULE__{
          queued: MapSet.t(Entry.key()),
          task: pid | nil,
          running: MapSet.t(Entry.key()),
          has_deferred_join: boolean
        }
  defstruct queued: MapSet.new(), task: nil, running: MapSet.new(), has_deferred_join: false

  def add(repairs, key), do: %{repairs | queued: MapSet.put(repairs.queued, key)}

  @doc "Starts a linked repair of the queued entries that are still missing, unless one is running."
  def start(%__MODULE__{task: nil} = repairs, config, bindings) do
    entries =
      repairs.queued
      |> Enum.map(&Bindings.get(bindings, &1))
      |> Enum.filter(&match?(%Entry{token: nil, lost: false}, &1))
      |> Enum.reject(&Entry.place?/1)

    if entries == [] do
      %{repairs | queued: MapSet.new()}
    else
      {:ok, task} = Task.start_link(Repair, :run, [config, entries, self()])
      %{repairs | task: task, running: repairs.queued, queued: MapSet.new()}
    end
  end

  def start(repairs, _config, _bindings), do: repairs

  @doc """
  Handles the exit of the task. If it reached no server, its keys are queued again. The task has
  already waited in that case, so the next one can start immediately.
  """
  def finish(repairs, reason) do
    queued =
      if reason == {:shutdown, :unavailable},
        do: MapSet.union(repairs.queued, repairs.running),
        else: repairs.queued

    %{repairs | task: nil, running: MapSet.new(), queued: queued}
  end

  @doc "Kills the running repair, if there is one."
  def cancel(repairs), do: if(repairs.task, do: Process.exit(repairs.task, :kill))

  @doc "Returns whether a deferred join is still waiting for a server."
  def deferring?(repairs), do: repairs.has_deferred_join and repairs.task != nil

  def note_deferred_join(repairs), do: %{repairs | has_deferred_join: true}

  def note_outcomes(repairs), do: %{repairs | has_deferred_join: false}
end
