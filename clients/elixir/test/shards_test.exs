defmodule ShardsTest do
  use Case, async: true
  alias Quorate.Shards

  defp start_worker(pool, count, options \\ []) do
    id = make_ref()
    defaults = [name: pool, count: count, child: child(5_000, []), ready_after: 0]
    start_supervised!({Shards, Keyword.merge(defaults, options)}, id: id, restart: :temporary)
    id
  end

  # Waits until the workers have these states, in any order. Returns the members.
  defp await_states({client, name}, states) do
    until(fn ->
      members = Quorate.members({client, name <> "/workers"})
      shown = for {_, meta} <- members, do: meta["state"]
      Enum.sort(shown) == Enum.sort(states) && members
    end)
  end

  defp child(shutdown, options) do
    options = [test: self()] ++ options
    &Supervisor.child_spec({Reporter, [shard: &1, token: &2] ++ options}, shutdown: shutdown)
  end

  defp await_terminating(index) do
    assert_receive {:terminating, pid, ^index, :shutdown}, 30_000
    pid
  end

  defp await_started(count) do
    for _ <- 1..count, into: %{} do
      assert_receive {:started, pid, index, token}, 30_000
      {index, %{pid: pid, token: token}}
    end
  end

  test "a fifth worker moves exactly two of twelve shards", %{name: name} do
    {client, _} = pool = {client(:cp), name}

    for share <- [12, 6, 4, 3] do
      start_worker(pool, 12)
      await_started(share)
      await_states(pool, List.duplicate("ready", div(12, share)))
    end

    for _ <- 1..13, do: assert_received({:terminating, _, _, :shutdown})
    fifth = start_worker(pool, 12)

    for {index, %{token: token}} <- await_started(2) do
      assert_received {:terminating, _, ^index, :shutdown}
      assert Quorate.lookup({client, "#{name}/shards/#{index}"}).token == token
    end

    for index <- 0..11, do: assert(Shards.call(pool, index, :shard) == {:ok, index})
    refute_received _

    stop_supervised!(fifth)
    for {index, _} <- await_started(2), do: assert_received({:terminating, _, ^index, :shutdown})
  end

  test "a shard is released after its child has stopped, and delays no other", %{name: name} do
    pool = {client(:cp), name}
    options = [name: pool, count: 4, child: child(120_000, slow: true), ready_after: 0]
    {:ok, worker} = Shards.start_link(options)
    children = await_started(4)
    await_states(pool, ["ready"])
    start_worker({client(:cp), name}, 4)
    assert_receive {:terminating, _, slow, :shutdown}, 30_000
    assert_receive {:terminating, pid, fast, :shutdown}, 30_000
    send(pid, :finish)
    assert %{^fast => _} = await_started(1)
    assert Quorate.lookup({elem(pool, 0), "#{name}/shards/#{slow}"}).token == children[slow].token
    send(children[slow].pid, :finish)
    assert %{^slow => _} = await_started(1)

    spawn(fn -> GenServer.stop(worker) end)
    for index <- Map.keys(children) -- [slow, fast], do: send(await_terminating(index), :finish)
    await_end(worker)
  end

  test "a lost shard, a crash and a lost membership stop no other shard", %{name: name} do
    pool = {client(:cp), name}
    assert Shards.call(pool, 0, :shard) == {:error, :no_owner}
    start_worker(pool, 3)
    children = await_started(3)
    [{member, %{"shards" => 3}}] = await_states(pool, ["ready"])

    Cluster.quorate(["leave", name <> "/workers", member])
    Cluster.quorate(["register", name <> "/shards/0", "--owner", "python", "--takeover"])
    Process.exit(children[1].pid, :kill)
    assert_receive {:terminating, _, 0, {:quorate, :name_lost, _, _}}, 30_000
    assert await_started(1)[1].token > children[1].token
    assert Shards.call(pool, 0, :shard) == {:error, {:not_a_process, "python"}}
    assert Shards.whereis(pool, 2) == {:ok, children[2].pid}
  end

  test "a pool waits for a server, and another node can call it", %{name: name} do
    Logs.forward("#{inspect(name)} cannot join yet")
    port = Cluster.free_port()
    pool = {client(:cp, endpoints: [Server.url(port)], timeout: 1_000), name}
    start_worker(pool, 1)
    {_, there} = Cluster.start_node(endpoints: Cluster.urls())
    assert_receive {:log, _}, 30_000
    Wire.start_link(Cluster.port(1), port: port)
    await_started(1)
    assert :erpc.call(there, Shards, :call, [name, 0, :shard]) == {:ok, 0}
  end

  test "a worker that is not ready gets shards only if nobody is ready", %{name: name} do
    pool = {client(:cp), name}
    ready = start_worker(pool, 2)
    await_started(2)
    await_states(pool, ["ready"])
    start_worker(pool, 2, ready_after: 600_000)
    await_states(pool, ["ready", "starting"])
    refute_receive _, 200
    stop_supervised!(ready)
    await_started(2)
  end

  test "a worker whose children all fail rejoins at the back, without a share", %{name: name} do
    {client, _} = pool = {client(:cp), name}
    start_worker(pool, 3)
    await_started(3)
    await_states(pool, ["ready"])
    test = self()

    sick = fn _index, token ->
      send(test, {:fails, token})
      {Task, fn -> exit({:shutdown, :wrong_password}) end}
    end

    start_worker(pool, 3, child: sick)
    await_started(1)
    await_states(pool, ["ready", "failing"])
    assert_received {:fails, token}
    Quorate.watch(:entries, {client, group: name <> "/workers"})

    until(fn ->
      assert_receive {:quorate, :entries, _, members}, 30_000
      Enum.any?(members, &(&1.meta["state"] == "failing" and &1.token > token))
    end)
  end

  test "a worker repairs its metadata after a delayed write", %{name: name} do
    {client, _} = pool = {client(:cp), name}
    start_worker(pool, 1)
    [{member, _}] = await_states(pool, ["ready"])
    {config, _, group} = Quorate.split({client, name <> "/workers"})
    path = Quorate.Entry.path({:member, group, member, nil}) <> "?"
    {:ok, 200, %{"lease" => lease}} = Quorate.Client.call(config, "GET", path)
    delayed = %{lease: lease, meta: %{shards: 1, state: "starting"}}
    {:ok, 200, _} = Quorate.Client.call(config, "PUT", path, delayed)
    await_states(pool, ["ready"])
  end

  test "a worker with another count waits until all old children have ended", %{name: name} do
    Logs.forward("pool #{inspect(name)} stands by")
    Logs.forward("pool #{inspect(name)} is waiting")
    pool = {client(:cp), name}
    options = [name: pool, count: 1, child: child(120_000, slow: true), ready_after: 0]
    {:ok, old} = Shards.start_link(options)
    await_started(1)
    start_worker(pool, 3)
    await_states(pool, ["ready", "standby"])
    assert_receive {:log, standby}, 30_000
    assert standby =~ "uses 1 shards, not 3"

    spawn(fn -> GenServer.stop(old) end)
    last = await_terminating(0)
    await_states(pool, ["stopping", "ready"])
    assert_receive {:log, waiting}, 30_000
    assert waiting =~ "#{name}/shards/0 uses 1 shards"
    refute_receive _, 200
    send(last, :finish)
    await_started(3)
  end

  test "a child starts only after a view shows its claim and no conflict", %{name: name} do
    {client, _} = pool = {client(:cp), name}
    options = [name: pool, count: 1, child: child(5_000, []), ready_after: 0]
    worker = start_supervised!({Shards, options})
    %{0 => first} = await_started(1)
    watch = :sys.get_state(worker).watch
    {:ok, _} = Quorate.watch(:entries, {client, group: name <> "/workers"}, active: :once)
    assert_receive {:quorate, :entries, _, [_] = members}, 30_000

    # The worker's view stays behind: it shows a free shard, but not the conflicting claim.
    :sys.suspend(watch)
    send(worker, {:quorate, :entries, nil, members})
    conflict = {client, name <> "/shards/5"}
    :yes = Quorate.register_name(conflict, self(), meta: %{shards: 6})
    Process.exit(first.pid, :kill)
    key = {client, name <> "/shards/0"}
    until(fn -> Quorate.fetch_token(key) not in [:error, {:ok, first.token}] end)
    :sys.resume(watch)
    refute_receive {:started, _, _, _}, 200
    Quorate.unregister_name(conflict)
    await_started(1)
  end

  test "ap is an error", %{name: name} do
    options = [name: {client(:ap), name}, count: 2, child: Reporter]
    assert_raise ArgumentError, ~r/:cp/, fn -> Shards.start_link(options) end
  end

  test "a stopping worker gives up its share", %{name: name} do
    pool = {client(:cp), name}
    child = child(120_000, slow: true)
    {:ok, worker} = Shards.start_link(name: pool, count: 3, child: child)
    children = await_started(3)
    stop = Task.async(fn -> GenServer.stop(worker) end)
    start_worker(pool, 3)
    for index <- [1, 2], do: send(await_terminating(index), :finish)
    assert %{1 => _, 2 => _} = await_started(2)

    await_states(pool, ["stopping", "ready"])
    send(children[0].pid, :finish)
    Task.await(stop, 30_000)
    assert %{0 => _} = await_started(1)
  end

  test "a child that blocks in init/1 is killed after its shutdown time", %{name: name} do
    Logs.forward("still running after 51 ms")
    pool = {client(:cp), name}

    {:ok, worker} =
      Shards.start_link(name: pool, count: 2, child: child(51, slow_init: true), ready_after: 0)

    children = await_started(2)
    start_worker(pool, 2)
    for {index, _} <- await_started(1), do: refute(Process.alive?(children[index].pid))
    assert_receive {:log, _}, 30_000
    GenServer.stop(worker, :normal, 30_000)
    for {_, child} <- children, do: refute(Process.alive?(child.pid))
  end

  test "an invalid name is rejected" do
    client = client(:cp)

    for name <- ["", ".", ".."] do
      options = [name: {client, name}, count: 1, child: Reporter]
      assert_raise ArgumentError, ~r/valid string/, fn -> Shards.start_link(options) end
    end
  end

  test "a negative index raises, and an index beyond the count has no owner", %{name: name} do
    pool = {client(:cp), name}
    start_worker(pool, 1)
    await_started(1)
    assert_raise ArgumentError, ~r/not -1/, fn -> Shards.call(pool, -1, :shard) end
    assert Shards.call(pool, 1, :shard) == {:error, :no_owner}
  end
end
