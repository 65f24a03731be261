defmodule Quorate.Release.Revocation do
  @moduledoc false
  # Releases one `ap` entry at one server (protocol H4).
  #
  # This covers the entry's former leases too, because one may still be alive at a server that the
  # client used earlier. Its *grant*, the registration under that lease, is older than the next
  # holder's, and would win when the partition heals.

  alias Quorate.{Clock, Entry, HTTP, JSON, Limiter, Owner, Servers}

  @doc "Stops at the first failed request. A server that has `:declined` may take other entries."
  @spec run(Quorate.ClientConfig.t(), Servers.server(), Entry.t()) ::
          :ok | {:error, :declined | :unreachable}
  def run(config, server, entry) do
    target = %{config: config, server: server}

    with :ok <- acknowledge_conflicts(target, entry),
         {:ok, unknown_leases} <- revoke_leases(target, Entry.leases(entry)) do
      # The server that has such a lease may be unreachable, so delete by fencing token here. The
      # deletion spreads when the partition heals.
      tokens = for {lease, token} <- Entry.grants(entry), lease in unknown_leases, do: token
      delete_unless_listed(target, entry, tokens)
    end
  end

  # After the revocation, the conflicts that the entry has lost would stay unacknowledged.
  defp acknowledge_conflicts(_target, entry) when entry.lease == nil or entry.records == [],
    do: :ok

  defp acknowledge_conflicts(target, entry) do
    path = lease_path(entry.lease) <> "/keepalive"
    body = JSON.encode(%{seen: entry.records})
    with {:ok, _response} <- request(target, "POST", path, body), do: :ok
  end

  # Returns `{:ok, leases}` with those that the server does not know.
  defp revoke_leases(_target, []), do: {:ok, []}

  defp revoke_leases(target, [lease | rest]) do
    with {:ok, response} <- request(target, "DELETE", lease_path(lease)),
         {:ok, unknown} <- revoke_leases(target, rest) do
      if response.status == 404, do: {:ok, [lease | unknown]}, else: {:ok, unknown}
    end
  end

  # While the holder is still listed, a deletion would also remove a newer grant of this process, or
  # that of another process with the same member id (protocol A7).
  defp delete_unless_listed(_target, _entry, []), do: :ok

  defp delete_unless_listed(target, entry, tokens) do
    path = Entry.path(entry.key)

    with {:ok, response} <- request(target, "GET", path <> "?include=hidden") do
      if listed?(entry, response), do: :ok, else: delete_grants(target, path, tokens)
    end
  end

  defp listed?(%{key: {:name, _}, pid: pid}, response) do
    owner = Owner.text(pid)
    match?({:ok, %{"owner" => ^owner}}, JSON.decode(response.text))
  end

  defp listed?(_member, response), do: response.status != 404

  defp delete_grants(_target, _path, []), do: :ok

  defp delete_grants(target, path, [token | rest]) do
    with {:ok, _response} <- request(target, "DELETE", "#{path}?token=#{Entry.encode(token)}"),
         do: delete_grants(target, path, rest)
  end

  # Sends one request without a failover, and records whether the server is silent.
  defp request(%{config: config, server: server}, method, path, body \\ "") do
    sent = Clock.monotonic()

    case HTTP.request(config, server, method, path, body, config.timeout) do
      # The server rejects the client, is of another cluster (421), is overloaded, or has failed.
      {:ok, status, _headers, _text} when status in [401, 403, 421, 429] or status >= 500 ->
        Servers.set_silent(config, server, false)
        {:error, :declined}

      {:ok, status, _headers, text} ->
        Servers.set_silent(config, server, false)
        Limiter.responded(config)
        {:ok, %{status: status, text: text}}

      {_failure, _why} ->
        has_timed_out = Clock.monotonic() - sent >= config.timeout
        if has_timed_out, do: Servers.set_silent(config, server, true)
        {:error, :unreachable}
    end
  end

  defp lease_path(lease), do: "/leases/#{Entry.encode(lease)}"
end
