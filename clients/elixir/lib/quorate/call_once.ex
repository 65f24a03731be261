defmodule Quorate.CallOnce do
  @moduledoc false
  # Sends a write that could do harm if it were applied twice or late, such as a compare-and-set.
  #
  # The servers are tried in turn, and each attempt gets all of the remaining time. The call goes on
  # only while all its attempts were certainly not applied. After any other failure, the outcome is
  # unknown, and only the application can find out what has happened.

  alias Quorate.{Agreement, ClientConfig, Clock, Limiter, Probes, Request, Response}
  alias Quorate.{Search, Servers, Spawn}

  @typedoc """
  - `begins_with_probes`: true if an earlier call has failed after a timeout.
  - `agreement`: the servers' results since one of them has rejected the client.
  - `overloaded`: true if the latest failure came from an overloaded server.
  - `error`: the reason to report if the time runs out.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          request: Request.t(),
          deadline: Clock.monotonic(),
          begins_with_probes: boolean,
          agreement: Agreement.t(),
          overloaded: boolean,
          error: String.t()
        }
  @enforce_keys [:config, :request, :deadline, :begins_with_probes]
  defstruct @enforce_keys ++
              [agreement: %{}, overloaded: false, error: "could not resolve any server address"]

  # The backoff does not grow. It is always that of this round of `Quorate.Request.backoff/3`.
  @backoff_round 3

  @doc "Returns the result that `Quorate.Client.request/5` describes."
  def run(config, %Request{} = request, timeout) do
    call = %__MODULE__{
      config: %{config | timeout: timeout},
      request: request,
      deadline: Clock.monotonic() + timeout,
      begins_with_probes: Servers.needs_probes?(config)
    }

    Spawn.isolated(fn ->
      if call.begins_with_probes, do: Probes.leave_silent_servers(config, call.deadline)
      try_in_turn(call, Servers.list(config))
    end)
  end

  # `servers` has the rest of the current round.
  defp try_in_turn(%{config: config} = call, servers) do
    cond do
      rejection = Agreement.unanimous(call.agreement, config) ->
        rejected(rejection)

      # An attempt with almost no time would only turn a certain failure into an unknown outcome.
      Clock.time_left(call.deadline) <= div(config.timeout, 10) ->
        give_up(call)

      servers == [] ->
        Servers.refresh_after_failure(config)
        backoff = Request.backoff(call.request, @backoff_round, overloaded: call.overloaded)
        Process.sleep(min(backoff, Clock.time_left(call.deadline)))
        try_in_turn(call, Servers.list(config))

      true ->
        case Request.prepare(call.request) do
          {:ok, attempt} -> attempt(call, attempt, servers)
          :superseded -> {:error, :superseded}
        end
    end
  end

  defp attempt(%{config: config} = call, attempt, [server | others] = servers) do
    response = Request.attempt(attempt, config, server, call.agreement, call.deadline)

    case Response.classify(response) do
      {:ok, status, body, headers} ->
        Limiter.responded(config)
        {:ok, status, body, Search.origin(server, headers)}

      {:error, why} ->
        error = "#{Servers.describe(server)}: #{why}"

        if Request.settle(attempt, response) == :stale do
          try_in_turn(%{call | error: error}, servers)
        else
          call = record_failure(call, server, response, error)

          if Response.not_applied?(response),
            do: try_in_turn(call, others),
            else: {:error, {:unknown, "#{error}. Read the entry to see whether it was written"}}
        end
    end
  end

  defp record_failure(%{config: config} = call, server, response, error) do
    Servers.avoid(config, server)

    # Among calls that keep failing, only every second one begins with probes; see `Quorate.Call`.
    if Response.timed_out?(response, call.deadline) and not call.begins_with_probes,
      do: Servers.set_needs_probes(config, true)

    %{
      call
      | agreement: Agreement.record(call.agreement, server, response),
        overloaded: Response.overloaded?(response),
        error: error
    }
  end

  defp give_up(call) do
    case Agreement.undisputed(call.agreement) do
      nil -> {:error, call.error}
      rejection -> rejected(rejection)
    end
  end

  defp rejected(rejection),
    do: {:ok, rejection.status, rejection.body, Search.origin(rejection.server, [])}
end
