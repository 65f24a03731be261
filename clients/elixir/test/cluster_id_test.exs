defmodule ClusterIdTest do
  use Case, async: true

  test "a client with a cluster id fails over from a server of another cluster", %{name: name} do
    port = Cluster.free_port()
    Server.start(port)
    [_, id] = Regex.run(~r/cluster (\w+), version/, Server.quorate(port, ["cluster"]))
    options = [endpoints: [Cluster.url(1), Server.url(port)], cluster_id: id, timeout: 10_000]

    watched = {client(:cp, options), name}
    {:ok, _} = Quorate.watch(:owner, watched)
    {:ok, pid} = Holder.start({client(:cp, options), name})
    assert_receive {:quorate, :owner, ^watched, ^pid}, 30_000
    assert Quorate.owner({client(:cp, cluster_id: "", timeout: 10_000), name}) == nil

    misdirected = {client(:cp, cluster_id: id, timeout: 300), name}

    until(fn ->
      assert {:quorate, :unavailable, why} = catch_exit(Quorate.owner(misdirected))
      why =~ "the request is for cluster #{id}"
    end)
  end
end
