defmodule Wire do
  @moduledoc "A TCP proxy to a server that can block all traffic to simulate a partition."

  @doc """
  Options: `:ip` and `:port` to listen on; `:report_to` gets `{:request, text}`; `:lose_response_to`
  is a method whose requests reach the server, but whose responses are lost; `:before_request` is
  called with each request's text, and delays the request until it returns; `:on_connect` is called
  for each connection.
  """
  def start_link(port, options \\ []) do
    ip = Keyword.get(options, :ip, {127, 0, 0, 1})
    listen = [:binary, active: false, ip: ip, backlog: 100, reuseaddr: true]
    {:ok, listener} = :gen_tcp.listen(Keyword.get(options, :port, 0), listen)
    {:ok, here} = :inet.port(listener)
    cut = :atomics.new(1, [])
    pid = spawn_link(fn -> accept(listener, port, cut, options) end)
    :ok = :gen_tcp.controlling_process(listener, pid)
    {"http://127.0.0.1:#{here}", cut}
  end

  def has_ipv6? do
    case :gen_tcp.listen(0, ip: {0, 0, 0, 0, 0, 0, 0, 1}) do
      {:ok, listener} -> :gen_tcp.close(listener) == :ok
      {:error, _} -> false
    end
  end

  def cut({_url, cut}), do: :atomics.put(cut, 1, 1)
  def heal({_url, cut}), do: :atomics.put(cut, 1, 0)

  defp accept(listener, port, cut, options) do
    {:ok, client} = :gen_tcp.accept(listener)

    case :gen_tcp.connect({127, 0, 0, 1}, port, [:binary, active: false]) do
      {:ok, server} ->
        spawn_link(fn -> relay(client, server, cut, options) end)

      {:error, _} ->
        :gen_tcp.close(client)
    end

    accept(listener, port, cut, options)
  end

  defp relay(client, server, cut, options) do
    if options[:on_connect], do: options[:on_connect].()
    responses = spawn_link(fn -> pump(server, client, cut) end)
    forward_requests(client, server, responses, cut, options)
    :gen_tcp.close(server)
  end

  defp forward_requests(client, server, responses, cut, options) do
    with {:ok, bytes} <- :gen_tcp.recv(client, 0) do
      if String.starts_with?(bytes, ["GET /", "PUT /", "POST /", "DELETE /"]) do
        if options[:report_to], do: send(options[:report_to], {:request, bytes})
        if options[:before_request], do: options[:before_request].(bytes)
      end

      if String.starts_with?(bytes, List.wrap(options[:lose_response_to])),
        do: send(responses, :lose)

      if :atomics.get(cut, 1) == 0, do: :gen_tcp.send(server, bytes)
      forward_requests(client, server, responses, cut, options)
    end
  end

  defp pump(from, to, cut) do
    case :gen_tcp.recv(from, 0) do
      {:ok, data} ->
        receive do
          :lose -> :gen_tcp.close(to)
        after
          0 ->
            if :atomics.get(cut, 1) == 0, do: :gen_tcp.send(to, data)
            pump(from, to, cut)
        end

      {:error, _} ->
        :gen_tcp.close(to)
    end
  end
end
