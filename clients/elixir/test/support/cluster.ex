defmodule Cluster do
  @moduledoc "The cluster of `quorate dev` that the tests run against, and further BEAM nodes."

  def url(server), do: "http://127.0.0.1:#{port(server)}"
  def urls, do: Enum.map(1..5, &url/1)
  def port(server), do: String.to_integer(System.fetch_env!("QUORATE_DEV_PORT")) + server - 1

  @doc """
  Returns a free port. It is left in the state TIME_WAIT, so that the kernel does not assign it to
  another socket. A listener with `reuseaddr` can use it.
  """
  def free_port do
    {:ok, listener} = :gen_tcp.listen(0, ip: {127, 0, 0, 1}, reuseaddr: true)
    {:ok, port} = :inet.port(listener)
    {:ok, client} = :gen_tcp.connect({127, 0, 0, 1}, port, active: false)
    {:ok, accepted} = :gen_tcp.accept(listener)
    # The side that closes first enters TIME_WAIT.
    Enum.each([accepted, client, listener], &:gen_tcp.close/1)
    port
  end

  @doc "Runs the command line, and returns what it prints."
  def quorate(arguments, mode \\ :cp) do
    environment = [{"QUORATE_ENDPOINTS", Enum.join(urls(), ",")}, {"QUORATE_MODE", "#{mode}"}]
    program = System.get_env("QUORATE", "quorate")
    {text, _} = System.cmd(program, arguments, env: environment, stderr_to_stdout: true)
    text
  end

  @doc "Starts servers again, and waits until all serve both modes."
  def restart(servers) do
    quorate(["restart", servers])

    for url <- urls(), mode <- [:ap, :cp] do
      until(fn ->
        quorate(["whereis", "nobody", "--endpoints", url, "--json"], mode) =~ "not_found"
      end)
    end
  end

  @doc "Waits until all servers are sure, which takes 10 s after a start or a healed partition."
  def await_sure do
    for url <- urls() do
      server = Quorate.Servers.endpoint(url, "http")

      until(fn ->
        config = %{mode: :ap, credential: nil, cluster_id: nil, pool: nil}
        response = Quorate.HTTP.request(config, server, "GET", "/leases?limit=1", "", 5_000)
        match?({:ok, 200, _, _}, response) and "quorate-sure: true" in elem(response, 2)
      end)
    end
  end

  @doc "Waits until all earlier `ap` writes have reached every server."
  def converge do
    marks = for server <- 1..5, do: "mark-#{System.pid()}-#{System.unique_integer()}-#{server}"

    for {mark, server} <- Enum.with_index(marks, 1),
        do: ask(server, "PUT", "/names/#{mark}", ~s({"owner":"test"}))

    for server <- 1..5, mark <- marks, do: until(fn -> owner(server, mark) end)
  end

  @doc "Returns the members that one server shows in `ap`, without a client."
  def members(server, group) do
    path = "/groups/#{Quorate.Entry.encode(group)}/members?limit=1000"
    ask(server, "GET", path)["members"] || []
  end

  @doc "Returns the owner that one server shows in `ap`, without a client."
  def owner(server, name), do: ask(server, "GET", "/names/#{Quorate.Entry.encode(name)}")["owner"]

  defp ask(server, method, path, body \\ "") do
    config = %{mode: :ap, credential: nil, cluster_id: nil, pool: nil}
    server = Quorate.Servers.endpoint(url(server), "http")
    {:ok, _, _, text} = Quorate.HTTP.request(config, server, method, path, body, 10_000)
    {:ok, body} = Quorate.JSON.decode(text)
    body
  end

  @doc "Starts another BEAM node with a client. It ends with the test."
  def start_node(options) do
    {:ok, peer, node} =
      :peer.start_link(%{
        name: :peer.random_name(),
        host: ~c"127.0.0.1",
        longnames: true,
        # Hidden from `global`, which would close connections between the nodes of several tests.
        args: [~c"-hidden" | Enum.flat_map(:code.get_path(), &[~c"-pa", &1])]
      })

    {:ok, _} = :erpc.call(node, :application, :ensure_all_started, [:quorate])
    {:ok, _} = :erpc.call(node, __MODULE__, :start_client, [options])
    {peer, node}
  end

  @doc "Starts a client that outlives the caller."
  def start_client(options), do: start_supervisor([{Quorate, options}])

  @doc "Starts children that outlive the caller."
  def start_supervisor(children) do
    {:ok, pid} = Supervisor.start_link(children, strategy: :one_for_one)
    Process.unlink(pid)
    {:ok, pid}
  end

  @doc "Waits until a function returns neither false nor nil, and returns that."
  def until(fun, tries \\ 600) do
    case fun.() do
      nothing when nothing in [nil, false] and tries > 0 ->
        Process.sleep(50)
        until(fun, tries - 1)

      nothing when nothing in [nil, false] ->
        raise "the condition was not met within 30 s"

      value ->
        value
    end
  end
end
