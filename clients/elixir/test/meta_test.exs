defmodule MetaTest do
  use Case, async: true

  test "times become strings, and what JSON cannot represent raises", %{name: name} do
    group = {client(:cp), name}
    Quorate.join(group, meta: %{1 => [~U[2026-01-02 03:04:05.6Z]], url: URI.parse("http://a/b")})
    meta = %{"1" => ["2026-01-02T03:04:05.6Z"], "url" => "http://a/b"}
    assert Quorate.members(group) == [{self(), meta}]

    for term <- [{1, 2}, self(), MapSet.new(), <<255>>] do
      assert_raise ArgumentError, ~r/Convert it/, fn -> Quorate.join(group, meta: %{a: term}) end
    end
  end

  test "cp: setting metadata keeps the fencing token, and revives no lost name", %{name: name} do
    key = {client(:cp), name}
    assert Quorate.set_meta(key, %{}) == {:error, :not_owner}
    {:ok, _} = Holder.start(key)
    token = Quorate.token(key)
    assert Quorate.set_meta(key, %{load: 3}) == :ok
    assert %{token: ^token, meta: %{"load" => 3}} = Quorate.lookup(key)
    Cluster.quorate(["unregister", name])
    assert Quorate.set_meta(key, %{load: 4}) == {:error, :not_owner}
    assert Quorate.lookup(key) == nil
  end

  test "ap: a name that is registered again keeps its metadata", %{name: name} do
    key = {client(:ap, endpoints: [Cluster.url(1)]), name}
    {:ok, _} = Holder.start(key)
    :ok = Quorate.set_meta(key, %{load: 3})
    %{lease: lease} = Quorate.lookup(key)
    Cluster.quorate(["lease", "revoke", lease], :ap)
    until(fn -> Quorate.lookup(key)[:lease] not in [nil, lease] end)
    assert Quorate.lookup(key).meta == %{"load" => 3}
  end

  test "ap: outdated metadata of a name is written again", %{name: name} do
    client = client(:ap, endpoints: [Cluster.url(1)], ttl: 120_000)
    key = {client, name}
    {:ok, _} = Holder.start(key)
    :ok = Quorate.set_meta(key, %{load: 3})
    {config, _, _} = Quorate.split(key)
    entry = Quorate.Renewer.find(client, {:name, name})
    Quorate.Record.put_meta(config, %{entry | meta: %{}})
    send(client, :renew)
    until(fn -> Quorate.lookup(key).meta == %{"load" => 3} end)
    assert Quorate.lookup(key).token == entry.token
  end

  test "two keys that become the same string raise, at any depth", %{name: name} do
    key = {client(:cp), name}

    writes = [
      &Quorate.join(key, meta: &1),
      &Quorate.put(key, "admin", &1),
      &Quorate.set_meta(key, &1),
      &Quorate.register_name(key, self(), meta: &1)
    ]

    for write <- writes,
        meta <- [%{"n" => 1, n: 2}, %{list: [%{1 => 1, "1" => 2}]}],
        do: assert_raise(ArgumentError, ~r/are the same in JSON/, fn -> write.(meta) end)
  end

  test "several names are looked up together", %{name: name} do
    relay = Relay.start(Cluster.port(1))
    client = client(:cp, endpoints: [relay.url], timeout: 30_000)
    {:ok, entry} = Quorate.put({client, {:cart, name}}, "a", %{})
    key = {client, [name, {:cart, name}]}

    assert Quorate.lookup_each({client, []}) == []
    assert Quorate.lookup_each(key) == [nil, entry]
    assert Relay.epochs(relay, "GET") == []

    Relay.hold_next(relay, "POST", ~s(HTTP/1.0 413 -\r\n\r\n{"code":"too_large"}))
    assert Quorate.lookup_each(key) == [nil, entry]

    Relay.hold_next(relay, "POST", ~s(HTTP/1.0 404 -\r\n\r\n{"code":"no_such_route"}))
    assert {:quorate, :refused, why} = catch_exit(Quorate.lookup_each(key))
    assert why =~ "`quorate cluster upgrade`"

    many = {client(:cp), List.duplicate(name, 1_000) ++ [{:cart, name}]}
    assert Quorate.lookup_each(many) == List.duplicate(nil, 1_000) ++ [entry]
  end
end
