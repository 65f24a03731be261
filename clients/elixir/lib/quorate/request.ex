defmodule Quorate.Request do
  @moduledoc false
  # A request to the cluster. An *attempt* sends the request to one server.

  alias Quorate.{Agreement, Clock, HTTP}

  @typedoc "A request. `path` ends in `?` or `&`, and `body` is encoded JSON or empty."
  @type t :: %__MODULE__{
          method: String.t(),
          path: String.t(),
          body: binary,
          headers: [String.t()]
        }
  @enforce_keys [:method, :path, :body]
  defstruct @enforce_keys ++ [headers: []]

  # Servers reject a longer `timeout_ms`.
  @server_timeout_max 30_000
  # The bounds of the exponential backoff, in ms.
  @backoff_base 20
  @backoff_max 500

  @doc "Makes one attempt that ends by the deadline. Returns a `t:Quorate.HTTP.result/0`."
  def attempt(%__MODULE__{} = request, config, server, agreement, deadline) do
    with :ok <- Agreement.probe(agreement, config, server, Clock.time_left(deadline)) do
      timeout = max(Clock.time_left(deadline), 1)

      # The server gets less time, so that its response arrives before the deadline.
      server_timeout = div(timeout * 9, 10) |> max(1) |> min(@server_timeout_max)
      path = "#{request.path}timeout_ms=#{server_timeout}"
      HTTP.request(config, server, request.method, path, request.body, timeout, request.headers)
    end
  end

  @doc "Returns the pause in ms before an attempt, after `round` attempts at each server."
  def backoff(request, round, overloaded: overloaded) do
    cond do
      round == 0 ->
        0

      # Overloaded servers get the longest backoff, unless a lease is at stake (protocol M6).
      overloaded and not keep_alive?(request) ->
        @backoff_max - :rand.uniform(div(@backoff_max, 2))

      true ->
        :rand.uniform(min(@backoff_base * 2 ** min(round, 10), @backoff_max))
    end
  end

  @doc """
  Returns whether several attempts may be in flight at a time (protocol H10). A write to an entry is
  not hedged, because a duplicate that arrives after the response would overwrite newer metadata.
  """
  def hedged?(request), do: read?(request) or String.starts_with?(request.path, "/leases")

  def read?(request), do: request.method == "GET"

  def keep_alive?(request), do: String.ends_with?(request.path, "/keepalive?")
end
