defmodule Quorate.Servers do
  @moduledoc false
  # The servers of a client, one for each address of each endpoint. Host names are resolved in the
  # background, so a slow or failed lookup does not delay requests once an address is known.
  #
  # All requests of a client share what they learn about the servers, above all which server is
  # *preferred* and therefore tried first. That knowledge is in atomics and persistent terms, so
  # that no request has to wait for a process.

  alias Quorate.Clock

  @typedoc "A server, or an endpoint with a host `name` instead of an `address`."
  @type server :: %{
          url: String.t(),
          tls: boolean,
          authority: String.t(),
          name: charlist | nil,
          address: :inet.ip_address() | nil,
          port: :inet.port_number()
        }

  @typedoc """
  `seed` spreads clients over the addresses of a host name. Each further field is one atomic:

  - `preferred`: the hash of the preferred server, or 0 before there is one.
  - `needs_probes`: 1 if a request has failed after a timeout, and no request has probed since.
  - `write_time`: see `write_time/1`.
  - `request_time`: see `request_time/1`.
  - `unsure_list`: 1 if the last list came from an unsure server.
  - `looked_up`, `searched`: the start of the last DNS lookup, and of the last `Quorate.Search`.
  - `unawaited`: the number of releases to silent servers; see `Quorate.Release.Broadcast`.
  - `caught_up`, `shortcut_failed`: the last catch-up and failure of `Quorate.Shortcut`.
  """
  @type t :: %__MODULE__{
          endpoints: [server, ...],
          seed: reference,
          preferred: atomic,
          needs_probes: atomic,
          write_time: atomic,
          request_time: atomic,
          unsure_list: atomic,
          looked_up: atomic,
          searched: atomic,
          unawaited: atomic,
          caught_up: atomic,
          shortcut_failed: atomic
        }
  @typep atomic :: :atomics.atomics_ref()
  @enforce_keys ~w(endpoints seed preferred needs_probes write_time request_time unsure_list)a ++
                  ~w(looked_up searched unawaited caught_up shortcut_failed)a
  defstruct @enforce_keys

  @families [:inet, :inet6]
  @lookup_timeout 10_000
  # Host names are resolved again after this many ms, and sooner while requests fail.
  @lookup_age 5_000
  @lookup_age_failing 1_000
  # A timestamp that is older than any monotonic time.
  @long_ago -0x4000_0000_0000_0000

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
        # The host rules of proxies usually lack the default port.
        authority: String.replace_suffix(authority, ":#{URI.default_port(scheme)}", ""),
        name: name,
        address: address,
        port: port
      }
    else
      _ -> nil
    end
  end

  def new(endpoints) do
    %__MODULE__{
      endpoints: endpoints,
      seed: make_ref(),
      preferred: atomic(0),
      needs_probes: atomic(0),
      write_time: atomic(0),
      request_time: atomic(-1),
      unsure_list: atomic(0),
      looked_up: atomic(@long_ago),
      searched: atomic(@long_ago),
      unawaited: atomic(0),
      caught_up: atomic(@long_ago),
      shortcut_failed: atomic(@long_ago)
    }
  end

  defp atomic(value) do
    atomic = :atomics.new(1, [])
    :atomics.put(atomic, 1, value)
    atomic
  end

  @doc "Resets a shared timestamp if it is at least `age` ms old. Only one caller gets `true`."
  def due?(timestamp, age) do
    last = :atomics.get(timestamp, 1)
    now = Clock.monotonic()
    now - last >= age and :atomics.compare_exchange(timestamp, 1, last, now) == :ok
  end

  ## The order of the servers

  @doc "Returns the servers in the order of their endpoints, rotated to begin at the preferred one."
  def list(config) do
    servers = Enum.flat_map(config.servers.endpoints, &of_endpoint(config, &1))
    preferred = mark(config)
    {before, rest} = Enum.split_while(servers, &(hash(&1) != preferred))
    rest ++ before
  end

  @doc "Returns the server that requests try first, or `nil` if no address is known."
  def preferred(config), do: List.first(list(config))

  defp of_endpoint(config, %{address: nil} = endpoint) do
    for address <-
          Enum.sort_by(addresses(endpoint.name), &:erlang.phash2({config.servers.seed, &1})),
        do: %{endpoint | address: address}
  end

  defp of_endpoint(_, server), do: [server]

  # Falls back to old addresses while all lookups fail, so that the client survives a DNS outage.
  defp addresses(name) do
    lookups = Enum.map(@families, &last_lookup(name, &1))
    found = for {:ok, addresses} <- lookups, address <- addresses, do: address
    if found == [], do: Enum.flat_map(lookups, fn {_status, old} -> old end), else: found
  end

  # Returns `{:ok, addresses}`, or `{:error, addresses of the last successful lookup}`.
  defp last_lookup(name, family),
    do: :persistent_term.get({__MODULE__, name, family}, {:error, []})

  @doc "Returns the endpoints that have no address."
  def unresolved(config),
    do: Enum.filter(config.servers.endpoints, &(of_endpoint(config, &1) == []))

  @doc "Makes later requests start at this server."
  def prefer(config, server), do: :atomics.put(config.servers.preferred, 1, hash(server))

  @doc "Returns a mark that identifies the currently preferred server, for `prefer/3`."
  def mark(config), do: :atomics.get(config.servers.preferred, 1)

  @doc """
  Prefers a server, unless the preference has changed since `mark`. This keeps a slow response from
  undoing a failover.
  """
  def prefer(config, server, mark),
    do: :atomics.compare_exchange(config.servers.preferred, 1, mark, hash(server))

  @doc "Fails over to the next server, if `server` is still the preferred one."
  def avoid(config, server) do
    with [^server, next | _] <- list(config), do: prefer(config, next)
  end

  ## Further knowledge that requests share

  @doc "Returns the ms of the latest write's successful attempt, or of its longest if it failed."
  def write_time(config), do: :atomics.get(config.servers.write_time, 1)

  def set_write_time(config, time), do: :atomics.put(config.servers.write_time, 1, time)

  @doc "Returns the ms of the latest request that no server could hold, or `nil` before the first."
  def request_time(config) do
    time = :atomics.get(config.servers.request_time, 1)
    if time >= 0, do: time
  end

  def set_request_time(config, time), do: :atomics.put(config.servers.request_time, 1, time)

  @doc "Returns whether the next request has to begin with probes."
  def needs_probes?(config), do: :atomics.get(config.servers.needs_probes, 1) == 1

  def set_needs_probes(config, needs),
    do: :atomics.put(config.servers.needs_probes, 1, if(needs, do: 1, else: 0))

  @doc "Records whether the latest list was `:sure` or `:unsure`, and returns the previous value."
  def exchange_list_certainty(config, certainty) do
    flag = if certainty == :unsure, do: 1, else: 0
    if :atomics.exchange(config.servers.unsure_list, 1, flag) == 1, do: :unsure, else: :sure
  end

  @doc "Returns whether a release has timed out at a server that has not responded since."
  def silent?(config, server), do: :persistent_term.get(silent_key(config, server), false)

  @doc "Records whether a server is silent. This is cheap, because an atom needs no global GC."
  def set_silent(config, server, silent) do
    if silent?(config, server) != silent,
      do: :persistent_term.put(silent_key(config, server), silent)
  end

  defp silent_key(config, server), do: {__MODULE__, :silent, config.name, hash(server)}

  # A hash is never 0, which stands for no server.
  defp hash(server), do: :erlang.phash2({server.url, server.address}, 2 ** 32) + 1

  ## Host names

  def refresh_periodically(config), do: refresh(config, @lookup_age)

  def refresh_after_failure(config), do: refresh(config, @lookup_age_failing)

  @doc "Starts resolving the host names, unless that was done in the last `age` ms."
  def refresh(config, age) do
    names = for %{address: nil, name: name} <- config.servers.endpoints, uniq: true, do: name

    if names != [] and due?(config.servers.looked_up, age) do
      for name <- names, family <- @families, do: spawn(fn -> look_up(name, family) end)
    end
  end

  # The addresses are sorted, because each change of a persistent term makes all processes scan
  # their heaps.
  defp look_up(name, family) do
    lookup =
      case :inet.getaddrs(name, family, @lookup_timeout) do
        {:ok, addresses} ->
          {:ok, addresses |> Enum.uniq() |> Enum.sort()}

        {:error, _} ->
          {_status, old} = last_lookup(name, family)
          {:error, old}
      end

    :persistent_term.put({__MODULE__, name, family}, lookup)
  end

  @doc "Formats a server for an error message."
  def describe(%{name: nil} = server), do: server.url
  def describe(server), do: "#{server.url} (#{:inet.ntoa(server.address)})"
end
