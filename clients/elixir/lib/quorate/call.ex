defmodule Quorate.Call do
  @moduledoc false
  # Tries an idempotent request at one server after another, until a server gives a final response
  # or the deadline passes (protocol H10).
  #
  # A call runs in a process of its own, and alternates between `try_next/1` and `await/2`. Each
  # attempt is a linked process, so the end of the call cancels the remaining attempts.
  #
  # - A *hedged* request leaves its earlier attempts in flight, because their servers may only be
  #   slow. Any other request cancels an attempt before it starts the next one.
  # - After a timeout, the call probes the untried servers, so that it waits for one silent server
  #   but not for each.
  #
  # For example, servers 1 and 2 of three are silent, and a read has 1,800 ms. The call waits 600 ms
  # for server 1. It then probes server 2, and server 3 after another 50 ms. Server 3 responds and
  # gets the second attempt, while the first attempt stays in flight.

  alias Quorate.{Agreement, ClientConfig, Clock, Limiter, Probes, Request, Response}
  alias Quorate.{Search, Servers, Spawn}
  alias Quorate.Call.Attempts

  @typedoc """
  - `timeout`, `deadline`: the duration of the whole call in ms, and its end.
  - `begins_with_probes`: true if an earlier call has failed after a timeout.
  - `mark`: the client's preferred server at the start. The call changes the preference on success
    only if no other call has done so since.
  - `attempts`: the attempts so far.
  - `agreement`: the servers' results since one of them has rejected the client.
  - `probes`: `:due` from the start of an attempt until it fails without a timeout, and `:running`
    while probes are in flight. No attempt starts while they are.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          request: Request.t(),
          timeout: integer,
          deadline: Clock.monotonic(),
          begins_with_probes: boolean,
          mark: integer | nil,
          attempts: Attempts.t(),
          agreement: Agreement.t(),
          probes: :not_needed | :due | :running
        }
  @enforce_keys [:config, :request, :timeout, :deadline, :begins_with_probes]
  defstruct @enforce_keys ++
              [mark: nil, attempts: %Attempts{}, agreement: %{}, probes: :not_needed]

  # The longest wait in ms for a hedged attempt before the next server is asked too.
  @hedge_delay_max 1_000
  # The intervals in ms at which a call without an idle server checks for new addresses.
  @address_poll 10
  @address_poll_while_running 100

  @doc "Returns `{:ok, status, body, origin}`, or `{:error, why}`."
  def run(config, %Request{} = request, timeout) do
    call = %__MODULE__{
      config: config,
      request: request,
      timeout: timeout,
      deadline: Clock.monotonic() + timeout,
      begins_with_probes: Servers.needs_probes?(config)
    }

    Spawn.isolated(fn ->
      Servers.refresh_periodically(config)
      if call.begins_with_probes, do: Probes.leave_silent_servers(config, call.deadline)
      try_next(%{call | mark: Servers.mark(config)})
    end)
  end

  ## Starting attempts

  defp try_next(call) do
    cond do
      call.probes == :running -> await(call, time_left(call))
      should_probe?(call) -> start_probes(call)
      true -> try_idle_server(call)
    end
  end

  # A rejection becomes final only after every server was asked, so probes must not skip any.
  defp should_probe?(call),
    do: call.probes == :due and call.agreement == %{} and not replaces_probe?(call)

  # Returns true if the next attempt is a keep-alive that gets only the head start of a probe. A
  # server may respond to probes and still be unable to renew a lease.
  defp replaces_probe?(%{attempts: attempts} = call) do
    untried = Enum.count(idle_servers(call), &(Attempts.count(attempts, &1) == 0))

    Request.keep_alive?(call.request) and Attempts.in_flight?(attempts) and
      call.agreement == %{} and untried > 1
  end

  # The probes have a process of their own, so that a slow response to a hedged attempt still
  # counts.
  defp start_probes(%{config: config, deadline: deadline} = call) do
    parent = self()
    candidates = Attempts.least_tried(call.attempts, idle_servers(call))

    Spawn.link(fn ->
      silent = Probes.silent(config, candidates, div(Clock.time_left(deadline), 2))
      send(parent, {:silent, silent})
    end)

    await(%{call | probes: :running}, time_left(call))
  end

  defp try_idle_server(%{attempts: attempts} = call) do
    case idle_servers(call) do
      # A DNS lookup may still return another address.
      [] ->
        poll =
          if Attempts.in_flight?(attempts), do: @address_poll_while_running, else: @address_poll

        await(%{call | probes: :not_needed}, poll)

      [server | others] ->
        {timeout, delay} = attempt_times(call, others)
        start_attempt(call, server, Clock.monotonic() + timeout)
        await(%{call | attempts: Attempts.started(attempts, server), probes: :due}, delay)
    end
  end

  # Returns the servers that may get the next attempt, the least tried first.
  defp idle_servers(call) do
    # After a rejection, each server is asked only once, unless one of them disagrees.
    asked = if Agreement.undisputed(call.agreement), do: Map.keys(call.agreement), else: []
    Attempts.idle(call.attempts, Servers.list(call.config) -- asked)
  end

  # Returns the timeout of an attempt, and how long to wait for it before asking another server.
  defp attempt_times(call, others) do
    if Request.hedged?(call.request),
      do: {time_left(call), hedge_delay(call, others)},
      else: {write_timeout(call, others), time_left(call)}
  end

  defp hedge_delay(call, others) do
    # The first server probably works, so it gets a third of the time. The rest is shared.
    shares = if call.attempts.first == nil, do: 3, else: length(others) + 1
    delay_max = if replaces_probe?(call), do: Probes.delay(), else: @hedge_delay_max
    min(div(time_left(call), shares), delay_max)
  end

  defp write_timeout(call, others) do
    left = time_left(call)
    share = if others == [] or almost_over?(call), do: left, else: div(left, 2)

    # The attempt will be cancelled, so it needs enough time for a distant server.
    share |> max(2 * Servers.write_time(call.config)) |> min(left)
  end

  defp start_attempt(%{config: config, request: request, agreement: agreement}, server, deadline) do
    parent = self()

    Spawn.link(fn ->
      response = Request.attempt(request, config, server, agreement, deadline)

      case Response.classify(response) do
        {:ok, status, body, headers} ->
          send(parent, {:final, status, body, Search.origin(server, headers)})

        {:error, why} ->
          timed_out = Response.timed_out?(response, deadline)
          send(parent, {:failed, server, %{why: why, response: response, timed_out: timed_out}})
      end
    end)
  end

  ## Handling results

  # Waits up to `time` ms for a result, and then starts the next attempt.
  defp await(call, time) do
    receive do
      {:final, status, body, origin} ->
        note_success(call, origin.server)
        {:ok, status, body, origin}

      {:failed, server, failure} ->
        call |> record_failure(server, failure) |> retry()

      {:silent, servers} ->
        try_next(%{call | attempts: Attempts.skip(call.attempts, servers), probes: :not_needed})
    after
      min(time, time_left(call)) ->
        if time_left(call) > 0 do
          Servers.refresh_after_failure(call.config)
          try_next(call)
        else
          give_up(call)
        end
    end
  end

  defp note_success(%{config: config} = call, server) do
    unless Request.read?(call.request),
      do: Servers.set_write_time(config, Attempts.elapsed(call.attempts, server))

    Servers.prefer(config, server, call.mark)
    Servers.set_silent(config, server, false)
    Limiter.responded(config)
  end

  defp record_failure(call, server, failure) do
    attempts = Attempts.failed(call.attempts, server, failure, late: almost_over?(call))
    agreement = Agreement.record(call.agreement, server, failure.response)
    probes = if call.probes == :due and not failure.timed_out, do: :not_needed, else: call.probes
    %{call | attempts: attempts, agreement: agreement, probes: probes}
  end

  defp retry(%{attempts: attempts} = call) do
    if not Attempts.in_flight?(attempts) and Agreement.unanimous(call.agreement, call.config) do
      give_up(call)
    else
      round = Attempts.count(attempts, List.first(idle_servers(call)))
      await(call, Request.backoff(call.request, round, overloaded: attempts.overloaded))
    end
  end

  defp give_up(call) do
    case Agreement.undisputed(call.agreement) do
      nil -> fail(call)
      rejection -> accept_rejection(call, rejection)
    end
  end

  defp fail(%{config: config, attempts: attempts} = call) do
    # The next write gets more time, and starts at another server.
    unless Request.hedged?(call.request) do
      Servers.set_write_time(config, Attempts.longest(attempts))
      Servers.avoid(config, attempts.first)
    end

    # Calls that keep failing take turns at probing, because on a slow network a request may need
    # all of its time.
    if Attempts.met_silence?(attempts) and not call.begins_with_probes,
      do: Servers.set_needs_probes(config, true)

    {:error, describe_failures(call)}
  end

  defp accept_rejection(%{config: config} = call, rejection) do
    is_uncertain = Attempts.may_be_applied?(call.attempts)

    # Otherwise every request would begin at the same silent server, and end in the same way.
    if is_uncertain, do: Servers.prefer(config, rejection.server, call.mark)
    Limiter.responded(config)

    # A rejection must not hide that another attempt of a write may have been applied.
    if is_uncertain and not Request.read?(call.request),
      do: {:error, describe_failures(call)},
      else: {:ok, rejection.status, rejection.body, %{server: rejection.server, standing: :sure}}
  end

  defp describe_failures(call) do
    failures =
      for {server, why} <- Attempts.errors(call.attempts, call.timeout),
          do: "#{Servers.describe(server)}: #{why}"

    unresolved =
      for endpoint <- Servers.unresolved(call.config),
          do: "#{endpoint.url}: found no address for #{endpoint.name}"

    Enum.join(failures ++ unresolved, "; ")
  end

  defp almost_over?(call), do: time_left(call) <= div(call.timeout, 10)
  defp time_left(call), do: Clock.time_left(call.deadline)
end
