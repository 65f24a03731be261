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
  # - `Call`, `CallOnce`: the failover of a request that is idempotent, and of one that is not.
  # - `Probes`, `Agreement`: the handling of silent servers, and of servers that reject the client.
  # - `Search`: the search for a better server in `ap`.
  # - `Servers`, `HTTP`: the addresses, and the connections.

  alias Quorate.{Call, CallOnce, Clock, JSON, Log, Request, Response, Search, Servers}

  # The longest time in ms for which a list from an unsure server waits for a better server.
  @brief_search_timeout 300

  @doc """
  Sends an idempotent request. Returns `{:ok, status, body}`, or `{:error, why}` if no server could
  serve the request in time. After an unsure response, looks for a better server in the background.
  """
  def call(config, method, path, body \\ nil) do
    with {:ok, status, body, origin} <- request(config, method, path, body) do
      Search.start(config, origin)
      {:ok, status, body}
    end
  end

  @doc "Like `call/4`, but starts no search, and appends a `t:Quorate.Search.origin/0` to `:ok`."
  def request(config, method, path, body \\ nil, timeout \\ nil) do
    text = if body, do: JSON.encode(body), else: ""
    Call.run(config, %Request{method: method, path: path, body: text}, timeout || config.timeout)
  end

  @doc """
  Sends a write that must not be applied twice. Unlike `call/4`, tries the next server only if the
  write was certainly not applied, and otherwise returns `{:error, {:unknown, why}}`.
  """
  def call_once(config, method, path, body, headers) do
    request = %Request{method: method, path: path, body: JSON.encode(body), headers: headers}
    CallOnce.run(config, request)
  end

  @doc "Reads like `request/5`, but briefly looks for a better server after an unsure response."
  def read_sure(config, path) do
    deadline = Clock.monotonic() + config.timeout

    with {:ok, _status, _body, origin} = first <- request(config, "GET", path) do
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
      do: request(config, "GET", path, nil, deadline - Clock.monotonic())
  end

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

  @doc "Converts the result of a failed request to `{:error, {kind, why}}`."
  def failure({:ok, _status, problem}), do: {:error, {:refused, Response.describe(problem)}}
  def failure({:ok, status, problem, _origin}), do: failure({:ok, status, problem})
  def failure({:error, why}) when is_binary(why), do: {:error, {:unavailable, why}}
  def failure({:error, {_kind, _why}} = error), do: error
end
