defmodule Quorate.Response do
  @moduledoc false
  # Interprets the result of one attempt, which is a `t:Quorate.HTTP.result/0`.

  alias Quorate.{Agreement, Clock, JSON, Rows}

  @doc """
  Returns `{:error, why}` if the request should be retried, either at another server or later.
  Any other response is final, even a rejection, and is returned as `{:ok, status, body, headers}`.
  """
  def classify({:ok, status, headers, _text}) when status in [414, 431] do
    # A server or a proxy sends these statuses before it knows the API, and so without JSON.
    title = "The URL or the headers are too long: use fewer or shorter names, or a prefix."
    {:ok, status, %{"code" => "too_large", "title" => title}, headers}
  end

  def classify({:ok, status, headers, text}) do
    case decode(headers, text) do
      {:ok, body} ->
        if retryable?(status, body),
          do: {:error, describe(body)},
          else: {:ok, status, body, headers}

      :error ->
        {:error, "the response (#{status}) is not JSON: is this a Quorate server?"}
    end
  end

  def classify({_failure, why}), do: {:error, why}

  # The caller parses the rows, so that a long list is not copied from one process to the next.
  defp decode(headers, text),
    do: if(Rows.announced?(headers), do: {:ok, {:rows, text}}, else: JSON.decode(text))

  defp retryable?(_status, %{"code" => "epoch_stale"}), do: true

  # `Quorate.Place` repeats this request itself, and must not leave a server that works.
  defp retryable?(_status, %{"code" => "queued"}), do: false

  defp retryable?(status, body),
    do: match?(%{"retryable" => true}, body) or status >= 500 or Agreement.local_rejection?(body)

  @doc "Returns whether a final response comes from the registry, unlike one for a bad request."
  def from_registry?(status, headers),
    do: status in 200..299 or header(headers, "quorate-revision") != nil

  @doc "Returns the incarnation in the headers of a response, or `nil`; see `Quorate.Epoch`."
  def incarnation(headers) do
    case Integer.parse(header(headers, "quorate-incarnation") || "") do
      {incarnation, ""} -> incarnation
      _absent -> nil
    end
  end

  @doc "Returns the value of a header, or `nil`."
  def header(headers, name) do
    prefix = name <> ": "
    line = Enum.find(headers, &String.starts_with?(&1, prefix))
    if line, do: String.replace_prefix(line, prefix, "")
  end

  @doc "Returns the registry's epoch if it has rejected an attempt for a lower one, or else `nil`."
  def higher_epoch(response) do
    with {:ok, 409, _headers, text} <- response,
         {:ok, %{"code" => "epoch_stale", "epoch" => epoch}} <- JSON.decode(text) do
      epoch
    else
      _other -> nil
    end
  end

  @doc "Returns whether a failed attempt has certainly changed nothing."
  def not_applied?({:ok, status, _headers, text}) do
    case JSON.decode(text) do
      {:ok, %{"outcome" => outcome}} -> outcome == "not_applied"
      {:ok, %{"code" => _}} -> status in 400..499
      # The response may come from a proxy, so it does not reveal the outcome.
      _unreadable -> false
    end
  end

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
