defmodule FixtureTest do
  use ExUnit.Case

  defp quorate, do: System.find_executable(System.get_env("QUORATE", "quorate"))

  setup_all do
    data = Path.join(System.tmp_dir!(), "quorate-#{System.pid()}-#{System.os_time()}")
    on_exit(fn -> File.rm_rf(data) end)

    # The port closes after the last test, which stops the server.
    args = ~w(serve --exit-with-stdin --http 127.0.0.1:0 --peer 127.0.0.1:0 --data) ++ [data]
    server = Port.open({:spawn_executable, quorate()}, [:binary, line: 1_000, args: args])
    assert_receive {^server, {:data, {:eol, line}}}, 30_000
    [url, address] = Regex.run(~r{http://(\S+)}, line)
    {_, 0} = System.cmd(quorate(), ~w(health --ready --mode cp --wait 30 --http #{address}))
    %{url: url}
  end

  test "a process is stopped when it loses its name", %{url: url} do
    start_supervised!({Quorate, endpoints: [url]})
    {:ok, pid} = Agent.start(fn -> [] end, name: {:via, Quorate, "scheduler"})
    monitor = Process.monitor(pid)

    takeover = ~w(register scheduler --owner x --takeover --mode cp --endpoints #{url})
    {_, 0} = System.cmd(quorate(), takeover)

    assert_receive {:DOWN, ^monitor, _, _, {:quorate, :name_lost, "scheduler", _}}, 30_000
  end
end
