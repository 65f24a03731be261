defmodule Quorate.Feed do
  @moduledoc false
  # One event stream, which all of a client's watchers of the same topic share. A server allows only
  # a few thousand streams, and a node may have a watcher for each of its users.
  #
  # - Each stream starts with the complete state, and updates a `Quorate.View`. The feed never
  #   resumes from a position, so it stays correct even after the cluster was restored from a backup
  #   or recreated.
  # - An event only updates the view. Building a value takes time in proportion to the whole view,
  #   so the feed then reads events for at least as long before it builds the next value.
  # - A feed that finds no server logs why, once for each outage.
  # - The feed exits with its last watcher, or with `{:shutdown, rejection}` if the servers reject it.

  use GenServer
  alias Quorate.{Client, Entry, HTTP, JSON, Limiter, Log, Owner, Record, Servers, View}

  # The server sends an event or a heartbeat every 5 s.
  @quiet_max 12_000
  @unsure_interval 250

  # `topic` has the `subject`, the `filters` and `hold_max`. `key` names the topic in the log.
  @enforce_keys [:config, :topic, :key]
  defstruct [
    :config,
    :topic,
    :key,
    server: nil,
    # The server that the client preferred when `server` was last found to work.
    confirmed_at: nil,
    stream: nil,
    buffer: "",
    # When the stream counts as dead.
    deadline: nil,
    # The number of streams that have failed since the last complete view.
    failures: 0,
    has_warned: false,
    # When the servers began to reject the watch.
    rejected_at: nil,
    view: %View{},
    # When the view began to retain missing entries.
    held_since: nil,
    # The last complete view, which outlasts a broken stream, and its number.
    newest: nil,
    version: 0,
    watcher_count: 0,
    # The watchers that wait for a later view than `newest`, and those that wait for `newest`.
    waiting: MapSet.new(),
    due: MapSet.new(),
    # True while it is too early to build the next value.
    pausing: false
  ]

  @doc "Starts a feed with its first watcher, and returns its pid."
  def start(config, topic, key, watcher) do
    state = %__MODULE__{config: config, topic: topic, key: key}
    {:ok, feed} = GenServer.start(__MODULE__, {state, watcher})
    feed
  end

  @doc "Keeps the feed running for as long as this watcher lives."
  def subscribe(feed, watcher), do: GenServer.cast(feed, {:subscribe, watcher})

  @doc """
  Asks for one message `{:value, version, :sure | :unsure, value}`, with a later version than
  `known`. A watcher that has no value yet passes `nil`.
  """
  def request(feed, known), do: GenServer.cast(feed, {:request, self(), known})

  @impl true
  def init({state, watcher}) do
    send(self(), :open)
    {:ok, add_watcher(state, watcher)}
  end

  @impl true
  def handle_cast({:subscribe, watcher}, state), do: wait(add_watcher(state, watcher))

  def handle_cast({:request, watcher, nil}, state) do
    # A new watcher does not begin with the view of a broken stream, which may be very old.
    with true <- state.view.synced, {:ok, state} <- confirm_server(state) do
      wait(serve_now(state, watcher))
    else
      false -> wait(serve_later(state, watcher))
      {:error, why} -> fail_over(serve_later(state, watcher), why)
    end
  end

  def handle_cast({:request, watcher, known}, state) do
    if known < state.version,
      do: wait(serve_now(state, watcher)),
      else: wait(serve_later(state, watcher))
  end

  @impl true
  def handle_info({:DOWN, _, :process, _, _}, %{watcher_count: 1} = state),
    do: {:stop, :normal, state}

  def handle_info({:DOWN, _, :process, watcher, _}, state) do
    waiting = MapSet.delete(state.waiting, watcher)
    wait(%{state | watcher_count: state.watcher_count - 1, waiting: waiting})
  end

  def handle_info(:open, state), do: open(state)
  def handle_info(:resume, state), do: wait(deliver(%{state | pausing: false}))
  def handle_info(:timeout, state), do: wait(state)

  def handle_info({kind, socket, data}, %{stream: {_, socket}} = state)
      when kind in [:tcp, :ssl] do
    {events, buffer} = split(state.buffer, data)
    state = %{state | buffer: buffer, deadline: now() + @quiet_max}

    case Enum.reduce_while(events, {:ok, state}, &take/2) do
      {:ok, state} -> listen(if(events == [], do: state, else: report(state)))
      {:resync, state} -> reopen(report(state))
      {{:failed, why}, state} -> fail_over(report(state), why)
    end
  end

  def handle_info(message, %{stream: {_, socket}} = state) when elem(message, 1) == socket,
    do: fail_over(state, "the stream has ended")

  # Ignore leftover messages from a closed stream.
  def handle_info(_, state), do: wait(state)

  defp add_watcher(state, watcher) do
    Process.monitor(watcher)
    %{state | watcher_count: state.watcher_count + 1}
  end

  defp serve_now(state, watcher), do: deliver(%{state | due: MapSet.put(state.due, watcher)})
  defp serve_later(state, watcher), do: %{state | waiting: MapSet.put(state.waiting, watcher)}

  # If the client has failed over, the stream's server may be silent, and a new watcher must not
  # wait for `@quiet_max`. A stream that works is kept, because there may be no room for another.
  defp confirm_server(%{config: config} = state) do
    preferred = List.first(Servers.list(config))

    if preferred in [state.server, state.confirmed_at] do
      {:ok, state}
    else
      path = "/leases?limit=1"
      response = HTTP.request(config, state.server, "GET", path, "", div(config.timeout, 2))

      with {:ok, _, _, _} <- Client.classify(response),
           do: {:ok, %{state | confirmed_at: preferred}}
    end
  end

  ## Opening a stream

  defp open(%{config: config} = state) do
    case Limiter.run(config, fn -> probe(config, state.topic.filters) end) do
      {:ok, server} -> open_at(%{state | server: server, confirmed_at: server})
      {:error, {:refused, why}} -> rejected(state, why)
      {:error, {:unavailable, why}} -> reopen(warn(state, why))
    end
  end

  # An ordinary read finds a working server, and returns the reason if the client lacks permission.
  defp probe(config, [{kind, text} | others]) do
    case Client.request(config, "GET", probe_path(kind, Entry.encode(text))) do
      {:ok, status, body, from}
      when status == 200 or :erlang.map_get("code", body) == "not_found" ->
        if others == [], do: {:ok, from.server}, else: probe(config, others)

      other ->
        Client.failure(other)
    end
  end

  defp probe_path(:name, name), do: "/names/#{name}?"
  defp probe_path(:name_prefix, prefix), do: "/names?prefix=#{prefix}&limit=1&"
  defp probe_path(:group, group), do: "/groups/#{group}/members?limit=1&"

  defp open_at(%{config: config} = state) do
    path = "/watch?initial=true&" <> URI.encode_query(state.topic.filters, :rfc3986)

    case HTTP.open_stream(config, state.server, path, config.timeout) do
      {:stream, stream} ->
        listen(%{state | stream: stream, deadline: now() + config.timeout, rejected_at: nil})

      # A server that serves reads can still reject a stream, above all at its limit of streams.
      response ->
        case Client.classify(response) do
          {:error, why} -> fail_over(state, why)
          {:ok, _status, problem, _health} -> rejected(state, Client.describe(problem))
        end
    end
  end

  # A holder stops with its watch, so a watch that has worked keeps trying for as long as a lease
  # could (protocol H9).
  defp rejected(state, why) do
    state = %{state | rejected_at: state.rejected_at || now()}

    if state.newest != nil and now() - state.rejected_at < state.config.ttl,
      do: reopen(warn(state, why)),
      else: {:stop, {:shutdown, {:quorate, :refused, why}}, state}
  end

  # The end of a stream that has worked is ordinary, and so is the failure of one server of several.
  defp fail_over(%{config: config} = state, why) do
    Servers.avoid(config, state.server)
    failures = if state.view.synced, do: 0, else: state.failures + 1
    state = %{state | failures: failures}

    if failures >= length(Servers.list(config)),
      do: reopen(warn(state, "#{Servers.describe(state.server)}: #{why}")),
      else: reopen(state)
  end

  defp reopen(state) do
    if state.stream, do: HTTP.close(state.stream)
    state = %{state | stream: nil, buffer: "", view: View.restart(state.view), held_since: nil}
    Process.send_after(self(), :open, :rand.uniform(500))
    {:noreply, state}
  end

  defp warn(%{has_warned: true} = state, _why), do: state

  defp warn(%{key: key} = state, why) do
    Log.write(:warning, fn -> "the watch of #{inspect(key)} is waiting for a server: #{why}" end)
    %{state | has_warned: true}
  end

  ## Reading a stream

  defp listen(state) do
    case HTTP.listen(state.stream) do
      :ok -> wait(state)
      {:error, _} -> fail_over(state, "the stream has ended")
    end
  end

  # Checks the feed's deadlines, and waits for the next message. Every message leads here, so that
  # the messages of many watchers cannot postpone a deadline.
  defp wait(%{stream: nil} = state), do: {:noreply, state}

  defp wait(%{config: config} = state) do
    left = state.deadline - now()

    cond do
      left <= 0 ->
        fail_over(state, "the stream is silent; check that no proxy buffers it")

      hold_ended?(state) ->
        wait(report(%{state | view: View.drop_missing(state.view)}))

      not state.view.unsure ->
        {:noreply, state, left}

      # While its server is unsure, the feed searches for a sure one and follows any client failover.
      List.first(Servers.list(config)) != state.server ->
        reopen(state)

      true ->
        Client.look_for_sure(config, state.server)
        {:noreply, state, min(left, @unsure_interval)}
    end
  end

  defp hold_ended?(%{held_since: since, topic: %{hold_max: max}}),
    do: since != nil and max != :infinity and now() - since >= max

  # Returns the complete events as `{name, data}`, and the remaining bytes. Skips HTTP headers and
  # heartbeats. The buffer is scanned only when a newline arrives, so long events stay cheap.
  defp split(buffer, data) do
    if String.contains?(data, "\n") do
      {blocks, [rest]} = (buffer <> data) |> String.split("\n\n") |> Enum.split(-1)

      events =
        for block <- blocks,
            lines = String.split(block, "\n"),
            "event: " <> event <- lines,
            "data: " <> text <- lines,
            do: {event, JSON.decode(text)}

      {events, rest}
    else
      {[], buffer <> data}
    end
  end

  defp take({"resync", _}, {:ok, %{view: %{synced: true}} = state}), do: {:halt, {:resync, state}}

  defp take({"stalled", _}, {:ok, state}),
    do: {:halt, {{:failed, "the server cannot reach a leader"}, state}}

  defp take({_, :error}, {:ok, state}), do: {:halt, {{:failed, "an event is not JSON"}, state}}

  defp take({event, {:ok, data}}, {:ok, state}),
    do: {:cont, {:ok, %{state | view: View.update(state.view, event, data)}}}

  ## Sending values

  # Makes the view the newest one, if it is complete.
  defp report(%{view: %{synced: false}} = state), do: state

  defp report(%{key: key, view: view} = state) do
    if state.has_warned,
      do: Log.write(:info, fn -> "the watch of #{inspect(key)} has a server again" end)

    held_since = if view.missing != %{}, do: state.held_since || now()
    state = %{state | held_since: held_since, failures: 0, has_warned: false}

    due = MapSet.union(state.due, state.waiting)
    deliver(%{state | newest: view, version: state.version + 1, due: due, waiting: MapSet.new()})
  end

  defp deliver(state) do
    if state.pausing or Enum.empty?(state.due) do
      state
    else
      {micros, :ok} = :timer.tc(fn -> send_newest(state) end)
      pause = div(micros, 1_000)
      if pause > 0, do: Process.send_after(self(), :resume, pause)
      %{state | due: MapSet.new(), pausing: pause > 0}
    end
  end

  defp send_newest(%{newest: view} = state) do
    certainty = if view.unsure, do: :unsure, else: :sure
    entries = for {_, entry} <- View.entries(view), do: entry
    value = value(state.topic.subject, state.config, entries)
    Enum.each(state.due, &send(&1, {:value, state.version, certainty, value}))
  end

  defp value(:owner, _config, entries), do: Enum.find_value(entries, &Owner.parse(&1["owner"]))

  defp value(:members, _config, entries),
    do: for(entry <- entries, member = Owner.parse(entry["member"]), do: {member, entry["meta"]})

  defp value(:entries, config, entries), do: Enum.map(entries, &Record.parse(config, &1))

  defp now, do: System.monotonic_time(:millisecond)
end
