defmodule WatchesTest do
  use Case, async: true

  # Starts a server that accepts only a few streams, and returns a client for it.
  defp client_with_streams(count) do
    port = Cluster.free_port()
    Server.start(port, "--max-streams #{count}")
    client(:cp, endpoints: [Server.url(port)])
  end

  # Starts a user who follows the presence recipe, and reports when the room is full.
  defp start_user(room, size) do
    test = self()

    spawn_link(fn ->
      Quorate.watch(:members, room)
      Quorate.join(room)

      receive do
        {:quorate, :members, ^room, members} when length(members) == size -> send(test, :full)
      end

      Process.sleep(:infinity)
    end)
  end

  test "the users of a room share one stream, so their node can still take a lock" do
    client = client_with_streams(4)
    for room <- 1..3, _user <- 1..10, do: start_user({client, "room-#{room}"}, 10)
    for _user <- 1..30, do: assert_receive(:full, 30_000)

    locked = Quorate.Semaphore.run({client, "job"}, 1, fn _ -> :done end, timeout: 30_000)
    assert locked == {:ok, :done}
  end

  test "a watch beyond the limit logs why, and gets the stream of a watch that ends", %{
    name: name
  } do
    client = client_with_streams(1)
    {:ok, first} = Quorate.watch(:members, {client, "first"})
    assert_receive {:quorate, :members, {_, "first"}, []}, 30_000

    Logs.forward(inspect(name))
    Quorate.watch(:members, {client, name})
    assert_receive {:log, warning}, 30_000
    assert warning =~ "is waiting for a server"
    assert warning =~ "limit of open streams"

    GenServer.stop(first)
    assert_receive {:quorate, :members, {_, ^name}, []}, 30_000
    assert_receive {:log, recovery}, 30_000
    assert recovery =~ "has a server again"
  end

  test "a watch of changes sends only the entries that have changed", %{name: name} do
    {client, _} = group = {client(:cp), name}
    for member <- ~w(a b), do: Quorate.join(group, member: member)
    key = {client, [group: name]}
    {:ok, paused} = Quorate.watch(:changes, key, active: :once)
    assert_receive {:quorate, :changes, ^key, all}, 30_000
    assert [:reset, {:put, %{member: "a"}}, {:put, %{member: "b"}}] = all

    {:ok, active} = Quorate.watch(:changes, key)
    assert_receive {:quorate, :changes, ^key, ^all}, 30_000

    for number <- 1..2 do
      Quorate.join(group, member: "c", meta: %{n: number})
      assert_receive {:quorate, :changes, ^key, changes}, 30_000
      assert [{:put, %{member: "c", meta: %{"n" => ^number}}}] = changes
    end

    Quorate.leave(group, "a")
    assert_receive {:quorate, :changes, ^key, [{:delete, %{member: "a"}}]}, 30_000
    GenServer.stop(active)

    # The paused watch gets one change for each entry.
    Quorate.watch_next(paused)
    assert_receive {:quorate, :changes, ^key, changes}, 30_000
    assert [{:delete, %{member: "a"}}, {:put, %{meta: %{"n" => 2}}}] = Enum.sort(changes)
  end

  test "a watch whose URL is too long fails" do
    Process.flag(:trap_exit, true)
    prefix = String.duplicate("x", 100_000)
    {:ok, watch} = Quorate.watch(:entries, {client(:cp), [name_prefix: prefix]})
    assert_receive {:EXIT, ^watch, reason}, 30_000
    assert inspect(reason) =~ "fewer or shorter names"
  end

  test "a watcher that pauses or exits affects no other watcher of its group", %{name: name} do
    group = {client(:cp), name}
    {:ok, first} = Quorate.watch(:members, group, active: :once)
    assert_receive {:quorate, :members, _, []}, 30_000
    Quorate.watch(:members, group)
    assert_receive {:quorate, :members, _, []}, 30_000

    Quorate.join(group, member: "a")
    assert_receive {:quorate, :members, _, [_]}, 30_000
    GenServer.stop(first)
    Quorate.join(group, member: "b")
    assert_receive {:quorate, :members, _, [_, _]}, 30_000
    refute_received _
  end

  test "a watch that starts while the last one ends still gets its list", %{name: name} do
    group = {client(:cp), name}
    {:ok, last} = Quorate.watch(:members, group)
    assert_receive {:quorate, :members, _, []}, 30_000

    # The feed learns that its last watcher has exited before it learns of the new one.
    feed = :sys.get_state(last).feed
    :sys.suspend(feed)
    GenServer.stop(last)
    until(fn -> Process.info(feed, :monitors) == {:monitors, []} end)
    Quorate.watch(:members, group)
    :sys.resume(feed)

    assert_receive {:quorate, :members, _, []}, 30_000
    refute Process.alive?(feed)
  end

  test "a new watch does not inherit the stream of a silent server", %{name: name} do
    [silent, _] = wires = for server <- 1..2, do: Wire.start_link(Cluster.port(server))
    group = {client(:cp, endpoints: Enum.map(wires, &elem(&1, 0))), name}
    Quorate.watch(:members, group, active: :once)
    assert_receive {:quorate, :members, _, []}, 30_000

    Wire.cut(silent)
    Quorate.join(group, member: "a")
    Quorate.watch(:members, group)
    assert_receive {:quorate, :members, _, first_list}, 30_000
    assert first_list == [{"a", %{}}]
  end

  test "a watch outlasts its client, and can start without it", %{name: name} do
    {client, _} = group = {client(:cp), name}
    Quorate.watch(:members, group)
    assert_receive {:quorate, :members, _, []}, 30_000

    stop_supervised!(client)
    Quorate.watch(:members, group)
    assert_receive {:quorate, :members, _, []}, 30_000
    Cluster.quorate(["join", name, "a"])
    for _watch <- 1..2, do: assert_receive({:quorate, :members, _, [{"a", _}]}, 30_000)
  end
end
