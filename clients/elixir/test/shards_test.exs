defmodule ShardsTest do
  use Case, async: true
  alias Quorate.Shards

  defp start_worker(pool, count, options \\ []) do
    id = make_ref()
    child = {Reporter, [test: self()] ++ options}

    start_supervised!({Shards, name: pool, count: count, child: child},
      id: id,
      restart: :temporary
    )

    id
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
    start_worker(pool, 4, slow: true)
    children = await_started(4)
    start_worker({client(:cp), name}, 4)
    assert_receive {:terminating, _, slow, :shutdown}, 30_000
    assert_receive {:terminating, pid, fast, :shutdown}, 30_000
    send(pid, :finish)
    assert %{^fast => _} = await_started(1)
    assert Quorate.lookup({elem(pool, 0), "#{name}/shards/#{slow}"}).token == children[slow].token
    for {_, child} <- children, do: send(child.pid, :finish)
    assert %{^slow => _} = await_started(1)
  end

  test "a lost shard, a crash and a lost membership stop no other shard", %{name: name} do
    {client, _} = pool = {client(:cp), name}
    assert Shards.call(pool, 0, :shard) == {:error, :no_owner}
    start_worker(pool, 3)
    children = await_started(3)
    [{member, %{"shards" => 3}}] = Quorate.members({client, name <> "/workers"})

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

  test "another count and ap are errors", %{name: name} do
    Process.flag(:trap_exit, true)
    pool = {client(:cp), name}
    start_worker(pool, 2)
    await_started(2)
    {:ok, pid} = Shards.start_link(name: pool, count: 3, child: Reporter)
    assert_receive {:EXIT, ^pid, {:quorate, :refused, why}}, 30_000
    assert why =~ "2 shards, not 3"
    refute_received _
    options = [name: {client(:ap), name}, count: 2, child: Reporter]
    assert_raise ArgumentError, ~r/:cp/, fn -> Shards.start_link(options) end
  end

  test "a stopping worker gives up its share, but still enforces its count", %{name: name} do
    Process.flag(:trap_exit, true)
    {client, _} = pool = {client(:cp), name}
    child = child(120_000, slow: true)
    {:ok, worker} = Shards.start_link(name: pool, count: 3, child: child)
    children = await_started(3)
    stop = Task.async(fn -> GenServer.stop(worker) end)
    start_worker(pool, 3)
    for index <- [1, 2], do: send(await_terminating(index), :finish)
    assert %{1 => _, 2 => _} = await_started(2)

    members = Quorate.members({client, name <> "/workers"})
    assert {leaving, _} = List.keyfind(members, %{"shards" => 3, "leaving" => true}, 1)
    {:ok, other} = Shards.start_link(name: pool, count: 4, child: Reporter)
    assert_receive {:EXIT, ^other, {:quorate, :refused, why}}, 30_000
    assert why =~ leaving

    send(children[0].pid, :finish)
    Task.await(stop)
    assert %{0 => _} = await_started(1)
  end

  test "a child that blocks in init/1 is killed after its shutdown time", %{name: name} do
    Logs.forward("still running after 51 ms")
    pool = {client(:cp), name}
    {:ok, worker} = Shards.start_link(name: pool, count: 2, child: child(51, slow_init: true))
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
