defmodule Quorate.Watcher do
  @moduledoc false
  # Tells a process who has a name or is in a group, now and whenever that has changed. The event
  # stream only says when to look, so no event has to be understood, and none can be missed. The
  # watcher keeps no position, so it is right after the cluster was restored or built anew, too.

  use GenServer
  alias Quorate.{Entry, HTTP, Log, Servers}

  # The server sends something every 5 s.
  @quiet_max 12_000

  @doc "Starts a watcher that ends with the calling process."
  def start_link(config, subject, key, name) do
    GenServer.start_link(__MODULE__, {config, subject, key, name, self()})
  end

  @impl true
  def init({config, subject, key, name, receiver}) do
    # The link does not end this process if the receiver ends normally.
    Process.monitor(receiver)
    state = %{config: config, subject: subject, key: key, name: name, receiver: receiver}
    state = Map.merge(state, %{server: nil, stream: nil, last_sent: :nothing, failing: false})
    {:ok, state, 0}
  end

  # The first look finds a server that works.
  defp open(%{config: config} = state) do
    filter = if state.subject == :owner, do: "name", else: "group"
    path = "/watch?#{filter}=#{Entry.encode(state.name)}"

    look(state, config, fn state ->
      state = %{state | server: hd(Servers.list(config))}

      case HTTP.open(config, state.server, "GET", path, "", config.timeout) do
        {:ok, stream} -> listen(%{state | stream: stream}, config.timeout)
        {:error, _} -> reopen(state)
      end
    end)
  end

  defp listen(state, timeout \\ @quiet_max) do
    if HTTP.listen(state.stream) == :ok, do: {:noreply, state, timeout}, else: reopen(state)
  end

  defp reopen(state) do
    if state.stream, do: HTTP.close(state.stream)
    if state.server, do: Servers.avoid(state.config, state.server)
    {:noreply, %{state | server: nil, stream: nil}, :rand.uniform(500)}
  end

  @impl true
  def handle_info({:DOWN, _, :process, _, _}, state), do: {:stop, :normal, state}
  def handle_info(:timeout, %{stream: nil} = state), do: open(state)
  def handle_info(:timeout, state), do: reopen(state)

  def handle_info({kind, socket, data}, %{stream: {_, socket}} = state)
      when kind in [:tcp, :ssl] do
    # A heartbeat is a colon. All else may be an event. Another server may not know yet what this
    # one tells, so this one is asked.
    if data =~ ~r/[a-z]/,
      do: look(state, Servers.only(state.config, state.server), &listen/1),
      else: listen(state)
  end

  # The stream has ended, or is an old one.
  def handle_info(message, %{stream: {_, socket}} = state) when elem(message, 1) != socket,
    do: {:noreply, state, @quiet_max}

  def handle_info(_, state), do: reopen(state)

  defp look(%{subject: subject, name: name, key: key} = state, config, continue) do
    case if(subject == :owner, do: Entry.owner(config, name), else: Entry.members(config, name)) do
      {:ok, value} ->
        if value !== state.last_sent, do: send(state.receiver, {:quorate, subject, key, value})
        continue.(%{state | last_sent: value, failing: false})

      {:error, {:refused, why}} ->
        {:stop, {:quorate, :refused, why}, state}

      {:error, {:unavailable, why}} when state.server == nil and not state.failing ->
        Log.write(:warning, fn -> "the watch of #{inspect(key)} waits for a server: #{why}" end)
        reopen(%{state | failing: true})

      {:error, _} ->
        reopen(state)
    end
  end
end
