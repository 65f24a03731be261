defmodule SlowServersTest do
  use Case, async: true

  # Starts a client with one server for each function, which can delay that server's requests.
  defp slow_client(delays, timeout) do
    urls =
      for delay <- delays do
        {url, _} = Wire.start_link(Cluster.port(1), before_request: delay, report_to: self())
        url
      end

    client(:cp, endpoints: urls, ttl: 600_000, timeout: timeout)
  end

  defp delay(prefix, time), do: &if(String.starts_with?(&1, prefix), do: Process.sleep(time))

  test "a slow join or registration has no duplicate that could arrive later", %{name: name} do
    # A hedged request would go to the second server after a second.
    slow = delay("PUT", 1_500)
    key = {slow_client([slow, slow], 60_000), name}

    for write <- [&Quorate.join/1, &Quorate.register_name(&1, self())] do
      assert write.(key) in [:ok, :yes]
      assert_received {:request, "PUT" <> _}
      refute_received {:request, "PUT" <> _}
    end
  end

  test "after a slow write, an attempt gets more than half of the timeout", %{name: name} do
    slow = delay("POST", 3_000)
    assert Quorate.join({slow_client([slow, slow], 8_000), name}) == :ok
    assert_received {:request, "PUT" <> request}
    [_, timeout] = Regex.run(~r/timeout_ms=(\d+)/, request)
    assert String.to_integer(timeout) > 4_000
  end

  test "a slow keep-alive goes to the other servers instead of probes" do
    stuck = delay("POST", :infinity)
    client = slow_client([stuck, stuck, stuck, delay("POST", 0)], 8_000)
    {config, _name} = Quorate.Key.split({client, :any})

    response = Quorate.Client.request(config, "POST", "/leases/keepalive?", %{leases: ["a"]})
    assert {:ok, 200, _, _} = response
    refute_received {:request, "GET /v1/cp/ " <> _}
  end

  test "a silent server is left long before its share ends", %{name: name} do
    silence = :atomics.new(1, [])
    first = fn _request -> if :atomics.get(silence, 1) == 1, do: Process.sleep(:infinity) end
    key = {slow_client([first, delay("PUT", 0)], 600_000), name}
    assert Quorate.join(key) == :ok

    :atomics.put(silence, 1, 1)
    assert Quorate.register_name(key, self()) == :yes
  end

  test "a join fails over from a server that has become silent", %{name: name} do
    client = slow_client([delay("PUT", :infinity), delay("PUT", 0)], 8_000)
    assert Quorate.join({client, name}) == :ok
  end
end
