defmodule Quorate.Call.Attempts do
  @moduledoc false
  # The record of the attempts of one `Quorate.Call`.
  #
  # A server has at most one attempt in flight, because `idle/2` omits the servers in `running`.
  # Every server in `running` or `errors` is also in `began` and `counts`.

  alias Quorate.{Clock, Response, Servers}

  @typedoc """
  - `first`: the server of the first attempt.
  - `running`: the servers with an attempt in flight.
  - `counts`: the number of attempts at each server. A failed probe counts as one.
  - `began`: the start of each server's latest attempt.
  - `errors`: each server's latest error.
  - `longest_failed`: the duration of the longest failed attempt, in ms.
  - `overloaded`: true if the latest failure came from an overloaded server.
  - `was_sent`: true if a failed attempt may have been applied.
  - `has_timed_out`: true if an attempt has failed with a timeout.
  """
  @type t :: %__MODULE__{
          first: Servers.server() | nil,
          running: [Servers.server()],
          counts: %{Servers.server() => pos_integer},
          began: %{Servers.server() => Clock.monotonic()},
          errors: %{Servers.server() => String.t()},
          longest_failed: non_neg_integer,
          overloaded: boolean,
          was_sent: boolean,
          has_timed_out: boolean
        }
  defstruct first: nil,
            running: [],
            counts: %{},
            began: %{},
            errors: %{},
            longest_failed: 0,
            overloaded: false,
            was_sent: false,
            has_timed_out: false

  @doc "Records the start of an attempt."
  def started(attempts, server) do
    %{
      attempts
      | first: attempts.first || server,
        running: [server | attempts.running],
        counts: increment(server, attempts.counts),
        began: Map.put(attempts.began, server, Clock.monotonic())
    }
  end

  @doc "Counts servers that did not respond to a probe as tried, so that others go first."
  def skip(attempts, servers),
    do: %{attempts | counts: Enum.reduce(servers, attempts.counts, &increment/2)}

  defp increment(server, counts), do: Map.update(counts, server, 1, &(&1 + 1))

  @doc "Records a failed attempt. It is `late` if the call's time is almost over."
  def failed(attempts, server, %{why: why, response: response, timed_out: timed_out}, late: late) do
    # The last attempt may have had very little time, so its timeout must not hide an earlier error.
    errors =
      if late,
        do: Map.put_new(attempts.errors, server, why),
        else: Map.put(attempts.errors, server, why)

    %{
      attempts
      | running: attempts.running -- [server],
        errors: errors,
        longest_failed: max(attempts.longest_failed, elapsed(attempts, server)),
        overloaded: Response.overloaded?(response),
        was_sent: attempts.was_sent or not Response.not_applied?(response),
        has_timed_out: attempts.has_timed_out or timed_out
    }
  end

  @doc "Returns those of the servers that have no attempt in flight, the least tried first."
  def idle(attempts, servers), do: Enum.sort_by(servers -- attempts.running, &count(attempts, &1))

  @doc "Returns the servers that are still untried in the current round, given those of `idle/2`."
  def least_tried(attempts, idle),
    do: idle |> Enum.chunk_by(&count(attempts, &1)) |> List.first([])

  def count(attempts, server), do: Map.get(attempts.counts, server, 0)

  def in_flight?(attempts), do: attempts.running != []

  def met_silence?(attempts), do: attempts.has_timed_out or in_flight?(attempts)

  def may_be_applied?(attempts), do: attempts.was_sent or in_flight?(attempts)

  @doc "Returns the ms since the start of a server's latest attempt."
  def elapsed(attempts, server), do: Clock.monotonic() - attempts.began[server]

  @doc "Returns the duration in ms of the longest attempt that has failed or is still in flight."
  def longest(attempts),
    do: Enum.max([attempts.longest_failed | Enum.map(attempts.running, &elapsed(attempts, &1))])

  @doc "Returns an error for each server that was asked, at the end of a call of `timeout` ms."
  def errors(attempts, timeout) do
    silent = Map.new(attempts.running, &{&1, "no response within #{timeout} ms"})
    Map.merge(silent, attempts.errors)
  end
end
