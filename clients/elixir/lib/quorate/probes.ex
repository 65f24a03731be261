defmodule Quorate.Probes do
  @moduledoc false
  # Finds a responsive server after a timeout, so that silent servers do not add up (protocol H10).

  alias Quorate.HTTP

  # The head start of each probe over the next one, as in Happy Eyeballs (RFC 8305). It keeps the
  # order of the servers, so that the clients of a silent server do not all move to the nearest one.
  @delay 50
  # The longest wait for a response to any probe.
  @timeout 1_000

  @doc "Returns the head start of a probe over the next one, in ms."
  def delay, do: @delay

  @doc """
  Returns the candidates that precede the first one that responds within `limit` ms, or `[]`
  if none responds. Call this in a temporary process, whose exit cancels the other probes.
  """
  # Without a choice, a probe would only take time away from the request.
  def silent(_config, candidates, _limit) when length(candidates) < 2, do: []

  def silent(config, candidates, limit) do
    parent = self()
    deadline = now() + min(limit, @timeout)

    for {server, index} <- Enum.with_index(candidates) do
      probe = fn ->
        Process.sleep(index * @delay)
        send(parent, {:probe, index, responds?(config, server, max(deadline - now(), 1))})
      end

      # The probes of a keep-alive have to overtake other work, too.
      Process.spawn(probe, [:link, Process.info(self(), :priority)])
    end

    Enum.take(candidates, first_responsive(length(candidates), deadline))
  end

  # Any response will do, so the path need not exist.
  defp responds?(config, server, timeout),
    do: match?({:ok, _, _, _}, HTTP.request(config, server, "GET", "/", "", timeout))

  defp first_responsive(0, _deadline), do: 0

  defp first_responsive(pending, deadline) do
    receive do
      {:probe, index, true} -> index
      {:probe, _index, false} -> first_responsive(pending - 1, deadline)
    after
      max(deadline - now(), 0) -> 0
    end
  end

  defp now, do: System.monotonic_time(:millisecond)
end
