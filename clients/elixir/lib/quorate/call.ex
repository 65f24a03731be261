defmodule Quorate.Call do
  @moduledoc false
  # Tries a request that may be resent at one server after another, until a server gives a final
  # response or the deadline passes (protocol H10).
  #
  # A call runs in a process of its own, and alternates between two steps. `try_next/1` starts
  # whatever `Quorate.Call.Schedule` chooses, which is an attempt or probes. `await/2` then waits
  # for a result. Each attempt is a linked process, so the end of the call cancels the rest.
  #
  # For example, servers 1 and 2 of three are silent, and a read has 1,800 ms. The call waits 600 ms
  # for server 1. It then probes server 2, and server 3 after another 50 ms. Server 3 responds and
  # gets the second attempt, while the first attempt stays in flight.
  #
  # A long list reports its progress, which moves the deadline and ends all other attempts. So it is
  # sent once, however long it takes, unless its server fails or falls silent.

  alias Quorate.{Agreement, ClientConfig, Clock, Limiter, Probes, Request, Response}
  alias Quorate.{Search, Servers, Spawn}
  alias Quorate.Call.{Attempts, Schedule}

  @typedoc """
  - `timeout`, `deadline`: the duration of the whole call in ms, and its end.
  - `begins_with_probes`: true if an earlier call has failed after a timeout.
  - `mark`: the client's preferred server at the start. The call changes the preference on success
    only if no other call has done so since.
  - `attempts`, `latest`: the attempts so far, and the request as the latest one has sent it.
  - `processes`: the process of each server's latest attempt.
  - `agreement`: the servers' results since one has rejected the client; see `Quorate.Agreement`.
  - `probes`: `:due` as soon as an attempt starts, in case its server turns out to be silent. A
    failure without a timeout resets it to `:not_needed`. No attempt starts while it is `:running`.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          request: Request.t(),
          timeout: integer,
          deadline: Clock.monotonic(),
          begins_with_probes: boolean,
          mark: integer | nil,
          attempts: Attempts.t(),
          latest: Request.t() | nil,
          processes: %{Servers.server() => pid},
          agreement: Agreement.t(),
          probes: :not_needed | :due | :running
        }
  @enforce_keys [:config, :request, :timeout, :deadline, :begins_with_probes]
  defstruct @enforce_keys ++
              [mark: nil, attempts: %Attempts{}, latest: nil, processes: %{}] ++
              [agreement: %{}, probes: :not_needed]

  @silence {:error, "no response to the request, or to a probe"}

  @doc "Returns the result that `Quorate.Client.request/5` describes."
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

  defp try_next(%{probes: :running} = call), do: await(call, time_left(call))

  defp try_next(call) do
    case Schedule.next(call) do
      {:attempt, server, times} ->
        try_server(call, server, times)

      {:probe, candidates} ->
        start_probes(call, candidates)
        await(%{call | probes: :running}, time_left(call))

      {:pause, time} ->
        await(%{call | probes: :not_needed}, time)
    end
  end

  defp try_server(call, server, times) do
    case Request.prepare(call.request) do
      {:ok, attempt} ->
        pid = start_attempt(call, attempt, server, Clock.monotonic() + times.timeout)
        call = put_in(call.processes[server], pid)
        attempts = Attempts.started(call.attempts, server)
        await(%{call | attempts: attempts, latest: attempt, probes: :due}, times.wait)

      :superseded ->
        {:error, :superseded}
    end
  end

  defp start_attempt(%{config: config, agreement: agreement} = call, attempt, server, deadline) do
    parent = self()
    progress = if Request.list?(attempt), do: fn -> send(parent, {:progress, server}) end
    run = fn -> Request.attempt(attempt, config, server, agreement, deadline, progress) end
    run = watch_over(run, call, server, Schedule.overdue_after(call))

    Spawn.link(fn ->
      response = run.()

      case Response.classify(response) do
        {:ok, status, body, headers} ->
          send(parent, {:final, status, body, Search.origin(server, headers)})

        {:error, why} ->
          timed_out = response == @silence or Response.timed_out?(response, deadline)
          failure = %{why: why, response: response, timed_out: timed_out}
          send(parent, {:failed, server, attempt, failure})
      end
    end)
  end

  # A silent server ends the head start of a hedged attempt, and cancels any other attempt.
  defp watch_over(run, _call, _server, nil = _overdue_after), do: run

  defp watch_over(run, call, server, overdue_after) do
    parent = self()
    on_silence = &Probes.on_silence(call.config, server, overdue_after, &1)

    if Request.hedged?(call.request) do
      on_silence.(fn -> send(parent, {:overdue, server}) end)
      run
    else
      fn ->
        Spawn.isolated(fn ->
          on_silence.(fn -> exit({:shutdown, @silence}) end)
          run.()
        end)
      end
    end
  end

  # The probes have a process of their own, so that a slow response to an earlier attempt still
  # counts.
  defp start_probes(%{config: config, deadline: deadline}, candidates) do
    parent = self()

    Spawn.link(fn ->
      silent = Probes.silent(config, candidates, div(Clock.time_left(deadline), 2))
      send(parent, {:silent, silent})
    end)
  end

  ## Handling results

  # Waits for a result. If there is none within `time` ms, the next server gets its turn.
  defp await(call, time) do
    receive do
      {:final, status, body, origin} ->
        note_success(call, origin.server)
        accept(call, status, body, origin)

      {:failed, server, attempt, failure} ->
        call = record_failure(call, server, failure)

        if Request.settle(attempt, failure.response) == :stale and time_left(call) > 0,
          do: try_server(call, server, Schedule.times(call)),
          else: retry(call)

      {:progress, server} ->
        call = if server in call.attempts.running, do: follow(call, server), else: call
        await(call, div(call.timeout, 2))

      {:overdue, server} ->
        is_alone = call.attempts.running == [server] and map_size(call.attempts.counts) == 1
        await(call, if(is_alone, do: 0, else: time))

      # A list has begun to arrive while the probes were running.
      {:silent, _servers} when call.probes != :running ->
        await(call, time)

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

  defp follow(%{attempts: attempts} = call, server) do
    for other <- attempts.running -- [server] do
      Process.unlink(call.processes[other])
      Process.exit(call.processes[other], :kill)
    end

    # A list that always breaks off must not prolong the call forever.
    is_early = Attempts.count(attempts, server) <= 2
    deadline = if is_early, do: Clock.monotonic() + call.config.timeout, else: call.deadline
    probes = if call.probes == :running, do: :due, else: call.probes
    %{call | attempts: %{attempts | running: [server]}, deadline: deadline, probes: probes}
  end

  # Only a response of the registry shows that the earlier attempts are fenced.
  defp accept(call, status, body, origin) do
    if call.attempts.was_sent and not Response.from_registry?(status, origin.headers),
      do: unless_unknown(call, Response.describe(body), {:ok, status, body, origin}),
      else: {:ok, status, body, origin}
  end

  # It does not matter to the caller whether a hedged request was applied.
  defp unless_unknown(call, why, result) do
    if Attempts.may_be_applied?(call.attempts) and not Request.hedged?(call.request),
      do: {:error, {:unknown, why}},
      else: result
  end

  defp note_success(%{config: config} = call, server) do
    unless Request.read?(call.request),
      do: Servers.set_write_time(config, Attempts.elapsed(call.attempts, server))

    Servers.prefer(config, server, call.mark)
    Servers.set_silent(config, server, false)
    Limiter.responded(config)
  end

  defp record_failure(call, server, failure) do
    attempts = Attempts.failed(call.attempts, server, failure, late: Schedule.almost_over?(call))
    agreement = Agreement.record(call.agreement, server, failure.response)
    probes = if call.probes == :due and not failure.timed_out, do: :not_needed, else: call.probes
    %{call | attempts: attempts, agreement: agreement, probes: probes}
  end

  # Backs off before the next attempt, unless every server was asked and a rejection stands.
  defp retry(call) do
    if not Attempts.in_flight?(call.attempts) and
         Agreement.unanimous(call.agreement, call.config),
       do: give_up(call),
       else: await(call, Schedule.backoff(call))
  end

  ## Ending without a final response

  defp give_up(call) do
    if Attempts.in_flight?(call.attempts), do: Request.abandon(call.latest)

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

    # Among calls that keep failing, only every second one begins with probes, because on a slow
    # network a request may need all of its time.
    if Attempts.met_silence?(attempts) and not call.begins_with_probes,
      do: Servers.set_needs_probes(config, true)

    error(call)
  end

  defp accept_rejection(%{config: config} = call, rejection) do
    # The call is uncertain if another server may have received the request, and did not reject it.
    is_uncertain = Attempts.may_be_applied?(call.attempts)

    # Without a failover, every call would begin at that same server, and end in the same way.
    if is_uncertain, do: Servers.prefer(config, rejection.server, call.mark)
    Limiter.responded(config)

    # A rejection must not hide that another attempt of a write may have been applied.
    if is_uncertain and not Request.read?(call.request),
      do: error(call),
      else: {:ok, rejection.status, rejection.body, Search.origin(rejection.server, [])}
  end

  defp error(call) do
    why = describe_failures(call)
    unless_unknown(call, why, {:error, why})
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

  defp time_left(call), do: Clock.time_left(call.deadline)
end
