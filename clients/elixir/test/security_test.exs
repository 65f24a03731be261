defmodule SecurityTest do
  use Case, async: true

  # Starts a server with a certificate for localhost and one credential. It stops with the test.
  defp start_server(issuer \\ "-CA ca -CAkey ca.key -addext basicConstraints=critical,CA:FALSE") do
    dir = Server.directory()
    [http, peer] = for _ <- 1..2, do: Cluster.free_port()
    program = System.get_env("QUORATE", "quorate")

    script = """
    ec="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    openssl req -x509 $ec -subj /CN=ca -keyout ca.key -out ca 2>/dev/null &&
    openssl req -x509 $ec -subj /CN=localhost #{issuer} -keyout key -out cert \
      -addext subjectAltName=DNS:localhost 2>/dev/null &&
    #{program} credential new clerk --write billing/ > new 2>log && tail -1 new > credentials &&
    exec #{program} serve --exit-with-stdin --found-after-ms 0 --tls-cert cert --tls-key key \
      --credentials credentials --data data --http 127.0.0.1:#{http} --peer 127.0.0.1:#{peer} 2>log
    """

    port = Server.shell(script, dir)
    assert_receive {^port, {:data, _}}, 30_000
    [token | _] = File.read!(Path.join(dir, "new")) |> String.split("\n")
    {"https://localhost:#{http}", Path.join(dir, "ca"), token}
  end

  if System.find_executable("openssl") == nil, do: @moduletag(skip: "openssl is not installed")

  test "the client sends its access token, and verifies the server's certificate" do
    {url, certificate, token} = start_server()

    options = [
      endpoints: [url],
      credential: token,
      ssl: [cacertfile: certificate],
      timeout: 30_000,
      ttl: 60_000
    ]

    key = {client(:cp, options), "billing/worker"}
    {:ok, _} = Quorate.watch(:owner, key)
    assert_receive {:quorate, :owner, ^key, nil}, 30_000
    {:ok, pid} = Holder.start(key)
    assert_receive {:quorate, :owner, ^key, ^pid}, 30_000

    assert {:quorate, :refused, why} =
             catch_exit(Quorate.register_name({elem(key, 0), "other"}, self()))

    assert why =~ "may not write"
    forbidden = {elem(key, 0), "other"}
    assert {:quorate, :refused, _} = catch_exit(Quorate.Semaphore.run(forbidden, 2, & &1))
    assert {:quorate, :refused, _} = catch_exit(Quorate.Config.update(forbidden, fn _ -> %{} end))
    Process.flag(:trap_exit, true)
    {:ok, pool} = Quorate.Shards.start_link(name: forbidden, count: 1, child: Reporter)
    assert_receive {:EXIT, ^pool, {:quorate, :refused, _}}, 30_000
    # The client has to release its name while the server still runs.
    stop_supervised!(elem(key, 0))

    key = {client(:cp, Keyword.put(options, :credential, "wrong")), "billing/worker"}
    assert {:quorate, :refused, why} = catch_exit(Quorate.owner(key))
    assert why =~ "valid access token"
    assert_handshake_fails(Keyword.put(options, :ssl, []), ~r/unknown_ca|bad_cert|selfsigned/)

    # The same address, under a name that the certificate does not have.
    :inet_db.add_host({127, 0, 0, 1}, [~c"other.localhost"])
    other = String.replace(url, "https://", "other.")
    assert_handshake_fails(Keyword.put(options, :endpoints, [other]), ~r/hostname_check_failed/)
  end

  test "files mean the same as to the command line, and may have a self-signed certificate" do
    {url, ca, token} = start_server("")

    [roots, token_file, cert] =
      for name <- ~w(roots token cert), do: Path.join(Path.dirname(ca), name)

    old = File.read!(ca)
    new = File.read!(cert)

    options = [
      endpoints: [url],
      credential_file: token_file,
      ssl: [cacertfile: roots],
      timeout: 30_000
    ]

    utf_16 = &:unicode.characters_to_binary("\uFEFF" <> &1, :utf8, {:utf16, &2})

    for save <- [
          &("\uFEFF" <> &1),
          &utf_16.(&1, :little),
          &utf_16.(&1, :big),
          &String.replace(&1, "\n", "\r\n"),
          &String.trim/1
        ] do
      File.write!(roots, save.(String.trim(old) <> new))
      File.write!(token_file, save.(token <> "\n"))
      assert Quorate.owner({client(:cp, options), "billing/worker"}) == nil
    end

    direct = [credential: token <> "\n"] ++ Keyword.delete(options, :credential_file)
    assert Quorate.owner({client(:cp, direct), "billing/worker"}) == nil

    :inet_db.add_host({127, 0, 0, 1}, [~c"other.localhost"])

    for host <- ["other.localhost", "127.0.0.1"] do
      endpoints = [String.replace(url, "localhost", host)]

      assert_handshake_fails(
        Keyword.put(options, :endpoints, endpoints),
        ~r/hostname_check_failed/
      )
    end

    assert_handshake_fails(Keyword.put(options, :ssl, cacertfile: ca), ~r/bad_cert|selfsigned/)

    File.write!(roots, old <> "#" <> new)

    assert_raise ArgumentError, ~r/complete certificates/, fn ->
      Quorate.Reload.ssl(Damaged, cacertfile: roots)
    end
  end

  test "the shared CA, key and token files are accepted or rejected as in all clients" do
    dir = Server.directory()
    path = &Path.join(dir, &1)
    {_, 0} = System.cmd(Path.expand("../../../tests/data/access/generate", __DIR__), [dir])
    Process.flag(:trap_exit, true)

    # Returns what a client would use for its next request, or the error of its start.
    load = fn files ->
      {token_file, ssl} = Keyword.pop(files, :credential_file)
      options = [name: Files, endpoints: ["https://127.0.0.1:1"], credential_file: token_file]

      with {:ok, pid} <- Quorate.start_link([ssl: ssl] ++ options) do
        {config, _name} = Quorate.Key.split({Files, nil})
        used = {config.credential.(), Keyword.take(config.ssl.(), [:cacerts, :cert, :key])}
        GenServer.stop(pid)
        used
      end
    end

    File.write!(path.("both.pem"), Enum.map(~w(old-ca.pem new-ca.pem), &File.read!(path.(&1))))

    names = [
      cacertfile: "both.pem",
      certfile: "client.pem",
      keyfile: "client.key",
      credential_file: "token.txt"
    ]

    plain = for {option, name} <- names, do: {option, path.(name)}
    assert {"quorate_" <> _, [cacerts: [_, _], cert: [_], key: _]} = expected = load.(plain)

    options = %{
      "roots" => :cacertfile,
      "cert" => :certfile,
      "key" => :keyfile,
      "token" => :credential_file
    }

    for line <- String.split(File.read!(path.("expected.tsv")), "\n", trim: true) do
      [kind, file, verdict] = String.split(line, "\t")
      result = load.(Keyword.put(plain, options[kind], path.(file)))

      if verdict == "accepted" do
        assert {file, result} == {file, expected}
      else
        assert {_file, {:error, {%ArgumentError{message: message}, _}}} = {file, result}
        assert message =~ file
        refute inspect(result, limit: :infinity) =~ ~r/BEGIN|quorate_[0-9a-f]{64}/

        # The name is free only when the process has exited.
        assert_receive {:EXIT, _, {%ArgumentError{}, _}}, 30_000
      end
    end
  end

  test "a self-signed certificate has to be current, and meant for a server" do
    dir = Server.directory()
    script = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout key 2>log"

    verify = fn flags, change ->
      {pem, 0} = System.shell("#{script} #{flags}", cd: dir)
      [der] = Quorate.Input.certificates!(pem)
      certificate = change.(:public_key.pkix_decode_cert(der, :otp))
      roots = [{:cert, der, certificate}]
      options = [verify: :verify_peer, cacerts: roots, server_name_indication: ~c"localhost"]
      {verify, state} = Quorate.SelfSigned.allow(options, nil)[:verify_fun]
      verify.(certificate, {:bad_cert, :selfsigned_peer}, state)
    end

    past = {:Validity, {:utcTime, ~c"200101000000Z"}, {:utcTime, ~c"200102000000Z"}}
    expire = &put_in(&1, [Access.elem(1), Access.elem(5)], past)
    assert {:valid, _} = verify.("", & &1)
    assert verify.("", expire) == {:fail, {:bad_cert, :cert_expired}}
    assert {:fail, _} = verify.("-addext extendedKeyUsage=clientAuth", & &1)
  end

  # A failing request always takes its whole timeout, but names the TLS error only if a handshake
  # has ended by then. So the timeout starts short, and grows as far as a busy machine requires.
  defp assert_handshake_fails(options, error, timeout \\ 250) do
    key = {client(:cp, Keyword.put(options, :timeout, timeout)), "billing/worker"}
    assert {:quorate, :unavailable, why} = catch_exit(Quorate.owner(key))

    unless why =~ error do
      assert timeout < 30_000, why
      assert_handshake_fails(options, error, 2 * timeout)
    end
  end
end
