defmodule WorkersTest do
  use Case, async: true

  defmodule Leader do
    use Agent

    def start_link(options) do
      {test, options} = Keyword.pop!(options, :test)
      Agent.start_link(fn -> send(test, {:started, self(), WorkersTest.workers()}) end, options)
    end
  end

  # Starts a plain worker, a worker that traps exits, and another such worker under a plain one.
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
      # The client reports a dead local owner as `nil`, so query the registry directly.
      {config, _, _} = Quorate.split(key)
      path = "/names/#{Quorate.Entry.encode(name)}?"
      until(fn -> match?({:ok, 404, _}, Quorate.Client.call(config, "GET", path)) end)
      assert Enum.filter(workers, &Process.alive?/1) == []
    end
  end

  defp finish(:normal, leader, _), do: Agent.stop(leader)
  defp finish(:kill, leader, _), do: Process.exit(leader, :kill)
  defp finish(:supervisor, _, singleton), do: spawn(fn -> GenServer.stop(singleton) end)

  test "a restart waits for the old workers, and other processes keep running", %{name: name} do
    key = {client(:cp), name}
    {:ok, holder} = Agent.start(fn -> nil end, name: {:via, Quorate, key})
    unrelated = spawn(Process, :sleep, [:infinity])

    {workers, unlinked} =
      Agent.get(holder, fn _ ->
        Process.link(unrelated)
        {workers(), spawn(Process, :sleep, [:infinity])}
      end)

    # This leaves time for two link scans.
    Process.sleep(2_000)
    Agent.stop(holder)
    assert {:ok, _} = Holder.start(key)
    assert Enum.filter(workers, &Process.alive?/1) == []
    assert Process.alive?(unrelated) and Process.alive?(unlinked)
    Enum.each([unrelated, unlinked], &Process.exit(&1, :kill))
  end
end
