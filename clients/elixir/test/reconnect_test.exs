defmodule ReconnectTest do
  use Case, async: true

  # Starts a fake server, and returns its URL. `respond` gets each request, and returns the status
  # and the code of a problem, or `:close`.
  defp serve(respond) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, active: false, ip: {127, 0, 0, 1}])
    {:ok, port} = :inet.port(listener)
    start_supervised!({Task, fn -> accept(listener, respond) end}, id: port)
    Server.url(port)
  end

  defp accept(listener, respond) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      with {:ok, request} <- :gen_tcp.recv(socket, 0),
           {status, code} <- respond.(request),
           do: :gen_tcp.send(socket, problem(status, code))

      :gen_tcp.close(socket)
      accept(listener, respond)
    end
  end

  defp problem(status, code),
    do: ~s(HTTP/1.0 #{status} -\r\n\r\n{"title":"#{code}","code":"#{code}","retryable":false})

  defp rejecting(status \\ 401, code \\ "unauthorized"), do: serve(fn _ -> {status, code} end)

  defp silent do
    {:ok, listener} = :gen_tcp.listen(0, ip: {127, 0, 0, 1}, backlog: 100)
    Server.url(elem(:inet.port(listener), 1))
  end

  test "requests and watches get past servers that reject the client", %{name: name} do
    urls = [rejecting(), rejecting(403, "forbidden"), rejecting(403, "unknown_host")]
    key = fn -> {client(:cp, endpoints: urls ++ Cluster.urls(), timeout: 20_000), name} end
    watched = key.()
    {:ok, _} = Quorate.watch(:owner, watched)
    {:ok, pid} = Holder.start(key.())
    assert_receive {:quorate, :owner, ^watched, ^pid}, 30_000
    assert {:ok, _} = Quorate.put({elem(key.(), 0), name <> "/put"}, "owner", %{})
  end

  test "a rejection is final although other servers are silent or down", %{name: name} do
    urls = [rejecting(), silent(), Server.url(Cluster.free_port())]
    key = fn -> {client(:cp, endpoints: urls), name} end
    register = &Quorate.register_name(&1, self())

    for request <- [register, &Quorate.put(&1, "owner", %{})],
        do: assert({:quorate, :refused, "unauthorized"} = catch_exit(request.(key.())))
  end

  # Starts a fake server that responds to nothing, and reports the method of each request.
  defp silent_reporting do
    test = self()
    report = fn request -> send(test, {:silent_got, hd(String.split(request))}) end
    stall = fn request -> report.(request) && Process.sleep(:infinity) end
    elem(Wire.start_link(Cluster.port(1), before_request: stall), 0)
  end

  test "after a timeout, a retry skips the other silent servers", %{name: name} do
    urls = [silent(), silent_reporting(), silent_reporting()] ++ Cluster.urls()
    assert Quorate.join({client(:cp, endpoints: urls, timeout: 20_000), name}) == :ok
    refute_received {:silent_got, "POST"}
  end

  test "after a timeout, the next write skips the other silent servers", %{name: name} do
    urls = [silent(), silent_reporting(), silent_reporting()] ++ Cluster.urls()
    key = {client(:cp, endpoints: urls, timeout: 20_000), name}
    assert {:quorate, :unknown, _} = catch_exit(Quorate.put(key, "owner", %{}, timeout: 200))
    assert {:ok, _} = Quorate.put(key, "owner", %{})
    refute_received {:silent_got, "PUT"}
  end

  test "a rejection does not hide that a write may have been applied", %{name: name} do
    key = {client(:cp, endpoints: [serve(fn _ -> :close end), rejecting()]), name}
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.register_name(key, self()))
    assert why =~ "unauthorized"
    assert {:quorate, :refused, _} = catch_exit(Quorate.register_name(key, self()))
  end

  test "the access token follows its file", %{name: name} do
    test = self()
    file = Path.join(Server.directory(), "token")
    File.write!(file, "old\n")
    Logs.forward(file)

    url =
      serve(fn request ->
        send(test, {:sent, Regex.run(~r/Bearer (\w*)/, request, capture: :all_but_first)})
        {404, "not_found"}
      end)

    key = {client(:cp, endpoints: [url], credential_file: file, timeout: 20_000), name}

    for {content, token} <- [{"", "old"}, {"new", "new"}] do
      File.write!(file, content)
      assert Quorate.owner(key) == nil
      assert_received {:sent, [^token]}
    end

    assert_receive {:log, "Quorate: the previous content" <> _}, 30_000
  end

  if System.find_executable("openssl") == nil, do: @tag(skip: "openssl is not installed")

  test "certificates follow their files", %{name: name} do
    dir = Server.directory()
    path = &Path.join(dir, &1)

    script = """
    ec="-newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for name in old new; do
      openssl req -x509 $ec -nodes -subj /CN=$name -keyout $name.ca.key -out $name.ca
      leaf="-nodes -subj /CN=localhost -CA $name.ca -CAkey $name.ca.key
        -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:localhost"
      openssl req -x509 $ec $leaf -keyout $name.key -out $name.crt
    done
    cp old.ca ca; cp old.crt crt; cp old.key key
    """

    {_, 0} = System.cmd("sh", ["-ec", script], cd: dir, stderr_to_stdout: true)
    port = Cluster.free_port()
    ssl = [cacertfile: path.("ca"), certfile: path.("crt"), keyfile: path.("key")]
    key = {client(:cp, endpoints: ["localhost:#{port}"], ssl: ssl, timeout: 20_000), name}

    # Serves one request with the first certificate, to a client that has the second one.
    exchange = fn own, clients ->
      files = [certfile: path.("#{own}.crt"), keyfile: path.("#{own}.key")]

      peer = [
        cacertfile: path.("#{clients}.ca"),
        verify: :verify_peer,
        fail_if_no_peer_cert: true
      ]

      listen = [active: false, reuseaddr: true, ip: {127, 0, 0, 1}]
      {:ok, listener} = :ssl.listen(port, listen ++ files ++ peer)
      lookup = Task.async(fn -> Quorate.owner(key) end)
      {:ok, socket} = :ssl.transport_accept(listener, 20_000)
      {:ok, socket} = :ssl.handshake(socket)
      {:ok, _request} = :ssl.recv(socket, 0)
      :ssl.send(socket, problem(404, "not_found"))
      :ssl.close(socket)
      assert Task.await(lookup, 30_000) == nil
      :ssl.close(listener)
    end

    exchange.("old", "old")
    # A new CA takes effect, although the new certificate does not match the old key.
    File.cp!(path.("new.ca"), path.("ca"))
    File.cp!(path.("new.crt"), path.("crt"))
    exchange.("new", "old")
    File.cp!(path.("new.key"), path.("key"))
    File.rm!(path.("ca"))
    exchange.("new", "new")
  end
end
