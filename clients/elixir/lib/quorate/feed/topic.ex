defmodule Quorate.Feed.Topic do
  @moduledoc false
  # The thing that a watch observes. Watches with equal topics share one `Quorate.Feed`.

  alias Quorate.{Name, Owner, Record, Rows}

  @typedoc """
  - `subject`: the kind of value that the watch reports; see `Quorate.watch/3`.
  - `filters`: the parameters of the stream, with encoded names. There is at least one.
  - `hold_max`: the longest time in ms to retain an entry that is missing at an unsure server.
  """
  @type t :: %__MODULE__{
          subject: :owner | :members | :entries | :changes,
          filters: [{:name | :name_prefix | :group, String.t()}, ...],
          hold_max: timeout
        }
  @enforce_keys [:subject, :filters, :hold_max]
  defstruct @enforce_keys

  @doc "Returns a topic. `target` is an encoded name or group, or a list of filters."
  def new!(subject, target, hold_max),
    do: %__MODULE__{subject: subject, filters: filters!(subject, target), hold_max: hold_max}

  defp filters!(:owner, name), do: [name: name]
  defp filters!(:members, group), do: [group: group]

  defp filters!(_subject, [_ | _] = filters) do
    for {kind, term} <- Keyword.validate!(filters, [:name, :name_prefix, :group]) do
      if kind == :name_prefix, do: {kind, term}, else: {kind, Name.text(term)}
    end
  end

  defp filters!(subject, other) do
    raise ArgumentError,
          ~s(Quorate: #{inspect(subject)} takes filters such as [name: "settings"], ) <>
            "not #{inspect(other)}"
  end

  @doc """
  Converts the JSON entries of a view to the value that the watch reports. An owner or member that
  is a dead local process is omitted, because `Quorate.Owner.parse/1` returns `nil` for it.
  """
  def value(%{subject: :owner}, _config, entries),
    do: Enum.find_value(entries, &Owner.of/1)

  def value(%{subject: :members}, _config, entries),
    do:
      for(entry <- entries, member = Owner.parse(entry["member"]), do: {member, Rows.meta(entry)})

  def value(%{subject: :entries}, config, entries),
    do: Enum.map(entries, &Record.parse(config, &1))

  @doc "Converts the result of `Quorate.View.changes/2` to the value of a watch of `:changes`."
  def changes(config, changes) do
    for change <- changes,
        do: with({kind, entry} <- change, do: {kind, Record.parse(config, entry)})
  end
end
