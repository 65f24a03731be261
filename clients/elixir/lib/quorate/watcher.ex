defmodule Quorate.Watcher do
  @moduledoc false
  # Tells a process who has a name or is in a group, now and whenever that has changed. The event
  # stream only says when to look, so no event has to be understood, and none can be missed.

  use GenServer
  alias Quorate.{Entry, HTTP}

  # The server sends something every 5 s.
  @quiet_max 12_000

  @doc "Starts a watcher that ends with the calling process."
  def start_link(config, subject, key, name) do
    GenServer.start_link(__MODULE__, {config, subject, key, name, self()})
  end

  @impl true
  def init({config, subject, key, name, receiver}) do
    state = %{config: config, subject: subject, key: key, name: name, receiver: receiver}
    at = :atomics.get(config.good, 1)

    {:ok, Map.merge(state, %{at: at, server: nil, stream: nil, last_sent: :nothing}),
     {:continue, :open}}
  end

  @impl true
  def handle_continue(:open, %{config: config} = state) do
    server = elem(config.endpoints, rem(state.at, tuple_size(config.endpoints)))
    filter = if state.subject == :owner, do: "name", else: "group"
    path = "/watch?#{filter}=#{Entry.encode(state.name)}"
    # Another server may not know yet what this one tells, so this one is asked as well.
    state = %{state | server: %{config | endpoints: {server}, good: :atomics.new(1, [])}}

    case HTTP.open(config, server, "GET", path, "", config.timeout) do
      {:ok, stream} -> listen(%{state | stream: stream})
      {:error, _} -> next_server(state)
    end
  end

  defp listen(state) do
    HTTP.listen(state.stream)
    {:noreply, state, @quiet_max}
  end

  defp next_server(%{stream: stream} = state) do
    if stream, do: HTTP.close(stream)
    Process.sleep(:rand.uniform(500))
    {:noreply, %{state | at: state.at + 1, stream: nil}, {:continue, :open}}
  end

  @impl true
  def handle_info({kind, socket, data}, %{stream: {_, socket}} = state)
      when kind in [:tcp, :ssl] do
    # A heartbeat is a colon. All else may be an event.
    if data =~ ~r/[a-z]/, do: look(state), else: listen(state)
  end

  def handle_info(:timeout, state), do: next_server(state)

  # The stream has ended, or is an old one.
  def handle_info(message, %{stream: {_, socket}} = state) do
    if elem(message, 1) == socket, do: next_server(state), else: {:noreply, state, @quiet_max}
  end

  defp look(%{subject: subject, server: server, name: name} = state) do
    case if(subject == :owner, do: Entry.owner(server, name), else: Entry.members(server, name)) do
      {:ok, value} ->
        if value != state.last_sent, do: send(state.receiver, {:quorate, subject, state.key, value})
        listen(%{state | last_sent: value})

      {:error, {:refused, _} = reason} ->
        {:stop, Tuple.insert_at(reason, 0, :quorate), state}

      {:error, _} ->
        next_server(state)
    end
  end
end
