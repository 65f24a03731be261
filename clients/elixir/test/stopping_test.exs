defmodule StoppingTest do
  # Not async: a test blocks the log.
  use Case

  @ttl 2_000

  defmodule StuckLog do
    def log(_event, %{config: test}) do
      monitor = Process.monitor(test)
      receive do: ({:DOWN, ^monitor, _, _, _} -> :ok)
    end
  end

  defmodule Tree do
    use Supervisor
    def start_link(options), do: Supervisor.start_link(__MODULE__, nil, options)
    def init(nil), do: Supervisor.init([{Task, &StoppingTest.stubborn/0}], strategy: :one_for_one)
  end

  def stubborn do
    Process.flag(:trap_exit, true)
    send(StoppingTest, {:stubborn, self()})
    Process.sleep(:infinity)
  end

  setup do
    Process.register(self(), StoppingTest)
    :ok
  end

  # Returns the monitors of a plain process, one that traps exits, and a supervisor's worker.
  defp start_holders(client, name) do
    {:ok, plain} = Holder.start({client, name})
    {:ok, trapping} = Holder.start({client, name <> "trapping"}, true)
    {:ok, tree} = Tree.start_link(name: {:via, Quorate, {client, name <> "tree"}})
    Process.unlink(tree)
    assert_receive {:stubborn, worker}, 30_000
    Enum.map([plain, trapping, worker], &Process.monitor/1)
  end

  defp assert_stopped(monitors) do
    deadline = System.monotonic_time(:millisecond) + @ttl

    for monitor <- monitors do
      left = max(deadline - System.monotonic_time(:millisecond), 0)
      assert_receive {:DOWN, ^monitor, _, _, _}, left
    end
  end

  test "a blocked log does not delay the stop", %{name: name} do
    wire = Wire.start_link(Cluster.port(1))

    monitors =
      start_holders(client(:cp, endpoints: [elem(wire, 0)], ttl: @ttl, timeout: 1_000), name)

    :ok = :logger.add_handler(:stuck, StuckLog, %{config: self()})
    on_exit(fn -> :logger.remove_handler(:stuck) end)
    Wire.cut(wire)
    assert_stopped(monitors)
    Wire.heal(wire)
  end

  test "a suspended renewer does not delay the stop", %{name: name} do
    client = client(:cp, ttl: @ttl)
    monitors = start_holders(client, name)
    :sys.suspend(client)
    assert_stopped(monitors)
  end

  test "a renewer that is killed takes all named processes with it", %{name: name} do
    client = client(:cp, ttl: @ttl)
    monitors = start_holders(client, name)
    Process.exit(Process.whereis(client), :kill)
    assert_stopped(monitors)
  end

  test "a singleton whose child had to be killed waits for the name again", %{name: name} do
    key = {client(:cp, ttl: @ttl), name}

    singleton =
      start_supervised!({Quorate.Singleton, name: key, child: Tree}, restart: :temporary)

    for unregister <- [&Cluster.quorate(["unregister", elem(&1, 1)]), &Quorate.unregister_name/1] do
      assert_receive {:stubborn, worker}, 30_000
      # The singleton has seen its child start.
      :sys.get_state(singleton)
      unregister.(key)
      await_end(worker)
    end

    assert_receive {:stubborn, worker}, 30_000
    assert Process.alive?(singleton)
    Process.exit(worker, :kill)
  end

  test "a waiting singleton logs the reason", %{name: name} do
    Logs.forward("the singleton is waiting")
    Cluster.quorate(["register", name, "--owner", "thief"])
    start_supervised!({Quorate.Singleton, name: {client(:cp), name}, child: Holder})
    assert_receive {:log, "Quorate: the singleton is waiting for " <> why}, 30_000
    assert why =~ ~s("thief" has it)

    client = client(:cp, endpoints: ["127.0.0.1:1"], timeout: 300)
    start_supervised!({Quorate.Singleton, name: {client, name}, child: Holder})
    assert_receive {:log, "Quorate: the singleton is waiting for " <> why}, 30_000
    assert why =~ "http://127.0.0.1:1: no connection: :econnrefused"
  end
end
