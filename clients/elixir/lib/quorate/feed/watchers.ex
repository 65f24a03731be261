defmodule Quorate.Feed.Watchers do
  @moduledoc false
  # Sends the values of a `Quorate.Feed` to the watchers that have asked for one.
  #
  # Building a value takes time in proportion to the whole view. After each delivery, the feed
  # therefore reads events for at least as long before it builds the next value.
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
          pausing: boolean
        }
  @enforce_keys [:config, :topic]
  defstruct @enforce_keys ++
              [count: 0, newest: nil, version: 0] ++
              [waiting: MapSet.new(), due: MapSet.new(), pausing: false]

  @doc "Counts a watcher, and monitors it."
  def add(watchers, pid) do
    Process.monitor(pid)
    %{watchers | count: watchers.count + 1}
  end

  def remove(watchers, pid),
    do: %{watchers | count: watchers.count - 1, waiting: MapSet.delete(watchers.waiting, pid)}

  @doc "Sends a watcher the newest value, immediately or at the end of the pause."
  def serve_now(watchers, pid), do: deliver(%{watchers | due: MapSet.put(watchers.due, pid)})

  @doc "Makes a watcher wait for the next view."
  def serve_later(watchers, pid), do: %{watchers | waiting: MapSet.put(watchers.waiting, pid)}

  @doc "Makes a complete view the newest one, and serves all watchers that were waiting for it."
  def publish(watchers, view) do
    due = MapSet.union(watchers.due, watchers.waiting)
    version = watchers.version + 1
    deliver(%{watchers | newest: view, version: version, due: due, waiting: MapSet.new()})
  end

  @doc "Ends the pause, when the feed gets the message `:resume`."
  def resume(watchers), do: deliver(%{watchers | pausing: false})

  defp deliver(watchers) do
    if watchers.pausing or Enum.empty?(watchers.due) do
      watchers
    else
      {microseconds, :ok} = :timer.tc(fn -> send_newest(watchers) end)
      pause = div(microseconds, 1_000)
      if pause > 0, do: Process.send_after(self(), :resume, pause)
      %{watchers | due: MapSet.new(), pausing: pause > 0}
    end
  end

  defp send_newest(%{newest: view} = watchers) do
    certainty = if view.unsure, do: :unsure, else: :sure
    entries = for {_key, entry} <- View.entries(view), do: entry
    value = Topic.value(watchers.topic, watchers.config, entries)
    Enum.each(watchers.due, &send(&1, {:value, watchers.version, certainty, value}))
  end
end
