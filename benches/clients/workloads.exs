# The workloads of the Elixir client. `run` passes a workload, the leader's URL and a size, and reads
# the milliseconds from the last line.

defmodule Holder do
  use GenServer

  def start_link(options), do: GenServer.start_link(__MODULE__, options, name: options[:name])

  @impl true
  def init(options) do
    send(options[:report_to], {:holds, options[:id], self(), System.monotonic_time(:microsecond)})
    {:ok, nil}
  end
end

defmodule Workloads do
  alias Quorate.JSON

  def run("lookup", _url, _size) do
    name = unique()
    {:ok, _} = Quorate.put(name, "owner", %{})
    in_turn(fn -> %{owner: "owner"} = Quorate.lookup(name) end)
  end

  def run("registration", _url, _size),
    do: in_turn(fn -> :yes = Quorate.register_name(unique(), self()) end)

  def run("etcd_lookup", url, _size) do
    key = Base.encode64(unique())
    post("#{url}/v3/kv/put", %{key: key, value: key})
    in_turn(fn -> %{"kvs" => [_]} = post("#{url}/v3/kv/range", %{key: key}) end)
  end

  # Like a name of the Elixir client, each key gets a lease of its own, and has to be free.
  def run("etcd_registration", url, _size) do
    in_turn(fn ->
      key = Base.encode64(unique())
      %{"ID" => lease} = post("#{url}/v3/lease/grant", %{"TTL" => 3600})
      compare = [%{key: key, target: "CREATE", create_revision: 0}]
      success = [%{request_put: %{key: key, value: key, lease: lease}}]
      %{"succeeded" => true} = post("#{url}/v3/kv/txn", %{compare: compare, success: success})
    end)
  end

  def run("handover", url, waiters) do
    name = unique()

    start = fn client ->
      child = {Holder, id: client, report_to: self()}
      {:ok, singleton} = Quorate.Singleton.start_link(name: {client, name}, child: child)
      singleton
    end

    clients = for id <- 0..waiters, do: Module.concat(["Client#{id}"])
    for client <- clients, do: {:ok, _} = Quorate.start_link(name: client, endpoints: [url])
    singletons = Map.new(clients, &{&1, start.(&1)})
    Process.sleep(300)

    {times, _} =
      Enum.map_reduce(1..50, {singletons, next_holder()}, fn _, {singletons, {client, _, _}} ->
        released = System.monotonic_time(:microsecond)
        GenServer.stop(singletons[client])
        {_client, _pid, began} = holder = next_holder()
        singletons = %{singletons | client => start.(client)}
        Process.sleep(10)
        {(began - released) / 1000, {singletons, holder}}
      end)

    times |> Enum.sort() |> Enum.at(25)
  end

  def run(subject, url, size) when subject in ["changes", "members"] do
    group = unique()
    join = fn member -> %{join: %{group: group, member: "10.0.0.1:#{member}"}} end

    for members <- Enum.chunk_every(1..size, 1000),
        do: post("#{url}/v1/cp/batch?timeout_ms=30000", %{commands: Enum.map(members, join)})

    {:ok, _} =
      if subject == "changes",
        do: Quorate.watch(:changes, group: group),
        else: Quorate.watch(:members, group)

    receive do: ({:quorate, _subject, _key, _all} -> :ok)

    in_turn(fn ->
      post("#{url}/v1/cp/batch", %{commands: [put_in(join.(1), [:join, :meta], %{n: unique()})]})
      receive do: ({:quorate, _subject, _key, [_ | _]} -> :ok)
    end)
  end

  # The previous holder is stopped only after this call, so a second message is a second holder.
  defp next_holder do
    receive do
      {:holds, client, pid, time} ->
        receive do
          {:holds, _, _, _} -> raise "two holders overlap"
        after
          5 -> {client, pid, time}
        end
    end
  end

  # Returns the mean milliseconds of calls in a loop, after a warm-up of the same length.
  defp in_turn(call) do
    for _ <- [:warm_up, :measurement], reduce: nil do
      _ ->
        began = System.monotonic_time(:microsecond)
        elapsed = fn -> System.monotonic_time(:microsecond) - began end
        calls = Stream.repeatedly(call) |> Stream.take_while(fn _ -> elapsed.() < 400_000 end)
        count = Enum.count(calls) + 1
        elapsed.() / count / 1000
    end
  end

  defp post(url, body) do
    request = {url, [], ~c"application/json", JSON.encode(body)}
    {:ok, {{_, 200, _}, _, text}} = :httpc.request(:post, request, [], body_format: :binary)
    {:ok, json} = JSON.decode(text)
    json
  end

  defp unique, do: Base.encode16(:rand.bytes(16))
end

[workload, url, size] = System.argv()
Logger.configure(level: :warning)
{:ok, _} = Application.ensure_all_started(:inets)
{:ok, _} = Application.ensure_all_started(:quorate)
:httpc.set_options(socket_opts: [nodelay: true])
{:ok, _} = Quorate.start_link(endpoints: [url], ttl: 3_600_000)
IO.puts(Workloads.run(workload, url, String.to_integer(size)))
System.halt()
