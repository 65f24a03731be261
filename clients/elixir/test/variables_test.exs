defmodule VariablesTest do
  # The environment belongs to the whole node.
  use Case
  alias Quorate.ClientConfig

  @names ~w(ENDPOINTS MODE CLUSTER_ID CREDENTIAL CREDENTIAL_FILE TLS_ROOTS TLS_CERT TLS_KEY)

  setup do
    for name <- @names, variable = "QUORATE_#{name}" do
      old = System.get_env(variable)
      System.delete_env(variable)

      on_exit(fn ->
        if old, do: System.put_env(variable, old), else: System.delete_env(variable)
      end)
    end

    :ok
  end

  defp set(variables),
    do: for({name, text} <- variables, do: System.put_env("QUORATE_#{name}", text))

  defp config(options), do: ClientConfig.lookup(client(:cp, options))

  test "a client without options finds its servers, and stays in cp", %{name: name} do
    set(ENDPOINTS: "\uFEFF#{Cluster.url(1)}, #{Cluster.url(2)},\r", MODE: "ap", CREDENTIAL: "")
    start_supervised!(Quorate)
    assert {:ok, %{token: token}} = Quorate.put(name, "a", %{})
    assert is_integer(token)
  end

  test "without endpoints or their variable, the error names both" do
    assert {:error, {{error, _stack}, _child}} = start_supervised(Quorate)
    assert error.message =~ ~r/endpoints has to be.*QUORATE_ENDPOINTS/
  end

  test "variables fill only the options that were not given" do
    set(ENDPOINTS: "127.0.0.1:1", CLUSTER_ID: "abc\r", CREDENTIAL: "from-variable")
    filled = config(endpoints: nil)
    assert {filled.cluster_id, filled.credential.()} == {"abc", "from-variable"}

    path = Path.join(Server.directory(), "token")
    File.write!(path, "from-file\n")
    set(CREDENTIAL_FILE: path)
    assert config(endpoints: []).credential.() == "from-file"

    own = config(endpoints: nil, cluster_id: "own", credential: "own")
    assert {own.cluster_id, own.credential.()} == {"own", "own"}
  end

  test "the variables for TLS fill the option :ssl" do
    set(ENDPOINTS: "127.0.0.1:1", TLS_ROOTS: "ca.crt", TLS_CERT: "a.crt", TLS_KEY: "a.key")
    files = &Enum.map([:cacertfile, :certfile, :keyfile], fn key -> &1.ssl.()[key] end)
    assert files.(config(endpoints: nil)) == ["ca.crt", "a.crt", "a.key"]
    assert files.(config(endpoints: nil, ssl: [certfile: "b.pem"])) == ["ca.crt", "b.pem", nil]
  end

  test "a client with endpoints reads no variable" do
    set(CLUSTER_ID: "abc", CREDENTIAL: "secret", TLS_ROOTS: "ca.crt")
    config = config([])
    assert {config.cluster_id, config.credential, config.ssl.()} == {nil, nil, []}
  end
end
