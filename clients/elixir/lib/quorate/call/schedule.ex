defmodule Quorate.Call.Schedule do
  @moduledoc false
  # Decides which server a `Quorate.Call` asks next, and how much time that server gets (protocol
  # H10). This module sends nothing.
  #
  # - A *hedged* request leaves its earlier attempts in flight, because their servers may only be
  #   slow. Any other request lets an attempt time out before it starts the next one.
  # - After a timeout, the call probes the untried servers, so that it waits for one silent server
  #   but not for each.
  # - A server may respond to probes and still be unable to renew a lease. So a keep-alive serves
  #   as its own probe, and goes to the untried servers in quick succession.

  alias Quorate.{Agreement, Call, Clock, Probes, Request, Servers}
  alias Quorate.Call.Attempts

  @typedoc """
  The next step of a call, with times in ms. An attempt fails after its `timeout`. The call goes on
  without its result after `wait`.
  """
  @type step ::
          {:attempt, Servers.server(), %{timeout: non_neg_integer, wait: non_neg_integer}}
          | {:probe, [Servers.server()]}
          | {:pause, pos_integer}

  # The longest wait in ms for a hedged attempt before the next server is asked too.
  @hedge_delay_max 1_000
  # The shortest time in ms after which an attempt is overdue.
  @overdue_min 150
  # The intervals in ms at which a call without an idle server checks for new addresses.
  @address_poll 10
  @address_poll_in_flight 100

  @spec next(Call.t()) :: step
  def next(call) do
    idle = idle_servers(call)

    cond do
      should_probe?(call, idle) -> {:probe, Attempts.least_tried(call.attempts, idle)}
      idle != [] -> {:attempt, hd(idle), attempt_times(call, idle)}
      # No server is idle, but a DNS lookup may still return another address.
      Attempts.in_flight?(call.attempts) -> {:pause, @address_poll_in_flight}
      true -> {:pause, @address_poll}
    end
  end

  @doc "Returns the times of an attempt that is repeated at the same server."
  def times(call),
    do: attempt_times(call, Attempts.idle(call.attempts, Servers.list(call.config)))

  @doc """
  Returns the ms after which the next attempt is overdue, or `nil`. Only the first attempt can be,
  so that a call succeeds on a network that has just become slow.
  """
  def overdue_after(%{attempts: %{first: nil}, config: config}) do
    previous = Servers.request_time(config)
    if previous && match?([_, _ | _], Servers.list(config)), do: max(4 * previous, @overdue_min)
  end

  def overdue_after(_call), do: nil

  @doc "Returns the pause in ms after a failed attempt, which is 0 while a server is untried."
  def backoff(%{attempts: attempts} = call) do
    round = Attempts.count(attempts, List.first(idle_servers(call)))
    Request.backoff(call.request, round, overloaded: attempts.overloaded)
  end

  @doc "Returns whether at most a tenth of the call's time is left."
  def almost_over?(call), do: Clock.time_left(call.deadline) <= div(call.timeout, 10)

  # Returns the servers that may get the next attempt, the least tried first.
  defp idle_servers(call) do
    # After a rejection, each server is asked only once, unless one of them disagrees.
    asked = if Agreement.undisputed(call.agreement), do: Map.keys(call.agreement), else: []
    Attempts.idle(call.attempts, Servers.list(call.config) -- asked)
  end

  # A rejection becomes final only after every server was asked, so probes must not skip any.
  defp should_probe?(call, idle),
    do: call.probes == :due and not rejected?(call) and not serves_as_probe?(call, idle)

  defp serves_as_probe?(%{attempts: attempts} = call, idle) do
    untried = Enum.count(idle, &(Attempts.count(attempts, &1) == 0))

    Request.keep_alive?(call.request) and Attempts.in_flight?(attempts) and
      not rejected?(call) and untried > 1
  end

  defp rejected?(call), do: call.agreement != %{}

  defp attempt_times(call, idle) do
    time_left = Clock.time_left(call.deadline)

    if Request.hedged?(call.request),
      do: %{timeout: time_left, wait: hedge_delay(call, idle, time_left)},
      else: %{timeout: write_timeout(call, idle, time_left), wait: time_left}
  end

  defp hedge_delay(call, idle, time_left) do
    # The first server probably works, so it gets a third of the time. The others share the rest.
    shares = if call.attempts.first == nil, do: 3, else: max(length(idle), 1)
    delay_max = if serves_as_probe?(call, idle), do: Probes.delay(), else: @hedge_delay_max
    min(div(time_left, shares), delay_max)
  end

  defp write_timeout(call, idle, time_left) do
    # Half of the time is kept for another server, if there is one and the time is of any use.
    share = if length(idle) == 1 or almost_over?(call), do: time_left, else: div(time_left, 2)

    # The timeout cancels the attempt, so it has to be long enough for a distant server.
    share |> max(2 * Servers.write_time(call.config)) |> min(time_left)
  end
end
