defmodule Quorate.Agreement do
  @moduledoc false
  # Decides when a rejection that depends on one server's configuration is final (protocol H9).
  #
  # One server may lack a new access token that the others accept. So after such a rejection, a
  # request asks each other server once, and the rejection counts only if no server disagrees.

  alias Quorate.{JSON, Probes, Servers}

  @type rejection :: %{server: Servers.server(), status: integer, body: map}

  @typedoc """
  The latest result of each server since the first rejection, or an empty map if none rejects the
  client. Earlier results do not count, because a server whose connection has just broken may be the
  only one that accepts the client. `:disagrees` stands for any other response of the cluster.
  """
  @type t :: %{Servers.server() => {:rejected, rejection} | :disagrees | :silent}

  @codes ~w(unauthorized forbidden unknown_host)
  # The ms in which a server has to show that it is alive after another has rejected the client. A
  # silent server must not hold back the error for a wrong access token.
  @confirm_timeout 2_000

  @doc "Returns whether the body of a response is a rejection that another server may not share."
  def local_rejection?(body), do: match?(%{"code" => code} when code in @codes, body)

  @doc "Records a failed attempt, given the result of `Quorate.HTTP.request/8`."
  def record(agreement, server, response) do
    agreement = Map.put(agreement, server, stance(server, response))
    if rejection(agreement), do: agreement, else: %{}
  end

  defp stance(server, {:ok, status, _headers, text}) do
    case JSON.decode(text) do
      {:ok, %{"code" => code} = body} when code in @codes ->
        {:rejected, %{server: server, status: status, body: body}}

      {:ok, %{"code" => code}} when code != "wrong_cluster" ->
        :disagrees

      _ ->
        :silent
    end
  end

  defp stance(_server, {_failure, _why}), do: :silent

  @doc "Returns a rejection, or `nil` if there is none or a server disagrees."
  def undisputed(agreement),
    do: if(:disagrees not in Map.values(agreement), do: rejection(agreement))

  @doc "Like `undisputed/1`, but returns `nil` until every server has been asked."
  def unanimous(agreement, config) do
    if agreement != %{} and Enum.all?(Servers.list(config), &is_map_key(agreement, &1)),
      do: undisputed(agreement)
  end

  defp rejection(agreement) do
    List.first(for {_server, {:rejected, rejection}} <- agreement, do: rejection)
  end

  @doc """
  Returns `:ok`, or `{:not_sent, why}` if a server has rejected the client and this one is silent.
  A write would otherwise wait for it, and get an unknown outcome.
  """
  def probe(agreement, _config, _server, _time_left) when agreement == %{}, do: :ok

  def probe(_agreement, config, server, time_left) do
    timeout = time_left |> div(2) |> min(@confirm_timeout) |> max(1)

    case Probes.ping(config, server, timeout) do
      {:ok, _, _, _} -> :ok
      {_failure, why} -> {:not_sent, why}
    end
  end
end
