defmodule Quorate.Watcher do
  @moduledoc false
  # Implements `Quorate.watch/3`. Each stream starts with the complete state, and feeds a
  # `Quorate.View`. The watcher never resumes from a position, so it stays correct even after the
  # cluster was restored from a backup or recreated.
  #
  # An event only updates the view. Building a message takes time in proportion to the whole view,
  # so the watcher then reads events for at least as long before it builds the next message.

  use GenServer
  alias Quorate.{Client, Entry, HTTP, JSON, Limiter, Log, Name, Owner, Record, Servers, View}

  # The server sends an event or a heartbeat every 5 s.
  @quiet_max 12_000
  @unsure_interval 250

  @doc """
  Starts a watcher that exits with the calling process. `target` is an encoded name or group, or the
  filters of `:entries`. The option `:hold_max` limits how long, in ms, the watcher retains an entry
  that is missing at an unsure server. For `:active`, see `Quorate.watch/3`.
  """
  def start_link(config, subject, key, target, options \\ []) do
    GenServer.start_link(__MODULE__, %{
      config: config,
      subject: subject,
      key: key,
      filters: filters(subject, target),
      hold_max: Keyword.get(options, :hold_max, :infinity),
      active: Keyword.get(options, :active, true),
      receiver: self()
    })
  end

  @doc "Lets a watcher with `active: :once` send one more message."
  def next(watcher), do: GenServer.cast(watcher, :next)

  defp filters(:owner, name), do: [name: name]
  defp filters(:members, group), do: [group: group]

  defp filters(:entries, [_ | _] = filters) do
    for {kind, term} <- Keyword.validate!(filters, [:name, :name_prefix, :group]),
        do: {kind, if(kind == :name_prefix, do: term, else: Name.text(term))}
  end

  defp filters(:entries, other) do
    raise ArgumentError,
          ~s(Quorate: :entries takes filters such as [name: "settings"], not #{inspect(other)})
  end

  @impl true
  def init(state) do
    # The link alone would not stop this process if the receiver exits normally.
    Process.monitor(state.receiver)
    # `deadline`: when the stream counts as dead. `held_since`: when the view began to retain
    # missing entries. `rejected_at`: when the servers began to reject the watch.
    stream = %{server: nil, stream: nil, buffer: "", deadline: nil, failing: false}
    stream = Map.put(stream, :rejected_at, nil)
    # `newest`: the last complete view, which outlasts a broken stream. `changed`: no message has
    # been built from that view. `pausing`: it is too early to build the next message.
    view = %{view: %View{}, held_since: nil, newest: nil, last_sent: :nothing}
    view = Map.merge(view, %{changed: false, pausing: false})
    send(self(), :open)
    {:ok, state |> Map.merge(stream) |> Map.merge(view)}
  end

  defp open(%{config: config} = state) do
    case Limiter.run(config, fn -> probe(config, state.filters) end) do
      {:ok, server} ->
        state = %{state | server: server, failing: false, deadline: now() + config.timeout}
        state = %{state | rejected_at: nil}
        path = "/watch?initial=true&" <> URI.encode_query(state.filters, :rfc3986)

        case HTTP.open(config, server, "GET", path, "", config.timeout) do
          {:ok, stream} -> listen(%{state | stream: stream})
          {_failure, _why} -> fail_over(state)
        end

      error ->
        failed(state, error)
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

  # A holder stops with its watch, so a watch that has worked keeps trying for as long as a lease
  # could (protocol H9).
  defp failed(state, {:error, {:refused, why}}) do
    state = %{state | rejected_at: state.rejected_at || now()}

    if state.newest != nil and now() - state.rejected_at < state.config.ttl,
      do: failed(state, {:error, {:unavailable, why}}),
      else: {:stop, {:quorate, :refused, why}, state}
  end

  defp failed(%{key: key} = state, {:error, {:unavailable, why}}) do
    unless state.failing,
      do:
        Log.write(:warning, fn ->
          "the watch of #{inspect(key)} is waiting for a server: #{why}"
        end)

    reopen(%{state | failing: true})
  end

  defp listen(state),
    do: if(HTTP.listen(state.stream) == :ok, do: wait(state), else: fail_over(state))

  defp wait(%{stream: nil} = state), do: {:noreply, state}

  # While its server is unsure, the watcher searches for a sure one and follows any client failover.
  defp wait(%{config: config} = state) do
    left = state.deadline - now()

    cond do
      left <= 0 ->
        fail_over(state)

      not state.view.unsure ->
        {:noreply, state, left}

      List.first(Servers.list(config)) != state.server ->
        reopen(state)

      true ->
        Client.look_for_sure(config, state.server)
        {:noreply, state, min(left, @unsure_interval)}
    end
  end

  defp fail_over(state) do
    Servers.avoid(state.config, state.server)
    reopen(state)
  end

  defp reopen(state) do
    if state.stream, do: HTTP.close(state.stream)
    state = %{state | stream: nil, buffer: "", view: View.restart(state.view), held_since: nil}
    Process.send_after(self(), :open, :rand.uniform(500))
    {:noreply, state}
  end

  @impl true
  def handle_cast(:next, state), do: wait(deliver(%{state | active: state.active || :once}))

  @impl true
  def handle_info({:DOWN, _, :process, _, _}, state), do: {:stop, :normal, state}
  def handle_info(:open, state), do: open(state)
  def handle_info(:resume, state), do: wait(deliver(%{state | pausing: false}))

  def handle_info(:timeout, state),
    do: wait(if(hold_ended?(state), do: report(state), else: state))

  def handle_info({kind, socket, data}, %{stream: {_, socket}} = state)
      when kind in [:tcp, :ssl] do
    {events, buffer} = split(state.buffer, data)
    state = %{state | buffer: buffer, deadline: now() + @quiet_max}

    case Enum.reduce_while(events, {:ok, state}, &take/2) do
      {:ok, state} -> listen(if(events == [], do: state, else: report(state)))
      {:resync, state} -> reopen(report(state))
      {:failed, state} -> fail_over(report(state))
    end
  end

  def handle_info(message, %{stream: {_, socket}} = state) when elem(message, 1) == socket,
    do: fail_over(state)

  # Ignore leftover messages from a closed stream.
  def handle_info(_, state), do: wait(state)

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
  defp take({"stalled", _}, {:ok, state}), do: {:halt, {:failed, state}}
  defp take({_, :error}, {:ok, state}), do: {:halt, {:failed, state}}

  defp take({event, {:ok, data}}, {:ok, state}),
    do: {:cont, {:ok, %{state | view: View.update(state.view, event, data)}}}

  defp report(%{view: %{synced: false}} = state), do: state

  defp report(state) do
    view = if hold_ended?(state), do: View.drop_missing(state.view), else: state.view
    held_since = if view.missing != %{}, do: state.held_since || now()
    deliver(%{state | view: view, newest: view, changed: true, held_since: held_since})
  end

  defp deliver(state) when state.active == false or state.pausing or not state.changed, do: state

  defp deliver(state) do
    {micros, state} = :timer.tc(fn -> send_newest(state) end)
    pause = div(micros, 1_000)
    if pause > 0, do: Process.send_after(self(), :resume, pause)
    %{state | changed: false, pausing: pause > 0}
  end

  defp send_newest(%{newest: view} = state) do
    # A watch retains the entries that an unsure server lacks, but a new watch has none to retain.
    if view.unsure and state.last_sent == :nothing and state.subject != :owner,
      do: Client.note_list(state.config, state.key, :unsure)

    value = value(state, for({_, entry} <- View.entries(view), do: entry))

    if value === state.last_sent do
      state
    else
      send(state.receiver, {:quorate, state.subject, state.key, value})
      %{state | last_sent: value, active: state.active != :once}
    end
  end

  defp hold_ended?(%{held_since: since, hold_max: max}),
    do: since != nil and max != :infinity and now() - since >= max

  defp value(%{subject: :owner}, entries), do: Enum.find_value(entries, &Owner.parse(&1["owner"]))

  defp value(%{subject: :members}, entries),
    do: for(entry <- entries, member = Owner.parse(entry["member"]), do: {member, entry["meta"]})

  defp value(%{subject: :entries, config: config}, entries),
    do: Enum.map(entries, &Record.parse(config, &1))

  defp now, do: System.monotonic_time(:millisecond)
end
