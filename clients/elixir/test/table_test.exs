defmodule TableTest do
  use Case, async: true
  alias Quorate.Table

  # Starts a client that counts its reads, and waits until its table works.
  defp reader(mode, options \\ []) do
    reads = :counters.new(1, [])

    count = fn request ->
      if request =~ ~r{^GET /v1/../(names|groups)}, do: :counters.add(reads, 1, 1)
    end

    {url, _} = wire = Wire.start_link(Cluster.port(1), before_request: count)
    local = if mode == :cp, do: [local_reads: true], else: []
    defaults = [endpoints: [url], ttl: 600_000, timeout: 30_000] ++ local
    client = client(mode, Keyword.merge(defaults, options))
    {config, _name} = Quorate.Key.split({client, nil})

    Quorate.owner({client, "#{List.first(List.wrap(options[:local_reads]))}nobody"})
    until(fn -> :sys.get_state(config.table.store).source end)
    %{client: client, config: config, reads: reads, wire: wire}
  end

  defp writer(mode), do: client(mode, endpoints: [Cluster.url(1)], ttl: 600_000, timeout: 30_000)

  # Returns the result of a read, and whether it was `:local` or `:asked` a server.
  defp observe(reader, read) do
    before = :counters.get(reader.reads, 1)
    result = read.()
    {if(:counters.get(reader.reads, 1) == before, do: :local, else: :asked), result}
  end

  defp await_local(reader, read, value),
    do: until(fn -> observe(reader, read) == {:local, value} end)

  # Keeps all events from the table, which nevertheless stays current.
  defp freeze(%{config: config}) do
    :erlang.suspend_process(:sys.get_state(config.table.store).follower)
    :sys.get_state(config.table.store)
    :atomics.put(config.table.current_until, 1, Quorate.Clock.monotonic() + 600_000)
  end

  for mode <- [:cp, :ap] do
    @mode mode

    test "#{mode}: hits need no request and no process, and follow the registry", %{name: name} do
      %{client: client, config: config} = reader = reader(@mode)
      [key, other] = [{client, {:cart, name}}, {writer(@mode), {:cart, name}}]
      whereis = fn -> Quorate.whereis_name(key) end
      members = fn -> Quorate.members(key) end

      for _ <- 1..2 do
        assert observe(reader, whereis) == {:asked, :undefined}
        assert observe(reader, members) == {:asked, []}
      end

      :yes = Quorate.register_name(other, self())
      :ok = Quorate.join(other, meta: %{n: 1})
      await_local(reader, whereis, self())
      await_local(reader, members, [{self(), %{"n" => 1}}])
      await_local(reader, fn -> Quorate.members(key, meta: false) end, [{self(), :omitted}])
      assert {:asked, %{}} = observe(reader, fn -> Quorate.lookup(key) end)
      assert Quorate.fetch_token(key) == :error

      :ok = Quorate.join(other, meta: %{n: 2})
      await_local(reader, members, [{self(), %{"n" => 2}}])
      Quorate.unregister_name(other)
      {:ok, pid} = Holder.start(other)
      await_local(reader, whereis, pid)

      freeze(reader)
      processes = [client, config.limiter, config.pool, config.table.store]
      Enum.each(processes, &:sys.suspend/1)
      assert GenServer.call({:via, Quorate, key}, :where) == node()
      assert Quorate.publish(key, :hello) == 1
      Enum.each(processes, &:sys.resume/1)
      stop_supervised!(client)
    end

    test "#{mode}: own writes, dead pids and failed registrations need no event", %{name: name} do
      %{client: client} = reader = reader(@mode)
      [key, other] = [{client, name}, {writer(@mode), name}]
      owner = fn -> Quorate.owner(key) end
      members = fn -> Quorate.members(key) end
      freeze(reader)

      for {write, read, value} <- [
            {fn -> Quorate.put(key, "a", %{}) end, owner, "a"},
            {fn -> Quorate.put(key, "b", %{}, if_match: Quorate.lookup(key).revision) end, owner,
             "b"},
            {fn -> Quorate.join(key, member: "a") end, members, [{"a", %{}}]},
            {fn -> Quorate.join(key, member: "b") end, members, [{"a", %{}}, {"b", %{}}]},
            {fn -> Quorate.leave(key, "a") end, members, [{"b", %{}}]}
          ] do
        write.()
        assert observe(reader, read) == {:asked, value}
        assert observe(reader, read) == {:local, value}
      end

      Cluster.quorate(["unregister", name, "--endpoints", Cluster.url(1)], @mode)
      {:ok, pid} = Holder.start(other)
      :ok = GenServer.call(pid, {:join, other})
      assert observe(reader, owner) == {:local, "b"}
      assert Quorate.register_name(key, self()) == :no
      assert observe(reader, owner) == {:asked, pid}
      Quorate.leave(key, "b")
      await_local(reader, members, [{pid, %{}}])

      GenServer.stop(pid)
      assert observe(reader, owner) == {:asked, nil}
      assert observe(reader, members) == {:asked, []}
      until(fn -> Quorate.register_name(key, self()) == :yes end)
      await_local(reader, owner, self())
      Quorate.unregister_name(key)
      assert Quorate.whereis_name(key) == :undefined
      stop_supervised!(client)
    end
  end

  test "cp: reads are linearizable by default, and transactions are own writes", %{name: name} do
    %{client: client} = reader = reader(:cp)
    plain = {writer(:cp), name}
    {:ok, _} = Quorate.put(plain, "first", %{})
    freeze(reader)

    for owner <- ["a", "b"] do
      commands = [{:delete, name}, {:put, name, owner, %{}}, {:join, name, "m", %{by: owner}}]
      {:ok, _} = Quorate.transact({client, commands})
      assert Quorate.owner({client, name}) == owner and Quorate.owner(plain) == owner
      assert Quorate.members({client, name}) == [{"m", %{"by" => owner}}]
    end

    assert :sys.get_state(elem(Quorate.Key.split(plain), 0).table.store).follower == nil
  end

  test "a response that a change has overtaken is not kept", %{name: name} do
    %{config: config} = reader(:cp)
    other = writer(:cp)
    origin = %{standing: :sure, headers: []}

    Table.fill(config, :owner, name, fn _text ->
      {:ok, _} = Quorate.put({other, name}, "new", %{})
      until(fn -> :ets.info(:sys.get_state(config.table.store).index, :size) == 0 end)
      {:ok, "old", origin}
    end)

    assert Table.get(config, :owner, name) == nil
  end

  test "ap: a row from an unsure server is not kept, and one from another server expires" do
    %{config: config} = reader = reader(:ap)
    freeze(reader)
    Table.fill(config, :owner, "a", fn _ -> {:ok, "x", %{standing: :unsure, headers: []}} end)
    origin = %{standing: :sure, headers: ["quorate-node: another"]}
    Table.fill(config, :owner, "b", fn _ -> {:ok, "x", origin} end)
    assert [{{:owner, "b"}, "x", _, _, expires}] = :ets.tab2list(config.table.rows)
    assert Quorate.Clock.time_left(expires) <= 4_000
  end

  test "a table that is not current is not used, and a new stream empties it", %{name: name} do
    %{client: client, config: config} = reader = reader(:cp)
    other = {writer(:cp), name}
    {:ok, entry} = Quorate.put(other, "a", %{})
    await_local(reader, fn -> Quorate.owner({client, name}) end, "a")

    Wire.cut(reader.wire)
    {:ok, _} = Quorate.put(other, "b", %{}, if_match: entry.revision)
    until(fn -> Table.get(config, :owner, name) == nil end)

    # The wire has dropped the event, so the stream must not continue.
    {:links, links} = Process.info(:sys.get_state(config.table.store).follower, :links)
    for socket <- links, is_port(socket), do: :gen_tcp.shutdown(socket, :read_write)
    until(fn -> :sys.get_state(config.table.store).source == nil end)
    Wire.heal(reader.wire)
    assert Quorate.owner({client, name}) == "b"
  end

  test "a dead or disconnected pid of another node asks a server", %{name: name} do
    %{client: client} = reader = reader(:cp)
    {peer, there} = Cluster.start_node(name: client, endpoints: Cluster.urls(), ttl: 600_000)
    [dying, staying] = for suffix <- ["a", "b"], do: {client, name <> suffix}
    freeze(reader)

    [first, second] =
      for key <- [dying, staying] do
        {:ok, pid} = :erpc.call(there, Holder, :start, [key])
        await_local(reader, fn -> Quorate.owner(key) end, pid)
        pid
      end

    :ok = GenServer.call(second, {:join, staying})
    await_local(reader, fn -> Quorate.members(staying) end, [{second, %{}}])
    GenServer.stop(first)
    until(fn -> Quorate.owner(dying) == nil end)

    Process.monitor(second)
    :peer.stop(peer)
    assert_receive {:DOWN, _, _, ^second, _}, 30_000

    for read <- [&Quorate.owner/1, &Quorate.members/1],
        _ <- 1..2,
        do: assert({:asked, _} = observe(reader, fn -> read.(staying) end))
  end

  test "the table keeps to its prefixes and its memory", %{name: name} do
    %{client: client, config: config} =
      reader = reader(:cp, local_reads: [name], local_memory: 16_384)

    names = for at <- 1..100, do: "#{name}#{at}"
    puts = for name <- ["other#{name}" | names], do: {:put, name, "owner", %{}}
    joins = for at <- 1..9, do: {:join, name, "#{at}", %{text: String.duplicate("#{at}", 2_000)}}
    {:ok, _} = Quorate.transact({client, puts ++ joins})

    for name <- names, do: assert(Quorate.owner({client, name}) == "owner")
    assert :ets.info(config.table.rows, :size) in 1..60
    assert :ets.info(config.table.rows, :memory) * 8 < 16_384

    for _ <- 1..2 do
      assert {:asked, _} = observe(reader, fn -> Quorate.owner({client, "other#{name}"}) end)
      assert {:asked, _} = observe(reader, fn -> Quorate.members({client, name}) end)
    end

    await_local(reader, fn -> Quorate.owner({client, hd(names)}) end, "owner")
    Cluster.quorate(["unregister", hd(names)])
    until(fn -> Quorate.owner({client, hd(names)}) == nil end)
  end
end
