defmodule SemaphoreTest do
  use Case, async: true
  alias Quorate.Semaphore

  # Starts a caller whose function ignores exit signals, and waits until it is in the queue.
  defp enqueue(key, limit, id) do
    test = self()
    before = waiters(key)

    work = fn permit ->
      Process.flag(:trap_exit, true)
      send(test, {:holds, id, self(), permit})
      receive do: (:finish -> id)
    end

    task = Task.async(fn -> Semaphore.run(key, limit, work, shutdown: 100) end)
    until(fn -> waiters(key) -- before != [] end)
    task
  end

  defp waiters({client, name}),
    do: for({member, _} <- Quorate.members({client, name <> "/waiters"}), do: member)

  test "permits are limited and granted in order, and a timeout leaves the queue", %{name: name} do
    key = {client(:cp), name}
    [first, second | _] = for id <- 1..4, do: enqueue(key, 2, id)
    assert_receive {:holds, 1, work, permit}, 30_000
    assert_receive {:holds, 2, orphan, _}, 30_000

    for timeout <- [0, 1, 100],
        do: assert(Semaphore.run(key, 2, & &1, timeout: timeout) == {:error, :timeout})

    until(fn -> length(waiters(key)) == 4 end)
    refute_received _
    assert Semaphore.held?(permit)
    send(work, :finish)
    assert Task.await(first) == {:ok, 1}
    refute Semaphore.held?(permit)
    assert_receive {:holds, id, _, next}, 30_000
    assert id == 3 and next.token > permit.token

    Task.shutdown(second, :brutal_kill)
    assert_receive {:holds, 4, _, _}, 30_000
    refute Process.alive?(orphan)
  end

  test "a limit of 1 waits for a plain lock, and has the name's fencing token", %{name: name} do
    key = {client(:cp), name}
    :yes = Quorate.register_name(key, self())
    assert Semaphore.run(key, 1, & &1, timeout: 0) == {:error, :timeout}
    task = enqueue(key, 1, :lock)
    Quorate.unregister_name(key)
    assert_receive {:holds, :lock, work, permit}, 30_000
    assert Quorate.lookup(key).token == permit.token
    assert Quorate.lookup(key).meta == %{"limit" => 1}
    send(work, :finish)
    Task.await(task)

    assert_raise RuntimeError, fn -> Semaphore.run(key, 1, fn _ -> raise "no" end, timeout: 0) end
    assert Semaphore.run(key, 1, &Semaphore.held?/1, timeout: 0) == {:ok, true}
  end

  test "a waiter watches nothing, and an old server is an error", %{name: name} do
    relay = Relay.start(Cluster.port(1))
    key = {client(:cp, endpoints: [relay.url], ttl: 3_000), name}
    holder = enqueue({client(:cp), name}, 1, :first)
    assert_receive {:holds, :first, work, _}, 30_000

    # The first request is lost, and is repeated.
    Relay.hold_next(relay, "PUT", "")
    waiter = enqueue(key, 1, :second)
    keep_alives = fn -> length(Relay.epochs(relay, "POST /v1/cp/leases/keepalive")) end
    until(fn -> keep_alives.() > 0 end)
    send(work, :finish)
    assert_receive {:holds, :second, work, permit}, 30_000

    # The keep-alives confirm both the place and the name, without a second request.
    before = keep_alives.()
    until(fn -> keep_alives.() > before + 1 end)
    assert Semaphore.held?(permit)

    assert Relay.epochs(
             relay,
             "POST /v1/cp/leases/" <> List.last(String.split(permit.member, "/"))
           ) == []

    send(work, :finish)
    assert Task.await_many([holder, waiter], 30_000) == [ok: :first, ok: :second]
    assert Relay.epochs(relay, "GET /v1/cp/watch") == []

    Relay.hold_next(relay, "PUT", ~s(HTTP/1.0 404 -\r\n\r\n{"code":"no_such_route"}))
    assert {:quorate, :refused, why} = catch_exit(Semaphore.run(key, 1, & &1))
    assert why =~ "upgrade the servers"
  end

  test "a plain lock and ap are errors", %{name: name} do
    key = {client(:cp), name}
    task = enqueue(key, 2, :first)
    assert_receive {:holds, :first, _, _}, 30_000
    {:ok, _} = Quorate.put(key, "lock", %{})
    assert {:error, {:lost, "lock holds" <> _}} = Task.await(task)
    assert {:quorate, :refused, "lock holds" <> _} = catch_exit(Semaphore.run(key, 2, & &1))
    assert_raise ArgumentError, ~r/:cp/, fn -> Semaphore.run({client(:ap), name}, 2, & &1) end
  end

  test "a waiter obeys the smallest limit among itself and those ahead", %{name: name} do
    {client, _} = key = {client(:cp), name}
    group = {client, name <> "/waiters"}
    attempt = &Semaphore.run(key, &1, fn _ -> :ran end, timeout: 0)
    Quorate.join(group, member: "first", meta: %{limit: 9})

    for {ahead, own, result} <- [
          {3, 4, :ran},
          {2, 4, :timeout},
          {4, 2, :timeout},
          {"x", 4, :timeout}
        ] do
      Quorate.join(group, member: "second", meta: %{limit: ahead})
      assert {_, ^result} = attempt.(own)
    end
  end

  test "a greater limit waits for the name of a holder with a limit of 1", %{name: name} do
    key = {client(:cp), name}
    :yes = Quorate.register_name(key, self())
    :ok = Quorate.set_meta(key, %{limit: 1})
    assert Semaphore.run(key, 2, & &1, timeout: 0) == {:error, :timeout}
  end

  test "a removed holder is stopped, and a removed waiter queues again", %{name: name} do
    key = {client(:cp), name}
    [holder, _] = for id <- 1..2, do: enqueue(key, 1, id)
    assert_receive {:holds, 1, work, permit}, 30_000
    removed = (waiters(key) -- [permit.member]) ++ [permit.member]
    for member <- removed, do: Cluster.quorate(["leave", name <> "/waiters", member])
    assert {:error, {:lost, _}} = Task.await(holder, 30_000)
    assert_receive {:holds, 2, _, next}, 30_000
    refute Process.alive?(work) or next.member in removed
  end

  test "a holder whose client hangs is stopped before its permit moves on", %{name: name} do
    hanging = client(:cp, ttl: 3_000)
    other = client(:cp)
    holder = enqueue({hanging, name}, 2, 1)
    assert_receive {:holds, 1, work, _}, 30_000
    :sys.suspend(hanging)
    enqueue({other, name}, 2, 2)
    assert Semaphore.run({other, name}, 2, fn _ -> Process.alive?(work) end) == {:ok, false}
    assert {:error, {:lost, _}} = Task.await(holder)
  end

  test "only limit + 16 waiters of a client are in the shared queue", %{name: name} do
    {client, _} = key = {client(:cp), name}
    holder = enqueue(key, 1, :first)
    assert_receive {:holds, :first, work, _}, 30_000
    tasks = for _ <- 1..20, do: Task.async(fn -> Semaphore.run(key, 1, & &1.token) end)
    local = fn -> :gb_trees.size(:sys.get_state(client).slots[name].waiting) end
    until(fn -> length(waiters(key)) == 1 + 17 and local.() == 3 end)

    doomed = Task.async(fn -> Semaphore.run(key, 1, & &1) end)
    until(fn -> local.() == 4 end)
    Task.shutdown(doomed, :brutal_kill)

    for timeout <- [0, 20],
        do: assert(Semaphore.run(key, 1, & &1, timeout: timeout) == {:error, :timeout})

    until(fn -> local.() == 3 end)
    assert length(waiters(key)) == 1 + 17
    send(work, :finish)
    for result <- Task.await_many([holder | tasks], 30_000), do: assert({:ok, _} = result)
    assert :sys.get_state(client).slots == %{}
  end

  test "local slots are granted in order", %{name: name} do
    key = {client(:cp), name}
    assert {:ok, first} = Quorate.request_slot(key, 1)
    [wait: second, wait: third, wait: fourth] = for _ <- 1..3, do: Quorate.request_slot(key, 1)
    Quorate.release_slot(second)

    for {slot, next} <- [{first, third}, {third, fourth}] do
      Quorate.release_slot(slot)
      assert_receive {:quorate, :slot, granted}, 30_000
      assert granted == next
    end
  end

  test "an invalid name is rejected" do
    client = client(:cp)

    for name <- ["", ".", ".."] do
      assert_raise ArgumentError, ~r/valid string/, fn ->
        Semaphore.run({client, name}, 2, & &1)
      end
    end
  end
end
