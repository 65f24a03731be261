defmodule Server do
  @moduledoc "Runs a fresh single-server cluster, and other programs that stop with the test."
  import ExUnit.Callbacks, only: [on_exit: 1]

  @doc "Returns an empty directory."
  def directory do
    name = "quorate-#{System.pid()}-#{System.unique_integer([:positive])}"
    dir = Path.join(System.tmp_dir!(), name)
    File.mkdir_p!(dir)
    on_exit(fn -> File.rm_rf(dir) end)
    dir
  end

  @doc "Starts a server with an empty disk, and waits until it serves. Returns its Erlang port."
  def start(http, flags \\ "") do
    script = """
    exec #{System.get_env("QUORATE", "quorate")} serve --exit-with-stdin --found-after-ms 0 --count-from-one \
      --data data --http 127.0.0.1:#{http} --peer 127.0.0.1:#{Cluster.free_port()} #{flags} 2>log
    """

    server = shell(script, directory())
    Cluster.until(fn -> quorate(http, ["register", "ready", "--owner", "test"]) =~ "token" end)
    server
  end

  @doc "Runs the command line against such a server."
  def quorate(http, arguments), do: Cluster.quorate(arguments ++ ["--endpoints", url(http)])

  def url(http), do: "http://127.0.0.1:#{http}"

  @doc "Runs a script, whose standard input ends with the calling process."
  def shell(script, dir),
    do: Port.open({:spawn_executable, "/bin/sh"}, [:binary, args: ["-c", script], cd: dir])

  @doc "Returns whether something listens on a port."
  def listens?(port) do
    case :gen_tcp.connect({127, 0, 0, 1}, port, []) do
      {:ok, socket} -> :gen_tcp.close(socket) == :ok
      {:error, _} -> false
    end
  end
end
