defmodule Relay do
  @moduledoc "Forwards requests to a server, but can hold one back as a paused server would."

  defstruct [:url, :port, :state, :test]

  @doc "Starts a relay, which outlives the clients that the test starts afterwards."
  def start(port) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, active: false, ip: {127, 0, 0, 1}])
    {:ok, here} = :inet.port(listener)
    initial = %{holds: [], held: nil, requests: [], denies_places: false}
    state = ExUnit.Callbacks.start_supervised!({Agent, fn -> initial end}, id: make_ref())
    :ok = :gen_tcp.controlling_process(listener, state)

    relay = %__MODULE__{url: Server.url(here), port: port, state: state, test: self()}
    spawn(fn -> accept(relay, listener) end)
    relay
  end

  @doc """
  Holds back the next request that begins with `prefix`, and sends the client `response` instead.
  With `:never`, the test gets `{:held, pid}`, and the connection is open until that process ends.
  """
  def hold_next(relay, prefix, response),
    do: Agent.update(relay.state, &%{&1 | holds: &1.holds ++ [{prefix, response}]})

  @doc "Lets the last held request arrive. Returns its error code, or `nil` after a success."
  def deliver(relay) do
    response = forward(relay, Agent.get(relay.state, & &1.held))
    [_head, body] = String.split(response, "\r\n\r\n", parts: 2)
    {:ok, json} = Quorate.JSON.decode(body)
    json["code"]
  end

  @doc "Keeps all later waiters from getting a place in a name's queue."
  def deny_places(relay), do: Agent.update(relay.state, &%{&1 | denies_places: true})

  @doc "Returns the epoch of each request that began with `prefix`, or `nil` if it had none."
  def epochs(relay, prefix) do
    for request <- Agent.get(relay.state, & &1.requests), String.starts_with?(request, prefix) do
      with [_, epoch] <- Regex.run(~r/quorate-epoch: \S+ \d+ (\d+)/, request),
           do: String.to_integer(epoch)
    end
  end

  defp accept(relay, listener) do
    with {:ok, client} <- :gen_tcp.accept(listener) do
      pid = spawn(fn -> receive(do: (:start -> serve(relay, client))) end)
      :gen_tcp.controlling_process(client, pid)
      send(pid, :start)
      accept(relay, listener)
    end
  end

  defp serve(relay, client) do
    with {:ok, request} <- :gen_tcp.recv(client, 0) do
      case Agent.get_and_update(relay.state, &record(&1, request)) do
        {:hold, :never} ->
          send(relay.test, {:held, self()})
          :gen_tcp.recv(client, 0)

        {:hold, response} ->
          :gen_tcp.send(client, response)

        {:forward, denies_places} ->
          server = connect(relay, if(denies_places, do: hide_wait(request), else: request))
          pump(server, client)
      end
    end
  end

  defp record(state, request) do
    state = %{state | requests: state.requests ++ [request]}

    case Enum.find(state.holds, fn {prefix, _} -> String.starts_with?(request, prefix) end) do
      nil -> {{:forward, state.denies_places}, state}
      hold -> {{:hold, elem(hold, 1)}, %{state | held: request, holds: state.holds -- [hold]}}
    end
  end

  defp pump(server, client) do
    with {:ok, data} <- :gen_tcp.recv(server, 0),
         :ok <- :gen_tcp.send(client, data),
         do: pump(server, client)
  end

  defp hide_wait(request), do: String.replace(request, ~r/quorate-wait: \d+\r\n/, "")

  defp forward(relay, request), do: read(connect(relay, request), "")

  defp connect(relay, request) do
    {:ok, server} = :gen_tcp.connect({127, 0, 0, 1}, relay.port, [:binary, active: false])
    # With one request on each connection, the relay need not find the end of a response.
    closing = String.replace(request, "\r\n", "\r\nconnection: close\r\n", global: false)
    :ok = :gen_tcp.send(server, closing)
    server
  end

  defp read(socket, text) do
    case :gen_tcp.recv(socket, 0) do
      {:ok, data} -> read(socket, text <> data)
      {:error, :closed} -> text
    end
  end
end
