defmodule YieldTest do
  use Case, async: true
  alias Quorate.{Client, Entry, Semaphore, Shards, Singleton}

  # No lease expires by itself, so the tests send the keep-alives that they need.
  @long [ttl: 600_000, timeout: 30_000]

  defp call({client, _name}, method, path, body \\ nil) do
    {config, _name} = Quorate.Key.split({client, nil})
    server = hd(Quorate.Servers.list(config))
    body = if body, do: Quorate.JSON.encode(body), else: ""
    {:ok, status, _, text} = Quorate.HTTP.request(config, server, method, path, body, 30_000)
    {status, elem(Quorate.JSON.decode(text), 1)}
  end

  defp yield({client, name} = key, query \\ "") do
    assert {202, _} = call(key, "POST", "/names/#{Entry.encode(name)}/yield?#{query}")
    send(client, :renew)
  end

  defp checkpoint({client, name}, guard),
    do: Quorate.put({client, name <> "/checkpoint"}, "worker", %{}, guards: [guard])

  defp causes(key), do: for(grant <- Quorate.history(key).past, do: grant.cause)

  # Moves the last renewal of a client's entries into the past, as an outage would.
  defp age(client, time) do
    :sys.replace_state(client, fn state ->
      update_in(state.bindings.entries, fn entries ->
        Map.new(entries, fn {key, %{renewed: {monotonic, wall}} = entry} ->
          if entry.guard, do: Quorate.Guard.renew(entry.guard, {monotonic - time, wall})
          {key, %{entry | renewed: {monotonic - time, wall}}}
        end)
      end)
    end)
  end

  test "a named process is asked to stop, and keeps its name until it has", %{name: name} do
    key = {client(:cp, @long), name}
    reason = {:shutdown, {:quorate, :yielded, name}}
    {:ok, pid} = Holder.start(key)
    Process.monitor(pid)
    yield(key)
    assert_receive {:DOWN, _, _, ^pid, ^reason}, 30_000

    {:ok, pid} = Holder.start(key, true)
    yield(key)

    assert [{:EXIT, _, ^reason}] =
             until(fn -> with [] <- GenServer.call(pid, :messages), do: nil end)

    assert {:ok, _} = checkpoint(key, Quorate.guard(key))

    Process.monitor(pid)
    age(elem(key, 0), 540_000)
    assert_receive {:DOWN, _, _, ^pid, :killed}, 30_000
    until(fn -> causes(key) == [:intervention, :intervention] end)
  end

  test "a singleton saves a checkpoint, and campaigns again at the back", %{name: name} do
    [first, second] = for _ <- 1..2, do: {client(:cp, @long), name}
    child = &{Reporter, test: self(), shard: &1, slow: true}
    start_supervised!({Singleton, name: first, child: child.(first)}, restart: :temporary)
    assert_receive {:started, pid, ^first, _}, 30_000
    start_supervised!({Singleton, name: second, child: child.(second)})

    hand_over = fn pid, key ->
      path = "/names/#{Entry.encode(name)}/description"
      until(fn -> match?({200, %{"waiters" => [_]}}, call(key, "GET", path)) end)
      yield(key)
      assert_receive {:terminating, ^pid, _, {:shutdown, {:quorate, :yielded, ^name}}}, 30_000
      assert {:ok, _} = checkpoint(key, Quorate.guard(key))
      refute_received {:started, _, _, _}

      send(pid, :finish)
      assert_receive {:started, successor, next, _}, 30_000
      assert next != key
      successor
    end

    last = pid |> hand_over.(first) |> hand_over.(second)
    stop_supervised!({Singleton, second})
    Process.exit(last, :kill)
  end

  test "a restart does not take a yielded name over", %{name: name} do
    relay = Relay.start(Cluster.port(1))
    key = {client(:cp, [endpoints: [relay.url]] ++ @long), name}
    {:ok, pid} = Holder.start(key)
    Relay.hold_next(relay, "DELETE", :never)
    yield(key)
    assert_receive {:held, release}, 30_000
    refute Process.alive?(pid)

    {:ok, _} = Holder.start(key)
    assert [%{cause: :intervention, reason: "lease_revoked"}] = Quorate.history(key).past
    Process.exit(release, :kill)
  end

  test "a shard saves a checkpoint, and is claimed again without a failure", %{name: name} do
    {client, _} = pool = {client(:cp, @long), name}
    child = {Reporter, test: self(), slow: true}
    worker = start_supervised!({Shards, name: pool, count: 1, child: child})
    assert_receive {:started, pid, 0, token}, 30_000
    {:ok, ^pid} = Shards.whereis(pool, 0, 30_000)

    yield({client, name <> "/shards/0"})
    assert_receive {:terminating, ^pid, 0, {:shutdown, {:quorate, :yielded, _}}}, 30_000
    assert {:ok, _} = checkpoint(pool, Shards.guard(pool, 0, token))
    send(pid, :finish)

    assert_receive {:started, next, 0, later}, 30_000
    assert later > token and :sys.get_state(worker).failures.times == %{}
    Process.exit(next, :kill)
  end

  test "a permit's function may finish after a yield, or is stopped", %{name: name} do
    key = {client(:cp, @long), name}

    for limit <- [1, 2] do
      finish = fn permit ->
        Process.flag(:trap_exit, true)
        yield(key, "token=#{permit.token}")
        assert_receive {:EXIT, _, {:shutdown, {:quorate, :yielded, ^name}}}, 30_000
        if limit == 1, do: assert({:ok, _} = checkpoint(key, Semaphore.guard(permit)))
        Semaphore.held?(permit)
      end

      assert Semaphore.run(key, limit, finish, shutdown: 60_000) == {:ok, true}
      hang = &(yield(key, "token=#{&1.token}") && Process.sleep(:infinity))
      assert Semaphore.run(key, limit, hang, timeout: 0) == {:error, {:lost, :yielded}}
    end
  end

  test "the history tells a missed deadline from a late release", %{name: name} do
    relay = Relay.start(Cluster.port(1))
    {client, _} = key = {client(:cp, [endpoints: [relay.url]] ++ @long), name}

    # The retry of a release that began in time has the same cause.
    {:ok, pid} = Holder.start(key)
    Relay.hold_next(relay, "DELETE", "")
    GenServer.stop(pid)
    until(fn -> causes(key) == [:release] end)

    {:ok, _} = Holder.start(key)
    Relay.hold_next(relay, "DELETE", "")
    age(client, 480_000)
    until(fn -> causes(key) == [:release, :expiry] end)

    # The process is restarted before the cleanup has reached a server.
    {:ok, _} = Holder.start(key)
    Relay.hold_next(relay, "DELETE", :never)
    age(client, 480_000)
    assert_receive {:held, release}, 30_000
    {:ok, _} = Holder.start(key)
    assert causes(key) == [:release, :expiry, :expiry]
    Process.exit(release, :kill)
  end

  test "a lingering name is shown as such, and its owner is no process", %{name: name} do
    {client, _} = key = {client(:cp, @long), name}
    {config, _} = Quorate.Key.split(key)

    {201, %{"lease" => lease}} =
      call(key, "POST", "/leases", %{ttl_ms: 600_000, linger_ms: 600_000})

    owner = Quorate.Owner.text(self())

    {:ok, 201, _} =
      Client.call(config, "PUT", Entry.path({:name, name}) <> "?", %{owner: owner, lease: lease})

    Quorate.watch(:owner, key)
    assert_receive {:quorate, :owner, _, pid} when pid == self(), 30_000
    assert %{lingering: false} = Quorate.lookup(key)

    {200, _} = call(key, "DELETE", "/leases/#{lease}")
    assert_receive {:quorate, :owner, _, ^owner}, 30_000
    assert Quorate.whereis_name(key) == :undefined
    assert Quorate.register_name(key, self()) == :no
    assert %{lingering: true} = entry = Quorate.lookup(key)
    assert %{current: nil, lingering: ^entry} = Quorate.history(key)
    Quorate.watch(:entries, {client, name: name})
    assert_receive {:quorate, :entries, _, [^entry]}, 30_000
  end
end
