defmodule QueueTest do
  use Case, async: true
  alias Quorate.{Owner, Semaphore, Singleton}

  setup %{name: name} do
    holder = {client(:cp), name}
    :yes = Quorate.register_name(holder, self())
    {:ok, holder: holder}
  end

  defp relayed(name, options) do
    relay = Relay.start(Cluster.port(1))
    {{client(:cp, [endpoints: [relay.url]] ++ options), name}, relay}
  end

  # Returns once the singleton has repeated its request, and so has a place.
  defp enqueue(name, options \\ [ttl: 600_000]) do
    {key, relay} = relayed(name, options)
    start_supervised!({Singleton, name: key, child: {Reporter, test: self(), shard: key}})
    until(fn -> length(Relay.epochs(relay, "PUT")) >= 2 end)
    {key, relay}
  end

  test "singletons are served in order, without a watch", %{name: name, holder: holder} do
    candidates = for _ <- 1..4, do: enqueue(name)
    Quorate.unregister_name(holder)

    for {key, relay} <- candidates do
      assert_receive {:started, pid, started, _}, 30_000
      assert started == key
      assert Quorate.whereis_name(holder) == pid
      assert Quorate.token(key) == Quorate.lookup(holder).token
      assert Relay.epochs(relay, "GET /v1/cp/watch") == []
      refute_received {:started, _, _, _}
      stop_supervised!({Singleton, key})
    end
  end

  test "a singleton that has stopped blocks no successor", %{name: name, holder: holder} do
    [{stopped, _}, {next, _}] = for _ <- 1..2, do: enqueue(name)
    stop_supervised!({Singleton, stopped})
    Quorate.unregister_name(holder)
    assert_receive {:started, _, ^next, _}, 30_000
  end

  test "a place outlasts its TTL, and is renewed as a name", %{name: name, holder: holder} do
    {key, relay} = enqueue(name, ttl: 3_000)
    keep_alives = fn -> length(Relay.epochs(relay, "POST /v1/cp/leases/keepalive")) end
    until(fn -> keep_alives.() > 5 end)
    Quorate.unregister_name(holder)
    assert_receive {:started, pid, ^key, _}, 30_000

    before = keep_alives.()
    until(fn -> keep_alives.() > before + 1 end)
    assert Quorate.whereis_name(holder) == pid
  end

  test "a singleton whose place is revoked queues again", %{name: name, holder: holder} do
    {{client, _} = key, _relay} = enqueue(name)
    Cluster.quorate(["lease", "revoke", Quorate.Renewer.find(client, {:place, name}).lease])
    Quorate.unregister_name(holder)
    assert_receive {:started, _, ^key, _}, 30_000
  end

  test "a stand-in is nobody, but is not taken over", %{name: name, holder: {client, _}} do
    key = {client, name <> "/other"}
    {:ok, _} = Quorate.put(key, Owner.stand_in(self()), %{})
    assert Quorate.owner(key) == nil
    assert Quorate.register_name(key, self()) == :no
    assert Owner.parse("web/starting") == "web/starting"
  end

  test "a semaphore with a limit of 1 takes its turn", %{name: name, holder: holder} do
    {key, relay} = relayed(name, ttl: 600_000)
    task = Task.async(fn -> Semaphore.run(key, 1, &{&1.token, Quorate.lookup(key).token}) end)
    until(fn -> length(Relay.epochs(relay, "PUT /v1/cp/semaphores")) >= 2 end)
    {later, _relay} = enqueue(name)

    Quorate.unregister_name(holder)
    assert {:ok, {token, token}} = Task.await(task, 30_000)
    assert_receive {:started, _, ^later, _}, 30_000
  end

  test "a waiter that loses its permission is not granted the name later" do
    port = Cluster.free_port()
    Server.start(port)

    token = fn arguments ->
      hd(Regex.run(~r/quorate_[0-9a-f]{64}/, Server.quorate(port, ["credential" | arguments])))
    end

    admin_file = Path.join(Server.directory(), "admin")
    File.write!(admin_file, token.(~w(create admin --admin)))
    as_admin = ["--credential-file", admin_file]
    options = [endpoints: [Server.url(port)], ttl: 600_000, timeout: 10_000]
    admin = client(:cp, [credential_file: admin_file] ++ options)
    clerk = client(:cp, [credential: token.(~w(create clerk --write job) ++ as_admin)] ++ options)
    for name <- ~w(job job2), do: :yes = Quorate.register_name({admin, name}, self())

    Process.flag(:trap_exit, true)
    {:ok, singleton} = Singleton.start_link(name: {clerk, "job"}, child: Holder)
    permit = Task.async(fn -> catch_exit(Semaphore.run({clerk, "job2"}, 1, & &1)) end)
    {config, _name} = Quorate.Key.split({admin, nil})

    waiters = fn name ->
      {:ok, 200, body} = Quorate.Client.call(config, "GET", "/names/#{name}/description?")
      body["waiters"]
    end

    for name <- ~w(job job2), do: until(fn -> waiters.(name) != [] end)
    Server.quorate(port, ~w(credential update clerk --read job) ++ as_admin)
    assert_receive {:EXIT, ^singleton, {:quorate, :refused, _}}, 30_000
    assert {:quorate, :refused, _} = Task.await(permit, 30_000)

    for name <- ~w(job job2) do
      until(fn -> waiters.(name) == [] end)
      Quorate.unregister_name({admin, name})
      assert Quorate.lookup({admin, name}) == nil
    end

    Enum.each([clerk, admin], &stop_supervised!/1)
  end

  test "without a place, a singleton watches the name", %{name: name, holder: holder} do
    {key, relay} = relayed(name, [])
    Relay.deny_places(relay)
    start_supervised!({Singleton, name: key, child: {Reporter, test: self(), shard: key}})

    until(fn -> Relay.epochs(relay, "GET /v1/cp/watch") != [] end)
    Quorate.unregister_name(holder)
    assert_receive {:started, _, ^key, _}, 30_000
  end
end
