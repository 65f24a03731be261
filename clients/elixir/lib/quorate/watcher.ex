defmodule Quorate.Watcher do
  @moduledoc false
  # Tells a process who has a name or is in a group, now and whenever that has changed. Each stream
  # begins with the whole state, and feeds a `Quorate.View`. The watcher keeps no position, so it is
  # right after the cluster was restored or built anew, too.

  use GenServer
  alias Quorate.{Client, Entry, HTTP, JSON, Log, Owner, Servers, View}

  # The server sends something every 5 s.
  @quiet_max 12_000
  @unsure_interval 250

  @doc """
  Starts a watcher that ends with the calling process. It holds back for `hold_max` ms at most that
  an entry is missing at an unsure server.
  """
  def start_link(config, subject, key, name, hold_max \\ :infinity) do
    state = %{config: config, subject: subject, key: key, name: name, hold_max: hold_max}
    GenServer.start_link(__MODULE__, Map.put(state, :receiver, self()))
  end

  @impl true
  def init(state) do
    # The link does not end this process if the receiver ends normally.
    Process.monitor(state.receiver)
    # `deadline`: when the stream counts as dead. `held_since`: since when entries are held back.
    stream = %{server: nil, stream: nil, buffer: "", deadline: nil, failing: false}
    view = %{view: %View{}, held_since: nil, last_sent: :nothing}
    {:ok, state |> Map.merge(stream) |> Map.merge(view), 0}
  end

  # A read finds a server that works, and says why if this client may not watch.
  defp open(%{config: config} = state) do
    name = Entry.encode(state.name)

    {read, filter} =
      if state.subject == :owner,
        do: {"/names/#{name}?", "name"},
        else: {"/groups/#{name}/members?limit=1&", "group"}

    case Client.request(config, "GET", read) do
      {:ok, status, body, from}
      when status == 200 or :erlang.map_get("code", body) == "not_found" ->
        state = %{state | server: from.server, failing: false, deadline: now() + config.timeout}
        path = "/watch?initial=true&#{filter}=#{name}"

        case HTTP.open(config, from.server, "GET", path, "", config.timeout) do
          {:ok, stream} -> listen(%{state | stream: stream})
          {:error, _} -> fail_over(state)
        end

      other ->
        failed(state, Client.failure(other))
    end
  end

  defp failed(state, {:error, {:refused, why}}), do: {:stop, {:quorate, :refused, why}, state}

  defp failed(%{key: key} = state, {:error, {:unavailable, why}}) do
    unless state.failing,
      do: Log.write(:warning, fn -> "the watch of #{inspect(key)} waits for a server: #{why}" end)

    reopen(%{state | failing: true})
  end

  defp listen(state),
    do: if(HTTP.listen(state.stream) == :ok, do: wait(state), else: fail_over(state))

  # At an unsure server, the watcher follows its client, and has it look for a sure one.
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
    {:noreply, state, :rand.uniform(500)}
  end

  @impl true
  def handle_info({:DOWN, _, :process, _, _}, state), do: {:stop, :normal, state}
  def handle_info(:timeout, %{stream: nil} = state), do: open(state)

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

  # The rest of an old stream.
  def handle_info(_, %{stream: nil} = state), do: reopen(state)
  def handle_info(_, state), do: wait(state)

  # Returns the complete events, each with its name and data, and the rest of the text. HTTP headers
  # and heartbeats have no such lines. A long event is searched once, when its end has come.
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
    value = value(state.subject, View.entries(view))

    if value !== state.last_sent,
      do: send(state.receiver, {:quorate, state.subject, state.key, value})

    held_since = if view.missing != %{}, do: state.held_since || now()
    %{state | view: view, last_sent: value, held_since: held_since}
  end

  defp hold_ended?(%{held_since: since, hold_max: max}),
    do: since != nil and max != :infinity and now() - since >= max

  defp value(:owner, entries), do: Enum.find_value(entries, &Owner.parse(elem(&1, 1)))

  defp value(:members, entries),
    do: for({text, meta} <- Enum.sort(entries), member = Owner.parse(text), do: {member, meta})

  defp now, do: System.monotonic_time(:millisecond)
end
