defmodule ReleaseTest do
  # Not async, because these tests partition the shared servers.
  use Case
  import Cluster, only: [members: 2, owner: 2, until: 1]

  # Longer than any test waits, so an entry that disappears was released and did not just expire.
  @long 120_000

  setup do
    on_exit(fn ->
      Cluster.quorate(["heal"])
      Cluster.converge()
    end)
  end

  defp start_service(client, name) do
    join = fn -> Quorate.join({client, name}, member: "a") end
    {:ok, pid} = Agent.start(join, name: {:via, Quorate, {client, name}})
    pid
  end

  defp gone?(server, name), do: owner(server, name) == nil and members(server, name) == []

  # Starts a service at a partitioned server, and makes it fail over to the majority.
  defp start_and_move(name) do
    [first, second] = wires = for server <- 1..2, do: Wire.start_link(Cluster.port(server))
    Wire.cut(second)
    client = client(:ap, endpoints: Enum.map(wires, &elem(&1, 0)), ttl: @long)
    Cluster.quorate(["cut", "1"])
    pid = start_service(client, name)
    assert owner(1, name) && owner(2, name) == nil
    Wire.heal(second)

    for key <- [{:name, name}, {:member, name, "a", pid}] do
      until(fn ->
        entry = Quorate.Renewer.find(client, key)
        entry.former != [] and entry.token
      end)
    end

    {client, pid, first}
  end

  defp assert_successor_stays(name) do
    until(fn -> gone?(2, name) end)
    {:ok, successor} = Holder.start({client(:ap, endpoints: [Cluster.url(2)]), name})
    Cluster.quorate(["heal"])
    Cluster.converge()

    for server <- 1..2,
        do: assert({owner(server, name), members(server, name)} == {text(successor), []})
  end

  defp text(pid), do: Quorate.Owner.text(pid)
  defp servers(client), do: Quorate.Servers.list(elem(Quorate.split({client, "any"}), 0))

  test "stopping a client just after a partition reaches both sides", %{name: name} do
    client = client(:ap, ttl: @long)
    start_service(client, name)
    # With this many entries, the client first tries to release them at only one server.
    for at <- 1..20, do: Quorate.join({client, name}, member: "#{at}")
    Cluster.converge()
    Cluster.quorate(["cut", "1"])
    stop_supervised!(client)
    assert Enum.all?(1..5, &gone?(&1, name))
  end

  test "the exit of a process revokes its former leases", %{name: name} do
    {_, pid, _} = start_and_move(name)
    Agent.stop(pid)
    until(fn -> gone?(1, name) end)
    assert_successor_stays(name)
  end

  test "unregister and leave revoke former leases without causing a failover", %{name: name} do
    {client, _, _} = start_and_move(name)
    order = servers(client)
    Quorate.unregister_name({client, name})
    Quorate.leave({client, name}, "a")
    assert gone?(1, name)
    assert servers(client) == order
    assert_successor_stays(name)
  end

  test "a release deletes the grants of an unreachable server", %{name: name} do
    {client, _, first} = start_and_move(name)
    Wire.cut(first)
    stop_supervised!(client)
    assert_successor_stays(name)
  end

  test "a release keeps a twin's entry where its own lease has expired", %{name: name} do
    Cluster.quorate(["cut", "1"])
    client = client(:ap, endpoints: [Cluster.url(2)], ttl: 1_000)
    Quorate.join({client, name}, member: "a")
    :sys.suspend(client)
    until(fn -> members(2, name) == [] end)
    Quorate.join({client(:ap, endpoints: [Cluster.url(2)], ttl: @long), name}, member: "a")
    twin = members(2, name)
    stop_supervised!(client)
    assert members(2, name) == twin
  end

  test "a server that hangs delays only the first release", %{name: name} do
    {url, _} = wire = Wire.start_link(Cluster.port(2))
    Wire.cut(wire)
    timeout = 4_000
    client = client(:ap, endpoints: [Cluster.url(1), url], ttl: @long, timeout: timeout)
    for at <- 1..100, do: Quorate.join({client, name}, member: "#{at}")

    leave = fn -> for at <- 1..20, do: Quorate.leave({client, name}, "#{at}") end

    for {stop, left} <- [{leave, 80}, {fn -> stop_supervised!(client) end, 0}] do
      {micros, _} = :timer.tc(stop)
      assert div(micros, 1_000) < 2 * timeout
      assert length(members(1, name)) == left
    end
  end

  test "a member replaces its dead predecessor", %{name: name} do
    dead = client(:ap, endpoints: [Cluster.url(2)], ttl: @long)
    Quorate.join({dead, name}, member: "a")
    :sys.suspend(dead)
    Cluster.converge()
    {client, pid, _} = start_and_move(name)
    %{lease: lease} = Quorate.Renewer.find(client, {:member, name, "a", pid})
    assert [%{"lease" => ^lease}] = members(2, name)
  end
end
