defmodule Quorate.Client do
  @moduledoc false
  # Sends requests to the servers of one cluster. If a server fails or does not respond for a while,
  # the next server is tried, until the deadline. Later requests start at the server that responded,
  # until a better one is found (`ap`).
  #
  # A path is relative to `/v1/<mode>`. It must end in `?` or `&`, because each attempt appends its
  # timeout as a parameter.
  #
  # The parts, in reading order:
  #
  # - `Request`, `Response`: one attempt at one server, and the meaning of its result.
  # - `Epoch`: the epoch of a lease, which makes abandoned attempts harmless.
  # - `Call`, `CallOnce`: the failover of a request that may be resent, and of one that may not.
  # - `Probes`, `Agreement`: the handling of silent servers, and of servers that reject the client.
  # - `Search`: the search for a better server in `ap`.
  # - `Servers`, `HTTP`, `Rows`: the addresses, the connections, and the format of lists.

  alias Quorate.{Call, CallOnce, Clock, HTTP, Log, Request, Response, Rows, Search, Servers}

  # The longest time in ms for which a list from an unsure server waits for a better server.
  @brief_search_timeout 300

  @doc """
  Like `request/5`, but omits the origin. After an unsure response, looks for a better server in the
  background.
  """
  def call(config, method, path, body \\ nil, options \\ []) do
    with {:ok, status, body, origin} <- request(config, method, path, body, options) do
      Search.start(config, origin)
      {:ok, status, body}
    end
  end

  @doc """
  Sends a request, with the options of `Quorate.Request.new/5` and a `:timeout`. Returns:

  - `{:ok, status, body, origin}`, with a `t:Quorate.Search.origin/0`.
  - `{:error, {:unknown, why}}` if a write to an entry may have been applied, or may be later.
  - `{:error, why}` if no server could serve the request in time.
  - `{:error, :superseded}` if the request is no longer wanted, which needs the option `:wanted?`.
  """
  def request(config, method, path, body \\ nil, options \\ []) do
    {timeout, options} = Keyword.pop(options, :timeout, config.timeout)
    request = Request.new(config, method, path, body, options)
    began = Clock.monotonic()

    result =
      if request.may_be_resent,
        do: Call.run(config, request, timeout),
        else: CallOnce.run(config, request, timeout)

    unless HTTP.held?(request.headers),
      do: Servers.set_request_time(config, Clock.monotonic() - began)

    result
  end

  @doc """
  Reads a whole list as one response. Returns `{:ok, entries, origin}`, or an error of
  `failure/1`. `key` is the field that has the entries if the server knows no rows.
  """
  def list(config, path, key) do
    # Only a server that cannot send whole lists obeys the limit.
    with {:ok, 200, body, origin} <- read_sure(config, path <> "limit=1000&"),
         {:ok, entries} <- entries(body, key) do
      {:ok, entries, origin}
    else
      {:ok, _status, %{"code" => "malformed"} = problem, _origin} ->
        advice = "If the server does not know a parameter, upgrade the servers"
        {:error, {:refused, "#{Response.describe(problem)}. #{advice}"}}

      other ->
        failure(other)
    end
  end

  defp entries({:rows, text}, _key) do
    with :error <- Rows.parse(String.split(text, "\n", trim: true)),
         do: {:error, "a row of the list is invalid: is this a Quorate server?"}
  end

  defp entries(%{"next" => nil} = page, key), do: {:ok, Map.fetch!(page, key)}

  defp entries(_page, _key) do
    advice = "upgrade the servers to 0.8.0 or later"
    {:error, {:refused, "the server is too old to send a long list in one piece: #{advice}"}}
  end

  # Briefly looks for a better server after an unsure response.
  defp read_sure(config, path) do
    deadline = Clock.monotonic() + config.timeout

    with {:ok, _status, _body, origin} = first <- read_rows(config, path, config.timeout) do
      case read_at_better_server(config, path, origin, deadline) do
        {:ok, 200, _body, _origin} = second ->
          second

        _nothing_better ->
          Search.start(config, origin)
          first
      end
    end
  end

  defp read_at_better_server(config, path, origin, deadline) do
    # The second read needs the other half of the remaining time.
    search_timeout = min(div(Clock.time_left(deadline), 2), @brief_search_timeout)

    if search_timeout > 0 and Search.move_to_better(config, origin, search_timeout),
      do: read_rows(config, path, deadline - Clock.monotonic())
  end

  defp read_rows(config, path, timeout),
    do: request(config, "GET", path, nil, headers: ["quorate-rows: true"], timeout: timeout)

  @doc "Logs that a list may be incomplete, unless the client's previous list was unsure too."
  def note_list(config, key, certainty) do
    previous = Servers.exchange_list_certainty(config, certainty)

    if certainty == :unsure and previous == :sure do
      Log.write(:warning, fn ->
        "the list of #{inspect(key)} may be incomplete, because the server is unsure, for " <>
          "example after a restart or in a network partition"
      end)
    end
  end

  @doc "Returns the error for servers that lack a feature which a request needs."
  def outdated do
    advice = "run `quorate cluster upgrade` on 0.7.0 or later"
    {:error, {:refused, "the cluster is too old for this client: #{advice}"}}
  end

  @doc "Converts the result of a failed request to `{:error, {kind, why}}`."
  def failure({:ok, _status, problem}), do: {:error, {:refused, Response.describe(problem)}}
  def failure({:ok, status, problem, _origin}), do: failure({:ok, status, problem})
  def failure({:error, why}) when is_binary(why), do: {:error, {:unavailable, why}}
  def failure({:error, :superseded}), do: {:error, {:unknown, "a later write has replaced it"}}
  def failure({:error, {_kind, _why}} = error), do: error
end
