defmodule LateWritesTest do
  # An attempt that the client has abandoned must not undo a later write, whenever it arrives.
  use Case, async: true

  alias Quorate.{Client, Entry, Epoch, Renewer}

  # Longer than any test waits, so that lease expiry cannot make a test pass.
  @long 600_000

  defp start(mode, name) do
    relay = Relay.start(Cluster.port(1))
    client = client(mode, endpoints: [relay.url], ttl: @long, timeout: 30_000)
    {config, _, _} = Quorate.split({client, name})
    {relay, config, {client, name}}
  end

  defp join(key, state), do: Quorate.join(key, member: "a", meta: %{state: state})
  defp states(key), do: for({_member, meta} <- Quorate.members(key), do: meta["state"])
  defp member({client, name}), do: Renewer.find(client, {:member, name, "a", self()})

  defp failure(status, code, outcome, retryable) do
    body = %{title: "Failed.", code: code, outcome: outcome, retryable: retryable}
    "HTTP/1.0 #{status} -\r\n\r\n#{Quorate.JSON.encode(body)}"
  end

  test "cp: a late join does not restore old metadata", %{name: name} do
    {relay, _config, key} = start(:cp, name)
    unknown = failure(504, "timeout", "unknown", false)

    for response <- ["", unknown, "HTTP/1.0 408 -\r\n\r\n<html>"] do
      Relay.hold_next(relay, "PUT", response)
      :ok = join(key, "up")
      :ok = join(key, "draining")
      assert Relay.deliver(relay) == "epoch_stale"
      assert states(key) == ["draining"]
    end

    Quorate.leave(key, "a")
    assert Relay.epochs(relay, "PUT") == [0, 1, 1, 1, 2, 2, 2, 3, 3]
    assert Relay.epochs(relay, "DELETE") == [3]
  end

  test "cp: a write that is sent once is fenced by the next one", %{name: name} do
    {relay, _config, key} = start(:cp, name)
    {:ok, _} = Holder.start(key)

    Relay.hold_next(relay, "PUT", "")
    assert {:quorate, :unknown, _} = catch_exit(Quorate.set_meta(key, %{state: "up"}))
    :ok = Quorate.set_meta(key, %{state: "draining"})
    assert Relay.deliver(relay) == "epoch_stale"
    assert Quorate.lookup(key).meta == %{"state" => "draining"}
  end

  test "cp: a call that runs out of time is unknown, and fenced", %{name: name} do
    {relay, config, key} = start(:cp, name)
    :ok = join(key, "up")

    Relay.hold_next(relay, "PUT", :never)
    task = Task.async(Entry, :claim, [%{config | timeout: 1_000}, member(key)])
    assert {:error, {:unknown, _}} = Task.await(task, 30_000)
    assert Epoch.current(member(key).epoch) > 0
  end

  test "cp: after an abandoned attempt, only the registry's response is definite", %{name: name} do
    {relay, _config, key} = start(:cp, name)
    :ok = join(key, "up")

    Relay.hold_next(relay, "PUT", "")
    Relay.hold_next(relay, "PUT", failure(400, "malformed", "not_applied", false))
    assert {:quorate, :unknown, _} = catch_exit(join(key, "draining"))
  end

  test "cp: a higher epoch is adopted, also by a write that is sent once", %{name: name} do
    {relay, config, key} = start(:cp, name)
    {:ok, _} = Holder.start(key)
    entry = Renewer.find(config.name, {:name, name})

    raise_epoch = fn epoch ->
      options = [headers: [Epoch.header(entry.epoch, epoch)]]
      path = Entry.path(entry.key) <> "?"
      {:ok, 200, _} = Client.call(config, "PUT", path, Entry.body(entry), options)
    end

    raise_epoch.(7)
    assert {:ok, _} = Entry.claim(config, entry)
    raise_epoch.(9)
    assert Quorate.set_meta(key, %{}) == :ok
    assert Relay.epochs(relay, "PUT") == [0, 7, 0, 7, 9, 7, 9]
  end

  test "cp: a late repair does not restore old metadata", %{name: name} do
    {relay, config, key} = start(:cp, name)
    :ok = join(key, "up")
    remove_member(config, key)

    Relay.hold_next(relay, "POST /v1/cp/batch", "")
    until(fn -> send(config.name, :renew) && states(key) == ["up"] && member(key).token end)
    :ok = join(key, "draining")
    assert Relay.deliver(relay) == "epoch_stale"
    assert states(key) == ["draining"]
  end

  test "cp: a repair in flight does not undo a write of the application", %{name: name} do
    {relay, config, key} = start(:cp, name)
    :ok = join(key, "up")
    remove_member(config, key)

    Relay.hold_next(relay, "POST /v1/cp/batch", :never)
    send(config.name, :renew)
    assert_receive {:held, connection}, 30_000
    :ok = join(key, "draining")
    assert Relay.deliver(relay) == "epoch_stale"

    repair = :sys.get_state(config.name).repairs.task
    Process.exit(connection, :kill)
    await_end(repair)
    assert Relay.epochs(relay, "POST /v1/cp/batch") == [0]
    assert states(key) == ["draining"]
  end

  defp remove_member(config, key),
    do: {:ok, 200, _} = Client.call(config, "DELETE", Entry.path(member(key).key) <> "?")

  test "cp: a lease needs a cluster that enforces epochs", %{name: name} do
    {relay, _config, key} = start(:cp, name)
    Relay.hold_next(relay, "POST /v1/cp/leases?", ~s(HTTP/1.0 201 -\r\n\r\n{"lease":"a"}))

    assert {:quorate, :refused, why} = catch_exit(Quorate.register_name(key, self()))
    assert why =~ "`quorate cluster upgrade`"
    assert Relay.epochs(relay, "PUT") == []
  end

  test "only writes that are harmless at any later time are resent" do
    [fenced, unfenced] = [Epoch.new("a", 1), Epoch.new("a", nil)]
    batch = &{"POST", "/batch?", %{commands: &1}}
    join = %{join: %{}}

    for {{method, path, body}, options, modes} <- [
          {{"PUT", "/names/x?", %{}}, [epochs: [fenced]], [:cp, :ap]},
          {{"PUT", "/names/x?", %{}}, [epochs: [unfenced]], [:ap]},
          {{"PUT", "/names/keepalive?", %{}}, [], []},
          {{"PUT", "/names/x?token=7&", %{}}, [epochs: [fenced]], []},
          {{"PUT", "/names/x?", %{}}, [epochs: [fenced], headers: ["if-none-match: *"]], []},
          {{"DELETE", "/names/x?token=7&", nil}, [], [:cp, :ap]},
          {{"DELETE", "/names/x?", nil}, [], []},
          {{"POST", "/leases?", %{}}, [], [:cp, :ap]},
          {{"POST", "/leases?", %{lease: "chosen"}}, [], []},
          {{"DELETE", "/leases/a?", nil}, [epochs: [unfenced]], [:cp, :ap]},
          {{"DELETE", "/leases/a?", nil}, [], []},
          {batch.([join]), [epochs: [fenced]], [:cp, :ap]},
          {batch.([join, join]), [epochs: [fenced, Epoch.new("b", 1)]], [:ap]},
          {batch.([join]), [], []},
          {batch.([%{register: %{token: "7"}}]), [epochs: [fenced]], []},
          {batch.([%{unregister: %{token: "7"}}]), [], [:cp, :ap]}
        ] do
      resent? = &Quorate.Request.new(%{mode: &1}, method, path, body, options).may_be_resent
      assert {method, path, Enum.filter([:cp, :ap], resent?)} == {method, path, modes}
    end
  end

  test "ap: metadata that a late join has restored is repaired", %{name: name} do
    {relay, config, key} = start(:ap, name)
    Relay.hold_next(relay, "PUT", failure(504, "timeout", "unknown", false))
    :ok = Quorate.join(key, member: "a", meta: %{state: "up"}, defer: false)
    :ok = join(key, "draining")

    assert Relay.deliver(relay) == nil
    send(config.name, :renew)
    until(fn -> states(key) == ["draining"] end)
    assert Enum.uniq(Relay.epochs(relay, "PUT")) == [nil]
  end

  test "a late registration does not take a released name", %{name: name} do
    for mode <- [:cp, :ap] do
      {relay, _config, key} = start(mode, name)
      Relay.hold_next(relay, "PUT", "")
      :yes = Quorate.register_name(key, self())
      Quorate.unregister_name(key)

      assert Relay.deliver(relay) in ~w(lease_expired lease_unknown)
      assert Quorate.owner(key) == nil
    end
  end
end
