defmodule LossesTest do
  use Case

  test "cp: a client that cannot reach any server stops before its names are granted again",
       %{
         name: name
       } do
    wires = for server <- 1..5, do: Wire.start_link(Cluster.port(server))

    held =
      for trap <- [false, true] do
        [cut_off, other] = [client(:cp, endpoints: Enum.map(wires, &elem(&1, 0))), client(:cp)]
        {:ok, pid} = Holder.start({cut_off, "#{name}#{trap}"}, trap)
        {pid, trap, {other, "#{name}#{trap}"}}
      end

    # Wait longer than the names would last without keep-alives.
    Process.sleep(7_000)
    Enum.each(wires, &Wire.cut/1)

    ends =
      for {pid, trap, key} <- held do
        Task.async(fn ->
          next =
            Task.async(fn ->
              until(fn -> match?({:ok, _}, Holder.start(key)) end)
              System.monotonic_time(:millisecond)
            end)

          {stopped, reason} = await_end(pid)
          assert reason == if(trap, do: :killed, else: {:quorate, :name_lost, elem(key, 1), nil})
          assert stopped < Task.await(next, 60_000)
        end)
      end

    Task.await_many(ends, 60_000)
  end

  test "ap: a name that the next server has never seen is registered there", %{name: name} do
    on_exit(fn -> Cluster.quorate(["heal"]) end)
    # If the first server were still unsure after another test, the client would fail over too
    # early.
    Cluster.await_sure()
    wires = for server <- 1..2, do: Wire.start_link(Cluster.port(server))
    client = client(:ap, endpoints: Enum.map(wires, &elem(&1, 0)), ttl: 10_000)
    {config, _, _} = Quorate.split({client, name})
    at_second = {client(:ap, endpoints: [Cluster.url(2)]), name}
    {:ok, pid} = Agent.start_link(fn -> nil end)

    # The second server hears of the lease, but not of the name.
    entry = %Quorate.Entry{key: {:name, name}, pid: pid, name: name, renewed: Quorate.Clock.now()}

    {:ok, 201, %{"lease" => lease}} =
      Quorate.Client.call(config, "POST", "/leases?w=5&", %{ttl_ms: 10_000})

    assert Cluster.quorate(["cut", "1"]) =~ "cut server 1"
    {:ok, entry} = Quorate.Entry.claim(config, %{entry | lease: lease})
    assert Quorate.owner(at_second) == nil
    Wire.cut(hd(wires))
    :ok = Quorate.Renewer.keep(client, entry)

    until(fn -> Quorate.owner(at_second) == pid end)
    until(fn -> Quorate.token({client, name}) not in [nil, entry.token] end)
    Quorate.unregister_name({client, name})
  end

  test "with two partitioned BEAM nodes, ap has two owners until the heal, and cp has one", %{
    name: name
  } do
    on_exit(fn -> Cluster.quorate(["heal"]) end)
    [small, large] = for servers <- [[1], [2, 3, 4, 5]], do: Enum.map(servers, &Cluster.url/1)
    {_, left} = Cluster.start_node(name: AP, mode: :ap, endpoints: small, ttl: 5_000)
    {_, right} = Cluster.start_node(name: AP, mode: :ap, endpoints: large, ttl: 5_000)

    for {node, urls} <- [{left, small}, {right, large}] do
      {:ok, _} =
        :erpc.call(node, Cluster, :start_client, [[name: CP, endpoints: urls, ttl: 5_000]])
    end

    # Without a connection, the loser would see the winner as a string instead of a pid.
    true = :erpc.call(left, Node, :connect, [right])
    assert Cluster.quorate(["cut", "1"]) =~ "cut server 1"

    start = fn node, client ->
      try do
        :erpc.call(node, Holder, :start, [{client, name}])
      catch
        :exit, {:exception, reason} -> {:error, reason}
      end
    end

    {:ok, cp} = until(fn -> with {:error, _} <- start.(right, CP), do: nil end)
    assert {:error, {:quorate, :unavailable, why}} = start.(left, CP)
    assert why =~ "quorum"

    {:ok, one} = start.(left, AP)
    {:ok, two} = start.(right, AP)
    monitors = for pid <- [one, two], into: %{}, do: {Process.monitor(pid), pid}
    refute_receive {:DOWN, _, _, _, _}, 6_000

    Cluster.quorate(["heal"])
    assert_receive {:DOWN, monitor, _, loser, {:quorate, :name_lost, ^name, winner}}, 30_000
    assert monitors[monitor] == loser and winner in [one, two] and winner != loser

    until(fn ->
      Enum.all?([left, right], &(:erpc.call(&1, Quorate, :owner, [{AP, name}]) == winner))
    end)

    until(fn -> Cluster.quorate(["conflicts"], :ap) =~ ~r/#{Regex.escape(name)}.* yes/ end)
    assert :erpc.call(left, Quorate, :owner, [{CP, name}]) == cp
  end
end
