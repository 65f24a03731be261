defmodule ReadsTest do
  use Case, async: true

  @row "mhx\tg\ta\t1\t\t\t1\t1000\t{}\ta later column\n"
  @head "HTTP/1.0 200 OK\r\ncontent-type: text/tab-separated-values; charset=utf-8\r\n\r\n"
  @large %{"text" => String.duplicate("x", 20_000)}

  # Returns the URL of a server that reports each list request, and sends these parts with pauses.
  defp list_server(parts, pause \\ 0) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, active: false, ip: {127, 0, 0, 1}])
    {:ok, port} = :inet.port(listener)
    test = self()
    spawn_link(fn -> serve(listener, parts, pause, test) end)
    Server.url(port)
  end

  defp serve(listener, parts, pause, test) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      with {:ok, "GET /v1/cp/groups/g/" <> _} <- :gen_tcp.recv(socket, 0), do: send(test, :listed)
      for part <- parts, do: {:gen_tcp.send(socket, part), Process.sleep(pause)}
      :gen_tcp.close(socket)
      serve(listener, parts, pause, test)
    end
  end

  defp members(urls, timeout \\ 10_000),
    do: Quorate.members({client(:cp, endpoints: urls, timeout: timeout), "g"})

  defp put_large(name, meta) do
    config = %{mode: :cp, credential: nil, cluster_id: nil, pool: nil}
    server = Quorate.Servers.endpoint(Cluster.url(1), "http")
    path = "/names/" <> Quorate.Entry.encode(name)
    body = Quorate.JSON.encode(%{owner: "a", meta: meta})
    headers = ["quorate-large-meta: true"]
    {:ok, status, _, _} = Quorate.HTTP.request(config, server, "PUT", path, body, 10_000, headers)
    assert status in [200, 201]
  end

  test "a list that is cut off is read again, and never returned" do
    cut = list_server([@head, @row])
    assert members([cut, list_server([@head, @row, @row, "\n"])]) == [{"a", %{}}, {"a", %{}}]
    assert {:quorate, :unavailable, _} = catch_exit(members([cut], 200))
  end

  test "a page of an old server counts only if it is the last" do
    page = &list_server([~s(HTTP/1.0 200 OK\r\n\r\n{"members":[],"next":#{&1}})])
    assert members([page.("null")]) == []
    assert {:quorate, :refused, why} = catch_exit(members([page.(~s("a"))]))
    assert why =~ "upgrade the servers"
  end

  test "a list may outlast the timeout only while it arrives" do
    slow = list_server([@head | List.duplicate(String.duplicate(@row, 2_000), 50)] ++ ["\n"], 50)
    assert length(members([slow, list_server([@head, "\n"])], 2_000)) == 100_000
    assert_received :listed
    refute_received :listed

    assert {:quorate, :unavailable, _} = catch_exit(members([list_server([@head], 60_000)], 200))
  end

  test "rows have the same entries as JSON, and a transaction is one message", %{name: name} do
    client = client(:cp)
    filters = {client, name: name, group: name}
    Quorate.watch(:entries, filters)
    assert_receive {:quorate, :entries, _, []}, 10_000

    meta = %{"a" => "\t\n\u2028"}
    joins = for at <- 100..199, do: {:join, name, " \u2028#{at} ", meta}
    {:ok, [entry | members]} = Quorate.transact({client, [{:put, name, "a", %{}} | joins]})
    assert_receive {:quorate, :entries, _, entries}, 10_000
    assert entries == members ++ [entry]

    Quorate.watch(:changes, filters)
    assert_receive {:quorate, :changes, _, [:reset | puts]}, 10_000
    assert puts == Enum.map(entries, &{:put, &1})
    assert Quorate.members({client, name}) == Enum.map(members, &{&1.member, meta})
    assert [{_, :omitted} | _] = Quorate.members({client, name}, meta: false)
  end

  test "a copy fetches a large value of the same revision, and retries", %{name: name} do
    put_large(name, @large)
    relay = Relay.start(Cluster.port(1))
    client = client(:cp, endpoints: [relay.url])
    copy = start_supervised!({Quorate.Config, name: {client, name}})
    assert Quorate.Config.current(copy, 10_000) == @large

    Relay.hold_next(relay, "GET /v1/cp/names", ~s(HTTP/1.0 400 -\r\n\r\n{"code":"failed"}))
    newer = Map.put(@large, "n", 1)
    put_large(name, newer)
    assert Quorate.Config.await_change(copy, @large, 10_000) == {:ok, newer}
    until(fn -> Quorate.Config.current?(copy) end)

    Quorate.watch(:entries, {client, name: name})
    Relay.hold_next(relay, "GET /v1/cp/names", ~s(HTTP/1.0 200 -\r\n\r\n{"revision":"0"}))
    assert_receive {:quorate, :entries, _, [%{meta: ^newer}]}, 10_000
    put_large(name, @large)
    assert_receive {:quorate, :entries, _, [%{meta: :omitted}]}, 10_000
    until(fn -> not Quorate.Config.current?(copy) end)
    assert Quorate.Config.current(copy) == newer
  end

  test "a watch says when it is not current", %{name: name} do
    {url, _} = wire = Wire.start_link(Cluster.port(1))
    {:ok, watch} = Quorate.watch(:members, {client(:cp, endpoints: [url]), name})
    until(fn -> Quorate.watch_current?(watch) end)
    Wire.cut(wire)
    until(fn -> not Quorate.watch_current?(watch) end)
    Wire.heal(wire)
    until(fn -> Quorate.watch_current?(watch) end)
  end

  test "a holder's late write does not replace its later one", %{name: name} do
    relay = Relay.start(Cluster.port(1))
    client = client(:cp, endpoints: [relay.url], ttl: 600_000, timeout: 10_000)
    :yes = Quorate.register_name({client, name}, self())
    options = [guards: [{name, token: Quorate.token({client, name})}]]
    data = {client, name <> "/progress"}
    put = fn -> Quorate.put(data, "a", %{}, options) end
    transact = fn -> Quorate.transact({client, [{:put, data, "a", %{}}]}, options) end

    for {prefix, write} <- [{"PUT", put}, {"POST /v1/cp/batch", transact}] do
      Relay.hold_next(relay, prefix, "")
      assert {:quorate, :unknown, _} = catch_exit(write.())
      {:ok, _} = put.()
      assert Relay.deliver(relay) == "epoch_stale"
    end

    # A caller that is killed abandons its write too.
    Relay.hold_next(relay, "PUT", :never)
    caller = spawn(put)
    assert_receive {:held, _}, 10_000
    Process.exit(caller, :kill)
    until(fn -> put.() && List.last(Relay.epochs(relay, "PUT")) == 3 end)
    assert Relay.deliver(relay) == "epoch_stale"
  end

  test "a lock and a shard have guards" do
    client = client(:cp)
    name = "guards-#{System.unique_integer([:positive])}"
    write = &Quorate.put({client, name <> "/progress"}, "a", %{}, guards: [&1])

    {:ok, {guard, {:ok, _}}} =
      Quorate.Semaphore.run({client, name}, 1, fn permit ->
        {Quorate.Semaphore.guard(permit), write.(Quorate.Semaphore.guard(permit))}
      end)

    assert {:error, {:guard_failed, _, _}} = write.(guard)

    test = self()
    child = fn index, token -> {Agent, fn -> send(test, {:shard, index, token}) end} end
    start_supervised!({Quorate.Shards, name: {client, name}, count: 1, child: child})
    assert_receive {:shard, index, token}, 30_000
    assert {:ok, _} = write.(Quorate.Shards.guard({client, name}, index, token))
  end
end
