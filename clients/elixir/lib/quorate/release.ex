defmodule Quorate.Release do
  @moduledoc false
  # Releases entries by revoking their leases (protocol H4, H12). If no server responds, the renewer
  # tries again, because in `cp` a new leader restores the full TTL of every lease.
  #
  # In `ap`, all leases are revoked at all servers in parallel. Otherwise, servers on the other side
  # of a partition would list the entry until its lease expires. A former lease may also still be
  # alive at a server that the client used earlier. Its grant is older, so it would win against the
  # next holder when the partition heals.
  #
  # - A release never causes a failover, because a healthy server may not know a former lease.
  # - After a request times out, the release skips that server and marks it as silent. Later
  #   releases do not wait for the server until it responds again.

  alias Quorate.{Client, Clock, Entry, HTTP, JSON, Limiter, Owner, Servers, Shortcut}

  @concurrently [max_concurrency: 16, ordered: false, timeout: :infinity]
  # Maximum number of releases in flight to silent servers. Each one holds connections open.
  @unawaited_max 8
  # The ms between two attempts.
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
        do: %{entry | release_failed_at: entry.release_failed_at || Clock.monotonic()}
  end

  @doc """
  Like `run/3`, for the renewer's repeated attempts. After a failure, one entry goes ahead of the
  others, so that a dead cluster gets one release at a time.
  """
  def retry(config, entries) do
    # Other processes may be waiting for the guarded entries, so those go first.
    {guarded, others} =
      entries |> Enum.reject(&expired?(config, &1)) |> Enum.split_with(&Entry.guarded?/1)

    entries = guarded ++ others

    ahead = entries |> Enum.find(& &1.release_failed_at) |> List.wrap()
    left = if run(config, ahead) == [], do: run(config, entries -- ahead), else: entries
    if left != [], do: Process.sleep(@pause)
    left
  end

  # In `ap`, a lease whose release has been failing for longer than its TTL needs no release.
  defp expired?(%{mode: :ap} = config, %{release_failed_at: time}) when time != nil,
    do: Clock.monotonic() - time > config.ttl + @expiry_margin

  defp expired?(_config, _entry), do: false

  # Returns the entries that are not released. In `cp`, it stops at the first failure.
  defp attempt(%{mode: :cp} = config, entries, _options) do
    entries = Enum.filter(entries, & &1.lease)

    released =
      entries
      |> Task.async_stream(&{&1, revoke(config, &1)}, @concurrently)
      |> Stream.take_while(fn {:ok, {_entry, result}} -> result == :ok end)
      |> Enum.map(fn {:ok, {entry, :ok}} -> entry end)

    entries -- released
  end

  defp attempt(%{mode: :ap} = config, entries, options) do
    queued_at = options[:queued_at] || Clock.monotonic()
    leased = Enum.filter(entries, &(Entry.leases(&1) != []))

    case Shortcut.run(config, leased, queued_at) do
      [] -> []
      left -> repeat(config, left, options[:wait_for], Clock.monotonic() + config.timeout)
    end
  end

  # Any final response ends the release, even a rejection.
  defp revoke(config, entry) do
    with {:ok, _status, _body} <- Client.call(config, "DELETE", lease_path(entry.lease) <> "?"),
         do: :ok
  end

  ## Releasing at all servers (`ap`)

  # Retries until the deadline, or until every entry has been released by at least one server.
  defp repeat(config, entries, wait_for, deadline) do
    Servers.refresh_after_failure(config)
    servers = Servers.list(config)

    # Silent servers get the release too, but in the background.
    silent = Enum.filter(servers, &Servers.silent?(config, &1))
    unawaited = if wait_for == :all or silent == servers, do: [], else: silent
    if unawaited != [], do: start_unawaited(config, unawaited, entries)
    left = entries -- release_at_all(config, servers -- unawaited, entries)

    if left != [] and Clock.monotonic() + @pause < deadline do
      Process.sleep(@pause)
      repeat(%{config | timeout: max(Clock.time_left(deadline), 1)}, left, wait_for, deadline)
    else
      left
    end
  end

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
    |> Enum.flat_map(fn {:ok, ended} -> ended end)
  end

  # Uses a different order for each server, so that an interrupted release covers more entries.
  defp release_at(config, server, entries) do
    entries
    |> Enum.shuffle()
    |> Task.async_stream(&{&1, release(config, server, &1)}, @concurrently)
    |> Stream.take_while(fn {:ok, {_entry, result}} -> result != :unreachable end)
    |> Enum.flat_map(fn {:ok, {entry, result}} -> if result == :ok, do: [entry], else: [] end)
  end

  # Releases one entry at one server. Returns `:ok`, or the failure that `request!/5` has thrown.
  defp release(config, server, entry) do
    # Acknowledge lost conflicts first, or they would stay listed as unacknowledged.
    if entry.lease && entry.records != [] do
      body = JSON.encode(%{seen: entry.records})
      request!(config, server, "POST", lease_path(entry.lease) <> "/keepalive", body)
    end

    unknown_leases = revoke_leases!(config, server, entry)

    # The server that has such a lease may be unreachable, so delete by fencing token here. The
    # deletion spreads when the partition heals.
    tokens = for {lease, token} <- Entry.grants(entry), lease in unknown_leases, do: token
    if tokens != [], do: delete_grants!(config, server, entry, tokens)
    :ok
  catch
    failure -> failure
  end

  # Revokes the current and former leases, and returns those that the server does not know.
  defp revoke_leases!(config, server, entry) do
    Enum.filter(Entry.leases(entry), fn lease ->
      {status, _text} = request!(config, server, "DELETE", lease_path(lease))
      status == 404
    end)
  end

  # Skips an entry whose holder is still listed, because the deletion would also remove a twin's
  # grant, or a newer one of this process (protocol A7).
  defp delete_grants!(config, server, entry, tokens) do
    path = Entry.path(entry.key)

    unless listed?(entry, request!(config, server, "GET", path <> "?include=hidden")) do
      for token <- tokens,
          do: request!(config, server, "DELETE", "#{path}?token=#{Entry.encode(token)}")
    end
  end

  defp listed?(%{key: {:name, _}, pid: pid}, {_status, text}) do
    owner = Owner.text(pid)
    match?({:ok, %{"owner" => ^owner}}, JSON.decode(text))
  end

  defp listed?(_member, {status, _text}), do: status != 404

  # Returns the status and the body, or throws `:busy` or `:unreachable`.
  defp request!(config, server, method, path, body \\ "") do
    sent = Clock.monotonic()

    case HTTP.request(config, server, method, path, body, config.timeout) do
      {:ok, status, _, text} ->
        Servers.set_silent(config, server, false)
        # A server of another cluster (421), or one that rejects the client, has released nothing.
        if status in [401, 403, 421, 429] or status >= 500, do: throw(:busy)
        Limiter.responded(config)
        {status, text}

      {_failure, _why} ->
        if Clock.monotonic() - sent >= config.timeout,
          do: Servers.set_silent(config, server, true)

        throw(:unreachable)
    end
  end

  defp lease_path(lease), do: "/leases/#{Entry.encode(lease)}"
end
