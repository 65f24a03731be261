defmodule Quorate.Client do
  @moduledoc false
  # Sends requests to the servers of one cluster. If a server fails or does not respond for a while,
  # the next server is tried, until the deadline. Every request must therefore be idempotent, unless
  # it is sent with `call_once/5`.
  #
  # Reads and lease requests are hedged: the earlier attempt stays in flight, because its server may
  # only be slow (protocol H10). A write to an entry has one attempt in flight at a time, because a
  # duplicate that arrives after the response would overwrite newer metadata.
  #
  # Later requests start at the server that responded, until a healthier one is found (`ap`).

  alias Quorate.{Reload, Agreement, HTTP, JSON, Limiter, Log, Probes, Servers}

  @options [
    :endpoints,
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
  @pause_max 500
  @silence_max 1_000
  # Servers reject a longer `timeout_ms`.
  @server_timeout_max 30_000
  # Host names are resolved again after this many ms, and sooner while requests fail.
  @lookup_age 5_000
  @lookup_age_failing 1_000
  # The timeout of a search for a better server, and the minimum interval between readers' searches.
  @search_time 1_000
  # How long a list from an unsure server waits for a better server.
  @sure_wait 300
  # A server's health, from worst to best. A server that reaches a majority becomes sure within 10
  # s, and leases must have moved to it by then. In `cp`, every server counts as sure.
  @no_majority 0
  @unsure 1
  @sure 2

  @doc """
  Wraps the access token and the TLS options in functions, because `inspect/1` and crash reports
  print options and states, but not what a function has captured.
  """
  def hide_secrets(options) do
    Enum.map(options, fn
      {key, value} when key in [:credential, :ssl] and value != nil and not is_function(value) ->
        {key, fn -> value end}

      option ->
        option
    end)
  end

  @doc "Raises for unknown options without printing values: a misspelled option may be a secret."
  def validate!(options) do
    case Keyword.validate(options, @options) do
      {:ok, options} ->
        options

      {:error, keys} ->
        raise ArgumentError, "Quorate: unknown options #{inspect(keys)}; see `h Quorate`"
    end
  end

  @doc """
  Validates a client's options, and stores the resulting config in a persistent term. `processes`
  has the pids of the client's `:limiter` and `:feeds`.
  """
  def publish(options, processes) do
    config = options |> validate!() |> hide_secrets() |> Map.new() |> Map.merge(processes)
    scheme = if config.ssl.() == [], do: "http", else: "https"
    endpoints = config[:endpoints] |> List.wrap() |> Enum.flat_map(&endpoints(&1, scheme))

    unless endpoints != [] and Enum.all?(endpoints),
      do: invalid("endpoints", ~s(a list such as ["http://10.0.0.1:7401"]), config[:endpoints])

    alias?(config.name) || invalid("name", "an alias such as Discovery", config.name)
    :persistent_term.get({Quorate, config.name}, nil) != :name || started_late(config.name)
    config.mode in [:ap, :cp] || invalid("mode", ":ap or :cp", config.mode)
    config.ttl in 1_000..86_400_000 || invalid("ttl", "1000 to 86400000 ms", config.ttl)
    config.timeout in 1..86_400_000 || invalid("timeout", "1 to 86400000 ms", config.timeout)

    config.queue_timeout in 1..86_400_000 ||
      invalid("queue_timeout", "1 to 86400000 ms", config.queue_timeout)

    ssl = if Enum.any?(endpoints, & &1.tls), do: ssl(config.ssl.()), else: []
    config = %{config | ssl: Reload.ssl(config.name, ssl), credential: credential(config)}
    config = %{config | cluster_id: cluster_id(config.cluster_id)}
    config = Map.merge(config, Servers.new(endpoints))
    Servers.refresh(config, 0)
    :persistent_term.put({Quorate, config.name}, config)
    # A persistent term is not copied into each process that gets it.
    :persistent_term.get({Quorate, config.name})
  end

  defp endpoints(text, scheme) when is_binary(text),
    do: text |> String.split([",", " "], trim: true) |> Enum.map(&Servers.endpoint(&1, scheme))

  defp endpoints(_, _), do: [nil]

  defp cluster_id(id) when id in [nil, ""], do: nil

  defp cluster_id(id) do
    if is_binary(id) and id =~ ~r/\A[!-~]+\z/,
      do: id,
      else: invalid("cluster_id", "the id that `quorate cluster` shows", id)
  end

  defp credential(%{credential_file: nil, credential: token}) do
    if token, do: check_credential(token.())
    token
  end

  defp credential(%{credential: nil} = config),
    do: Reload.token(config.name, config.credential_file)

  defp credential(_),
    do: raise(ArgumentError, "Quorate: pass either credential or credential_file, not both")

  defp check_credential(text) do
    unless is_binary(text) and text =~ ~r/\A[ -~]*\z/ do
      raise ArgumentError,
            "Quorate: credential has to be an access token, as a string without a line break"
    end
  end

  defp invalid(option, wanted, given) do
    raise ArgumentError, "Quorate: #{option} has to be #{wanted}, not #{inspect(given)}"
  end

  defp ssl(options) do
    match = :public_key.pkix_verify_hostname_match_fun(:https)
    defaults = [verify: :verify_peer, customize_hostname_check: [match_fun: match]]
    has_roots = options[:cacertfile] || options[:cacerts]
    roots = if has_roots, do: [], else: [cacerts: :public_key.cacerts_get()]
    Keyword.merge(defaults ++ roots, options)
  end

  defp alias?(term), do: is_atom(term) and match?("Elixir." <> _, Atom.to_string(term))

  @doc """
  Splits a key into its client's config and the name. A pair means `{client, name}` if a client with
  that alias has been started. Otherwise the alias is reserved, because starting such a client later
  would change the meaning of the key.
  """
  def split({client, name} = key) when is_atom(client) do
    case alias?(client) && :persistent_term.get({Quorate, client}, nil) do
      %{} = config ->
        {config, name}

      nil ->
        config = default(key)
        :persistent_term.put({Quorate, client}, :name)
        unless Code.ensure_loaded?(client), do: warn_of_typo(key)
        {config, key}

      _ ->
        {default(key), key}
    end
  end

  def split(name), do: {default(name), name}

  # This is not an error, because `{Cart, 17}` is a valid name on a node without the module `Cart`.
  defp warn_of_typo({client, _} = key) do
    Log.write(:warning, fn ->
      "#{inspect(client)} is neither a client nor a module, so #{inspect(key)} is a name " <>
        "at the default client. If you meant a client, check its spelling and start it first. " <>
        "If you meant a name, write #{inspect({Quorate, key})} to avoid this warning"
    end)
  end

  defp default(key) do
    :persistent_term.get({Quorate, Quorate}, nil) || raise ArgumentError, not_running(key)
  end

  defp not_running(key) do
    named =
      with {client, _} <- key,
           true <- client != Quorate and alias?(client) do
        client = inspect(client)
        ". If #{client} is a client, add {Quorate, name: #{client}, endpoints: [...]}"
      else
        _ -> ""
      end

    "no Quorate client is running: add {Quorate, endpoints: [...]} to your supervisor's children" <>
      named
  end

  defp started_late(client) do
    raise ArgumentError,
          "Quorate: {#{inspect(client)}, ...} was used before the client #{inspect(client)} was " <>
            "started, and was treated as a name at the default client. Start the client first, " <>
            "or give it another :name"
  end

  @doc """
  Returns `{:ok, status, body}`, or `{:error, why}` if no server could serve the request in time.
  `path` must end in `?` or `&`, because the timeout parameter is appended.
  """
  def call(config, method, path, body \\ nil) do
    with {:ok, status, body, from} <- request(config, method, path, body) do
      look_for_better(config, from)
      {:ok, status, body}
    end
  end

  @doc """
  Sends a write that must not be applied twice. Unlike `call/4`, tries the next server only if the
  write was certainly not applied, and otherwise returns `{:error, {:unknown, why}}`.
  """
  def call_once(config, method, path, body, headers) do
    deadline = now() + config.timeout
    request = {method, path, JSON.encode(body), headers}

    call = %{
      config: config,
      request: request,
      deadline: deadline,
      agreement: %{},
      overloaded: false,
      begins_with_probes: Servers.needs_probes?(config)
    }

    isolated(fn ->
      if call.begins_with_probes, do: leave_silent_servers(call)
      try_in_turn(call, Servers.list(config), "could not resolve any server address")
    end)
  end

  defp try_in_turn(%{config: config} = call, servers, why) do
    cond do
      rejection = Agreement.unanimous(call.agreement, config) ->
        {_server, status, body} = rejection
        {:ok, status, body}

      # An attempt with almost no time would only turn a certain failure into an unknown outcome.
      time_left(call) <= div(config.timeout, 10) ->
        case Agreement.undisputed(call.agreement) do
          {_server, status, body} -> {:ok, status, body}
          nil -> {:error, why}
        end

      servers == [] ->
        Servers.refresh(config, @lookup_age_failing)
        Process.sleep(min(pause(call, 3), time_left(call)))
        try_in_turn(call, Servers.list(config), why)

      true ->
        try_once(call, hd(servers), tl(servers))
    end
  end

  defp try_once(%{config: config} = call, server, others) do
    response = attempt(call, server, call.request)

    case classify(response) do
      {:ok, status, body, _health} ->
        Limiter.responded(config)
        {:ok, status, body}

      {:error, why} ->
        Servers.avoid(config, server)
        why = "#{Servers.describe(server)}: #{why}"
        agreement = Agreement.record(call.agreement, server, response)
        call = %{call | agreement: agreement, overloaded: overloaded?(response)}
        if timed_out?(response, call.deadline), do: probe_next_time(call)

        if not_applied?(response),
          do: try_in_turn(call, others, why),
          else: {:error, {:unknown, "#{why}. Read the name to see whether it was written"}}
    end
  end

  # Moves the client to the first server that responds to a probe, after an earlier request has
  # timed out. The last server is the one at which that happened.
  defp leave_silent_servers(%{config: config} = call) do
    candidates = Enum.drop(Servers.list(config), -1)
    # If all servers are slow, the first attempt needs most of the request's time.
    silent = isolated(fn -> Probes.silent(config, candidates, div(time_left(call), 6)) end)

    Enum.each(silent, &Servers.avoid(config, &1))
    Servers.set_needs_probes(config, false)
  end

  # Requests that keep failing take turns at probing, because on a slow network a request may need
  # all of its time.
  defp probe_next_time(call),
    do: call.begins_with_probes or Servers.set_needs_probes(call.config, true)

  defp timed_out?({:ok, _status, _headers, _text}, _deadline), do: false
  defp timed_out?({_failure, _why}, deadline), do: now() >= deadline

  defp not_applied?({:ok, status, _, text}),
    do: status in 400..499 or match?({:ok, %{"outcome" => "not_applied"}}, JSON.decode(text))

  defp not_applied?({failure, _why}), do: failure == :not_sent

  @doc "Reads like `request/5`, but briefly looks for a better server after an unsure response."
  def read_sure(config, path) do
    deadline = now() + config.timeout

    with {:ok, _, _, from} = first <- request(config, "GET", path) do
      wait = (deadline - now()) |> div(2) |> min(@sure_wait)

      with true <- wait > 0 and move_to_better(config, from, wait),
           {:ok, 200, _, _} = second <- request(config, "GET", path, nil, deadline - now()) do
        second
      else
        _ ->
          look_for_better(config, from)
          first
      end
    end
  end

  @doc "Returns whether a response of `request/5` came from a sure server."
  def sure?(from), do: from.health == @sure

  @doc "Logs that a list may be incomplete, unless the client's previous list was unsure too."
  def note_list(config, _key, :sure), do: :atomics.put(config.unsure_list, 1, 0)

  def note_list(config, key, :unsure) do
    if :atomics.exchange(config.unsure_list, 1, 1) == 0 do
      Log.write(:warning, fn ->
        "the list of #{inspect(key)} may be incomplete, because the server is unsure, for " <>
          "example after a restart or in a network partition"
      end)
    end
  end

  @doc "Starts a background search for a sure server, unless one was started recently."
  def look_for_sure(config, server),
    do: look_for_better(config, %{server: server, health: @unsure})

  defp look_for_better(config, from) do
    if from.health < @sure and Servers.due?(config.searched, @search_time),
      do: spawn(fn -> move_to_better(config, from) end)
  end

  @doc """
  Probes all other servers in parallel, unless the response came from a sure server. Fails over to
  the healthiest server if it is better than `from`, and returns whether it did.
  """
  def move_to_better(config, from, timeout \\ @search_time)
  def move_to_better(_config, %{health: @sure}, _timeout), do: false

  def move_to_better(config, from, timeout) do
    probe = &HTTP.request(config, &1, "GET", "/leases?limit=1", "", timeout)

    isolated(fn ->
      parent = self()
      others = Servers.list(config) -- [from.server]
      for server <- others, do: spawn_link(fn -> send(parent, {server, probe.(server)}) end)
      follow_best(config, from.health, length(others)) > from.health
    end)
  end

  # Switches at each better response without waiting for the rest, because some servers may hang.
  defp follow_best(_config, best, pending) when best == @sure or pending == 0, do: best

  defp follow_best(config, best, pending) do
    receive do
      {server, {:ok, 200, headers, _}} ->
        health = health(headers)
        if health > best, do: Servers.prefer(config, server)
        follow_best(config, max(best, health), pending - 1)

      _ ->
        follow_best(config, best, pending - 1)
    end
  end

  defp health(headers) do
    cond do
      "quorate-sure: false" not in headers -> @sure
      Enum.any?(headers, &no_majority?/1) -> @no_majority
      true -> @unsure
    end
  end

  # Adds one to both counts, because the header does not include the server itself.
  defp no_majority?("quorate-peers: " <> counts) do
    with {reached, "/" <> rest} <- Integer.parse(counts), {peers, ""} <- Integer.parse(rest) do
      2 * (reached + 1) <= peers + 1
    else
      _ -> false
    end
  end

  defp no_majority?(_header), do: false

  @doc "Like `call/4`, but starts no search. Appends `%{server: _, health: _}` to an `:ok` tuple."
  def request(config, method, path, body \\ nil, timeout \\ nil) do
    timeout = timeout || config.timeout

    call = %{
      config: config,
      request: {method, path, if(body, do: JSON.encode(body), else: "")},
      timeout: timeout,
      deadline: now() + timeout,
      is_hedged: method == "GET" or String.starts_with?(path, "/leases"),
      mark: nil,
      first: nil,
      # When each server's latest attempt began, and the duration of the longest failed attempt.
      began: %{},
      longest: 0,
      # The servers with a request in flight, and each server's attempt count and last error.
      running: [],
      tries: %{},
      failures: %{},
      agreement: %{},
      overloaded: false,
      # True if a failed attempt may have reached its server.
      was_sent: false,
      begins_with_probes: Servers.needs_probes?(config),
      # After a timeout, probes are `:due` and then `:running`, before the next attempt starts.
      probes: nil,
      has_timed_out: false
    }

    isolated(fn -> start(call) end)
  end

  # Runs `fun` in a temporary process, so that late responses never reach the caller's mailbox.
  defp isolated(fun) do
    {_, monitor} = spawn_helper(:monitor, fn -> exit({:shutdown, fun.()}) end)

    receive do
      {:DOWN, ^monitor, _, _, {:shutdown, result}} -> result
      {:DOWN, ^monitor, _, _, reason} -> exit(reason)
    end
  end

  # A helper inherits the priority of its parent, so that keep-alives overtake other work.
  defp spawn_helper(tie, fun), do: Process.spawn(fun, [tie, Process.info(self(), :priority)])

  defp start(call) do
    Servers.refresh(call.config, @lookup_age)
    if call.begins_with_probes, do: leave_silent_servers(call)
    try_next(%{call | mark: Servers.mark(call.config)})
  end

  defp try_next(%{probes: :running} = call), do: await(call, time_left(call))

  # A rejection becomes final only after every server was asked, so none may be skipped.
  defp try_next(%{probes: :due} = call) when call.agreement == %{} do
    if replaces_probe?(call), do: try_next(%{call | probes: nil}), else: start_probes(call)
  end

  defp try_next(call) do
    case idle_servers(call) do
      # A DNS lookup may still return another address.
      [] ->
        await(%{call | probes: nil}, if(call.running == [], do: 10, else: 100))

      [server | others] ->
        {timeout, delay} = attempt_times(call, others)
        start_attempt(%{call | deadline: now() + timeout}, server)

        # The attempt counts as timed out, unless it fails in another way before the next one.
        call = %{
          count_try(call, server)
          | first: call.first || server,
            running: [server | call.running],
            began: Map.put(call.began, server, now()),
            probes: :due
        }

        await(call, delay)
    end
  end

  # The probes have a process of their own, so that a slow response to a hedged attempt still
  # counts.
  defp start_probes(%{config: config} = call) do
    parent = self()
    candidates = untried_servers(call)

    spawn_helper(:link, fn ->
      silent = isolated(fn -> Probes.silent(config, candidates, div(time_left(call), 2)) end)
      send(parent, {:silent, silent})
    end)

    await(%{call | probes: :running}, time_left(call))
  end

  # Returns true if the next attempt is a keep-alive that gets only the head start of a probe. A
  # server may respond to probes and still be unable to renew a lease (protocol H10).
  defp replaces_probe?(call) do
    untried = Enum.reject(idle_servers(call), &is_map_key(call.tries, &1))
    keep_alive?(call) and call.running != [] and call.agreement == %{} and length(untried) > 1
  end

  defp keep_alive?(%{request: {_method, path, _body}}), do: String.ends_with?(path, "/keepalive?")

  # Returns the timeout of an attempt, and how long to wait for it before asking another server.
  defp attempt_times(%{is_hedged: true} = call, others) do
    # The first server probably works, so it gets a third of the time. The rest is shared.
    shares = if call.tries == %{}, do: 3, else: length(others) + 1
    delay_max = if replaces_probe?(call), do: Probes.delay(), else: @silence_max
    {time_left(call), min(div(time_left(call), shares), delay_max)}
  end

  defp attempt_times(call, others) do
    left = time_left(call)
    share = if others == [] or left <= div(call.timeout, 10), do: left, else: div(left, 2)
    # The attempt will be cancelled, so it needs enough time for a distant server.
    timeout = share |> max(2 * Servers.write_time(call.config)) |> min(left)
    {timeout, left}
  end

  defp idle_servers(call) do
    # After a rejection, each server is asked only once, unless one of them disagrees.
    asked = if Agreement.undisputed(call.agreement), do: Map.keys(call.agreement), else: []

    Enum.sort_by(
      Servers.list(call.config) -- (call.running ++ asked),
      &Map.get(call.tries, &1, 0)
    )
  end

  # Returns the servers that the request has not tried in its current round.
  defp untried_servers(call) do
    rounds = Enum.chunk_by(idle_servers(call), &Map.get(call.tries, &1, 0))
    List.first(rounds, [])
  end

  defp count_try(call, server), do: %{call | tries: Map.update(call.tries, server, 1, &(&1 + 1))}

  defp start_attempt(%{request: {method, path, body}} = call, server) do
    parent = self()

    spawn_helper(:link, fn ->
      response = attempt(call, server, {method, path, body, []})
      send(parent, {server, classify(response), response, timed_out?(response, call.deadline)})
    end)
  end

  defp attempt(%{config: config} = call, server, {method, path, body, headers}) do
    with :ok <- Agreement.probe(call.agreement, config, server, time_left(call)) do
      timeout = max(time_left(call), 1)
      HTTP.request(config, server, method, with_timeout(path, timeout), body, timeout, headers)
    end
  end

  # The server gets less time, so that its response arrives before the deadline.
  defp with_timeout(path, timeout),
    do: "#{path}timeout_ms=#{div(timeout * 9, 10) |> max(1) |> min(@server_timeout_max)}"

  defp await(call, time) do
    receive do
      {:silent, servers} ->
        call = Enum.reduce(servers, call, &count_try(&2, &1))
        try_next(%{call | probes: nil})

      {server, {:error, why}, response, timed_out} ->
        call = call |> record_failure(server, why, response) |> record_timeout(timed_out)

        if call.running == [] and Agreement.unanimous(call.agreement, call.config),
          do: give_up(call),
          else: await(call, pause(call, Map.get(call.tries, List.first(idle_servers(call)), 0)))

      {server, {:ok, status, body, health}, _response, _timed_out} ->
        if elem(call.request, 0) != "GET",
          do: Servers.set_write_time(call.config, elapsed(call, server))

        Servers.prefer(call.config, server, call.mark)
        Servers.set_silent(call.config, server, false)
        Limiter.responded(call.config)
        {:ok, status, body, %{server: server, health: health}}
    after
      min(time, time_left(call)) ->
        if time_left(call) > 0 do
          Servers.refresh(call.config, @lookup_age_failing)
          try_next(call)
        else
          give_up(call)
        end
    end
  end

  defp record_failure(call, server, why, response) do
    # The last attempt may have had very little time, so its timeout must not hide an earlier error.
    is_late = time_left(call) <= div(call.timeout, 10)

    %{
      call
      | running: call.running -- [server],
        failures: Map.update(call.failures, server, why, &if(is_late, do: &1, else: why)),
        agreement: Agreement.record(call.agreement, server, response),
        longest: max(call.longest, elapsed(call, server)),
        overloaded: overloaded?(response),
        was_sent: call.was_sent or not not_applied?(response)
    }
  end

  defp record_timeout(call, true), do: %{call | has_timed_out: true}
  defp record_timeout(%{probes: :due} = call, false), do: %{call | probes: nil}
  defp record_timeout(call, false), do: call

  # A rejection must not hide that another attempt of a write may have been applied.
  defp give_up(%{config: config, request: {method, _, _}} = call) do
    case Agreement.undisputed(call.agreement) do
      nil ->
        unless call.is_hedged, do: note_timeout(call)
        if call.has_timed_out or call.running != [], do: probe_next_time(call)
        {:error, why_failed(call)}

      {server, status, body} ->
        is_uncertain = call.was_sent or call.running != []
        # Otherwise every request would begin at the same silent server, and end in the same way.
        if is_uncertain, do: Servers.prefer(config, server, call.mark)
        Limiter.responded(config)

        if is_uncertain and method != "GET",
          do: {:error, why_failed(call)},
          else: {:ok, status, body, %{server: server, health: @sure}}
    end
  end

  # Gives the next write more time, and makes it start at another server.
  defp note_timeout(call) do
    unfinished = Enum.map(call.running, &elapsed(call, &1))
    Servers.set_write_time(call.config, Enum.max([call.longest | unfinished]))
    Servers.avoid(call.config, call.first)
  end

  defp elapsed(call, server), do: now() - call.began[server]
  defp time_left(call), do: max(call.deadline - now(), 0)
  defp now, do: System.monotonic_time(:millisecond)

  defp why_failed(call) do
    silent = Map.new(call.running, &{&1, "no response within #{call.timeout} ms"})

    failures =
      for {server, why} <- Map.merge(silent, call.failures),
          do: "#{Servers.describe(server)}: #{why}"

    unresolved =
      for endpoint <- Servers.unresolved(call.config),
          do: "#{endpoint.url}: found no address for #{endpoint.name}"

    Enum.join(failures ++ unresolved, "; ")
  end

  # There is no backoff until every server has been tried once.
  # Overloaded servers then get the longest backoff, unless a lease is at stake (protocol M6).
  defp pause(_call, 0), do: 0

  defp pause(call, round) do
    if call.overloaded and not keep_alive?(call),
      do: @pause_max - :rand.uniform(div(@pause_max, 2)),
      else: :rand.uniform(min(20 * 2 ** min(round, 10), @pause_max))
  end

  defp overloaded?(response), do: match?({:ok, 429, _, _}, response)

  @doc "Returns an error if the request should be retried, either at another server or later."
  def classify({:ok, status, headers, text}) do
    case JSON.decode(text) do
      {:ok, %{"retryable" => true} = problem} -> {:error, describe(problem)}
      {:ok, problem} when status >= 500 -> {:error, describe(problem)}
      {:ok, body} -> classify_body(status, body, headers)
      :error -> {:error, "the response (#{status}) is not JSON: is this a Quorate server?"}
    end
  end

  def classify({_failure, why}), do: {:error, why}

  defp classify_body(status, body, headers) do
    if Agreement.local_rejection?(body),
      do: {:error, describe(body)},
      else: {:ok, status, body, health(headers)}
  end

  @doc "Converts the result of a failed request to `{:error, {kind, why}}`."
  def failure({:ok, _status, problem}), do: {:error, {:refused, describe(problem)}}
  def failure({:ok, status, problem, _from}), do: failure({:ok, status, problem})
  def failure({:error, why}) when is_binary(why), do: {:error, {:unavailable, why}}
  def failure({:error, {_, _}} = error), do: error

  @doc "Returns the text of an error response."
  def describe(%{"title" => title, "detail" => detail}), do: "#{title} (#{detail})"
  def describe(%{"title" => title}), do: title
  def describe(other), do: "unexpected response: #{inspect(other)}"
end
