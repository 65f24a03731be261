defmodule Case do
  @moduledoc "Shared test setup: a client for each mode, and a unique name for each test."
  use ExUnit.CaseTemplate

  @ttl 5_000

  using do
    quote do
      import Case
      import Cluster, only: [until: 1]
    end
  end

  setup do
    {:ok, name: "#{System.pid()}-#{System.unique_integer([:positive])}/ %ü?#"}
  end

  @doc "Starts a client with a short TTL, and returns its name."
  def client(mode, options \\ []) do
    name = Module.concat(["Client#{System.unique_integer([:positive])}"])
    defaults = [name: name, mode: mode, endpoints: Cluster.urls(), ttl: @ttl]
    options = Keyword.merge(defaults, options)
    start_supervised!({Quorate, options})
    options[:name]
  end

  @doc "Waits until a process has exited. Returns the time and the reason."
  def await_end(pid) do
    monitor = Process.monitor(pid)

    receive do
      {:DOWN, ^monitor, _, _, reason} -> {System.monotonic_time(:millisecond), reason}
    after
      30_000 -> raise "#{inspect(pid)} does not end"
    end
  end
end
