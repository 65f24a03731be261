defmodule NamesTest do
  use Case, async: true

  for mode <- [:cp, :ap] do
    describe "#{mode}:" do
      @mode mode

      test "one process has a name on all BEAM nodes, and is called by it", %{name: name} do
        key = {client(@mode), name}

        {_, there} =
          Cluster.start_node(name: elem(key, 0), mode: @mode, endpoints: Cluster.urls())

        {:ok, pid} = :erpc.call(there, Holder, :start, [key])
        via = {:via, Quorate, key}
        until(fn -> GenServer.whereis(via) == pid end)
        assert GenServer.call(via, :where) == there
        assert {:error, {:already_started, ^pid}} = Holder.start(key)
        assert Quorate.send(key, :hello) == pid
        assert GenServer.call(via, :messages) == [:hello]
        assert :erpc.call(there, Quorate, :token, [key])
        assert Quorate.fetch_token(key) == :error

        # The name is released long before its lease would expire.
        GenServer.stop(pid)
        begun = System.monotonic_time(:millisecond)
        {:ok, pid} = until(fn -> with {:error, _} <- Holder.start(key), do: nil end)
        assert System.monotonic_time(:millisecond) - begun < 1_000
        assert Quorate.owner(key) == pid
        assert Quorate.unregister_name(key) == :ok
        assert Quorate.whereis_name(key) == :undefined
        assert {:ok, _} = Holder.start(key)
      end

      test "a crashed process can restart under its name immediately", %{name: name} do
        key = {client(@mode), name}

        {:ok, _} =
          Supervisor.start_link([{Holder, name: {:via, Quorate, key}}], strategy: :one_for_one)

        for _ <- 1..3 do
          pid = Quorate.whereis_name(key)
          Process.exit(pid, :kill)

          assert is_pid(
                   until(fn ->
                     with same when same in [pid, :undefined] <- Quorate.whereis_name(key),
                          do: nil
                   end)
                 )
        end
      end

      test "a stopping client releases only its own names", %{name: name} do
        client = client(@mode)
        {other, stays} = {client(@mode), name <> "stays"}
        {:ok, pid} = Holder.start({client, name})
        {:ok, stubborn} = Holder.start({client, name <> "stubborn"}, true)
        {:ok, _} = Holder.start({other, stays})
        stop_supervised!(client)
        refute Process.alive?(pid) or Process.alive?(stubborn)
        assert Quorate.owner({other, name}) == nil
        assert Quorate.owner({other, name <> "stubborn"}) == nil
        assert Quorate.token({other, stays})
      end
    end
  end

  test "a name whose owner is not a process still counts as taken", %{name: name} do
    client = client(:cp)

    for {owner, at} <-
          Enum.with_index([
            "10.0.0.5:80",
            "x@y/1.2.3.4",
            "x@y/1.2.3",
            "/...",
            "tcp/10.0.0.5",
            "nonode@nohost/1.0.0.7",
            "#{node()}/99999999999999.0.0.0"
          ]) do
      name = "#{name}#{at}"
      assert Cluster.quorate(["register", name, "--owner", owner]) =~ "token"
      assert Quorate.owner({client, name}) == owner
      assert Quorate.whereis_name({client, name}) == :undefined
      assert {:error, {:already_started, :undefined}} = Holder.start({client, name})
    end
  end

  test "the encoding of a name never changes" do
    # If two releases encoded a name differently, nodes of both could acquire it.
    id = &:erlang.binary_to_term(<<131, &1::binary, 119, 3, "a@b", &2::binary>>)

    for {name, text} <- [
          {"billing/ü 17", "billing/ü 17"},
          {"beam:17", ~S(beam:"beam:17")},
          {"", ~S(beam:"")},
          {<<"a\n", 255>>, ~S(beam:"a\x0A\xFF")},
          {{:cart, -17, Cart}, ~S(beam:{:cart, -17, :"Elixir.Cart"})},
          {[1, 1.0 | <<5::3>>], "beam:[1, #Float<3FF0000000000000> | #Bits<101>]"},
          {%{b: [], a: nil}, "beam:%{:a => :nil, :b => []}"},
          {&:lists.sort/1, "beam:#Function<:lists, :sort, 1>"},
          {id.(<<88>>, <<1::32, 2::32, 3::32>>), ~S(beam:#PID<:"a@b", 1, 2, 3>)},
          {id.(<<89>>, <<1::32, 3::32>>), ~S(beam:#Port<:"a@b", 0, 1, 3>)},
          {id.(<<120>>, <<2 ** 32::64, 3::32>>), ~S(beam:#Port<:"a@b", 1, 0, 3>)},
          {id.(<<90, 2::16>>, <<3::32, 1::32, 2::32>>), ~S(beam:#Reference<:"a@b", 3, 1, 2>)},
          {String.duplicate("x", 513),
           "beam:sha256:9E015F12619A687EAC30DABCAD3A60FC70CEE7300148E5C9506F8EF1EAF09521"}
        ],
        do: assert(Quorate.Name.text(name) == text)
  end

  test "every term is a name, and different terms are different names" do
    client = client(:cp)
    long = String.duplicate("x", 512)

    names =
      [:leader, "leader", ":leader", "beam::leader", 17, 17.0, "17", "", ".", "..", "\u0085"] ++
        [{:cart, 17}, {:cart, "17"}, "{:cart, 17}", {Cart, 17}, {"a\", \"b"}, {"a", "b"}] ++
        [[1, 2], [1 | 2], [1, [2]], <<0, 255>>, <<1::1>>, <<1::2>>, %{}, %{1 => 2}, 1..2] ++
        [long, long <> "a", long <> "b", {long}, self(), make_ref(), make_ref(), hd(Port.list())] ++
        [(&Enum.sum/1) | for(at <- 1..2, do: fn -> at end)]

    for name <- names do
      {:ok, pid} = Holder.start({client, name})
      assert GenServer.whereis({:via, Quorate, {client, name}}) == pid
    end

    assert Cluster.quorate(["whereis", ~s(beam:{:cart, "17"})]) =~ "#{node()}"
    monitor = Process.monitor(Quorate.whereis_name({client, {:cart, 17}}))
    Cluster.quorate(["unregister", "beam:{:cart, 17}"])
    assert_receive {:DOWN, ^monitor, _, _, {:quorate, :name_lost, {:cart, 17}, nil}}, 30_000
  end

  test "a process of another node is rejected, and the advice works", %{name: name} do
    key = {client(:cp), name}
    endpoints = "localhost:#{Cluster.port(1)}, localhost:#{Cluster.port(2)}"
    {_, there} = Cluster.start_node(name: elem(key, 0), endpoints: endpoints)
    pid = Node.spawn(there, Process, :sleep, [:infinity])
    error = assert_raise ArgumentError, fn -> Quorate.register_name(key, pid) end
    [_, advice] = String.split(error.message, "there: ")
    assert {:yes, _} = Code.eval_string(advice, pid: pid)
    assert Quorate.whereis_name(key) == pid
  end

  test "errors say how to fix the mistake", %{name: name} do
    assert_raise ArgumentError, ~r/add {Quorate, name: Nobody, endpoints/, fn ->
      Quorate.owner({Nobody, name})
    end

    Process.flag(:trap_exit, true)

    assert {:error, {%ArgumentError{message: message}, _}} =
             Quorate.start_link(endpoints: "localhost:7401/v1")

    assert message =~ ~s(["http://10.0.0.1:7401"])
    assert {:error, {%ArgumentError{}, _}} = Quorate.start_link(endpoint: "http://localhost:7401")
  end

  test "an attempt that times out does not hide the server's earlier error", %{name: name} do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, active: false, ip: {127, 0, 0, 1}])
    {:ok, port} = :inet.port(listener)

    # This server responds once. Later connections wait in the backlog.
    spawn_link(fn ->
      {:ok, socket} = :gen_tcp.accept(listener)
      {:ok, _request} = :gen_tcp.recv(socket, 0)
      :gen_tcp.send(socket, ~s(HTTP/1.1 503 No\r\n\r\n{"title":"No majority.","retryable":true}))
      :gen_tcp.close(socket)
    end)

    client = client(:cp, endpoints: ["http://127.0.0.1:#{port}"])
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.whereis_name({client, name}))
    assert why =~ "No majority."
  end

  test "if no server responds, calls exit with the reason", %{name: name} do
    client = client(:cp, endpoints: ["http://127.0.0.1:1"], timeout: 300)
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.whereis_name({client, name}))
    assert why =~ "http://127.0.0.1:1: no connection: :econnrefused"
    assert {:quorate, :unavailable, _} = catch_exit(Quorate.register_name({client, name}, self()))
  end

  test "no state, child specification or error shows a secret", %{name: name} do
    options = [endpoints: ["https://127.0.0.1:1"], credential: "s3cret", timeout: 50]
    options = [ssl: [cacerts: [], password: "s3cret"]] ++ options
    client = client(:cp, options)
    {:ok, watch} = Quorate.watch(:owner, {client, name})
    Process.flag(:trap_exit, true)

    errors =
      for wrong <- [[credentail: "s3cret"], [credential: "s3cret\nx"], [ttl: 1]],
          do: {:error, _} = Quorate.start_link(Keyword.merge(options, [name: Secret] ++ wrong))

    shown = [Quorate.child_spec(options), :sys.get_status(client), :sys.get_status(watch), errors]
    refute inspect(shown, limit: :infinity) =~ "s3cret"
  end

  test "a secret in place of a path or an endpoint is not shown", %{name: name} do
    Process.flag(:trap_exit, true)
    options = [name: Misplaced, endpoints: ["https://127.0.0.1:1"]]
    token = "quorate_#{String.duplicate("0", 64)}s3cret"

    for secret <- ["-----BEGIN PRIVATE KEY-----\ns3cret", token, "https://me:s3cret@host"],
        wrong <- [[credential_file: secret], [ssl: [keyfile: secret]], [endpoints: [secret]]] do
      options = Keyword.merge(options, wrong)
      assert {:error, error} = Quorate.start_link(options)
      refute inspect([error, Quorate.child_spec(options)], limit: :infinity) =~ "s3cret"
    end

    ssl = [cacerts: [], key: "s3cret"]
    url = String.replace(Cluster.url(1), "http:", "https:")
    key = {client(:cp, endpoints: [url], ssl: ssl, timeout: 300), name}
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.owner(key))
    refute why =~ "s3cret"
  end

  test "an access token leaves the machine in clear text only on request" do
    for {endpoint, has_token, expected} <- [
          {"db1:1", false, "http://db1:1"},
          {"db1:1", true, "https://db1:1"},
          {"10.0.0.1:1", true, "https://10.0.0.1:1"},
          {"http://db1:1", true, "http://db1:1"},
          {"LocalHost:1", true, "http://LocalHost:1"},
          {"[::1]:1", true, "http://[::1]:1"}
        ] do
      assert Quorate.ClientConfig.endpoint(endpoint, has_token, false).url == expected
    end

    Process.flag(:trap_exit, true)
    options = [name: Ignored, endpoints: ["http://127.0.0.1:1"], ssl: [cacerts: []]]
    assert {:error, {%ArgumentError{message: message}, _}} = Quorate.start_link(options)
    assert message =~ "would ignore :ssl"
  end
end
