defmodule Quorate.CallOnce do
  @moduledoc false
  # Sends a write that must not be applied twice, such as a compare-and-set.
  #
  # The servers are tried in turn, and each attempt gets all of the remaining time. The call goes on
  # only while all its attempts were certainly not applied. After any other failure, the outcome is
  # unknown, and only the application can find out what has happened.

  alias Quorate.{Agreement, ClientConfig, Clock, Limiter, Probes, Request, Response}
  alias Quorate.{Servers, Spawn}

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

  @doc """
  Returns `{:ok, status, body}`, `{:error, why}` if the write was not applied, or
  `{:error, {:unknown, why}}`.
  """
  def run(config, %Request{} = request) do
    call = %__MODULE__{
      config: config,
      request: request,
      deadline: Clock.monotonic() + config.timeout,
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
        {:ok, rejection.status, rejection.body}

      # An attempt with almost no time would only turn a certain failure into an unknown outcome.
      Clock.time_left(call.deadline) <= div(config.timeout, 10) ->
        give_up(call)

      servers == [] ->
        Servers.refresh_after_failure(config)
        backoff = Request.backoff(call.request, @backoff_round, overloaded: call.overloaded)
        Process.sleep(min(backoff, Clock.time_left(call.deadline)))
        try_in_turn(call, Servers.list(config))

      true ->
        attempt(call, servers)
    end
  end

  defp attempt(%{config: config} = call, [server | others]) do
    response = Request.attempt(call.request, config, server, call.agreement, call.deadline)

    case Response.classify(response) do
      {:ok, status, body, _headers} ->
        Limiter.responded(config)
        {:ok, status, body}

      {:error, why} ->
        call = record_failure(call, server, response, why)

        if Response.not_applied?(response),
          do: try_in_turn(call, others),
          else: {:error, {:unknown, "#{call.error}. Read the name to see whether it was written"}}
    end
  end

  defp record_failure(%{config: config} = call, server, response, why) do
    Servers.avoid(config, server)

    # Among calls that keep failing, only every second one begins with probes; see `Quorate.Call`.
    if Response.timed_out?(response, call.deadline) and not call.begins_with_probes,
      do: Servers.set_needs_probes(config, true)

    %{
      call
      | agreement: Agreement.record(call.agreement, server, response),
        overloaded: Response.overloaded?(response),
        error: "#{Servers.describe(server)}: #{why}"
    }
  end

  defp give_up(call) do
    case Agreement.undisputed(call.agreement) do
      nil -> {:error, call.error}
      rejection -> {:ok, rejection.status, rejection.body}
    end
  end
end
