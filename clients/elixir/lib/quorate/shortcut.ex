defmodule Quorate.Shortcut do
  @moduledoc false
  # Revokes `ap` leases at one server, if that has the same effect as revoking them at all servers
  # (protocol H4). This saves most requests when thousands of members leave together.
  #
  # 1. The preferred server catches up with all others, once for all entries that are queued by
  #    then. If it then does not know one of their leases, no server does.
  # 2. It revokes each lease, and responds when all servers have confirmed the revocation.

  alias Quorate.{Entry, HTTP, Limiter, Servers}

  # A failed shortcut delays the release. So it is tried only for more entries than are released at
  # a time, or for entries that were queued for this many ms.
  @concurrency 16
  @queued_min 100

  @doc "Returns the entries that still have to be released at all servers."
  def run(config, entries, queued_at) do
    servers = Servers.list(config)
    is_busy = length(entries) > @concurrency or now() - queued_at >= @queued_min
    has_failed = now() - :atomics.get(config.shortcut_failed, 1) < config.timeout

    if is_busy and not has_failed and length(servers) > 1 do
      target = %{config: config, server: hd(servers), count: length(servers)}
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
      :atomics.put(target.config.shortcut_failed, 1, now())
      entries
    else
      # Only the first revocation of a lease is confirmed, so those in flight cannot be repeated.
      {interrupted, rest} = Enum.split(entries -- revoked, @concurrency)
      interrupted ++ revoke_all(target, rest, now())
    end
  end

  # Returns whether the server has all writes from before `since`.
  defp catch_up(%{config: config, count: count} = target, since) do
    began = now()
    # One atomic holds both the time and the server, so that concurrent callers cannot mix them.
    server = :erlang.phash2(target.server, 2 ** 20)
    last = :atomics.get(config.caught_up, 1)

    if Integer.mod(last, 2 ** 20) == server and Integer.floor_div(last, 2 ** 20) > since do
      true
    else
      {status, headers} = request(target, "GET", "/names?limit=1&consistency=quorum&r=#{count}")
      # With fewer endpoints than servers, an endpoint may be a load balancer.
      has_all = status == 200 and "quorate-peers: #{count - 1}/#{count - 1}" in headers
      if has_all, do: :atomics.put(config.caught_up, 1, began * 2 ** 20 + server)
      has_all
    end
  end

  defp revoke_until_failure(target, entries) do
    options = [max_concurrency: @concurrency, ordered: false, timeout: :infinity]

    entries
    |> Task.async_stream(&{&1, revoke(target, &1)}, options)
    |> Stream.take_while(&match?({:ok, {_, true}}, &1))
    |> Enum.map(fn {:ok, {entry, _}} -> entry end)
  end

  # Operations are replicated in order, so the last request also confirms the former leases.
  defp revoke(%{count: count} = target, entry) do
    delete = &request(target, "DELETE", "/leases/#{Entry.encode(&1)}?w=#{&2}")

    Enum.all?(entry.former, &(elem(delete.(&1, 1), 0) in [200, 404])) and
      "quorate-acks: #{count}/#{count}" in elem(delete.(entry.lease, count), 1)
  end

  defp request(%{config: config, server: server}, method, path) do
    case HTTP.request(config, server, method, path, "", div(config.timeout, 4)) do
      {:ok, status, headers, _} when status in [200, 404] ->
        Limiter.responded(config)
        {status, headers}

      _ ->
        {nil, []}
    end
  end

  defp now, do: System.monotonic_time(:millisecond)
end
