defmodule Quorate.Watcher do
  @moduledoc false
  # Implements `Quorate.watch/3`: the process that passes the values of a `Quorate.Feed` on to one
  # receiver. It has no connection of its own.
  #
  # A watcher asks its feed for one value at a time. It has such a request pending unless `active`
  # is false, so a slow receiver builds up no backlog here, and delays no other watcher.

  use GenServer
  alias Quorate.{Client, ClientConfig, Clock, Feed, Feeds}
  alias Quorate.Feed.Topic

  @typedoc """
  - `key`: the name or group as the receiver wrote it.
  - `active`: true, `:once`, or false until the receiver asks for the next message.
  - `feed`: the monitored feed of the topic.
  - `version`: the version of the last value from that feed. Versions of two feeds do not compare.
  - `current_until`: that of the feed; see `t:Quorate.Feed.t/0`.
  - `last_sent`: the receiver's value, which is never sent twice in a row.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          topic: Topic.t(),
          key: Quorate.key(),
          receiver: pid,
          active: boolean | :once,
          feed: pid | nil,
          version: pos_integer | nil,
          current_until: :atomics.atomics_ref() | nil,
          last_sent: :nothing | term
        }
  @enforce_keys [:config, :topic, :key, :receiver, :active]
  defstruct @enforce_keys ++ [feed: nil, version: nil, current_until: nil, last_sent: :nothing]

  @doc """
  Starts a watcher that exits with the calling process. `target` is an encoded name or group, or a
  list of filters. The option `:hold_max` limits how long, in ms, the watcher retains an entry
  that is missing at an unsure server. For `:active`, see `Quorate.watch/3`.
  """
  def start_link(config, subject, key, target, options \\ []) do
    topic = Topic.new!(subject, target, Keyword.get(options, :hold_max, :infinity))

    GenServer.start_link(__MODULE__, %__MODULE__{
      config: config,
      topic: topic,
      key: key,
      receiver: self(),
      active: Keyword.get(options, :active, true)
    })
  end

  @doc "Lets a watcher with `active: :once` send one more message."
  def next(watcher), do: GenServer.cast(watcher, :next)

  @doc "Implements `Quorate.watch_current?/1`."
  def current?(watcher) do
    GenServer.call(watcher, :current?, :infinity)
  catch
    :exit, _ended -> false
  end

  @impl true
  def init(state) do
    # The link alone would not stop this process if the receiver exits normally.
    Process.monitor(state.receiver)
    {:ok, subscribe(state)}
  end

  defp subscribe(state) do
    feed = Feeds.subscribe(state.config, state.topic, state.key)
    Process.monitor(feed)
    request(%{state | feed: feed, version: nil})
  end

  defp request(state) do
    if state.active, do: Feed.request(state.feed, state.version)
    state
  end

  @impl true
  def handle_call(:current?, _from, %{version: nil} = state), do: {:reply, false, state}

  def handle_call(:current?, _from, state),
    do: {:reply, Clock.time_left(:atomics.get(state.current_until, 1)) > 0, state}

  @impl true
  def handle_cast(:next, %{active: false} = state),
    do: {:noreply, request(%{state | active: :once})}

  def handle_cast(:next, state), do: {:noreply, state}

  @impl true
  def handle_info({:value, version, certainty, value}, state) do
    # A watch retains the entries that an unsure server lacks, but a new watch may have none.
    if certainty == :unsure and state.last_sent == :nothing and state.topic.subject != :owner,
      do: Client.note_list(state.config, state.key, :unsure)

    {:noreply, %{state | version: version} |> pass_on(value) |> request()}
  end

  def handle_info({:current_until, atomic}, state),
    do: {:noreply, %{state | current_until: atomic}}

  def handle_info({:DOWN, _, :process, feed, reason}, %{feed: feed} = state) do
    case reason do
      # The feed lost its last watcher just before this one subscribed.
      _ when reason in [:normal, :noproc] -> {:noreply, subscribe(state)}
      {:shutdown, rejection} -> {:stop, rejection, state}
      _ -> {:stop, reason, state}
    end
  end

  def handle_info({:DOWN, _, :process, _receiver, _}, state), do: {:stop, :normal, state}
  def handle_info(_, state), do: {:noreply, state}

  defp pass_on(%{topic: %{subject: :changes}} = state, []), do: state
  defp pass_on(%{last_sent: value} = state, value), do: state

  defp pass_on(state, value) do
    send(state.receiver, {:quorate, state.topic.subject, state.key, value})
    %{state | last_sent: value, active: state.active != :once}
  end
end
