defmodule GroupsTest do
  use Case, async: true

  defp await_members(group, wanted) do
    assert_receive {:quorate, :members, ^group, members}, 30_000
    if Enum.sort(members) != Enum.sort(wanted), do: await_members(group, wanted)
  end

  for mode <- [:cp, :ap] do
    test "#{mode}: members come and go, and watchers are notified", %{name: name} do
      mode = unquote(mode)
      client = client(mode)
      group = {client, name}
      {:ok, _} = Quorate.watch(:members, group)
      await_members(group, [])
      assert Quorate.join(group, meta: %{typing: false}) == :ok
      await_members(group, [{self(), %{"typing" => false}}])
      assert Quorate.join(group, meta: %{typing: nil}) == :ok
      await_members(group, [{self(), %{"typing" => nil}}])

      {:ok, other} = Agent.start(fn -> Quorate.join(group, member: "10.0.0.5:80") end)
      await_members(group, [{self(), %{"typing" => nil}}, {"10.0.0.5:80", %{}}])
      Agent.stop(other)
      await_members(group, [{self(), %{"typing" => nil}}])

      # The member's process is alive, so it rejoins.
      text = Cluster.quorate(["members", name, "--json"], mode)
      [lease] = Regex.run(~r/"lease":"([^"]+)"/, text, capture: :all_but_first)
      Cluster.quorate(["lease", "revoke", lease], mode)
      await_members(group, [])
      await_members(group, [{self(), %{"typing" => nil}}])

      assert Quorate.leave(group) == :ok
      await_members(group, [])
      assert Quorate.members(group) == []
    end

    test "#{mode}: a leave that fails continues in the background", %{name: name} do
      {url, _} = wire = Wire.start_link(Cluster.port(1))
      group = {client(unquote(mode), endpoints: [url], ttl: 120_000), name}
      Quorate.join(group)
      Wire.cut(wire)
      Quorate.leave(group)
      Wire.heal(wire)
      until(fn -> Quorate.members(group) == [] end)
    end
  end

  test "a message to a group reaches each of its processes", %{name: name} do
    group = {client(:cp), %{room: name}}
    assert Quorate.publish(group, :nobody) == 0
    Quorate.join(group)
    Quorate.join(group, member: "10.0.0.5:80")
    {_, there} = Cluster.start_node(name: elem(group, 0), endpoints: Cluster.urls())
    {:ok, pid} = :erpc.call(there, GenServer, :start, [Holder, false])
    :ok = GenServer.call(pid, {:join, group})
    assert Quorate.publish(group, :hello) == 2
    assert_received :hello
    assert GenServer.call(pid, :messages) == [:hello]
  end

  test "unusual numbers in metadata do not break a list" do
    zeros = String.duplicate("0", 320)
    text = ~s({"a":[1#{zeros}e-20,0e999,1e-999,0.#{zeros}1e321,-0.5,7],"b":"0e999\\"0e999"})

    assert Quorate.JSON.decode(text) ==
             {:ok, %{"a" => [1.0e300, 0.0, 0.0, 1.0, -0.5, 7], "b" => ~s(0e999"0e999)}}
  end

  test "a watch fails over, and a group may have thousands of members", %{
    name: name
  } do
    wires = for server <- 1..2, do: Wire.start_link(Cluster.port(server))
    group = {client(:cp, endpoints: Enum.map(wires, &elem(&1, 0))), name}
    {:ok, watcher} = Quorate.watch(:members, group)
    await_members(group, [])
    Wire.cut(hd(wires))
    commands = for at <- 1..1_000, do: ~s({"join":{"group":#{inspect(name)},"member":"#{at}"}})
    file = Path.join(System.tmp_dir!(), "quorate-#{System.pid()}.json")
    File.write!(file, "[" <> Enum.join(commands, ",") <> "]")
    Cluster.quorate(["batch", file])
    File.rm!(file)
    Cluster.quorate(["join", name, "one-more"])
    assert_receive {:quorate, :members, ^group, members} when length(members) == 1_001, 60_000
    GenServer.stop(watcher)
  end

  test "ap: a join succeeds without a server, and a rejected one blocks no other", %{name: name} do
    Logs.forward("is not listed under #{inspect(name)}")
    port = Cluster.free_port()
    group = {client(:ap, endpoints: [Server.url(port)], timeout: 500), name}
    Cluster.quorate(["join", name, "m1", "--meta", ~s({"predecessor":true})], :ap)
    too_large = [member: "large", meta: %{text: String.duplicate("x", 20_000)}]

    {time, _} =
      :timer.tc(fn -> for at <- 1..20, do: :ok = Quorate.join(group, member: "m#{at}") end)

    assert time < 5_000_000, "each join has waited for its own timeout"
    Quorate.join(group, too_large)
    Quorate.join(group, member: "m2", meta: %{new: true})
    for at <- 3..20, do: Quorate.leave(group, "m#{at}")
    assert {:quorate, :unavailable, _} = catch_exit(Quorate.join(group, defer: false))

    Wire.start_link(Cluster.port(1), port: port)
    direct = {client(:ap, endpoints: [Cluster.url(1)]), name}
    until(fn -> Quorate.members(direct) == [{"m1", %{}}, {"m2", %{"new" => true}}] end)
    assert_receive {:log, _}, 30_000
    assert {:quorate, :refused, _} = catch_exit(Quorate.join(direct, too_large))
  end

  test "a slow reader gets the newest list instead of a backlog", %{name: name} do
    group = {client(:cp), name}
    {:ok, watch} = Quorate.watch(:members, group, active: :once)
    await_members(group, [])
    for at <- 1..5, do: Quorate.join(group, member: "m#{at}")
    feed = :sys.get_state(watch).feed
    until(fn -> length(Quorate.View.entries(:sys.get_state(feed).watchers.newest)) == 5 end)
    refute_received _
    Quorate.watch_next(watch)
    assert_receive {:quorate, :members, _, members}, 30_000
    assert length(members) == 5
  end
end
