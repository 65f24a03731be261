defmodule Quorate.Probes do
  @moduledoc false
  # A *probe* is a request that changes nothing, and only checks a server. Probes find a responsive
  # server after a timeout, so that the waits for silent servers do not add up (protocol H10).

  alias Quorate.{Clock, HTTP, Response, Servers, Spawn}

  # The head start of each probe over the next one, as in Happy Eyeballs (RFC 8305). It keeps the
  # order of the servers, so that the clients of a silent server do not all move to the nearest one.
  @delay 50
  # The longest wait for a response to any probe.
  @timeout 1_000

  @doc "Checks that a server is alive. Any response will do, so the path need not exist."
  @spec ping(map, Servers.server(), timeout) :: HTTP.result()
  def ping(config, server, timeout), do: HTTP.request(config, server, "GET", "/", "", timeout)

  @doc "Checks that a server can serve reads. In `ap`, the headers also show the server's standing."
  @spec read(map, Servers.server(), timeout) :: HTTP.result()
  def read(config, server, timeout),
    do: HTTP.request(config, server, "GET", "/leases?limit=1", "", timeout)

  @doc """
  Starts a linked process that runs `leave` if a server does not respond to a probe after
  `overdue_after` ms. A server that only waits for a disk or an election keeps its whole share.
  """
  def on_silence(config, server, overdue_after, leave) do
    Spawn.link(fn ->
      Process.sleep(overdue_after)
      deadline = Clock.monotonic() + overdue_after
      if Response.timed_out?(ping(config, server, overdue_after), deadline), do: leave.()
    end)
  end

  @doc "Returns the head start of a probe over the next one, in ms."
  def delay, do: @delay

  @doc "Moves the client to a responsive server, for a request that follows one that timed out."
  def leave_silent_servers(config, deadline) do
    # The last server is the one at which the earlier request timed out.
    candidates = Enum.drop(Servers.list(config), -1)

    # If all servers are slow, the first attempt needs most of the request's time.
    silent = silent(config, candidates, div(Clock.time_left(deadline), 6))

    Enum.each(silent, &Servers.avoid(config, &1))
    Servers.set_needs_probes(config, false)
  end

  @doc """
  Returns the candidates that precede the first one that responds within `limit` ms, or `[]`
  if none responds.
  """
  # Without a choice, a probe would only take time away from the request.
  def silent(_config, candidates, _limit) when length(candidates) < 2, do: []

  def silent(config, candidates, limit) do
    deadline = Clock.monotonic() + min(limit, @timeout)

    # The end of the isolated process cancels the remaining probes.
    Spawn.isolated(fn ->
      for {server, index} <- Enum.with_index(candidates),
          do: start_probe(config, server, index, deadline)

      Enum.take(candidates, first_responsive(length(candidates), deadline))
    end)
  end

  defp start_probe(config, server, index, deadline) do
    parent = self()

    Spawn.link(fn ->
      Process.sleep(index * @delay)

      case ping(config, server, max(Clock.time_left(deadline), 1)) do
        {:ok, _status, _headers, _text} -> send(parent, {:responded, index})
        {_failure, _why} -> send(parent, :failed)
      end
    end)
  end

  # Returns the index of the first candidate to respond, or 0 if none does.
  defp first_responsive(0 = _pending, _deadline), do: 0

  defp first_responsive(pending, deadline) do
    receive do
      {:responded, index} -> index
      :failed -> first_responsive(pending - 1, deadline)
    after
      Clock.time_left(deadline) -> 0
    end
  end
end
