defmodule SingletonTest do
  use Case, async: true

  defp start(node, name) do
    :erpc.call(node, Cluster, :start_supervisor, [
      [{Quorate.Singleton, name: name, child: Holder}]
    ])
  end

  for mode <- [:cp, :ap] do
    test "#{mode}: one node runs the process, and the next one when that node dies", %{name: name} do
      client = client(unquote(mode))
      key = {client, name}
      options = [name: client, mode: unquote(mode), endpoints: Cluster.urls(), ttl: 5_000]
      nodes = for _ <- 1..2, do: Cluster.start_node(options)
      for {_, node} <- nodes, do: start(node, key)
      first = until(fn -> Quorate.owner(key) end)
      peer = Enum.find_value(nodes, fn {peer, node} -> if node == node(first), do: peer end)
      :peer.stop(peer)
      second = until(fn -> with same when same in [first, nil] <- Quorate.owner(key), do: nil end)
      assert node(second) in Enum.map(nodes, &elem(&1, 1)) and node(second) != node(first)
    end
  end

  test "a process that has lost its name is started again when the name is free", %{name: name} do
    key = {client(:cp), name}
    start_supervised!({Quorate.Singleton, name: key, child: Holder})
    first = until(fn -> Quorate.owner(key) end)
    Cluster.quorate(["register", name, "--owner", "thief", "--takeover"])
    assert {_, {:quorate, :name_lost, _, "thief"}} = await_end(first)
    Cluster.quorate(["unregister", name])
    assert is_pid(until(fn -> Quorate.owner(key) end))
  end

  defmodule Ignoring do
    use GenServer
    def start_link(options), do: GenServer.start_link(__MODULE__, nil, options)
    def init(nil), do: :ignore
  end

  test "a child that returns :ignore leaves its singleton idle, and the name free", %{name: name} do
    key = {client(:cp), name}
    singleton = start_supervised!({Quorate.Singleton, name: key, child: Ignoring})
    send(singleton, {:quorate, :owner, key, nil})
    assert %{pid: nil} = :sys.get_state(singleton, 30_000)
    until(fn -> Quorate.lookup(key) == nil end)
  end

  defmodule Unnamed do
    use Agent
    def start_link(_options), do: Agent.start_link(fn -> nil end)
  end

  test "a child that does not take the name that it is given is not run", %{name: name} do
    Process.flag(:trap_exit, true)
    key = {client(:cp), name}
    {:ok, pid} = Quorate.Singleton.start_link(name: key, child: Unnamed)
    assert_receive {:EXIT, ^pid, why}, 10_000
    assert why =~ "SingletonTest.Unnamed has to pass its option :name on"
  end

  # The grace period is a tenth of the TTL, and a stalled machine would miss a short one. So the TTL
  # is long, and the test moves the last renewal into the past.
  for phase <- [:starting, :running] do
    test "a #{phase} child runs terminate/2 when its lease is not renewed", %{name: name} do
      client = client(:cp, ttl: 600_000)
      child = {Reporter, test: self(), slow_init: true}
      singleton = start_supervised!({Quorate.Singleton, name: {client, name}, child: child})
      assert_receive {:started, pid, _, _}, 30_000

      if unquote(phase == :running) do
        send(pid, :finish)
        :sys.get_state(singleton, 30_000)
      end

      guard = Quorate.Renewer.find(client, {:name, name}).guard
      {monotonic, wall} = Quorate.Clock.now()
      # A real renewal must not undo the move.
      :sys.suspend(client)
      Quorate.Guard.renew(guard, {monotonic - 480_000, wall})
      until(fn -> Process.info(pid, :messages) != {:messages, []} end)
      :sys.resume(client)

      send(pid, :finish)
      assert_receive {:terminating, ^pid, _, {:quorate, :name_lost, ^name, nil}}, 10_000
      assert_receive {:started, successor, _, _}, 30_000
      send(successor, :finish)
    end
  end

  test "a child that hangs in terminate/2 is killed before its name is free", %{name: name} do
    wire = Wire.start_link(Cluster.port(1))
    client = client(:cp, endpoints: [elem(wire, 0)], ttl: 3_000, timeout: 1_000)
    child = {Reporter, test: self(), slow: true}
    start_supervised!({Quorate.Singleton, name: {client, name}, child: child})
    assert_receive {:started, pid, _, _}, 30_000
    Wire.cut(wire)
    key = {client(:cp), name}
    until(fn -> Quorate.lookup(key)[:owner] != Quorate.Owner.text(pid) end)
    refute Process.alive?(pid)
  end
end
