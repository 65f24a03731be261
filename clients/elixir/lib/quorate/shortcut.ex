defmodule Quorate.Shortcut do
  @moduledoc false
  # Revokes `ap` leases at one server, if that has the same effect as revoking them at all servers
  # (protocol H4). This saves most requests when thousands of members leave together.
  #
  # 1. The preferred server catches up with all others, once for all entries that are queued by
  #    then. If it then does not know one of their leases, no server does.
  # 2. It revokes each lease, and responds when all servers have confirmed the revocation.

  alias Quorate.{Clock, Entry, HTTP, Limiter, Servers}

  # A failed shortcut delays the release. So it is tried only for more entries than are released at
  # a time, or for entries that were queued for this many ms.
  @concurrency 16
  @queued_min 100
  # The number of distinct hashes of a server in `catch_up/2`.
  @server_hashes 2 ** 20

  @doc "Returns the entries that still have to be released at all servers."
  def run(config, entries, queued_at) do
    servers = Servers.list(config)
    is_busy = length(entries) > @concurrency or Clock.monotonic() - queued_at >= @queued_min

    has_failed =
      Clock.monotonic() - :atomics.get(config.servers.shortcut_failed, 1) < config.timeout

    if is_busy and not has_failed and length(servers) > 1 do
      # `count` is the number of servers that have to confirm each step.
      target = %{config: config, server: hd(servers), count: length(servers)}

      # Conflict records have to be acknowledged at each server.
      {eligible, others} = Enum.split_with(entries, &(&1.lease != nil and &1.records == []))
      others ++ revoke_all(target, eligible, queued_at)
    else
      entries
    end
  end

  defp revoke_all(_target, [], _queued_at), do: []

  defp revoke_all(target, entries, queued_at) do
    revoked = if catch_up(target, queued_at), do: revoke_until_failure(target, entries), else: []

    if revoked == [] do
      :atomics.put(target.config.servers.shortcut_failed, 1, Clock.monotonic())
      entries
    else
      # Only the first revocation of a lease is confirmed, so those in flight cannot be repeated.
      {interrupted, rest} = Enum.split(entries -- revoked, @concurrency)
      interrupted ++ revoke_all(target, rest, Clock.monotonic())
    end
  end

  # Returns whether the server has all writes from before `since`.
  defp catch_up(%{config: config, count: count} = target, since) do
    began = Clock.monotonic()

    # One atomic holds both the time and the server, so that concurrent callers cannot mix them.
    server = :erlang.phash2(target.server, @server_hashes)
    last = :atomics.get(config.servers.caught_up, 1)
    last_server = Integer.mod(last, @server_hashes)
    last_began = Integer.floor_div(last, @server_hashes)

    if last_server == server and last_began > since do
      true
    else
      {status, headers} = request(target, "GET", "/names?limit=1&consistency=quorum&r=#{count}")

      # With fewer endpoints than servers, an endpoint may be a load balancer.
      has_all = status == 200 and "quorate-peers: #{count - 1}/#{count - 1}" in headers
      if has_all, do: :atomics.put(config.servers.caught_up, 1, began * @server_hashes + server)
      has_all
    end
  end

  defp revoke_until_failure(target, entries) do
    options = [max_concurrency: @concurrency, ordered: false, timeout: :infinity]

    entries
    |> Task.async_stream(&{&1, revoke(target, &1)}, options)
    |> Stream.take_while(fn {:ok, {_entry, is_revoked}} -> is_revoked end)
    |> Enum.map(fn {:ok, {entry, _}} -> entry end)
  end

  # Operations are replicated in order, so the last request also confirms the former leases.
  defp revoke(target, entry) do
    Enum.all?(entry.former, &revoke_former(target, &1)) and revoke_everywhere(target, entry.lease)
  end

  defp revoke_former(target, lease) do
    {status, _headers} = request(target, "DELETE", "/leases/#{Entry.encode(lease)}?w=1")
    status in [200, 404]
  end

  defp revoke_everywhere(%{count: count} = target, lease) do
    {_status, headers} = request(target, "DELETE", "/leases/#{Entry.encode(lease)}?w=#{count}")
    "quorate-acks: #{count}/#{count}" in headers
  end

  # Returns the status and the headers, or `{nil, []}` after a failure.
  defp request(%{config: config, server: server}, method, path) do
    case HTTP.request(config, server, method, path, "", div(config.timeout, 4)) do
      {:ok, status, headers, _} when status in [200, 404] ->
        Limiter.responded(config)
        {status, headers}

      _ ->
        {nil, []}
    end
  end
end
