defmodule Quorate.HTTP.Pool do
  @moduledoc false
  # The open connections of a client. The pool lends each to one request at a time, and never reads,
  # writes or waits itself.
  #
  # - The pool owns the sockets, so that they outlive the short processes of requests.
  # - A connection whose borrower exits is closed, because its response may still arrive.
  # - One failed connection closes all idle ones to its server, because they are probably dead too,
  #   and a holder must not spend its TTL on one after another (protocol H8).
  # - While a client restarts, it has no pool, and each request opens a connection.

  use GenServer
  alias Quorate.{Clock, HTTP, Servers}

  @typedoc """
  - `idle`: each server's connections with the time of their return, newest first. Taking the newest
    lets the surplus of a burst expire.
  - `lent`: the connections in use, by the monitor of their borrower.
  - `is_sweeping`: true while a `:sweep` message is on its way, which it is while any are idle.
  """
  @type t :: %__MODULE__{
          idle: %{Servers.server() => [{HTTP.stream(), Clock.monotonic()}]},
          lent: %{loan => {Servers.server(), HTTP.stream()}},
          is_sweeping: boolean
        }
  @type loan :: reference
  defstruct idle: %{}, lent: %{}, is_sweeping: false

  # A server closes a connection after 30 s without a request. A write that met this would have an
  # unknown outcome, so the pool stays far below that time.
  @idle_time_max 10_000
  # As many as `Quorate.Limiter` admits requests.
  @idle_count_max 32

  @spec start_link() :: GenServer.on_start()
  def start_link, do: GenServer.start_link(__MODULE__, nil)

  @doc "Lends the caller an idle connection, if there is one."
  @spec take(pid | nil, Servers.server()) :: {loan, HTTP.stream()} | nil
  def take(pool, server), do: call(pool, {:take, server})

  @doc "Returns a connection after a complete response. `loan` is `nil` for a new connection."
  @spec put(pid | nil, Servers.server(), loan | nil, HTTP.stream()) :: term
  def put(pool, server, nil, {module, socket} = stream) do
    # The loan comes first, so that the socket is closed even if the caller is killed in between.
    with loan when loan != nil <- call(pool, {:adopt, server, stream}),
         :ok <- module.controlling_process(socket, pool) do
      put(pool, server, loan, stream)
    else
      _ -> HTTP.close(stream)
    end
  end

  def put(pool, _server, loan, _stream), do: GenServer.cast(pool, {:put, loan})

  @doc "Closes a connection that cannot be used again. `loan` is `nil` for a new connection."
  @spec discard(pid | nil, loan | nil, HTTP.stream()) :: term
  def discard(_pool, nil, stream), do: HTTP.close(stream)
  def discard(pool, loan, _stream), do: GenServer.cast(pool, {:discard, loan})

  @doc "Closes the idle connections to a server."
  @spec clear(pid | nil, Servers.server()) :: :ok
  def clear(nil, _server), do: :ok
  def clear(pool, server), do: GenServer.cast(pool, {:clear, server})

  defp call(pool, request) do
    GenServer.call(pool, request, :infinity)
  catch
    :exit, _stopped -> nil
  end

  @impl true
  def init(nil) do
    # Ends this process with its parent, even if the parent's reason is `:normal`.
    Process.flag(:trap_exit, true)
    # Keep-alives pass through here.
    Process.flag(:priority, :high)
    {:ok, %__MODULE__{}}
  end

  @impl true
  def handle_call({:take, server}, {pid, _tag}, pool) do
    case fresh(Map.get(pool.idle, server, [])) do
      [] ->
        {:reply, nil, put_idle(pool, server, [])}

      [{stream, _since} | rest] ->
        {loan, pool} = lend(put_idle(pool, server, rest), pid, server, stream)
        {:reply, {loan, stream}, pool}
    end
  end

  def handle_call({:adopt, server, stream}, {pid, _tag}, pool) do
    {loan, pool} = lend(pool, pid, server, stream)
    {:reply, loan, pool}
  end

  @impl true
  def handle_cast({:put, loan}, pool) do
    {{server, stream}, pool} = end_loan(pool, loan)
    idle = [{stream, Clock.monotonic()} | Map.get(pool.idle, server, [])]
    {kept, surplus} = Enum.split(idle, @idle_count_max)
    close_all(surplus)
    {:noreply, pool |> put_idle(server, kept) |> schedule_sweep()}
  end

  def handle_cast({:discard, loan}, pool) do
    {{_server, stream}, pool} = end_loan(pool, loan)
    close(stream)
    {:noreply, pool}
  end

  def handle_cast({:clear, server}, pool), do: {:noreply, clear_idle(pool, server)}

  @impl true
  def handle_info({:DOWN, loan, :process, _borrower, _}, pool) do
    {{server, stream}, pool} = end_loan(pool, loan)
    close(stream)
    {:noreply, clear_idle(pool, server)}
  end

  def handle_info(:sweep, pool) do
    sweep = fn {server, idle}, pool -> put_idle(pool, server, fresh(idle)) end
    {:noreply, schedule_sweep(Enum.reduce(pool.idle, %{pool | is_sweeping: false}, sweep))}
  end

  # A socket is linked to its owner, and sends an exit signal when it is closed.
  def handle_info(_from_socket, pool), do: {:noreply, pool}

  defp lend(pool, pid, server, stream) do
    loan = Process.monitor(pid)
    {loan, put_in(pool.lent[loan], {server, stream})}
  end

  defp end_loan(pool, loan) do
    Process.demonitor(loan, [:flush])
    pop_in(pool.lent[loan])
  end

  # Closes the connections that have been idle for too long, and returns the others.
  defp fresh(idle) do
    oldest = Clock.monotonic() - @idle_time_max
    {kept, expired} = Enum.split_while(idle, fn {_stream, since} -> since > oldest end)
    close_all(expired)
    kept
  end

  defp clear_idle(pool, server) do
    close_all(Map.get(pool.idle, server, []))
    put_idle(pool, server, [])
  end

  defp put_idle(pool, server, []), do: %{pool | idle: Map.delete(pool.idle, server)}
  defp put_idle(pool, server, idle), do: put_in(pool.idle[server], idle)

  defp schedule_sweep(pool) when pool.is_sweeping or pool.idle == %{}, do: pool

  defp schedule_sweep(pool) do
    Process.send_after(self(), :sweep, @idle_time_max)
    %{pool | is_sweeping: true}
  end

  defp close_all(idle), do: Enum.each(idle, fn {stream, _since} -> close(stream) end)

  # Closing can wait for seconds if the server does not read.
  defp close(stream), do: spawn(fn -> HTTP.close(stream) end)
end
