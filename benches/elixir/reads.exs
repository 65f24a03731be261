# The workloads of `run`, which passes the servers' URLs, the number of names and a round's ms.
#
# Each name belongs to a process of its own, and has no lease, so that no renewals run meanwhile.
# Up to 1,000 names, half of the processes are on a second node. A larger run has only this node,
# which is the stricter comparison. One caller picks names at random, after it has read each once.
# The systems take turns, and a figure is the median of the rounds.

{:module, _, echo_code, _} =
  defmodule Echo do
    use GenServer

    @doc "Starts processes that `:global` knows, and returns each with its name and owner string."
    @spec start_all(atom, pos_integer) :: [{term, pid, String.t()}]
    def start_all(place, count) do
      {:ok, _} = :pg.start(:pg)

      processes =
        for id <- 1..count do
          {:ok, pid} = GenServer.start(__MODULE__, nil, name: {:global, {place, id}})
          {{place, id}, pid, Quorate.Owner.text(pid)}
        end

      :ok = :pg.join(place, for({_, pid, _} <- Enum.take(processes, 50), do: pid))
      processes
    end

    @impl true
    def init(nil), do: {:ok, nil}

    @impl true
    def handle_call(:ping, _from, nil), do: {:reply, :pong, nil}
  end

defmodule Reads do
  @rounds 7

  @spec run([String.t()], pos_integer, pos_integer, binary) :: :ok
  def run(urls, count, round_ms, echo_code) do
    places = start_processes(count, echo_code)
    options = [endpoints: urls, ssl: [cacertfile: "ca.pem"], timeout: 30_000]
    {:ok, _} = Quorate.start_link([name: Linearizable] ++ options)
    fill(Linearizable, places)

    names = for {_place, processes} <- places, {name, _, _} <- processes, do: name
    [time] = compare([&Quorate.whereis_name({Linearizable, &1})], names, round_ms)
    IO.puts("| Elixir: a linearizable lookup, #{count} names | µs | #{round(time)} | | | |")

    if Code.ensure_loaded?(Quorate.Table) do
      {:ok, _} = Quorate.start_link([name: AP, mode: :ap] ++ options)
      {:ok, _} = Quorate.start_link([name: CP, local_reads: true] ++ options)
      fill(AP, places)
      for client <- [AP, CP], place <- places, do: measure_local(client, place, count, round_ms)
    end

    {:ok, _} = Quorate.start_link([name: Fresh] ++ options)
    IO.puts(:stderr, "1,000 lookups opened #{connections(Fresh, names)} connections.")
  end

  defp start_processes(count, _echo_code) when count > 1_000 do
    # Registering this many names with `:global` takes over five minutes. So the rest are copies of
    # one of its rows, in the table that its lookups read.
    registered = Echo.start_all(:here, 1_000)
    [row] = :ets.lookup(:global_names, {:here, 1})

    copied =
      for id <- 1_001..count do
        {:ok, pid} = GenServer.start(Echo, nil)
        {{:here, id}, pid, Quorate.Owner.text(pid)}
      end

    rows = for {name, pid, _} <- copied, do: row |> put_elem(0, name) |> put_elem(1, pid)
    :sys.replace_state(:global_name_server, &(:ets.insert(:global_names, rows) && &1))
    [here: registered ++ copied]
  end

  defp start_processes(count, echo_code) do
    {:ok, _} = :net_kernel.start([:"reader@127.0.0.1", :longnames])
    paths = Enum.flat_map(:code.get_path(), &[~c"-pa", &1])
    options = %{name: :other, host: ~c"127.0.0.1", longnames: true, connection: :standard_io}
    {:ok, peer, node} = :peer.start_link(Map.put(options, :args, paths))
    {:module, _} = :peer.call(peer, :code, :load_binary, [Echo, ~c"reads.exs", echo_code])

    here = Echo.start_all(:here, div(count, 2))
    there = :peer.call(peer, Echo, :start_all, [:there, div(count, 2)], :infinity)
    true = Node.connect(node)
    :ok = :global.sync()
    until(fn -> :pg.get_members(:there) != [] end)
    [here: here, there: there]
  end

  defp fill(client, places) do
    {config, _name} = Quorate.Key.split({client, nil})
    until(fn -> match?({:ok, 200, _}, Quorate.Client.call(config, "GET", "/names?")) end)

    commands =
      Enum.flat_map(places, fn {place, processes} ->
        for({name, _, owner} <- processes, do: %{register: %{name: text(name), owner: owner}}) ++
          for {_, _, owner} <- Enum.take(processes, 50),
              do: %{join: %{group: text(place), member: owner}}
      end)

    for batch <- Enum.chunk_every(commands, 1_000) do
      {:ok, 200, _} = Quorate.Client.call(config, "POST", "/batch?", %{commands: batch})
    end
  end

  defp text(name), do: Quorate.Name.text(name)

  defp measure_local(client, {place, processes}, count, round_ms) do
    {config, _name} = Quorate.Key.split({client, nil})
    names = for {name, _, _} <- processes, do: name

    until(fn -> Quorate.members({client, place}) && Quorate.Table.get(config, :members, place) end)

    names
    |> Task.async_stream(&Quorate.whereis_name({client, &1}), max_concurrency: 16, timeout: 60_000)
    |> Stream.run()

    node = if place == :here, do: "this", else: "another"
    label = "on #{node} node, #{count} names in `#{config.mode}`"
    call = &(:pong = GenServer.call(&1, :ping))
    calls = [&call.({:via, Quorate, {client, &1}}), &call.({:global, &1})]
    print("a call through a name #{label}", "`:global`", compare(calls, names, round_ms))
    lists = [&Quorate.members({client, &1}), &:pg.get_members/1]
    print("a list of 50 members #{label}", "`pg`", compare(lists, [place], round_ms))
  end

  defp print(title, peer, [ours, theirs]) do
    figures = [ours, theirs, theirs / ours]
    [ours, theirs, ratio] = Enum.map(figures, &:erlang.float_to_binary(&1, decimals: 2))
    IO.puts("| Elixir: #{title} | µs | #{ours} | #{peer} #{theirs} | #{ratio} × | |")
  end

  # Returns the µs of each function.
  defp compare(functions, arguments, round_ms) do
    arguments = List.to_tuple(arguments)

    rounds =
      for _ <- 1..@rounds do
        sample =
          for _ <- 1..100_000, do: elem(arguments, :rand.uniform(tuple_size(arguments)) - 1)

        # A new process has a small heap, as most callers do.
        for fun <- functions do
          :persistent_term.put(:sample, Enum.chunk_every(sample, 100))
          Task.await(Task.async(fn -> time(fun, round_ms) end), :infinity)
        end
      end

    Enum.zip_with(rounds, &(&1 |> Enum.sort() |> Enum.at(div(@rounds, 2))))
  end

  defp time(fun, round_ms) do
    began = System.monotonic_time(:microsecond)

    :persistent_term.get(:sample)
    |> Stream.cycle()
    |> Enum.reduce_while(0, fn chunk, count ->
      Enum.each(chunk, fun)
      count = count + length(chunk)
      elapsed = System.monotonic_time(:microsecond) - began
      if elapsed < 1_000 * round_ms, do: {:cont, count}, else: {:halt, elapsed / count}
    end)
  end

  defp connections(client, names) do
    :erlang.trace_pattern({:ssl, :connect, 4}, true, [:call_count])
    for name <- Enum.take(Stream.cycle(names), 1_000), do: Quorate.whereis_name({client, name})
    {:call_count, count} = :erlang.trace_info({:ssl, :connect, 4}, :call_count)
    count
  end

  defp until(fun, tries \\ 600) do
    unless fun.() do
      if tries == 0, do: raise("the cluster is not ready after a minute")
      Process.sleep(100)
      until(fun, tries - 1)
    end
  end
end

[urls, count, round_ms] = System.argv()
Logger.configure(level: :error)
{:ok, _} = Application.ensure_all_started(:quorate)

Reads.run(
  String.split(urls, ","),
  String.to_integer(count),
  String.to_integer(round_ms),
  echo_code
)

System.halt()
