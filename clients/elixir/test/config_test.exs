defmodule ConfigTest do
  use Case, async: true
  alias Quorate.Config

  defp increment(key), do: Config.update(key, &%{"n" => &1["n"] + 1}, default: %{"n" => 0})

  test "concurrent updates are all applied, and a copy follows them", %{name: name} do
    key = {client(:cp), name}
    copy = start_supervised!({Config, name: key})
    assert Config.get(key) == nil and Config.current(copy) == nil
    assert Config.await_change(copy, nil, 10) == {:error, :timeout}
    tasks = for _ <- 1..4, do: Task.async(fn -> for _ <- 1..5, do: increment(key) end)
    assert {:ok, %{"n" => _}} = Config.await_change(copy, nil)
    Task.await_many(tasks, 60_000)
    assert %{owner: "config", meta: %{"n" => 20}} = Quorate.lookup(key)
    until(fn -> Config.current(copy) == %{"n" => 20} end)
  end

  test "an update whose response is lost is unknown, and is applied once", %{name: name} do
    {url, _} = Wire.start_link(Cluster.port(1), lose_response_to: "PUT")
    key = {client(:cp, endpoints: [url, Cluster.url(2)], timeout: 10_000), name}
    assert {:quorate, :unknown, _} = catch_exit(increment(key))
    assert Config.get(key) == %{"n" => 1}
  end

  test "a write that was not sent is repeated, and is never unknown", %{name: name} do
    key = {client(:cp, endpoints: ["127.0.0.1:1"]), name}
    assert {:quorate, :unavailable, _} = catch_exit(Quorate.put(key, "admin", %{}, timeout: 50))
    assert {:quorate, :unavailable, _} = catch_exit(Config.update(key, & &1, timeout: 50))
    key = {client(:cp, endpoints: ["127.0.0.1:1", Cluster.url(1)]), name}
    assert {:ok, _} = Quorate.put(key, "admin", %{n: 1})
    increment(key)
    assert %{owner: "admin", meta: %{"n" => 2}} = Quorate.lookup(key)
  end

  test "a name with a lease cannot be updated, and ap can only be read", %{name: name} do
    key = {client(:cp), name}
    :yes = Quorate.register_name(key, self())
    assert {:quorate, :refused, _} = catch_exit(increment(key))
    key = {client(:ap, endpoints: [Cluster.url(1)]), name}
    assert_raise ArgumentError, ~r/:cp/, fn -> increment(key) end
    {:ok, entry} = Quorate.put(key, "admin", %{n: 0})
    {:ok, _} = Quorate.put(key, "admin", %{n: 1}, if_match: entry.revision)
    assert Config.current(start_supervised!({Config, name: key})) == %{"n" => 1}
  end

  test "an update with atom keys raises the first time, and writes nothing", %{name: name} do
    key = {client(:cp), name}

    mistakes = [
      {&Map.put(&1, :n, 1), %{"n" => 0}},
      {&Map.update(&1, :n, 1, fn n -> n + 1 end), %{}},
      {&%{n: (&1[:n] || 0) + 1}, nil},
      {&Map.put(&1, "list", [%{n: 1}]), %{}},
      {&%{"n" => (&1[:n] || 0) + 1}, %{n: 0}},
      {&Map.from_struct(struct(URI, &1)), %{}},
      {& &1, %URI{}}
    ]

    for {fun, default} <- mistakes,
        do: assert_raise(ArgumentError, fn -> Config.update(key, fun, default: default) end)

    assert Config.get(key) == nil
  end

  test "a default and a known value are converted like a stored value", %{name: name} do
    key = {client(:cp), name}
    Config.update(key, fn %{"level" => "info"} = value -> value end, default: %{"level" => :info})
    copy = start_supervised!({Config, name: key})
    assert Config.current(copy, 30_000) == %{"level" => "info"}
    assert Config.await_change(copy, %{level: :info}, 0) == {:error, :timeout}
  end

  test "one supervisor can have two copies of a value", %{name: name} do
    key = {client(:cp), name}
    for as <- [ConfigTest.A, ConfigTest.B], do: start_supervised!({Config, name: key, as: as})
  end
end
