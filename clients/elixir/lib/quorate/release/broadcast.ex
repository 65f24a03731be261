defmodule Quorate.Release.Broadcast do
  @moduledoc false
  # Releases `ap` entries at all servers in parallel (protocol H4). If only one server learned of a
  # release, those on the other side of a partition would list the entry until its lease expires.
  #
  # - An entry counts as released as soon as one server has released it.
  # - A broadcast never causes a failover, because a healthy server may not know a former lease.
  # - A server is *silent* if a release has timed out there, and it has not responded since. It
  #   still gets later releases, but in the background, so that it does not delay each of them.

  alias Quorate.{Clock, Servers}
  alias Quorate.Release.Revocation

  @concurrently [max_concurrency: 16, ordered: false, timeout: :infinity]
  # The maximum number of background releases. Each holds connections to silent servers open.
  @unawaited_max 8
  # The pause in ms between two rounds.
  @pause 200

  @doc """
  Returns the entries that no server has released within the client's timeout. `wait_for` is `:all`
  to wait even for silent servers, or else `:responsive`.
  """
  def run(config, entries, wait_for),
    do: repeat(config, entries, wait_for, Clock.monotonic() + config.timeout)

  defp repeat(config, entries, wait_for, deadline) do
    remaining = entries -- run_round(config, entries, wait_for)

    if remaining != [] and Clock.monotonic() + @pause < deadline do
      Process.sleep(@pause)
      config = %{config | timeout: max(Clock.time_left(deadline), 1)}
      repeat(config, remaining, wait_for, deadline)
    else
      remaining
    end
  end

  # Asks each server once, and returns the released entries.
  defp run_round(config, entries, wait_for) do
    Servers.refresh_after_failure(config)
    servers = Servers.list(config)

    # If all servers are silent, there is no other server to wait for.
    silent = Enum.filter(servers, &Servers.silent?(config, &1))
    unawaited = if wait_for == :all or silent == servers, do: [], else: silent

    if unawaited != [], do: start_unawaited(config, unawaited, entries)
    release_at_all(config, servers -- unawaited, entries)
  end

  # Beyond the limit, the silent servers miss this release.
  defp start_unawaited(config, servers, entries) do
    has_room = :atomics.add_get(config.servers.unawaited, 1, 1) <= @unawaited_max

    spawn(fn ->
      if has_room, do: release_at_all(config, servers, entries)
      :atomics.sub(config.servers.unawaited, 1, 1)
    end)
  end

  # Returns the released entries. An entry appears once for each server that released it.
  defp release_at_all(config, servers, entries) do
    options = Keyword.put(@concurrently, :max_concurrency, max(length(servers), 1))

    servers
    |> Task.async_stream(&release_at(config, &1, entries), options)
    |> Enum.flat_map(fn {:ok, released} -> released end)
  end

  # Returns the entries that one server has released, and gives up when it is unreachable. Each
  # server gets another order, so that an interrupted broadcast covers more entries.
  defp release_at(config, server, entries) do
    results =
      entries
      |> Enum.shuffle()
      |> Task.async_stream(&{&1, Revocation.run(config, server, &1)}, @concurrently)
      |> Stream.take_while(fn {:ok, {_entry, result}} -> result != {:error, :unreachable} end)

    for {:ok, {entry, :ok}} <- results, do: entry
  end
end
