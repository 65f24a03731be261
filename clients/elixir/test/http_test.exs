defmodule HTTPTest do
  use Case, async: true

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
