defmodule HoldersTest do
  use Case, async: true

  defp field(text, field), do: hd(Regex.run(~r/"#{field}":"([^"]+)"/, text, capture: [1]))

  for mode <- [:cp, :ap] do
    @mode mode

    test "#{mode}: a process is stopped however its name was removed", %{name: name} do
      client = client(@mode, endpoints: [Cluster.url(1)])

      lease = &field(Cluster.quorate(["whereis", &1, "--json"], @mode), "lease")

      ends = [
        {&["unregister", &1], nil},
        {&["register", &1, "--owner", "thief", "--takeover"], "thief"}
        # In `ap`, revoking a lease does not stop the process.
        | Keyword.get([cp: [{&["lease", "revoke", lease.(&1)], nil}]], @mode, [])
      ]

      {:ok, bystander} = Holder.start({client, name})

      stopped =
        for {{command, winner}, at} <- Enum.with_index(ends) do
          name = "#{name}#{at}"
          {:ok, pid} = Holder.start({client, name})
          monitor = Process.monitor(pid)
          Cluster.quorate(command.(name), @mode)
          {monitor, name, winner}
        end

      for {monitor, name, winner} <- stopped do
        assert_receive {:DOWN, ^monitor, _, _, reason}, 30_000
        assert reason == {:quorate, :name_lost, name, winner}
        assert Quorate.fetch_token({client, name}) == :error

        if @mode == :cp,
          do: assert(catch_exit(Quorate.token({client, name})) == put_elem(reason, 3, nil)),
          else: assert(Quorate.token({client, name}) == nil)

        # It was not registered again.
        until(fn -> Quorate.owner({client, name}) == winner end)
      end

      assert Process.alive?(bystander)
    end

    test "#{mode}: a removed member rejoins", %{name: name} do
      group = {client(@mode, endpoints: [Cluster.url(1)]), name}
      Quorate.join(group, member: "alice", meta: %{tab: 1})
      token = fn -> field(Cluster.quorate(["members", name, "--json"], @mode), "token") end
      before = token.()
      Cluster.quorate(["leave", name, "alice"], @mode)
      until(fn -> Quorate.members(group) == [{"alice", %{"tab" => 1}}] end)
      assert token.() != before
    end

    test "#{mode}: a shared member id is stable while one process lives", %{name: name} do
      [one, other] = for _ <- 1..2, do: client(@mode, endpoints: [Cluster.url(1)], ttl: 3_000)

      join = fn client, tab ->
        join = fn -> Quorate.join({client, name}, member: "alice", meta: %{tab: tab}) end
        start_supervised!({Agent, join}, id: tab, restart: :temporary)
      end

      # Two of the twins share a client, as they would on one BEAM node.
      [first, second, third] = [join.(one, 1), join.(one, 2), join.(other, 3)]
      {:ok, _} = Quorate.watch(:members, {one, name})
      assert_receive {:quorate, :members, _, [{"alice", %{"tab" => 3}}]}, 30_000
      refute_receive {:quorate, :members, _, _}, 1_600

      # A twin that does not currently hold the membership leaves.
      Agent.get(second, fn _ -> Quorate.leave({one, name}, "alice") end)
      assert Quorate.members({one, name}) == [{"alice", %{"tab" => 3}}]

      Agent.stop(third)
      assert_receive {:quorate, :members, _, [{"alice", %{"tab" => 1}}]}, 30_000
      Agent.stop(first)
      until(fn -> Quorate.members({one, name}) == [] end)
    end
  end

  test "an ordinary renewal is one request, however many entries there are", %{name: name} do
    for mode <- [:cp, :ap] do
      {url, _} = Wire.start_link(Cluster.port(1), report_to: self())
      client = client(mode, endpoints: [url], ttl: 3_000)

      for at <- 1..10 do
        {:ok, _} = Holder.start({client, "#{name}#{at}"})
        Quorate.join({client, name}, member: "#{at}")
      end

      Quorate.owner({client, "last"})
      until(fn -> next_request() =~ "/names/last" end)
      for _ <- 1..3, do: assert(next_request() =~ "POST /v1/#{mode}/leases/keepalive?")
      stop_supervised!(client)
    end
  end

  defp next_request do
    assert_receive {:request, text}, 30_000
    text
  end
end
