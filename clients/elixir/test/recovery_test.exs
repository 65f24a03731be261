defmodule RecoveryTest do
  use Case, async: true

  defp lease(name) do
    text = Cluster.quorate(["whereis", name, "--json"], :ap)
    with [lease] <- Regex.run(~r/"lease":"([^"]+)"/, text, capture: [1]), do: lease
  end

  test "ap: a process survives the revocation of its lease", %{name: name} do
    key = {client(:ap, endpoints: [Cluster.url(1)]), name}
    {:ok, pid} = Holder.start(key)
    revoked = until(fn -> lease(name) end)
    Cluster.quorate(["lease", "revoke", revoked], :ap)
    until(fn -> lease(name) not in [nil, revoked] end)
    assert Quorate.owner(key) == pid
  end

  test "ap: without a server for longer than the ttl, only a name that another has taken is lost",
       %{name: name} do
    wire = Wire.start_link(Cluster.port(1))
    client = client(:ap, endpoints: [elem(wire, 0)], ttl: 2_000)
    other = client(:ap, endpoints: [Cluster.url(1)])
    [kept, taken] = for suffix <- ["kept", "taken"], do: name <> suffix
    {:ok, pid} = Holder.start({client, kept})
    {:ok, loser} = Holder.start({client, taken})
    monitor = Process.monitor(loser)
    Quorate.join({client, name}, meta: %{zone: "a"})

    Wire.cut(wire)
    until(fn -> Quorate.owner({other, kept}) == nil and Quorate.members({other, name}) == [] end)
    {:ok, winner} = until(fn -> with {:error, _} <- Holder.start({other, taken}), do: nil end)
    assert Process.alive?(loser) and Quorate.token({client, kept}) == nil
    assert GenServer.call({:via, Quorate, {client, kept}}, :where) == node()

    Wire.heal(wire)
    assert_receive {:DOWN, ^monitor, _, _, {:quorate, :name_lost, ^taken, ^winner}}, 30_000
    until(fn -> Quorate.owner({other, kept}) == pid and Quorate.token({client, kept}) end)
    until(fn -> Quorate.members({other, name}) == [{self(), %{"zone" => "a"}}] end)
  end

  test "ap: a new lease takes over from a former one that still lives", %{name: name} do
    client = client(:ap, endpoints: [Cluster.url(1)], ttl: 60_000)
    {:ok, pid} = Holder.start({client, name})
    Quorate.join({client, name}, member: "alice")
    {:ok, _} = Quorate.watch(:members, {client, name})
    {:ok, _} = Quorate.watch(:owner, {client, name})
    assert_receive {:quorate, :members, _, [{"alice", _}]}, 30_000
    assert_receive {:quorate, :owner, _, ^pid}, 30_000
    former = :sys.get_state(client).bindings.entries

    # Simulate a suspend that only the client's clock has seen.
    age = fn {key, %{renewed: {monotonic, wall}} = entry} ->
      {key, %{entry | renewed: {monotonic - 60_000, wall}}}
    end

    :sys.replace_state(client, &put_in(&1.bindings.entries, Map.new(&1.bindings.entries, age)))
    send(client, :renew)

    for {key, entry} <- former,
        do: until(fn -> Quorate.Renewer.find(client, key).token not in [nil, entry.token] end)

    assert Quorate.owner({client, name}) == pid
    Quorate.leave({client, name}, "alice")
    assert_receive {:quorate, :members, _, []}, 30_000
    refute_received {:quorate, _, _, _}
  end

  test "ap: members are restored even if their metadata does not fit in one request", %{
    name: name
  } do
    wire = Wire.start_link(Cluster.port(1))
    group = {client(:ap, endpoints: [elem(wire, 0)], ttl: 3_000), name}
    seen = {client(:ap, endpoints: [Cluster.url(1)]), name}
    meta = %{text: String.duplicate("x", 16_000)}
    for at <- 1..70, do: Quorate.join(group, member: "#{at}", meta: meta)
    Wire.cut(wire)
    until(fn -> Quorate.members(seen) == [] end)
    Wire.heal(wire)
    until(fn -> length(Quorate.members(seen)) == 70 end)
  end
end
