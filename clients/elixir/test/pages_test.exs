defmodule PagesTest do
  use ExUnit.Case

  @docs Path.expand("../../../docs", __DIR__)

  # The examples link the default client to the test, and the next test needs its name.
  setup do
    on_exit(fn -> Cluster.until(fn -> Process.whereis(Quorate) == nil end) end)
  end

  # Each command is followed by its expected output, in which `…` matches anything.
  defp commands(text, prompt) do
    for command <- String.split("\n" <> text, "\n" <> prompt, trim: true) do
      [command | printed] = String.split(command, "\n", parts: 2)
      {command, printed |> Enum.join() |> String.trim()}
    end
  end

  defp assert_printed(text, printed, command) do
    pattern = printed |> Regex.escape() |> String.replace("…", ".*")

    assert printed == "" or text =~ ~r/^#{pattern}$/s,
           "#{command}\nprinted: #{printed}\nin fact: #{text}"
  end

  # Returns the comment, language and text of each block.
  defp blocks(page) do
    port = fn _, server -> "localhost:#{Cluster.port(String.to_integer(server))}" end
    text = Regex.replace(~r/localhost:740(\d)/, File.read!(Path.join(@docs, page)), port)
    Regex.scan(~r/^(?:<!-- (.*?) -->\n)?```(\w+)\n(.*?)^```$/ms, text, capture: :all_but_first)
  end

  test "the examples in clients/elixir.md work as printed" do
    blocks = blocks("clients/elixir.md")
    assert length(blocks) > 8
    run(blocks)
  end

  test "the examples in coming-from-global.md work as printed" do
    assert [_ | _] = blocks = blocks("guides/coming-from-global.md")
    run(blocks)
  end

  test "an alias that is neither a client nor a module is a name, with a warning" do
    start_supervised!({Quorate, endpoints: Cluster.urls()})
    Logs.forward("neither a client nor a module")

    for key <- [{Holder, 17}, {Quorate, {Meant, 17}}, {Game, 17}, {Game, 18}],
        do: Quorate.owner(key)

    assert_receive {:log, "Quorate: Game is" <> _}, 5_000
    refute_received {:log, _}

    Process.flag(:trap_exit, true)
    assert {:error, {error, _}} = Quorate.start_link(name: Game, endpoints: Cluster.urls())
    assert error.message =~ "Start the client first"
  end

  test "the documented service starts during an outage" do
    port = Cluster.free_port()
    start_supervised!({Quorate, endpoints: [Server.url(port)], timeout: 300})

    [_] =
      blocks = for [_, _, text] = block <- blocks("clients/elixir.md"), text =~ "defer", do: block

    run(blocks)

    Server.start(port)
    Cluster.until(fn -> Server.quorate(port, ["members", "api"]) =~ "10.0.0.5:4000" end)
    stop_supervised!(Quorate)
  end

  test "the recipes work as printed" do
    blocks = for [_, "elixir", _] = block <- blocks("guides/recipes.md"), do: block
    assert length(blocks) > 3
    run(blocks)
  end

  test "the example of checkpoints works as printed" do
    start_supervised!({Quorate, endpoints: Cluster.urls()})
    blocks = for [_, "elixir", _] = block <- blocks("guides/checkpoints.md"), do: block
    assert [_ | _] = blocks
    run(blocks)
  end

  test "the documented storage rejects every former leader, including fencing token 9 after 10" do
    [block] =
      for [_, _, "defmodule Storage" <> _ = block] <- blocks("clients/elixir.md"), do: block

    {{:module, storage, _, _}, _} = Code.eval_string(String.replace(block, "Storage", "Fence"))
    start_supervised!(storage)
    port = Cluster.free_port()
    Server.start(port)
    start_supervised!({Quorate, endpoints: ["localhost:#{port}"]})

    tokens =
      Enum.reduce(1..5, [], fn _, former ->
        :yes = Quorate.register_name({:cart, "17"}, self())
        token = Quorate.token({:cart, "17"})
        assert storage.fence_and_read(token) == {:ok, former}

        # The former leaders resume between the read and the first write.
        for old <- [nil | former] do
          assert storage.fence_and_read(old) == {:error, :stale}
          assert storage.write(old, []) == {:error, :stale}
        end

        assert storage.write(token, [token | former]) == :ok
        Quorate.unregister_name({:cart, "17"})
        [token | former]
      end)

    assert Enum.min(tokens) < 10 and Enum.max(tokens) >= 10
  end

  defp run(blocks) do
    Enum.reduce(blocks, [], fn
      ["takes a moment", language, block], binding ->
        Cluster.until(fn ->
          try do
            run(language, block, binding)
          catch
            _, _ -> nil
          end
        end)

      ["", language, block], binding ->
        run(language, block, binding)
    end)
  end

  # Returns the variables that the next block may use.
  defp run("console", block, binding) do
    for {"quorate " <> arguments = command, printed} <- commands(block, "$ ") do
      assert_printed(String.trim(Cluster.quorate(String.split(arguments))), printed, command)
    end

    binding
  end

  defp run("elixir", "# mix.exs" <> _, binding), do: binding

  defp run("elixir", "iex> " <> _ = block, binding) do
    for {command, printed} <- commands(block, "iex> "), reduce: binding do
      binding ->
        {value, binding} = Code.eval_string(command, binding)
        assert_printed(inspect(value), printed, command)
        binding
    end
  end

  defp run("elixir", block, binding) do
    Code.eval_string(block)
    binding
  end
end
