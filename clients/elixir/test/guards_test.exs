defmodule GuardsTest do
  use Case, async: true

  setup %{name: name} do
    client = client(:cp)
    lock = {client, name}
    :yes = Quorate.register_name(lock, self())
    guards = [{lock, token: Quorate.token(lock)}]
    {:ok, client: client, lock: lock, guards: guards, data: {client, {:progress, name}}}
  end

  test "a deposed leader's writes are rejected", %{lock: lock, data: data} = context do
    %{client: client, guards: guards} = context
    assert {:ok, %{meta: %{"step" => 1}}} = Quorate.put(data, "a", %{step: 1}, guards: guards)

    Quorate.unregister_name(lock)
    assert Quorate.put(data, "a", %{}, guards: guards) == {:error, {:guard_failed, lock, nil}}

    {:ok, _successor} = Holder.start(lock)
    failed = {:error, {:guard_failed, lock, Quorate.lookup(lock)}}
    assert Quorate.put(data, "a", %{}, guards: guards) == failed

    for command <- [{:delete, data}, {:join, data, "a", %{}}, {:leave, data, "a"}],
        do: assert(Quorate.transact({client, [command]}, guards: guards) == failed)

    assert Quorate.lookup(data).meta == %{"step" => 1}
    assert Quorate.members(data) == []
  end

  test "a write's own condition is still a conflict", %{guards: guards, data: data} do
    {:ok, _} = Quorate.put(data, "a", %{}, guards: guards, if_match: :absent)
    assert Quorate.put(data, "a", %{}, guards: guards, if_match: :absent) == {:error, :conflict}
  end

  test "a guard may ask for a revision, or a free name", %{data: {_, name} = data} do
    {:ok, first} = Quorate.put(data, "a", %{}, guards: [{name, :absent}])
    {:ok, second} = Quorate.put(data, "a", %{n: 1}, guards: [{name, revision: first.revision}])

    for guard <- [{name, :absent}, {data, :absent}, {name, revision: first.revision}] do
      failed = {:guard_failed, elem(guard, 0), second}
      assert Quorate.put(data, "a", %{}, guards: [guard]) == {:error, failed}
    end
  end

  test "a transaction is all or nothing, even without guards", %{data: data} = context do
    %{client: client, lock: lock} = context
    writes = [{:put, data, "a", %{n: 1}}, {:join, data, "a", %{}}]
    taken = Quorate.transact({client, writes ++ [{:put, lock, "b", %{}}]})
    assert taken == {:error, {:rejected, 2, "name_taken"}}
    assert Quorate.lookup(data) == nil and Quorate.members(data) == []

    assert {:ok, [%{meta: %{"n" => 1}}, %{member: "a"}]} = Quorate.transact({client, writes})
    deletions = [{:delete, data}, {:leave, data, "a"}]
    assert Quorate.transact({client, deletions}) == {:ok, [true, true]}
    assert Quorate.lookup(data) == nil and Quorate.members(data) == []
  end

  test "a guarded write whose response is lost is unknown", %{name: name, data: {_, data}} do
    writes = [
      &Quorate.put({&1, data}, "a", %{}, guards: [{data, :absent}]),
      &Quorate.transact({&1, [{:join, name, "a", %{}}]})
    ]

    for write <- writes do
      {url, _} = Wire.start_link(Cluster.port(1), lose_response_to: ["PUT", "POST"])
      client = client(:cp, endpoints: [url, Cluster.url(2)], timeout: 10_000)
      assert {:quorate, :unknown, _} = catch_exit(write.(client))
    end
  end

  test "ap rejects guards, and says why", %{name: name} do
    client = client(:ap)
    put = fn -> Quorate.put({client, name}, "a", %{}, guards: [{name, :absent}]) end

    for write <- [put, fn -> Quorate.transact({client, [{:put, name, "a", %{}}]}) end] do
      assert {:quorate, :refused, why} = catch_exit(write.())
      assert why =~ "only valid in cp"
    end

    assert Quorate.lookup({client, name}) == nil
  end

  test "a malformed guard or command raises", %{client: client, name: name, data: data} do
    for guard <- [name, {name, token: nil}, {{client(:cp), name}, :absent}],
        do: assert_raise(ArgumentError, fn -> Quorate.put(data, "a", %{}, guards: [guard]) end)

    assert_raise ArgumentError, ~r/a command/, fn -> Quorate.transact({client, [name]}) end
    assert Quorate.lookup(data) == nil
  end

  test "the history and a watch tell why a name has ended", %{client: client, lock: lock} do
    {_, name} = lock
    token = Quorate.token(lock)
    {:ok, _} = Quorate.watch(:changes, {client, name: name})
    assert_receive {:quorate, :changes, _, [:reset, {:put, _}]}, 30_000
    Quorate.unregister_name(lock)
    assert_receive {:quorate, :changes, _, [{:delete, %{cause: :release}}]}, 30_000

    {:ok, _} = Holder.start(lock)
    assert_receive {:quorate, :changes, _, [{:put, entry}]}, 30_000
    assert %{past: [%{token: ^token}], current: ^entry} = Quorate.history(lock)
    {:ok, [true]} = Quorate.transact({client, [{:delete, name}]})
    assert_receive {:quorate, :changes, _, [{:delete, %{cause: :intervention}}]}, 30_000

    assert %{past: [first, second], current: nil} = Quorate.history(lock)
    assert %{cause: :release, reason: "lease_revoked", credential: nil} = first
    assert %{cause: :intervention, reason: "unregistered"} = second
    assert second.owner == entry.owner
    assert DateTime.compare(first.since, first.until) != :gt
  end
end
