defmodule MessagesTest do
  use Case, async: true
  alias Quorate.{Config, Semaphore, Shards, Singleton}

  test "stray messages stop no process of the client", %{name: name} do
    {client, _} = key = {client(:cp), name}
    {:ok, watch} = Quorate.watch(:owner, key)

    recipes = [
      {Config, name: key},
      {Singleton, name: key, child: Holder},
      {Shards, name: key, count: 1, child: {Reporter, test: self()}}
    ]

    for pid <- Enum.map(recipes, &start_supervised!/1) ++ [Process.whereis(client), watch] do
      send(pid, :stray)
      send(pid, {make_ref(), :late_reply})
      assert :sys.get_state(pid, 30_000)
    end
  end

  test "calls leave no messages for a caller that traps exits", %{name: name} do
    Process.flag(:trap_exit, true)
    key = {client(:cp), name}

    for key <- [key, {client(:ap), name}] do
      :yes = Quorate.register_name(key, self())
      Quorate.unregister_name(key)
      Quorate.join(key)
      Quorate.leave(key)
    end

    for timeout <- [1, :infinity], do: Semaphore.run(key, 2, & &1, timeout: timeout)
    Shards.whereis(key, 0)
    Config.update(key, fn _ -> %{} end)
    refute_received _
  end

  test "stopping one watch leaves another watch of the same key", %{name: name} do
    key = {client(:cp), name}
    [ok: first, ok: _second] = for _ <- 1..2, do: Quorate.watch(:members, key)
    GenServer.stop(first)
    Quorate.join(key)
    assert_receive {:quorate, :members, ^key, [_]}, 30_000
  end
end
