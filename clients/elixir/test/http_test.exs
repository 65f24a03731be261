defmodule HTTPTest do
  use Case, async: true

  alias Quorate.HTTP.Body

  @free "HTTP/1.1 404 -\r\nContent-Length:20\r\n\r\n" <> ~s({"code":"not_found"})

  defp listen(name, options \\ []) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, active: false, ip: {127, 0, 0, 1}])
    {:ok, port} = :inet.port(listener)
    options = Keyword.merge([endpoints: [Server.url(port)], timeout: 30_000], options)
    {listener, {client(:cp, options), name}}
  end

  defp accept_request(listener) do
    {:ok, socket} = :gen_tcp.accept(listener, 20_000)
    {:ok, request} = :gen_tcp.recv(socket, 0)
    assert request =~ " HTTP/1.1\r\n"
    socket
  end

  # Returns the server's side of as many idle connections.
  defp fill_pool(listener, key, count) do
    lookups = for _ <- 1..count, do: Task.async(fn -> Quorate.lookup(key) end)
    sockets = for _ <- 1..count, do: accept_request(listener)
    Enum.each(sockets, &:gen_tcp.send(&1, @free))
    assert Enum.uniq(Task.await_many(lookups, 30_000)) == [nil]
    sockets
  end

  defp idle_streams(key) do
    {config, _, _} = Quorate.split(key)
    for {_, idle} <- :sys.get_state(config.pool).idle, {stream, _since} <- idle, do: stream
  end

  test "requests of many processes share a connection", %{name: name} do
    count = :counters.new(1, [])
    {url, _} = Wire.start_link(Cluster.port(1), on_connect: fn -> :counters.add(count, 1, 1) end)
    key = {client(:cp, endpoints: [url], timeout: 30_000), name}
    {:ok, entry} = Quorate.put(key, "owner", %{})

    for _ <- 1..50 do
      assert Task.await(Task.async(fn -> Quorate.lookup(key) end), 30_000) == entry
      assert Quorate.members(key) == []
    end

    assert :counters.get(count, 1) <= 3
  end

  test "a write avoids a connection that the server has closed", %{name: name} do
    {listener, key} = listen(name)
    [socket] = fill_pool(listener, key, 1)
    :gen_tcp.close(socket)
    [{:gen_tcp, idle}] = idle_streams(key)

    # The first byte of `TCP_INFO` is the state, in which 1 means established.
    until(fn -> not match?({:ok, [{_, _, _, <<1>>}]}, :inet.getopts(idle, [{:raw, 6, 11, 1}])) end)

    write = Task.async(fn -> Quorate.put(key, "owner", %{}) end)
    :gen_tcp.send(accept_request(listener), "HTTP/1.1 412 -\r\ncontent-length: 2\r\n\r\n{}")
    assert Task.await(write, 30_000) == {:error, :conflict}
  end

  test "one silent connection closes the idle ones, and is never used again", %{name: name} do
    {listener, key} = listen(name)
    sockets = fill_pool(listener, key, 3)
    write = Task.async(fn -> catch_exit(Quorate.put(key, "owner", %{}, timeout: 200)) end)
    assert {:quorate, :unknown, _} = Task.await(write, 30_000)

    for socket <- sockets,
        do: until(fn -> :gen_tcp.recv(socket, 0, 20_000) == {:error, :closed} end)

    # The idle connections go long before the timeout of the request that has found the silence.
    fill_pool(listener, key, 3)
    lookup = Task.async(fn -> Quorate.lookup(key, timeout: 600_000) end)
    until(fn -> idle_streams(key) == [] end)
    Task.shutdown(lookup)
  end

  test "the host header omits the scheme's own port" do
    for {url, host} <- [
          {"https://db", "db"},
          {"https://db:443", "db"},
          {"http://db:443", "db:443"},
          {"[::1]:80", "[::1]"}
        ],
        do: assert(Quorate.Servers.endpoint(url, "http").authority == host)
  end

  test "a chunked body may be split anywhere" do
    bytes = "2;a=b\r\nab\r\nA\r\n0123\r\n6789\r\n0\r\nname: value\r\n\r\n"
    {:ok, body} = Body.new(200, ["transfer-encoding: chunked"])

    for at <- 0..byte_size(bytes) do
      <<first::binary-size(at), second::binary>> = bytes
      {:ok, start, body} = Body.decode(body, first)
      assert {:ok, rest, :done} = Body.decode(body, second)
      assert start <> rest == "ab0123\r\n6789"
    end

    for invalid <- [bytes <> "x", "x\r\n", "-1\r\n", "1\r\nab\r\n", String.duplicate("0", 9_000)],
        do: assert(Body.decode(body, invalid) == :error)
  end

  test "an overloaded server gets the longest backoff", %{name: name} do
    {:ok, listener} = :gen_tcp.listen(0, active: false, ip: {127, 0, 0, 1})
    {:ok, port} = :inet.port(listener)
    key = {client(:cp, endpoints: [Server.url(port)], timeout: 30_000), name}
    lookup = Task.async(fn -> Quorate.whereis_name(key) end)

    [first, second] =
      for _ <- 1..2 do
        {:ok, socket} = :gen_tcp.accept(listener)
        {:ok, _request} = :gen_tcp.recv(socket, 0)
        received = System.monotonic_time(:millisecond)
        :gen_tcp.send(socket, ~s(HTTP/1.0 429 Busy\r\n\r\n{"title":"Busy.","retryable":true}))
        :gen_tcp.close(socket)
        received
      end

    Task.shutdown(lookup)
    assert second - first >= 250
  end

  test "a truncated response is distinguished from another protocol", %{name: name} do
    {:ok, listener} = :gen_tcp.listen(0, active: false, ip: {127, 0, 0, 1})
    {:ok, port} = :inet.port(listener)
    key = {client(:cp, endpoints: [Server.url(port)]), name}

    for {response, expected} <- [
          {"", "closed the connection"},
          {"HTT", "closed the connection"},
          {"HTTP/1.0 200 OK\r\ncontent-", "closed the connection"},
          {"HTTP/1.0 200 OK\r\ncontent-length: 2\r\n\r\n{", "closed the connection"},
          {"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n", "closed the"},
          {"HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n{}", "not HTTP"},
          {"SSH-2.0\r\n", "not HTTP"}
        ] do
      write = Task.async(fn -> catch_exit(Quorate.put(key, "owner", %{})) end)
      {:ok, socket} = :gen_tcp.accept(listener)
      {:ok, _request} = :gen_tcp.recv(socket, 0)
      :gen_tcp.send(socket, response)
      :gen_tcp.close(socket)
      assert {:quorate, :unknown, why} = Task.await(write)
      assert why =~ expected
    end
  end
end
