defmodule Quorate.Feed.Watchers do
  @moduledoc false
  # Sends the values of a `Quorate.Feed` to the watchers that have asked for one.
  #
  # Except for `:changes`, building a value takes time in proportion to the whole view. After each
  # delivery, the feed therefore reads events for at least as long before it builds the next value.
  #
  # - A watcher has at most one request pending, so it is never both `waiting` and `due`.
  # - `due` is empty between messages, unless delivery is `pausing`.
  # - While `pausing`, exactly one `:resume` message is on its way to the feed.

  alias Quorate.{ClientConfig, View}
  alias Quorate.Feed.Topic

  @typedoc """
  - `count`: the number of subscribed watchers, each of which the feed monitors.
  - `newest`, `version`: the last complete view, and its number, which only increases.
  - `waiting`: the watchers that wait for a later view than `newest`.
  - `due`: the watchers that wait for `newest`.
  - `unsent`: for `:changes`, the entries that were touched since each watcher's last value.
  - `pausing`: true while it is too early to build the next value.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          topic: Topic.t(),
          count: non_neg_integer,
          newest: View.t() | nil,
          version: non_neg_integer,
          waiting: MapSet.t(pid),
          due: MapSet.t(pid),
          unsent: %{pid => View.touched()},
          pausing: boolean
        }
  @enforce_keys [:config, :topic]
  defstruct @enforce_keys ++
              [count: 0, newest: nil, version: 0] ++
              [waiting: MapSet.new(), due: MapSet.new(), unsent: %{}, pausing: false]

  @backlog_max 1_000

  @doc "Counts a watcher, and monitors it."
  def add(watchers, pid) do
    Process.monitor(pid)
    unsent = if watchers.topic.subject == :changes, do: %{pid => :all}, else: %{}
    %{watchers | count: watchers.count + 1, unsent: Map.merge(watchers.unsent, unsent)}
  end

  def remove(watchers, pid) do
    %{
      watchers
      | count: watchers.count - 1,
        waiting: MapSet.delete(watchers.waiting, pid),
        due: MapSet.delete(watchers.due, pid),
        unsent: Map.delete(watchers.unsent, pid)
    }
  end

  @doc "Sends a watcher the newest value, immediately or at the end of the pause."
  def serve_now(watchers, pid), do: deliver(%{watchers | due: MapSet.put(watchers.due, pid)})

  @doc "Makes a watcher wait for the next view."
  def serve_later(watchers, pid), do: %{watchers | waiting: MapSet.put(watchers.waiting, pid)}

  @doc "Makes a complete view the newest one, and serves all watchers that were waiting for it."
  def publish(watchers, view) do
    due = MapSet.union(watchers.due, watchers.waiting)
    version = watchers.version + 1
    unsent = Map.new(watchers.unsent, fn {pid, touched} -> {pid, add_touched(touched, view)} end)

    deliver(%{
      watchers
      | newest: view,
        version: version,
        due: due,
        waiting: MapSet.new(),
        unsent: unsent
    })
  end

  # For a watcher that has stopped reading, the deleted entries must not add up without a bound.
  defp add_touched(touched, view) do
    merged = View.merge(touched, view.touched)
    size_max = :gb_trees.size(view.shown) + @backlog_max
    if merged == :all or map_size(merged) > size_max, do: :all, else: merged
  end

  @doc "Ends the pause, when the feed gets the message `:resume`."
  def resume(watchers), do: deliver(%{watchers | pausing: false})

  defp deliver(watchers) do
    if watchers.pausing or Enum.empty?(watchers.due) do
      watchers
    else
      {microseconds, watchers} = :timer.tc(fn -> send_newest(watchers) end)
      pause = div(microseconds, 1_000)
      if pause > 0, do: Process.send_after(self(), :resume, pause)
      %{watchers | due: MapSet.new(), pausing: pause > 0}
    end
  end

  defp send_newest(%{topic: %{subject: :changes}} = watchers) do
    Enum.reduce(watchers.due, watchers, fn pid, watchers ->
      changes = View.changes(watchers.newest, Map.get(watchers.unsent, pid, :all))
      send_value(watchers, pid, Topic.changes(watchers.config, changes))
      put_in(watchers.unsent[pid], %{})
    end)
  end

  defp send_newest(watchers) do
    entries = for {_key, entry} <- View.entries(watchers.newest), do: entry
    value = Topic.value(watchers.topic, watchers.config, entries)
    Enum.each(watchers.due, &send_value(watchers, &1, value))
    watchers
  end

  defp send_value(watchers, pid, value) do
    certainty = if watchers.newest.unsure, do: :unsure, else: :sure
    send(pid, {:value, watchers.version, certainty, value})
  end
end
