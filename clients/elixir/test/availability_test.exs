defmodule AvailabilityTest do
  # Not async, because these tests partition and kill the shared servers.
  use Case
  import Cluster, only: [members: 2, owner: 2, until: 1]

  setup do
    on_exit(fn -> Cluster.quorate(["heal"]) end)
  end

  # Starts a process that has a name and is in a group.
  defp start_service(client, name, group) do
    join = fn -> Quorate.join({client, group}) end
    {:ok, pid} = Agent.start(join, name: {:via, Quorate, {client, name}})
    pid
  end

  defp watch(client, group, count) do
    key = {client, group}
    {:ok, _} = Quorate.watch(:members, key)
    assert_receive {:quorate, :members, ^key, members} when length(members) == count, 30_000
    flush()
  end

  defp flush do
    receive do
      {:quorate, _, _, _} -> flush()
    after
      0 -> :ok
    end
  end

  # The next list of each watch has the new member and all old ones, so none was reported as gone.
  defp assert_only_joins(clients, group, count) do
    Cluster.quorate(["join", group, "marker", "--endpoints", Cluster.url(3)], :ap)

    for client <- clients do
      assert_receive {:quorate, :members, {^client, _}, members}, 30_000
      assert length(members) == count + 1
    end
  end

  test "services and watches fail over from a partitioned or crashed server", %{name: name} do
    Cluster.await_sure()
    client = client(:ap)
    [reader, watcher] = for _ <- 1..2, do: client(:ap)
    pid = start_service(client, name, name)
    watch(watcher, name, 1)
    until(fn -> owner(3, name) && members(3, name) != [] end)
    assert Cluster.quorate(["cut", "1"]) =~ "cut server 1"

    # The lease expires at the old server, while the other servers keep listing the service.
    until(fn ->
      assert owner(3, name) && members(3, name) != []
      members(1, name) == []
    end)

    until(fn -> Quorate.owner({reader, name}) == pid end)
    assert_only_joins([watcher], name, 1)
    Cluster.quorate(["leave", name, "marker", "--endpoints", Cluster.url(3)], :ap)
    assert_receive {:quorate, :members, _, [{^pid, _}]}, 30_000

    Cluster.quorate(["heal"])
    [%{port: port} | _] = Quorate.Servers.list(elem(Quorate.split({watcher, name}), 0))
    server = "#{port - Cluster.port(1) + 1}"
    on_exit(fn -> Cluster.restart(server) end)
    Cluster.quorate(["kill", server])
    Cluster.quorate(["join", name, "second"], :ap)
    assert_receive {:quorate, :members, _, members}, 30_000
    assert length(members) == 2 and Process.alive?(pid)
  end

  test "a restart of all servers stops no process, and no watch reports a leave", %{name: name} do
    count = 300
    {url, _} = Wire.start_link(Cluster.port(2), report_to: self())
    client = client(:ap, ttl: 60_000, endpoints: [url])
    pids = for at <- 1..count, do: start_service(client, "#{name}#{at}", "#{name}many")

    # A watch retains missing members only for the 10 s in which the servers are unsure. A busy
    # machine needs longer to restore this many leases, so the watched group has its own client.
    few = client(:ap, ttl: 60_000)
    watched = for at <- 1..3, do: start_service(few, "#{name}few#{at}", name)

    # The candidate that waits must not take the name while its owner is missing.
    [leading, waiting] = for _ <- 1..2, do: {client(:ap, ttl: 60_000), name}
    start_supervised!({Quorate.Singleton, name: leading, child: Holder})
    leader = until(fn -> Quorate.owner(waiting) end)
    start_supervised!({Quorate.Singleton, name: waiting, child: Holder})

    # This member has no lease, so no client restores it.
    Cluster.quorate(["join", name, "static"], :ap)
    watcher = client(:ap)
    watch(watcher, name, length(watched) + 1)

    Cluster.quorate(["kill", "all"])
    first = {client, "#{name}1"}
    assert Agent.get({:via, Quorate, first}, & &1) == :ok
    assert Holder.start(first) == {:error, {:already_started, hd(pids)}}
    Cluster.restart("all")
    assert Quorate.whereis_name(first) == hd(pids)

    # This waits for at most 30 s, which is half of the TTL.
    until(fn -> length(members(3, "#{name}many")) == count end)
    until(fn -> Enum.all?(1..count, &owner(3, "#{name}#{&1}")) end)
    assert_receive {:quorate, :members, _, members}, 30_000
    assert members |> Enum.map(&elem(&1, 0)) |> Enum.sort() == Enum.sort(watched)
    assert_only_joins([watcher], name, length(watched))
    assert Enum.all?([leader | watched ++ pids], &Process.alive?/1)
    assert Quorate.owner(waiting) == leader

    {:messages, messages} = Process.info(self(), :messages)
    requests = for {:request, text} <- messages, do: text
    assert Enum.any?(requests, &(&1 =~ "POST /v1/ap/batch"))
    assert Enum.count(requests, &(&1 =~ "PUT /v1/ap/names")) == count
  end

  test "a holder that finds its name taken does not take it from the new owner after the heal", %{
    name: name
  } do
    {url, _} = wire = Wire.start_link(Cluster.port(2))
    Wire.cut(wire)
    {:ok, old} = Holder.start({client(:ap, endpoints: [Cluster.url(1), url]), name})
    monitor = Process.monitor(old)
    until(fn -> owner(2, name) end)
    Cluster.quorate(["cut", "1"])
    key = {client(:ap, endpoints: [Cluster.url(2)]), name}
    {:ok, new} = until(fn -> with {:error, _} <- Holder.start(key), do: nil end)

    # The older grant still exists at the first server.
    Wire.heal(wire)
    assert_receive {:DOWN, ^monitor, _, _, {:quorate, :name_lost, ^name, ^new}}, 30_000
    Cluster.quorate(["heal"])
    until(fn -> owner(1, name) == Quorate.Owner.text(new) end)
    assert Process.alive?(new)
  end

  test "a singleton starts in a minority, and only one survives when the partition heals", %{
    name: name
  } do
    [large, small] =
      for at <- [2, 1], do: {client(:ap, endpoints: [Cluster.url(at)], ttl: 2_000), name}

    start_supervised!({Quorate.Singleton, name: large, child: Holder})
    first = until(fn -> Quorate.owner(small) end)
    start_supervised!({Quorate.Singleton, name: small, child: Holder})
    Cluster.quorate(["cut", "1"])
    second = until(fn -> with same when same in [first, nil] <- Quorate.owner(small), do: nil end)
    monitor = Process.monitor(second)
    Cluster.quorate(["heal"])
    assert_receive {:DOWN, ^monitor, _, _, {:quorate, :name_lost, ^name, ^first}}, 30_000
    assert Process.alive?(first)
  end
end
