defmodule Quorate.ClientConfig do
  @moduledoc false
  # The validated options of one client, which the other modules call `config`. It is stored in a
  # persistent term, so that any process can send requests without asking the client's process.
  #
  # - A published config never changes. Whatever requests learn is in the atomics of `servers`.
  # - Secrets are always wrapped in functions. Many processes keep the config in their state, and
  #   `inspect/1` and crash reports print states, but not what a function has captured.

  alias Quorate.{Input, Reload, Servers, Variables}

  @typedoc """
  The options that `Quorate` documents, with times in ms, and:

  - `credential`, `ssl`: functions that return the current access token and TLS options.
  - `servers`: the endpoints, and what the client has learned about them.
  - `limiter`, `feeds`, `pool`: its `Quorate.Limiter`, `Quorate.Feeds` and `Quorate.HTTP.Pool`.
  - `table`: its `Quorate.Table`.
  """
  @type t :: %__MODULE__{
          name: module,
          mode: :ap | :cp,
          ttl: pos_integer,
          timeout: pos_integer,
          queue_timeout: pos_integer,
          local_reads: boolean | [String.t()],
          local_memory: pos_integer,
          cluster_id: String.t() | nil,
          credential: (() -> String.t()) | nil,
          ssl: (() -> keyword),
          servers: Servers.t(),
          limiter: pid,
          feeds: pid,
          pool: pid,
          table: Quorate.Table.t()
        }
  @enforce_keys ~w(name mode ttl timeout queue_timeout cluster_id credential ssl)a ++
                  ~w(local_reads local_memory servers limiter feeds pool table)a
  defstruct @enforce_keys

  @options [
    :endpoints,
    :local_reads,
    local_memory: 64 * 1024 * 1024,
    name: Quorate,
    mode: :cp,
    ttl: 10_000,
    timeout: 2_000,
    queue_timeout: 30_000,
    cluster_id: nil,
    credential: nil,
    credential_file: nil,
    ssl: []
  ]
  # A secret may also be misplaced in a path, or be a password in a URL.
  @secret_options [:credential, :credential_file, :endpoints, :ssl]
  @one_day 86_400_000
  @local_memory_min 16_384

  @doc "Validates a client's options, and publishes the resulting config. Raises if they are wrong."
  @spec publish(keyword, limiter: pid, feeds: pid, pool: pid, table: Quorate.Table.t()) :: t
  def publish(options, limiter: limiter, feeds: feeds, pool: pool, table: table) do
    options = options |> validate!() |> hide_secrets() |> Map.new() |> Variables.fill()
    options = Map.update!(options, :credential_file, &(&1 && &1.()))
    check_paths!([credential_file: options.credential_file] ++ options.ssl.())
    credential = credential!(options)
    endpoints = endpoints!(options, credential != nil)
    check_name!(options.name)
    check_mode!(options.mode)
    check_time!(options, :ttl, 1_000)
    check_time!(options, :timeout, 1)
    check_time!(options, :queue_timeout, 1)

    ssl = if Enum.any?(endpoints, & &1.tls), do: with_ssl_defaults(options.ssl.()), else: []

    config = %__MODULE__{
      name: options.name,
      mode: options.mode,
      ttl: options.ttl,
      timeout: options.timeout,
      queue_timeout: options.queue_timeout,
      local_reads: local_reads!(Map.get(options, :local_reads, options.mode == :ap)),
      local_memory: local_memory!(options.local_memory),
      ssl: Reload.ssl(options.name, ssl),
      credential: credential,
      cluster_id: cluster_id!(options.cluster_id),
      servers: Servers.new(endpoints),
      limiter: limiter,
      feeds: feeds,
      pool: pool,
      table: table
    }

    Servers.refresh(config, 0)
    :persistent_term.put({Quorate, config.name}, config)

    # Unlike the original, the persistent term is not copied into each process that gets it.
    lookup(config.name)
  end

  @doc "Returns a client's config, `:reserved` after `reserve/1`, or `nil` for an unknown alias."
  @spec lookup(module) :: t | :reserved | nil
  def lookup(client), do: :persistent_term.get({Quorate, client}, nil)

  @doc "Forbids starting a client with this alias, because `Quorate.Key` has used it in a name."
  def reserve(client), do: :persistent_term.put({Quorate, client}, :reserved)

  @doc "Returns whether a term is an alias such as `Discovery`, as the name of a client must be."
  def alias?(term), do: is_atom(term) and match?("Elixir." <> _, Atom.to_string(term))

  @doc "Raises for unknown options without printing values: a misspelled option may be a secret."
  def validate!(options) do
    case Keyword.validate(options, @options) do
      {:ok, options} ->
        options

      {:error, keys} ->
        raise ArgumentError, "Quorate: unknown options #{inspect(keys)}; see `h Quorate`"
    end
  end

  @doc "Wraps the options that may have secrets in functions. This is idempotent."
  def hide_secrets(options) do
    Enum.map(options, fn
      {key, value} when key in @secret_options and value != nil and not is_function(value) ->
        {key, fn -> value end}

      option ->
        option
    end)
  end

  # Later errors quote a path, also those of `:ssl`.
  defp check_paths!(options) do
    for {key, path} when key in [:credential_file, :cacertfile, :certfile, :keyfile] <- options,
        Input.may_be_secret?(to_string(path)) and not File.exists?(path) do
      raise ArgumentError, "Quorate: #{key} has to be the path of a file, and not its content"
    end
  end

  # One string may list several endpoints. An invalid endpoint becomes `nil`.
  defp endpoints!(options, has_token) do
    given = List.wrap(options[:endpoints] && options.endpoints.())
    has_tls = options.ssl.() != []
    texts = if Enum.all?(given, &is_binary/1), do: given, else: []

    endpoints =
      for text <- texts, url <- String.split(text, [",", " "], trim: true) do
        unless Input.may_be_secret?(url), do: endpoint(url, has_token, has_tls)
      end

    # The value is not shown, because any part of a malformed URL may be a secret.
    if endpoints == [] or nil in endpoints do
      raise ArgumentError,
            ~s(Quorate: endpoints has to be a list such as ["http://10.0.0.1:7401"], ) <>
              "without a user, password, path or query. If you omit it, set QUORATE_ENDPOINTS"
    end

    with %{url: url} when has_tls <- Enum.find(endpoints, &(not &1.tls)) do
      raise ArgumentError,
            "Quorate: #{url} would ignore :ssl or the QUORATE_TLS_ variables: " <>
              "write https://, or omit them"
    end

    endpoints
  end

  @doc "Parses an endpoint. An access token leaves this machine in clear text only to `http://`."
  def endpoint(url, has_token, has_tls) do
    with %{} = plain <- Servers.endpoint(url, "http") do
      needs_tls = has_tls or (has_token and not loopback?(plain))
      if needs_tls, do: Servers.endpoint(url, "https"), else: plain
    end
  end

  # DNS is not asked, because its answer may change.
  defp loopback?(%{address: nil, name: name}), do: :string.lowercase(name) == ~c"localhost"
  defp loopback?(%{address: {127, _, _, _}}), do: true
  defp loopback?(%{address: address}), do: address == {0, 0, 0, 0, 0, 0, 0, 1}

  defp check_name!(name) do
    unless alias?(name), do: invalid!("name", "an alias such as Discovery", name)

    if lookup(name) == :reserved do
      raise ArgumentError,
            "Quorate: {#{inspect(name)}, ...} was used before the client #{inspect(name)} was " <>
              "started, and was treated as a name at the default client. " <>
              "Start the client first, or give it another :name"
    end
  end

  defp check_mode!(mode) when mode in [:ap, :cp], do: :ok
  defp check_mode!(mode), do: invalid!("mode", ":ap or :cp", mode)

  defp check_time!(options, key, minimum) do
    time = options[key]
    unless time in minimum..@one_day, do: invalid!(key, "#{minimum} to #{@one_day} ms", time)
  end

  defp local_reads!(is_enabled) when is_boolean(is_enabled), do: is_enabled

  defp local_reads!(prefixes) do
    if is_list(prefixes) and prefixes != [] and Enum.all?(prefixes, &is_binary/1),
      do: prefixes,
      else: invalid!("local_reads", ~s(true, false or prefixes such as ["carts/"]), prefixes)
  end

  defp local_memory!(bytes) when is_integer(bytes) and bytes >= @local_memory_min, do: bytes

  defp local_memory!(other),
    do: invalid!("local_memory", "at least #{@local_memory_min} bytes", other)

  defp with_ssl_defaults(options) do
    match = :public_key.pkix_verify_hostname_match_fun(:https)
    defaults = [verify: :verify_peer, customize_hostname_check: [match_fun: match]]
    has_roots = options[:cacertfile] || options[:cacerts]
    roots = if has_roots, do: [], else: [cacerts: :public_key.cacerts_get()]
    Keyword.merge(defaults ++ roots, options)
  end

  defp credential!(%{credential_file: nil, credential: nil}), do: nil

  defp credential!(%{credential_file: nil, credential: credential}) do
    text = credential.()
    token = is_binary(text) && Input.token(text)

    cond do
      token ->
        fn -> token end

      text == "" ->
        nil

      true ->
        raise ArgumentError, "Quorate: credential has to be one access token, in visible ASCII"
    end
  end

  defp credential!(%{credential: nil} = options),
    do: Reload.token(options.name, options.credential_file)

  defp credential!(_both),
    do: raise(ArgumentError, "Quorate: pass either credential or credential_file, not both")

  defp cluster_id!(id) when id in [nil, ""], do: nil

  defp cluster_id!(id) do
    unless is_binary(id) and id =~ ~r/\A[!-~]+\z/,
      do: raise(ArgumentError, "Quorate: cluster_id has to be the id from `quorate cluster`")

    id
  end

  defp invalid!(option, wanted, given) do
    raise ArgumentError, "Quorate: #{option} has to be #{wanted}, not #{inspect(given)}"
  end
end
