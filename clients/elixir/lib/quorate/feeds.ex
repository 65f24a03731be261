defmodule Quorate.Feeds do
  @moduledoc false
  # The directory of a client's feeds, which has at most one `Quorate.Feed` for each topic.
  #
  # The feeds are not linked to the directory, because a watch outlasts a restart of its client.

  use GenServer
  alias Quorate.Feed

  @typedoc "The monitored feed of each topic. A feed stays listed until its exit is handled."
  @type t :: %__MODULE__{by_topic: %{Feed.Topic.t() => pid}}
  defstruct by_topic: %{}

  def start_link, do: GenServer.start_link(__MODULE__, nil)

  @doc """
  Subscribes the caller to the feed of a topic, and returns that feed. The feed may be about to exit
  with the reason `:normal`, in which case the caller has to subscribe again.
  """
  def subscribe(config, topic, key) do
    GenServer.call(config.feeds, {:subscribe, config, topic, key}, :infinity)
  catch
    # While the client restarts, the caller gets a feed that it shares with nobody.
    :exit, _ -> Feed.start(config, topic, key, self())
  end

  @impl true
  def init(nil) do
    # Ends this process with its parent, even if the parent's reason is `:normal`.
    Process.flag(:trap_exit, true)
    {:ok, %__MODULE__{}}
  end

  @impl true
  def handle_call({:subscribe, config, topic, key}, {watcher, _}, feeds) do
    case feeds.by_topic do
      %{^topic => feed} ->
        Feed.subscribe(feed, watcher)
        {:reply, feed, feeds}

      _ ->
        feed = Feed.start(config, topic, key, watcher)
        :erlang.monitor(:process, feed, tag: {:down, topic})
        {:reply, feed, put_in(feeds.by_topic[topic], feed)}
    end
  end

  @impl true
  def handle_info({{:down, topic}, _, _, _, _}, feeds),
    do: {:noreply, %{feeds | by_topic: Map.delete(feeds.by_topic, topic)}}
end
