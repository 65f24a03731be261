defmodule Quorate.Feed do
  @moduledoc false
  # One event stream, which all of a client's watchers of the same topic share. A server allows only
  # a few thousand streams, and a node may have a watcher for each of its users.
  #
  # The feed opens a stream, applies its events to a `Quorate.View`, and publishes each complete
  # view to the watchers. If the stream fails, the feed opens another one.
  #
  # - Each stream starts with the complete state. The feed never resumes from a position, so it
  #   stays correct even after the cluster was restored from a backup or recreated.
  # - A view is published only between two events, and so never shows a part of a transaction.
  # - The feed exits with its last watcher, or with `{:shutdown, rejection}` if the servers reject
  #   the watch.

  use GenServer
  alias Quorate.{ClientConfig, Clock, Response, Search, Servers, View}
  alias Quorate.Feed.{Connection, Lag, Outage, Topic, Values, Watchers}

  @typedoc """
  - `key`: the topic as its first watcher wrote it, for the log.
  - `connection`: the stream. While there is none, exactly one `:open` message is on its way.
  - `outage`: the failures since the feed last worked.
  - `view`: the state of the current stream, which is incomplete until it is `synced`.
  - `held_since`: the time since which the view retains entries that an unsure server lacks.
  - `lag`, `has_quorum`: what the stream's heartbeats and its last `progress` have said.
  - `current_until`: an atomic with the time until which the published view is up to date. Watchers
    read it without a message, because the feed may be waiting for a server.
  - `watchers`: the watchers, and the last complete view, which outlasts a broken stream.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          topic: Topic.t(),
          key: Quorate.key(),
          connection: Connection.t(),
          outage: Outage.t(),
          view: View.t(),
          held_since: Clock.monotonic() | nil,
          lag: Lag.t() | nil,
          has_quorum: boolean,
          current_until: :atomics.atomics_ref(),
          watchers: Watchers.t()
        }
  @enforce_keys [:config, :topic, :key, :watchers, :current_until]
  defstruct @enforce_keys ++
              [connection: %Connection{}, outage: %Outage{}, view: %View{}, held_since: nil] ++
              [lag: nil, has_quorum: true]

  # The interval in ms at which a feed with an unsure server checks for a better one.
  @unsure_interval 250
  @reopen_delay_max 500

  @doc "Starts a feed with its first watcher, and returns its pid."
  def start(config, topic, key, watcher) do
    watchers = %Watchers{config: config, topic: topic}
    fields = [config: config, topic: topic, key: key, watchers: watchers]
    state = struct!(__MODULE__, [current_until: :atomics.new(1, [])] ++ fields)
    {:ok, feed} = GenServer.start(__MODULE__, {state, watcher})
    feed
  end

  @doc """
  Keeps the feed running for as long as this watcher lives. Each watcher, including the first one,
  gets the message `{:current_until, atomic}`.
  """
  def subscribe(feed, watcher), do: GenServer.cast(feed, {:subscribe, watcher})

  @doc """
  Asks for one message `{:value, version, :sure | :unsure, value}`, with a later version than
  `known`. A watcher that has no value yet passes `nil`.
  """
  def request(feed, known), do: GenServer.cast(feed, {:request, self(), known})

  @impl true
  def init({state, watcher}) do
    send(self(), :open)
    {:ok, state |> note_currency() |> add_watcher(watcher)}
  end

  @impl true
  def handle_cast({:subscribe, watcher}, state), do: wait(add_watcher(state, watcher))

  # A new watcher does not begin with the view of a broken stream, which may be very old.
  def handle_cast({:request, watcher, nil}, %{view: %{synced: false}} = state),
    do: wait(serve_later(state, watcher))

  def handle_cast({:request, watcher, nil}, state) do
    case Connection.confirm_server(state.connection, state.config) do
      {:ok, connection} -> wait(serve_now(%{state | connection: connection}, watcher))
      {:error, why} -> fail_over(serve_later(state, watcher), why)
    end
  end

  def handle_cast({:request, watcher, known}, state) do
    if known < state.watchers.version,
      do: wait(serve_now(state, watcher)),
      else: wait(serve_later(state, watcher))
  end

  defp add_watcher(state, watcher) do
    send(watcher, {:current_until, state.current_until})
    update_in(state.watchers, &Watchers.add(&1, watcher))
  end

  defp serve_now(state, watcher), do: update_in(state.watchers, &Watchers.serve_now(&1, watcher))

  defp serve_later(state, watcher),
    do: update_in(state.watchers, &Watchers.serve_later(&1, watcher))

  @impl true
  def handle_info({:DOWN, _, :process, _watcher, _}, %{watchers: %{count: 1}} = state),
    do: {:stop, :normal, state}

  def handle_info({:DOWN, _, :process, watcher, _}, state),
    do: wait(update_in(state.watchers, &Watchers.remove(&1, watcher)))

  def handle_info(:open, state), do: open(state)
  def handle_info(:resume, state), do: wait(update_in(state.watchers, &Watchers.resume/1))

  def handle_info(message, state) do
    case Connection.handle_message(state.connection, message) do
      {:events, [], connection} -> listen(%{state | connection: connection})
      {:events, events, connection} -> apply_events(%{state | connection: connection}, events)
      :closed -> fail_over(state, "the stream has ended")
      # This is the `:timeout` of `wait/1`, or a leftover from a closed stream.
      :unrelated -> wait(state)
    end
  end

  ## Opening a stream

  defp open(state) do
    case Connection.find_server(state.config, state.topic) do
      {:ok, server} -> open_at(state, server)
      {:error, {:refused, why}} -> rejected(state, why)
      {:error, {:unavailable, why}} -> reopen(warn(state, why))
    end
  end

  defp open_at(state, server) do
    case Connection.open(state.config, server, [initial: true] ++ state.topic.filters) do
      {:ok, connection} ->
        listen(%{state | connection: connection, outage: Outage.accepted(state.outage)})

      # A server that serves reads can still reject a stream, above all at its limit of streams.
      {:error, response} ->
        state = %{state | connection: %Connection{server: server}}

        case Response.classify(response) do
          {:error, why} -> fail_over(state, why)
          {:ok, _status, problem, _headers} -> rejected(state, Response.describe(problem))
        end
    end
  end

  # The end of a watch also ends a permit or a pool of shards that depends on it. So a watch that
  # has worked keeps trying for as long as a lease could (protocol H9).
  defp rejected(state, why) do
    state = update_in(state.outage, &Outage.rejected/1)
    has_worked = state.watchers.newest != nil

    if has_worked and Outage.rejected_for(state.outage) < state.config.ttl,
      do: reopen(warn(state, why)),
      else: {:stop, {:shutdown, {:quorate, :refused, why}}, state}
  end

  defp fail_over(%{config: config, connection: %{server: server}} = state, why) do
    Servers.avoid(config, server)

    # The end of a stream that has worked is ordinary, and so is the failure of one of several
    # servers. Neither is worth a warning.
    failures = if state.view.synced, do: 0, else: state.outage.failures + 1
    state = put_in(state.outage.failures, failures)

    if failures >= length(Servers.list(config)),
      do: reopen(warn(state, "#{Servers.describe(server)}: #{why}")),
      else: reopen(state)
  end

  defp reopen(state) do
    connection = Connection.close(state.connection)
    Process.send_after(self(), :open, :rand.uniform(@reopen_delay_max))
    state = %{state | connection: connection, view: View.restart(state.view), held_since: nil}
    {:noreply, note_currency(%{state | lag: nil, has_quorum: true})}
  end

  defp note_currency(%{view: view, lag: lag} = state) do
    is_flowing = view.synced and not view.unsure and state.has_quorum and lag != nil
    until = if is_flowing, do: lag.current_until, else: Clock.monotonic()
    :atomics.put(state.current_until, 1, until)
    state
  end

  defp warn(state, why), do: update_in(state.outage, &Outage.warn_once(&1, state.key, why))

  ## Reading a stream

  # Applies the events of one chunk, and publishes the view once for all of them.
  defp apply_events(state, []),
    do: listen(publish(update_in(state.connection, &Connection.reset_deadline/1)))

  defp apply_events(state, [event | rest]) do
    case event do
      {"resync", _data} when state.view.synced ->
        reopen(publish(state))

      {"stalled", _data} ->
        fail_over(publish(state), "the server cannot reach a leader")

      {_name, :error} ->
        fail_over(publish(state), "an event is invalid")

      {"heartbeat", {:ok, data}} ->
        apply_events(%{state | lag: Lag.record(state.lag, data, Clock.monotonic())}, rest)

      {name, {:ok, data}} ->
        case with_values(state, data) do
          {:ok, data} ->
            view = View.update(state.view, name, data)
            apply_events(%{state | view: view, has_quorum: data["quorum"] != false}, rest)

          # The next stream tries again.
          {:error, {_kind, why}} ->
            reopen(warn(publish(state), why))
        end
    end
  end

  defp with_values(%{topic: %{subject: :owner}}, data), do: {:ok, data}
  defp with_values(state, data), do: Values.fetch(state.config, state.view, data)

  defp publish(%{view: %{synced: false}} = state), do: state

  # A heartbeat must not cost each watcher a whole list.
  defp publish(%{view: %{touched: touched} = view} = state)
       when touched == %{} and view.missing == %{} and view.unsure == state.watchers.newest.unsure,
       do: note_currency(state)

  defp publish(%{view: view} = state) do
    note_currency(state)
    outage = Outage.recovered(state.outage, state.key)
    held_since = if view.missing != %{}, do: state.held_since || Clock.monotonic()
    watchers = Watchers.publish(state.watchers, view)
    view = View.forget_touched(view)
    %{state | view: view, outage: outage, held_since: held_since, watchers: watchers}
  end

  defp listen(state) do
    case Connection.listen(state.connection) do
      :ok -> wait(state)
      {:error, _} -> fail_over(state, "the stream has ended")
    end
  end

  # Checks the feed's deadlines, and waits for the next message. Every message leads here, so that
  # the messages of many watchers cannot postpone a deadline.
  defp wait(%{connection: %{stream: nil}} = state), do: {:noreply, state}

  defp wait(%{config: config, connection: connection} = state) do
    time_left = Clock.time_left(connection.deadline)

    cond do
      time_left == 0 ->
        fail_over(state, "the stream is silent; check that no proxy buffers it")

      hold_ended?(state) ->
        wait(publish(%{state | view: View.drop_missing(state.view)}))

      not state.view.unsure ->
        {:noreply, state, time_left}

      # While its server is unsure, the feed follows any failover of the client.
      Servers.preferred(config) != connection.server ->
        reopen(state)

      true ->
        Search.start(config, %{server: connection.server, standing: :unsure, headers: []})
        {:noreply, state, min(time_left, @unsure_interval)}
    end
  end

  defp hold_ended?(%{held_since: since, topic: %{hold_max: hold_max}}),
    do: since != nil and hold_max != :infinity and Clock.monotonic() - since >= hold_max
end
