defmodule Quorate.Renewer.Bindings do
  @moduledoc false
  # The entries of a `Quorate.Renewer`, each bound to the life of its process.
  #
  # - Each entry has exactly one monitor, and `monitors` leads from that monitor back to the entry.
  # - The monitor of a guarded entry is on the guard instead of the process. The guard exits last,
  #   so a name is not released while workers of its process still run.

  alias Quorate.{Entry, Guard}

  @type t :: %__MODULE__{
          entries: %{Entry.key() => Entry.t()},
          monitors: %{reference => Entry.key()}
        }
  defstruct entries: %{}, monitors: %{}

  @doc "Adds an entry with a new key. Starts its monitor, and its guard if it needs one."
  def add(bindings, config, entry) do
    guard = if Entry.guarded?(entry), do: Guard.start(config, entry)
    monitor = Process.monitor(guard || entry.pid)

    bindings = put(bindings, %{entry | guard: guard, monitor: monitor})
    %{bindings | monitors: Map.put(bindings.monitors, monitor, entry.key)}
  end

  @doc "Replaces an entry with a newer version that has the same monitor."
  def put(bindings, entry), do: %{bindings | entries: Map.put(bindings.entries, entry.key, entry)}

  @doc "Removes an entry, and dismisses its guard. This neither releases it nor stops its process."
  def remove(bindings, entry) do
    Process.demonitor(entry.monitor, [:flush])
    if entry.guard, do: Guard.dismiss(entry.guard)

    %__MODULE__{
      entries: Map.delete(bindings.entries, entry.key),
      monitors: Map.delete(bindings.monitors, entry.monitor)
    }
  end

  def get(bindings, key), do: bindings.entries[key]

  def all(bindings), do: Map.values(bindings.entries)

  def monitored_by(bindings, monitor), do: get(bindings, bindings.monitors[monitor])

  @doc "Returns the entry with this key, or else all memberships with the same group and member."
  def matching(bindings, key) do
    case {get(bindings, key), key} do
      {nil, {:member, group, member, _pid}} ->
        for {{:member, ^group, ^member, _pid}, entry} <- bindings.entries, do: entry

      {entry, _key} ->
        List.wrap(entry)
    end
  end
end
