defmodule Quorate.Release do
  @moduledoc false
  # Ends entries by revoking their leases. If no server answers, they end with their leases.
  #
  # In `ap` one server is not enough. Across a cut the others would list the entry until its lease
  # runs out. And a former lease may live on at a server that the client has left: its grant is the
  # older one, and would take the name from its next holder at the heal. So all servers get all
  # leases at once.
  #
  # - That does not move the client. A server that does not know a former lease is not a bad one.
  # - A server that lets one request time out gets no further ones of that release. Later releases
  #   do not wait for it until it answers again.

  alias Quorate.{Client, Entry, HTTP, JSON, Limiter, Servers}

  @stream [max_concurrency: 16, ordered: false, timeout: :infinity]
  # The most releases that are under way to silent servers. Each keeps its connections.
  @unawaited_max 8
  @pause 200

  @doc "Ends entries. `:all` waits for silent servers too, as the last release of a client must."
  def run(config, entries, wait_for \\ :answering)

  def run(%{mode: :cp} = config, entries, _) do
    revoke = &Client.call(config, "DELETE", path(&1.lease) <> "?")
    entries |> Enum.filter(& &1.lease) |> Task.async_stream(revoke, @stream) |> Stream.run()
  end

  def run(config, entries, wait_for) do
    entries = Enum.filter(entries, &(Entry.leases(&1) != []))
    if entries != [], do: repeat(config, entries, wait_for, now() + config.timeout)
    :ok
  end

  # Goes on with the entries that no server has ended.
  defp repeat(config, entries, wait_for, deadline) do
    Servers.refresh(config, 1_000)
    servers = Servers.list(config)
    silent = Enum.filter(servers, &Servers.silent?(config, &1))
    unawaited = if wait_for == :all or silent == servers, do: [], else: silent
    if unawaited != [], do: start_unawaited(config, unawaited, entries)
    left = entries -- at_all(config, servers -- unawaited, entries)

    if left != [] and now() + @pause < deadline do
      Process.sleep(@pause)
      repeat(%{config | timeout: max(deadline - now(), 1)}, left, wait_for, deadline)
    end
  end

  defp start_unawaited(config, servers, entries) do
    has_room = :atomics.add_get(config.unawaited, 1, 1) <= @unawaited_max

    spawn(fn ->
      if has_room, do: at_all(config, servers, entries)
      :atomics.sub(config.unawaited, 1, 1)
    end)
  end

  # Returns the entries that have ended, once for each server.
  defp at_all(config, servers, entries) do
    options = Keyword.put(@stream, :max_concurrency, max(length(servers), 1))

    servers
    |> Task.async_stream(&at_server(config, &1, entries), options)
    |> Enum.flat_map(fn {:ok, ended} -> ended end)
  end

  # Each server begins elsewhere, so that a stop which is cut short has ended more entries.
  defp at_server(config, server, entries) do
    entries
    |> Enum.shuffle()
    |> Task.async_stream(&{&1, release(config, server, &1)}, @stream)
    |> Stream.take_while(&(not match?({:ok, {_, :unreachable}}, &1)))
    |> Enum.flat_map(fn {:ok, {entry, result}} -> if result == :ok, do: [entry], else: [] end)
  end

  defp release(config, server, entry) do
    ask = &ask(config, server, &1, &2, &3)

    # Else the conflict would be listed as one that the loser has not heard of.
    if entry.lease && entry.records != [],
      do: ask.("POST", path(entry.lease) <> "/keepalive", JSON.encode(%{seen: entry.records}))

    unknown = Enum.filter(Entry.leases(entry), &(ask.("DELETE", path(&1), "") == 404))
    tokens = for {lease, token} <- Entry.grants(entry), lease in unknown, do: token

    # The server that has the lease may be out of the client's reach. This one remembers the end of
    # a token until the heal. But a token ends a twin's membership, too (protocol A7).
    path = Entry.path(entry.key)

    if tokens != [] and (Entry.name?(entry) or ask.("GET", path <> "?include=hidden", "") == 404),
      do: for(token <- tokens, do: ask.("DELETE", "#{path}?token=#{Entry.encode(token)}", ""))

    :ok
  catch
    failure -> failure
  end

  # Returns the status, or throws `:busy` or `:unreachable`.
  defp ask(config, server, method, path, body) do
    sent = now()

    case HTTP.request(config, server, method, path, body, config.timeout) do
      {:ok, status, _, _} ->
        Servers.set_silent(config, server, false)
        # 421 comes from a server of another cluster, which has not released anything.
        if status in [421, 429] or status >= 500, do: throw(:busy)
        Limiter.responded(config)
        status

      {_failure, _why} ->
        if now() - sent >= config.timeout, do: Servers.set_silent(config, server, true)
        throw(:unreachable)
    end
  end

  defp path(lease), do: "/leases/#{Entry.encode(lease)}"
  defp now, do: System.monotonic_time(:millisecond)
end
