defmodule Quorate.Servers do
  @moduledoc false
  # The servers of a client, one for each address of each endpoint. Host names are resolved in the
  # background, so a slow or failed lookup does not delay requests once an address is known.

  @families [:inet, :inet6]
  @lookup_timeout 10_000

  @doc "Parses a URL without a path, which may lack its scheme. Returns `nil` for anything else."
  def endpoint(text, scheme) do
    url = String.trim_trailing(if(text =~ "://", do: text, else: "#{scheme}://#{text}"), "/")

    with [_, authority] <- Regex.run(~r{^https?://([^/?#@]+)$}, url),
         {:ok, %{scheme: scheme, host: host, port: port}} <- URI.new(url),
         true <- host not in [nil, ""] and port in 1..65_535 do
      host = String.to_charlist(host)

      {address, name} =
        case :inet.parse_strict_address(host) do
          {:ok, address} -> {address, nil}
          {:error, _} -> {nil, host}
        end

      %{
        url: url,
        tls: scheme == "https",
        authority: authority,
        name: name,
        address: address,
        port: port
      }
    else
      _ -> nil
    end
  end

  @doc "Returns the fields that this module needs in a config."
  def new(endpoints) do
    # - `first`: the hash of the preferred server.
    # - `seed`: spreads clients over the addresses of a host name.
    # - `looked_up`, `searched`: when the last DNS lookup and search for a better server began.
    # - `unawaited`: the number of releases in flight to silent servers.
    # - `caught_up`, `shortcut_failed`: the last catch-up and failure of `Quorate.Shortcut`.
    # - `unsure_list`: 1 if the last list came from an unsure server.
    # - `needs_probes`: 1 if a request has failed after a timeout, and no request has probed since.
    %{
      endpoints: endpoints,
      first: :atomics.new(1, []),
      seed: make_ref(),
      looked_up: long_ago(),
      searched: long_ago(),
      unawaited: :atomics.new(1, []),
      caught_up: long_ago(),
      shortcut_failed: long_ago(),
      unsure_list: :atomics.new(1, []),
      needs_probes: :atomics.new(1, []),
      write_time: :atomics.new(1, [])
    }
  end

  defp long_ago do
    time = :atomics.new(1, [])
    :atomics.put(time, 1, -(2 ** 62))
    time
  end

  @doc "Resets a shared timestamp if it is at least `age` ms old. Only one caller gets `true`."
  def due?(time, age) do
    {last, now} = {:atomics.get(time, 1), System.monotonic_time(:millisecond)}
    now - last >= age and :atomics.compare_exchange(time, 1, last, now) == :ok
  end

  @doc "Returns the servers in order of preference."
  def list(config) do
    servers = Enum.flat_map(config.endpoints, &of_endpoint(config, &1))
    first = :atomics.get(config.first, 1)
    {before, rest} = Enum.split_while(servers, &(hash(&1) != first))
    rest ++ before
  end

  defp of_endpoint(config, %{address: nil} = endpoint) do
    for address <- Enum.sort_by(addresses(endpoint.name), &:erlang.phash2({config.seed, &1})),
        do: %{endpoint | address: address}
  end

  defp of_endpoint(_, server), do: [server]

  # Falls back to old addresses while all lookups fail, so that the client survives a DNS outage.
  defp addresses(name) do
    lookups = Enum.map(@families, &last_lookup(name, &1))
    found = for {:ok, addresses} <- lookups, address <- addresses, do: address
    if found == [], do: Enum.flat_map(lookups, &elem(&1, 1)), else: found
  end

  defp last_lookup(name, family),
    do: :persistent_term.get({__MODULE__, name, family}, {:error, []})

  @doc "Returns the endpoints that have no address."
  def unresolved(config), do: Enum.filter(config.endpoints, &(of_endpoint(config, &1) == []))

  @doc "Makes later requests start at this server."
  def prefer(config, server), do: :atomics.put(config.first, 1, hash(server))

  @doc "Returns a mark that identifies the currently preferred server, for `prefer/3`."
  def mark(config), do: :atomics.get(config.first, 1)

  @doc """
  Prefers a server, unless the preference has changed since `mark`. This keeps a slow response from
  undoing a failover.
  """
  def prefer(config, server, mark),
    do: :atomics.compare_exchange(config.first, 1, mark, hash(server))

  @doc "Fails over to the next server, if `server` is still the preferred one."
  def avoid(config, server) do
    with [^server, next | _] <- list(config), do: prefer(config, next)
  end

  @doc "Returns the ms of the latest write's successful attempt, or of its longest if it failed."
  def write_time(config), do: :atomics.get(config.write_time, 1)

  def set_write_time(config, time), do: :atomics.put(config.write_time, 1, time)

  @doc "Returns whether the next request has to begin with probes."
  def needs_probes?(config), do: :atomics.get(config.needs_probes, 1) == 1

  def set_needs_probes(config, needs),
    do: :atomics.put(config.needs_probes, 1, if(needs, do: 1, else: 0))

  @doc "Returns whether a release has timed out at a server that has not responded since."
  def silent?(config, server), do: :persistent_term.get(silent_key(config, server), false)

  @doc "Records whether a server is silent. Replacing a persistent atom triggers no global GC."
  def set_silent(config, server, silent) do
    if silent?(config, server) != silent,
      do: :persistent_term.put(silent_key(config, server), silent)
  end

  defp silent_key(config, server), do: {__MODULE__, :silent, config.name, hash(server)}

  defp hash(server), do: :erlang.phash2({server.url, server.address}, 2 ** 32) + 1

  @doc "Starts resolving the host names, unless that was done in the last `age` ms."
  def refresh(config, age) do
    names = for %{address: nil, name: name} <- config.endpoints, uniq: true, do: name

    if names != [] and due?(config.looked_up, age) do
      for name <- names, family <- @families, do: spawn(fn -> look_up(name, family) end)
    end
  end

  # Sorted, because each change of a persistent term makes all processes scan their heaps.
  defp look_up(name, family) do
    lookup =
      case :inet.getaddrs(name, family, @lookup_timeout) do
        {:ok, addresses} -> {:ok, addresses |> Enum.uniq() |> Enum.sort()}
        {:error, _} -> {:error, elem(last_lookup(name, family), 1)}
      end

    :persistent_term.put({__MODULE__, name, family}, lookup)
  end

  @doc "Formats a server for an error message."
  def describe(%{name: nil} = server), do: server.url
  def describe(server), do: "#{server.url} (#{:inet.ntoa(server.address)})"
end
