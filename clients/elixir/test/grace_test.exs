defmodule GraceTest do
  use Case, async: true
  alias Quorate.{Semaphore, Shards, Singleton}

  # A child that hangs in `terminate/2`, with the overrides `:spec` in its specification.
  defmodule Slow do
    def child_spec(options),
      do: Supervisor.child_spec({Reporter, [slow: true] ++ options}, options[:spec])
  end

  defp child(spec), do: {Slow, test: self(), spec: spec}

  # Starts a recipe, and begins an orderly stop. Returns the work and the name that it holds.
  defp begin_stop(Semaphore, key, options) do
    test = self()

    work = fn _permit ->
      Process.flag(:trap_exit, true)
      send(test, {:holds, self()})
      receive do: ({:EXIT, _, :shutdown} -> send(test, {:signalled, self()}))
      receive do: (:finish -> :ok)
    end

    {limit, options} = Keyword.pop(options, :limit, 1)
    caller = Task.async(fn -> Semaphore.run(key, limit, work, options) end)
    assert_receive {:holds, pid}, 30_000
    Task.shutdown(caller)
    assert_receive {:signalled, ^pid}, 30_000
    {pid, key}
  end

  defp begin_stop(Singleton, key, spec),
    do: {stop_supervisor({Singleton, name: key, child: child(spec)}, fn -> :ok end), key}

  defp begin_stop(Shards, {client, name} = key, spec) do
    pool = {Shards, name: key, count: 1, child: child(spec)}

    {stop_supervisor(pool, fn -> Shards.whereis(key, 0, 30_000) end),
     {client, name <> "/shards/0"}}
  end

  defp stop_supervisor(recipe, await_init) do
    {:ok, supervisor} = Supervisor.start_link([recipe], strategy: :one_for_one)
    assert_receive {:started, pid, _, _}, 30_000
    await_init.()
    spawn(fn -> Supervisor.stop(supervisor) end)
    assert_receive {:terminating, ^pid, _, :shutdown}, 30_000
    pid
  end

  test "a grace period may exceed 5 s, and the name is held until the work ends", %{name: name} do
    client = client(:cp, ttl: 20_000)

    cases = [
      {Singleton, shutdown: 120_000},
      {Singleton, type: :supervisor},
      {Shards, shutdown: :infinity},
      {Semaphore, shutdown: :infinity}
    ]

    stopping =
      for {recipe, spec} <- cases,
          do: begin_stop(recipe, {client, name <> inspect({recipe, spec})}, spec)

    Process.sleep(5_200)

    for {pid, key} <- stopping do
      assert Process.alive?(pid) and Quorate.lookup(key) != nil
      send(pid, :finish)
      until(fn -> Quorate.lookup(key) == nil end)
    end
  end

  test "work is killed after its grace period, with a warning", %{name: name} do
    client = client(:cp)
    Logs.forward("still running after 1001 ms")

    recipes = [Singleton, Shards, Semaphore]
    stopping = Enum.map(recipes, &begin_stop(&1, {client, "#{name}#{&1}"}, shutdown: 1_001))

    for {pid, key} <- stopping do
      until(fn -> Quorate.lookup(key) == nil end)
      refute Process.alive?(pid)
      assert_receive {:log, line}, 30_000
      assert line =~ name
    end
  end

  test "a loss ends a grace period", %{name: name} do
    client = client(:cp)
    take_over = &Cluster.quorate(["register", elem(&1, 1), "--owner", "thief", "--takeover"])

    cases = [
      {Singleton, [], take_over},
      {Shards, [], take_over},
      {Shards, [], &Quorate.unregister_name/1},
      {Semaphore, [], take_over},
      {Semaphore, [limit: 2], take_over}
    ]

    pids =
      for {{recipe, options, lose}, id} <- Enum.with_index(cases) do
        {pid, key} = begin_stop(recipe, {client, "#{name}#{id}"}, [shutdown: 120_000] ++ options)
        lose.(key)
        pid
      end

    Enum.each(pids, &await_end/1)
  end

  test "a singleton's specification follows that of its child" do
    own = &Singleton.child_spec(name: "job", child: child(&1))
    assert own.(shutdown: 30_000).shutdown > 30_000
    assert own.(type: :supervisor).shutdown == :infinity
    assert own.(restart: :transient).restart == :transient
  end

  test "a child may be a map or a function, and :brutal_kill skips terminate/2", %{name: name} do
    key = {client(:cp), name}
    test = self()
    spec = &Supervisor.child_spec({Reporter, [test: test] ++ &1}, shutdown: :brutal_kill)

    recipes = [
      {Singleton, name: key, child: spec.([])},
      {Singleton, name: key, child: &spec.(name: &1)},
      {Shards, name: key, count: 1, child: spec.([])}
    ]

    for {module, options} = recipe <- recipes do
      start_supervised!(recipe, id: :recipe)
      assert_receive {:started, pid, _, _}, 30_000
      if module == Shards, do: {:ok, ^pid} = Shards.whereis(key, 0, 30_000)
      stop_supervised!(:recipe)
      await_end(pid)
      refute_received {:terminating, _, _, _}

      invalid = Keyword.put(options, :child, {Reporter, :argument})
      assert_raise ArgumentError, ~r/pass a function/, fn -> module.start_link(invalid) end
    end
  end
end
