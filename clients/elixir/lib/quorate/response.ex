defmodule Quorate.Response do
  @moduledoc false
  # Interprets the result of one attempt, which is a `t:Quorate.HTTP.result/0`.

  alias Quorate.{Agreement, Clock, JSON}

  @doc """
  Returns `{:error, why}` if the request should be retried, either at another server or later.
  Any other response is final, even a rejection, and is returned as `{:ok, status, body, headers}`.
  """
  def classify({:ok, status, headers, text}) do
    case JSON.decode(text) do
      {:ok, body} ->
        if retryable?(status, body),
          do: {:error, describe(body)},
          else: {:ok, status, body, headers}

      :error ->
        {:error, "the response (#{status}) is not JSON: is this a Quorate server?"}
    end
  end

  def classify({_failure, why}), do: {:error, why}

  defp retryable?(status, body),
    do: match?(%{"retryable" => true}, body) or status >= 500 or Agreement.local_rejection?(body)

  @doc "Returns whether a failed attempt has certainly changed nothing."
  def not_applied?({:ok, status, _headers, text}),
    do: status in 400..499 or match?({:ok, %{"outcome" => "not_applied"}}, JSON.decode(text))

  def not_applied?({failure, _why}), do: failure == :not_sent

  @doc "Returns whether an attempt that has just ended got no response by its deadline."
  def timed_out?({:ok, _status, _headers, _text}, _deadline), do: false
  def timed_out?({_failure, _why}, deadline), do: Clock.monotonic() >= deadline

  def overloaded?(response), do: match?({:ok, 429, _headers, _text}, response)

  @doc "Formats the decoded body of an error response."
  def describe(%{"title" => title, "detail" => detail}), do: "#{title} (#{detail})"
  def describe(%{"title" => title}), do: title
  def describe(other), do: "unexpected response: #{inspect(other)}"
end
