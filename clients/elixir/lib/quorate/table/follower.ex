defmodule Quorate.Table.Follower do
  @moduledoc false
  # Reads the watch of a `Quorate.Table`, and deletes the rows that its changes concern.
  #
  # The watch has no initial state, and is never resumed, so the table is emptied whenever a stream
  # ends. Reads then ask the servers, and also find the server for the next stream. A follower
  # therefore never causes a failover itself.

  alias Quorate.{ClientConfig, Clock, Response, Servers, Table}
  alias Quorate.Feed.{Connection, Lag, Outage}
  alias Quorate.Table.Store

  @typedoc """
  The state of one stream.

  - `credential`: a function that returns the access token with which the stream was opened.
  - `lag`, `is_sure`: what its heartbeats, and its other events about the server, have said.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          connection: Connection.t(),
          credential: (() -> String.t() | nil),
          lag: Lag.t() | nil,
          is_sure: boolean
        }
  @enforce_keys [:config, :connection, :credential, :is_sure]
  defstruct @enforce_keys ++ [lag: nil]

  # All times are in ms.
  @check_interval 1_000
  @reopen_delay 500
  @reopen_delay_max 8_000

  @spec start_link(ClientConfig.t()) :: pid
  def start_link(config), do: spawn_link(fn -> open(config, %Outage{}, @reopen_delay) end)

  defp open(config, outage, delay) do
    token = access_token(config)

    with %{} = server <-
           Servers.preferred(config) || {:error, {:not_sent, "no address is known"}},
         {:ok, connection} <- Connection.open(config, server, filters(config.local_reads)) do
      outage = Outage.recovered(outage, :local_reads)
      fields = [connection: connection, credential: fn -> token end, is_sure: config.mode == :cp]
      listen(struct!(__MODULE__, [config: config] ++ fields))

      Store.reset(config.table.store)
      Connection.close(connection)
      Process.sleep(:rand.uniform(@reopen_delay))
      open(config, outage, @reopen_delay)
    else
      {:error, response} ->
        outage = Outage.warn_once(outage, :local_reads, describe(response))
        Process.sleep(:rand.uniform(delay))
        open(config, outage, min(2 * delay, @reopen_delay_max))
    end
  end

  defp access_token(config), do: config.credential && config.credential.()

  defp filters(true), do: []
  defp filters(prefixes), do: Enum.flat_map(prefixes, &[name_prefix: &1, group_prefix: &1])

  defp describe(response) do
    case Response.classify(response) do
      {:error, why} -> why
      {:ok, _status, problem, _headers} -> Response.describe(problem)
    end
  end

  # This and the following functions return when the stream is of no more use.
  defp listen(state), do: if(Connection.listen(state.connection) == :ok, do: wait(state))

  defp wait(%{connection: connection} = state) do
    receive do
      message ->
        case Connection.handle_message(connection, message) do
          {:events, events, connection} -> apply_events(%{state | connection: connection}, events)
          :unrelated -> wait(state)
          :closed -> :ok
        end
    after
      @check_interval ->
        if Clock.time_left(connection.deadline) > 0 and suits?(state), do: wait(state)
    end
  end

  defp apply_events(state, []), do: listen(state)

  defp apply_events(state, [event | rest]) do
    case event do
      {"change", {:ok, %{"changes" => changes}}} ->
        Store.delete(state.config.table.store, Enum.flat_map(changes, &row_ids/1))
        apply_events(state, rest)

      {"heartbeat", {:ok, data}} ->
        state = %{state | lag: Lag.record(state.lag, data, Clock.monotonic())}
        if suits?(state), do: apply_events(report(state), rest)

      {name, {:ok, _data}} when name in ["sure", "unsure"] ->
        apply_events(report(%{state | is_sure: name == "sure"}), rest)

      {name, {:ok, data}} when name not in ["resync", "stalled", "overflow"] ->
        if data["quorum"] != false, do: apply_events(state, rest)

      _may_have_missed_changes ->
        :ok
    end
  end

  defp row_ids(%{"entry" => %{"name" => name}}), do: Table.row_ids({:name, name})
  defp row_ids(%{"entry" => %{"group" => group}}), do: Table.row_ids({:group, group})
  defp row_ids(_lease_or_conflict), do: []

  defp report(%{config: %{table: table}} = state) do
    if state.is_sure and state.lag != nil,
      do: Store.confirm(table.store, state.lag.current_until, state.connection.headers),
      else: Store.reset(table.store)

    state
  end

  # A new access token may read names whose changes the stream omits. In `cp`, a stream that works
  # outlasts a failover, because any server's responses fit it.
  defp suits?(%{config: config} = state) do
    works = state.lag != nil and Clock.time_left(state.lag.current_until) > 0

    state.credential.() == access_token(config) and
      (Servers.preferred(config) == state.connection.server or (config.mode == :cp and works))
  end
end
