defmodule Quorate.Agreement do
  @moduledoc false
  # Decides when a rejection that depends on one server's configuration is final (protocol H9).
  #
  # An agreement maps each server to its latest result since the first such rejection:
  # `{:rejected, response}`, `:disagrees` for any other response of the cluster, or `:silent`.
  # Earlier results do not count: a server whose connection has just broken may be the only one
  # that accepts the client.

  alias Quorate.{HTTP, JSON, Servers}

  @codes ~w(unauthorized forbidden unknown_host)
  # How long a server has to show that it is alive after another server has rejected the client. A
  # silent server must not hold back the error for a wrong access token.
  @confirm_timeout 2_000

  @doc "Returns whether the body of a response is a rejection that another server may not share."
  def local_rejection?(body), do: match?(%{"code" => code} when code in @codes, body)

  @doc "Records a failed attempt, given the result of `Quorate.HTTP.request/7`."
  def record(agreement, server, response) do
    agreement = Map.put(agreement, server, stance(response))
    if rejection(agreement), do: agreement, else: %{}
  end

  defp stance({:ok, status, _headers, text}) do
    case JSON.decode(text) do
      {:ok, %{"code" => code} = body} when code in @codes -> {:rejected, {status, body}}
      {:ok, %{"code" => code}} when code != "wrong_cluster" -> :disagrees
      _ -> :silent
    end
  end

  defp stance({_failure, _why}), do: :silent

  @doc "Returns `{server, status, body}` of a rejection, unless a server disagrees, or else `nil`."
  def undisputed(agreement),
    do: if(:disagrees not in Map.values(agreement), do: rejection(agreement))

  @doc "Like `undisputed/1`, but returns `nil` until every server has been asked."
  def unanimous(agreement, config) do
    if agreement != %{} and Enum.all?(Servers.list(config), &is_map_key(agreement, &1)),
      do: undisputed(agreement)
  end

  defp rejection(agreement) do
    List.first(for {server, {:rejected, {status, body}}} <- agreement, do: {server, status, body})
  end

  @doc """
  Returns `:ok`, or `{:not_sent, why}` if a server has rejected the client and this one is silent.
  A write would otherwise wait for it, and get an unknown outcome.
  """
  def probe(agreement, _config, _server, _time_left) when agreement == %{}, do: :ok

  def probe(_agreement, config, server, time_left) do
    timeout = time_left |> div(2) |> min(@confirm_timeout) |> max(1)

    # Any response will do, so the path need not exist.
    case HTTP.request(config, server, "GET", "/", "", timeout) do
      {:ok, _, _, _} -> :ok
      {_failure, why} -> {:not_sent, why}
    end
  end
end
