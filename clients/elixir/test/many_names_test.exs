defmodule ManyNamesTest do
  # Not async: beside other tests, these requests and theirs would make each other's renewals late.
  use Case

  test "thousands of names are kept longer than their ttl, and end with their processes", %{
    name: name
  } do
    count = 1_100
    clients = for mode <- [:cp, :ap], do: client(mode)
    keys = for client <- clients, at <- 1..count, do: {client, "#{name}#{at}"}
    options = [max_concurrency: 32, timeout: :infinity]
    pids = for {:ok, {:ok, pid}} <- Task.async_stream(keys, &Holder.start/1, options), do: pid
    assert length(pids) == 2 * count
    Process.sleep(7_000)
    assert Enum.all?(pids, &Process.alive?/1)
    ends = for client <- clients, at <- [1, count], do: {client, "#{name}#{at}"}
    assert Enum.all?(ends, &Quorate.token/1)
    Enum.each(pids, &GenServer.stop/1)
    until(fn -> Enum.all?(ends, &(Quorate.owner(&1) == nil)) end)
  end
end
