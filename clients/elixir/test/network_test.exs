defmodule NetworkTest do
  use Case, async: true

  # Servers without credentials reject unknown host names, but accept `*.localhost`.
  defp host(addresses) do
    host = ~c"registry-#{System.unique_integer([:positive])}.localhost"
    Enum.each(addresses, &:inet_db.add_host(&1, [host]))
    on_exit(fn -> Enum.each(addresses, &:inet_db.del_host/1) end)
    host
  end

  defp listen(ip, port, options \\ []) do
    {:ok, listener} = :gen_tcp.listen(port, [:binary, active: false, ip: ip] ++ options)
    listener
  end

  # The kernel drops packets to a port whose backlog is full.
  defp drop_packets(ip, port) do
    listen(ip, port, backlog: 0)
    until(fn -> :gen_tcp.connect(ip, port, [], 100) == {:error, :timeout} end)
  end

  defp respond_503(listener) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      :gen_tcp.recv(socket, 0)
      :gen_tcp.send(socket, "HTTP/1.1 503 No\r\n\r\n<html>")
      :gen_tcp.close(socket)
      respond_503(listener)
    end
  end

  test "requests and watches find the only working address of a host", %{name: name} do
    port = Cluster.free_port()
    [silent, frozen, failing, refusing] = bad = for last <- 1..4, do: {127, 0, 1, last}
    drop_packets(silent, port)
    listen(frozen, port, backlog: 100)
    listener = listen(failing, port)
    spawn_link(fn -> respond_503(listener) end)
    assert :gen_tcp.connect(refusing, port, []) == {:error, :econnrefused}
    # IPv6 is tried last. Without IPv6, the order is random.
    good = if Wire.has_ipv6?(), do: {0, 0, 0, 0, 0, 0, 0, 1}, else: {127, 0, 1, 5}
    Wire.start_link(Cluster.port(1), ip: good, port: port)
    endpoints = ["#{host([good | bad])}:#{port}"]

    watched = {client(:cp, endpoints: endpoints, timeout: 5_000), name}
    {:ok, _} = Quorate.watch(:owner, watched)
    key = {client(:cp, endpoints: endpoints, timeout: 5_000, ttl: 10_000), name}
    assert Quorate.owner(key) == nil
    assert_receive {:quorate, :owner, _, nil}, 10_000
    {:ok, pid} = Holder.start(key)
    assert_receive {:quorate, :owner, _, ^pid}, 10_000
  end

  test "a host is resolved again, and a holder moves to its new address", %{name: name} do
    {port, old, new} = {Cluster.free_port(), {127, 0, 2, 1}, {127, 0, 2, 2}}
    wire = Wire.start_link(Cluster.port(1), ip: old, port: port, report_to: self())
    Wire.start_link(Cluster.port(2), ip: new, port: port)
    host = host([old])
    client = client(:cp, endpoints: ["#{host}:#{port}"], ttl: 600_000, timeout: 30_000)
    key = {client, name}
    {config, _, _} = Quorate.split(key)
    {:ok, pid} = Holder.start(key)

    # One keep-alive hangs at the old address, and the suspended client starts no other.
    Wire.cut(wire)
    cut_at = Quorate.Clock.now()
    send(client, :renew)
    :sys.suspend(client)
    assert_receive {:request, "POST /v1/cp/leases/keepalive" <> _}, 30_000
    :inet_db.add_host(new, [host])
    :inet_db.del_host(old)

    # That keep-alive has to find the new address. The last lookup stays a second old, so a client
    # that waited longer between lookups, and would lose a short lease, does not find it.
    until(fn ->
      :atomics.put(config.servers.looked_up, 1, Quorate.Clock.monotonic() - 1_000)
      {:messages, messages} = Process.info(Process.whereis(client), :messages)
      {:renewal, :ok} in messages
    end)

    :sys.resume(client)
    until(fn -> Quorate.Renewer.find(client, {:name, name}).renewed >= cut_at end)
    assert Process.alive?(pid)
    assert Quorate.owner(key) == pid

    # The wires end with the test, and the release would then be retried for the whole timeout.
    stop_supervised!(client)
  end

  test "a host without an address is reported", %{name: name} do
    key = {client(:cp, endpoints: ["nowhere.invalid:7401"], timeout: 200), name}
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.owner(key))
    assert why == "http://nowhere.invalid:7401: found no address for nowhere.invalid"
  end

  @nginx System.find_executable("nginx") || System.find_executable("/usr/sbin/nginx")
  @tag skip: @nginx == nil && "nginx is not installed"
  test "a watch works through a default nginx", %{name: name} do
    {dir, port} = {Server.directory(), Cluster.free_port()}
    paths = for kind <- ~w(client_body proxy fastcgi uwsgi scgi), do: "#{kind}_temp_path #{kind};"

    File.write!(Path.join(dir, "nginx.conf"), """
    daemon off; master_process off; pid pid; events {}
    http {
      access_log off; #{paths}
      server { listen 127.0.0.1:#{port}; location / { proxy_pass #{Cluster.url(1)}; } }
    }
    """)

    Server.shell("#{@nginx} -p . -e log -c nginx.conf & read _; kill $!", dir)
    until(fn -> Server.listens?(port) end)
    {url, _} = Wire.start_link(port, report_to: self())
    key = {client(:cp, endpoints: [url]), name}
    {:ok, _} = Quorate.watch(:owner, key)
    assert_receive {:quorate, :owner, _, nil}, 30_000
    assert_receive {:request, "GET /v1/cp/watch" <> _}, 30_000
    {:ok, pid} = Holder.start(key)
    assert_receive {:quorate, :owner, _, ^pid}, 30_000
    # The change arrived on the existing stream, without a reconnect.
    refute_receive {:request, "GET /v1/cp/watch" <> _}
  end

  test "a watcher is correct after the cluster is recreated" do
    port = Cluster.free_port()
    server = Server.start(port)
    for at <- 1..3, do: Server.quorate(port, ["join", "web", "old#{at}"])
    {:ok, _} = Quorate.watch(:members, {client(:cp, endpoints: [Server.url(port)]), "web"})
    assert_receive {:quorate, :members, _, [_, _, _]}, 30_000
    Port.close(server)
    until(fn -> not Server.listens?(port) end)
    Server.start(port)
    Server.quorate(port, ["join", "web", "new"])
    assert_receive {:quorate, :members, _, [{"new", _}]}, 30_000
  end

  test "ap: a missing owner gets a new grace period after each full restart", %{name: name} do
    {port, hold_max} = {Cluster.free_port(), 4_000}
    server = Server.start(port)
    Server.quorate(port, ["register", name, "--owner", "a", "--mode", "ap"])
    {config, _, _} = Quorate.split({client(:ap, endpoints: [Server.url(port)]), name})
    {:ok, watcher} = Quorate.Watcher.start_link(config, :owner, name, name, hold_max: hold_max)
    assert_receive {:quorate, :owner, _, "a"}, 30_000

    # Do not poll the feed's state, because each call would restart its timeout.
    report_hold = fn
      test, {:noreply, %{held_since: since}}, _ when since != nil -> send(test, :holds) && :done
      test, _, _ -> test
    end

    :ok = :sys.install(:sys.get_state(watcher).feed, {report_hold, self()})
    Port.close(server)
    until(fn -> not Server.listens?(port) end)
    server = Server.start(port)
    assert_receive :holds, 30_000
    Port.close(server)
    until(fn -> not Server.listens?(port) end)
    stopped = System.monotonic_time(:millisecond)
    Server.start(port)
    assert_receive {:quorate, :owner, _, nil}, 30_000
    assert System.monotonic_time(:millisecond) - stopped >= hold_max
  end

  test "a watch ends with the process that has started it", %{name: name} do
    key = {client(:cp), name}
    {:ok, watcher} = Task.await(Task.async(fn -> Quorate.watch(:owner, key) end))
    await_end(watcher)
  end
end
