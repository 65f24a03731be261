defmodule WorkersTest do
  use Case, async: true

  defmodule Leader do
    use Agent

    def start_link(options) do
      {test, options} = Keyword.pop!(options, :test)
      Agent.start_link(fn -> send(test, {:started, self(), WorkersTest.workers()}) end, options)
    end
  end

  # Starts a plain worker, one that traps exits, and one such below a process that does not.
  def workers do
    caller = self()

    stubborn = fn ->
      Process.flag(:trap_exit, true)
      send(caller, {:worker, self()})
      Process.sleep(:infinity)
    end

    spawn_link(stubborn)
    plain = spawn_link(fn -> spawn_link(stubborn) && Process.sleep(:infinity) end)
    [plain | for(_ <- 1..2, do: receive(do: ({:worker, pid} -> pid)))]
  end

  for ending <- [:normal, :kill, :supervisor] do
    test "a singleton's name is free only after its workers: #{ending}", %{name: name} do
      key = {client(:cp), name}
      options = [name: key, child: {Leader, test: self()}]
      singleton = start_supervised!({Quorate.Singleton, options}, restart: :temporary)
      assert_receive {:started, leader, workers}, 30_000
      :sys.get_state(singleton)
      finish(unquote(ending), leader, singleton)
      # The client calls a dead owner `nil`, so ask the registry, as another node would.
      {config, _, _} = Quorate.split(key)
      path = "/names/#{Quorate.Entry.encode(name)}?"
      until(fn -> match?({:ok, 404, _}, Quorate.Client.call(config, "GET", path)) end)
      assert Enum.filter(workers, &Process.alive?/1) == []
    end
  end

  defp finish(:normal, leader, _), do: Agent.stop(leader)
  defp finish(:kill, leader, _), do: Process.exit(leader, :kill)
  defp finish(:supervisor, _, singleton), do: spawn(fn -> GenServer.stop(singleton) end)

  test "a restart waits for the old workers, and other processes go on", %{name: name} do
    key = {client(:cp), name}
    {:ok, holder} = Agent.start(fn -> nil end, name: {:via, Quorate, key})
    stranger = spawn(Process, :sleep, [:infinity])

    {workers, unlinked} =
      Agent.get(holder, fn _ ->
        Process.link(stranger)
        {workers(), spawn(Process, :sleep, [:infinity])}
      end)

    # Two looks at the links are due in this time.
    Process.sleep(2_000)
    Agent.stop(holder)
    assert {:ok, _} = Holder.start(key)
    assert Enum.filter(workers, &Process.alive?/1) == []
    assert Process.alive?(stranger) and Process.alive?(unlinked)
    Enum.each([stranger, unlinked], &Process.exit(&1, :kill))
  end
end
