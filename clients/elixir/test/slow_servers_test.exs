defmodule SlowServersTest do
  use Case, async: true

  defp slow_client(first, second) do
    wires = for options <- [first, second], do: Wire.start_link(Cluster.port(1), options)
    client(:cp, endpoints: Enum.map(wires, &elem(&1, 0)), ttl: 60_000, timeout: 4_000)
  end

  defp delay(text, time), do: &if(&1 =~ text, do: Process.sleep(time))

  defp deliver(request) do
    {:ok, socket} = :gen_tcp.connect({127, 0, 0, 1}, Cluster.port(1), active: false)
    :ok = :gen_tcp.send(socket, request)
    {:ok, _response} = :gen_tcp.recv(socket, 0)
  end

  test "no duplicate of a slow join restores the old metadata", %{name: name} do
    test = self()

    hold = fn request ->
      if request =~ "outdated", do: send(test, {:duplicate, request})
      if request =~ ~r/leases\?|outdated/, do: Process.sleep(:infinity)
    end

    first = [before_request: delay(~r/leases\?|outdated/, 1_200)]
    group = {slow_client(first, before_request: hold), name}
    Quorate.join(group, meta: %{state: "outdated"})
    Quorate.join(group, meta: %{state: "current"})

    receive do
      {:duplicate, request} -> deliver(request)
    after
      0 -> :ok
    end

    assert Quorate.members(group) == [{self(), %{"state" => "current"}}]
  end

  test "a join succeeds while each server needs more than half of the timeout", %{name: name} do
    slow = [before_request: delay(~r/\A(POST|PUT)/, 2_100)]
    assert Quorate.join({slow_client(slow, slow), name}) == :ok
  end

  test "a join fails over from a server that has become silent", %{name: name} do
    client = slow_client([before_request: delay("PUT", :infinity)], [])
    assert Quorate.join({client, name}) == :ok
  end
end
