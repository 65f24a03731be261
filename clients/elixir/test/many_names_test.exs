defmodule ManyNamesTest do
  # Not async, because the combined load with other tests would delay keep-alives.
  use Case

  @tag timeout: 300_000
  test "thousands of names start together, outlast their ttl, and end with their processes", %{
    name: name
  } do
    count = 1_100
    # The 6,600 requests take about 5 s of CPU time, which a busy machine spreads over a minute.
    limits = [ttl: 10_000, timeout: 10_000, queue_timeout: 240_000]
    clients = for mode <- [:cp, :ap], do: client(mode, limits)
    keys = for client <- clients, at <- 1..count, do: {client, "#{name}#{at}"}
    options = [max_concurrency: 2 * count, timeout: :infinity]
    results = for {:ok, result} <- Task.async_stream(keys, &Holder.start/1, options), do: result
    assert Enum.find(results, &(not match?({:ok, _}, &1))) == nil
    pids = for {:ok, pid} <- results, do: pid
    Process.sleep(limits[:ttl] + 1_000)
    assert Enum.all?(pids, &Process.alive?/1)
    ends = for client <- clients, at <- [1, count], do: {client, "#{name}#{at}"}
    assert Enum.all?(ends, &Quorate.token/1)
    Enum.each(pids, &GenServer.stop/1)
    until(fn -> Enum.all?(ends, &(Quorate.owner(&1) == nil)) end)
  end

  test "requests in flight are bounded, and an outage fails the whole queue", %{name: name} do
    wire = Wire.start_link(Cluster.port(1))
    Wire.cut(wire)
    key = {client(:cp, endpoints: [elem(wire, 0)], timeout: 300), name}
    tasks = for _ <- 1..1_000, do: Task.async(fn -> catch_exit(Quorate.owner(key)) end)
    whys = for {:quorate, :unavailable, why} <- Task.await_many(tasks, 5_000), do: why
    assert length(whys) == 1_000
    assert Enum.count(whys, &(&1 =~ "no response within")) < 200
  end
end
