defmodule Quorate.Renewer.Releases do
  @moduledoc false
  # The queue of entries that a `Quorate.Renewer` releases in the background (protocol H12).
  #
  # - At most one task runs at a time, which bounds the connections when many processes exit.
  # - Entries are queued only while a task runs. The task sends those that it could not release back
  #   to the renewer, which queues them for the next task.

  alias Quorate.{Entry, Release, Renewer}

  @typedoc "The entries for the next task, and the current task with its entries."
  @type t :: %__MODULE__{queued: [Entry.t()], task: pid | nil, running: [Entry.t()]}
  defstruct queued: [], task: nil, running: []

  @doc "Queues entries, and starts a linked task unless one is running."
  def add(releases, config, entries),
    do: start(%{releases | queued: entries ++ releases.queued}, config)

  @doc "Handles the exit of the task, and starts the next one."
  def finish(releases, config), do: start(%{releases | task: nil, running: []}, config)

  @doc "Returns the entry with this lease, or `nil` if it has been released."
  def find(releases, lease),
    do: Enum.find(releases.queued ++ releases.running, &(&1.lease == lease))

  @doc "Kills the task, and returns the entries that may not have been released yet."
  def cancel(releases) do
    if releases.task, do: Process.exit(releases.task, :kill)
    releases.queued ++ releases.running
  end

  defp start(%__MODULE__{task: nil, queued: [_ | _] = entries}, config) do
    renewer = self()
    release = fn -> Renewer.release_later(renewer, Release.retry(config, entries)) end
    {:ok, task} = Task.start_link(release)
    %__MODULE__{task: task, running: entries}
  end

  defp start(releases, _config), do: releases
end
