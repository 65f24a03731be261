defmodule Quorate.Release do
  @moduledoc false
  # Releases entries by revoking their leases. If no server responds, the renewer tries again,
  # because in `cp` a new leader restores the full TTL of every lease.
  #
  # In `ap`, all leases are revoked at all servers in parallel. Otherwise, servers on the other side
  # of a partition would list the entry until its lease expires. A former lease may also still be
  # alive at a server that the client used earlier. Its grant is older, so it would win against the
  # next holder when the partition heals.
  #
  # - A release never causes a failover, because a healthy server may not know a former lease.
  # - After a request times out, the release skips that server and marks it as silent. Later
  #   releases do not wait for the server until it responds again.

  alias Quorate.{Client, Entry, HTTP, JSON, Limiter, Owner, Servers, Shortcut}

  @stream [max_concurrency: 16, ordered: false, timeout: :infinity]
  # Maximum number of releases in flight to silent servers. Each one holds connections open.
  @unawaited_max 8
  @pause 200
  # In `ap`, no server shows a lease this many ms after its TTL has ended.
  @expiry_margin 2_000

  @doc """
  Releases entries, and returns those for which no server has responded definitively.

  With `wait_for: :all`, it also waits for silent servers, which a stopping client must do.
  `:queued_at` is the monotonic time in ms since which the entries have been waiting.
  """
  def run(config, entries, options \\ []) do
    for entry <- attempt(config, entries, options),
        do: %{entry | release_failed_at: entry.release_failed_at || now()}
  end

  @doc """
  Like `run/2`, for the renewer's repeated attempts. After a failure, one entry goes ahead of the
  others, so that a dead cluster gets one release at a time.
  """
  def retry(config, entries) do
    # Other processes may be waiting for the guarded entries.
    entries =
      entries |> Enum.reject(&expired?(config, &1)) |> Enum.sort_by(&(!Entry.guarded?(&1)))

    ahead = entries |> Enum.find(& &1.release_failed_at) |> List.wrap()
    left = if run(config, ahead) == [], do: run(config, entries -- ahead), else: entries
    if left != [], do: Process.sleep(@pause)
    left
  end

  defp expired?(config, %{release_failed_at: time}),
    do: config.mode == :ap and time != nil and now() - time > config.ttl + @expiry_margin

  defp attempt(%{mode: :cp} = config, entries, _) do
    entries = Enum.filter(entries, & &1.lease)
    revoke = &{&1, Client.call(config, "DELETE", path(&1.lease) <> "?")}

    released =
      entries
      |> Task.async_stream(revoke, @stream)
      |> Stream.take_while(&match?({:ok, {_, {:ok, _, _}}}, &1))
      |> Enum.map(fn {:ok, {entry, _}} -> entry end)

    entries -- released
  end

  defp attempt(config, entries, options) do
    with [_ | _] = entries <- Enum.filter(entries, &(Entry.leases(&1) != [])),
         [_ | _] = entries <- Shortcut.run(config, entries, options[:queued_at] || now()),
         do: repeat(config, entries, options[:wait_for], now() + config.timeout)
  end

  # Retries until the deadline, or until every entry has been released by at least one server.
  defp repeat(config, entries, wait_for, deadline) do
    Servers.refresh(config, 1_000)
    servers = Servers.list(config)
    silent = Enum.filter(servers, &Servers.silent?(config, &1))
    unawaited = if wait_for == :all or silent == servers, do: [], else: silent
    if unawaited != [], do: start_unawaited(config, unawaited, entries)
    left = entries -- release_at_all(config, servers -- unawaited, entries)

    if left != [] and now() + @pause < deadline do
      Process.sleep(@pause)
      repeat(%{config | timeout: max(deadline - now(), 1)}, left, wait_for, deadline)
    else
      left
    end
  end

  defp start_unawaited(config, servers, entries) do
    has_room = :atomics.add_get(config.unawaited, 1, 1) <= @unawaited_max

    spawn(fn ->
      if has_room, do: release_at_all(config, servers, entries)
      :atomics.sub(config.unawaited, 1, 1)
    end)
  end

  # Returns the released entries. An entry appears once for each server that released it.
  defp release_at_all(config, servers, entries) do
    options = Keyword.put(@stream, :max_concurrency, max(length(servers), 1))

    servers
    |> Task.async_stream(&release_at(config, &1, entries), options)
    |> Enum.flat_map(fn {:ok, ended} -> ended end)
  end

  # Uses a different order for each server, so that an interrupted release covers more entries.
  defp release_at(config, server, entries) do
    entries
    |> Enum.shuffle()
    |> Task.async_stream(&{&1, release(config, server, &1)}, @stream)
    |> Stream.take_while(&(not match?({:ok, {_, :unreachable}}, &1)))
    |> Enum.flat_map(fn {:ok, {entry, result}} -> if result == :ok, do: [entry], else: [] end)
  end

  defp release(config, server, entry) do
    request = &request(config, server, &1, &2, &3)

    # Acknowledge lost conflicts first, or they would stay listed as unacknowledged.
    if entry.lease && entry.records != [],
      do: request.("POST", path(entry.lease) <> "/keepalive", JSON.encode(%{seen: entry.records}))

    unknown =
      Enum.filter(Entry.leases(entry), &match?({404, _}, request.("DELETE", path(&1), "")))

    tokens = for {lease, token} <- Entry.grants(entry), lease in unknown, do: token

    # The server that has the lease may be unreachable, so delete by fencing token here. The
    # deletion spreads when the partition heals. Skip an entry whose holder is still listed, because
    # the deletion would also remove a twin's grant, or a newer one of this process (protocol A7).
    path = Entry.path(entry.key)

    if tokens != [] and not listed?(entry, request.("GET", path <> "?include=hidden", "")) do
      for token <- tokens, do: request.("DELETE", "#{path}?token=#{Entry.encode(token)}", "")
    end

    :ok
  catch
    failure -> failure
  end

  defp listed?(%{key: {:name, _}, pid: pid}, {_status, text}) do
    owner = Owner.text(pid)
    match?({:ok, %{"owner" => ^owner}}, JSON.decode(text))
  end

  defp listed?(_member, {status, _text}), do: status != 404

  # Returns the status and the body, or throws `:busy` or `:unreachable`.
  defp request(config, server, method, path, body) do
    sent = now()

    case HTTP.request(config, server, method, path, body, config.timeout) do
      {:ok, status, _, text} ->
        Servers.set_silent(config, server, false)
        # A server of another cluster (421), or one that rejects the client, has released nothing.
        if status in [401, 403, 421, 429] or status >= 500, do: throw(:busy)
        Limiter.responded(config)
        {status, text}

      {_failure, _why} ->
        if now() - sent >= config.timeout, do: Servers.set_silent(config, server, true)
        throw(:unreachable)
    end
  end

  defp path(lease), do: "/leases/#{Entry.encode(lease)}"
  defp now, do: System.monotonic_time(:millisecond)
end
