defmodule Quorate.Table.Store do
  @moduledoc false
  # The only writer of the rows of a `Quorate.Table`. It never waits, because writes wait for it.
  #
  # A response may be overtaken by the event of a later change. So a reader takes a *ticket* before
  # it sends its request, each change cancels the ticket, and a response without one is dropped.
  #
  # - Tickets exist only while the watch is open, so each later change has an event.
  # - In `cp`, a read is linearizable, and so includes all changes from before its ticket.
  # - In `ap`, that is true only at the server of the watch. A row from any other server, as behind
  #   a load balancer, may lack a change whose event has passed, and therefore expires.
  # - Rows and tickets together stay within the client's `:local_memory`. They are evicted in the
  #   order of their names, in a circle, because recording each use would slow down the reads.

  use GenServer
  alias Quorate.{ClientConfig, Clock, Response, Table}
  alias Quorate.Table.Follower

  @typedoc "An encoded name or group, and what was read of it."
  @type id :: {String.t(), Table.kind()}

  @typedoc """
  - `index`: an ordered ETS table with `{id, ticket, row's key, bytes, monitor}` for each ticket.
    The key is `nil` until there is a row. The monitor is that of an owner on another node.
  - `bytes`: the sum of those bytes, which cover the memory that ETS does not count.
  - `evicted`: the id that was evicted last.
  - `follower`: the process of the watch. The first read starts it.
  - `source`: `{:watching, server's id}` while the watch is open at a server that is sure.
  """
  @type t :: %__MODULE__{
          table: Table.t(),
          index: :ets.tid(),
          bytes: non_neg_integer,
          evicted: id | nil,
          follower: pid | nil,
          source: {:watching, String.t() | nil} | nil
        }
  @enforce_keys [:table, :index]
  defstruct @enforce_keys ++ [bytes: 0, evicted: nil, follower: nil, source: nil]

  # The lifetime in ms of a row from another server, which is the lag that a current watch may have.
  @foreign_lifetime 4_000
  @monitor_bytes 128

  @doc "Starts a linked store, and returns its table."
  @spec start_link() :: {:ok, Table.t()}
  def start_link do
    {:ok, store} = GenServer.start_link(__MODULE__, nil)
    {:ok, GenServer.call(store, :table)}
  end

  @doc "Returns the ticket for a read that is sent afterwards, or `nil` without a watch."
  @spec ticket(ClientConfig.t(), id) :: integer | nil
  def ticket(config, {text, kind}),
    do: call(config.table.store, {:ticket, config, {:binary.copy(text), kind}})

  @doc "Stores a row, unless its ticket was cancelled. `headers` are those of the response."
  @spec put(ClientConfig.t(), id, integer, Table.row(), [String.t()]) :: term
  def put(config, id, ticket, row, headers) do
    # A string that is a part of the response would keep all of it in memory.
    encoded = :erlang.term_to_binary(row)
    call(config.table.store, {:put, config, id, ticket, encoded, server_id(headers)})
  end

  @doc "Deletes rows, and cancels their tickets."
  @spec delete(pid, [id]) :: term
  def delete(_store, []), do: :ok
  def delete(store, ids), do: call(store, {:delete, ids})

  @doc "Lets the rows count until a time. `headers` are those of the watch's response."
  @spec confirm(pid, Clock.monotonic(), [String.t()]) :: term
  def confirm(store, until, headers), do: call(store, {:confirm, until, server_id(headers)})

  @doc "Deletes all rows and tickets, and issues none until the next `confirm/3`."
  @spec reset(pid) :: term
  def reset(store), do: call(store, :reset)

  defp server_id(headers), do: Response.header(headers, "quorate-node")

  defp call(store, request) do
    GenServer.call(store, request, :infinity)
  catch
    # A client that is restarting has no table.
    :exit, _ -> nil
  end

  @impl true
  def init(nil) do
    # Ends this process with its parent, even if the parent's reason is `:normal`.
    Process.flag(:trap_exit, true)

    table = %Table{
      store: self(),
      rows: :ets.new(:quorate_rows, read_concurrency: true),
      held: :ets.new(:quorate_held, [:public, read_concurrency: true]),
      current_until: :atomics.new(1, [])
    }

    {:ok, %__MODULE__{table: table, index: :ets.new(:quorate_index, [:ordered_set])}}
  end

  @impl true
  def handle_call(:table, _from, state), do: {:reply, state.table, state}

  def handle_call({:ticket, config, _id}, _from, %{source: nil} = state),
    do: {:reply, nil, %{state | follower: state.follower || Follower.start_link(config)}}

  def handle_call({:ticket, config, {text, _kind} = id}, _from, state) do
    case :ets.lookup(state.index, id) do
      [{_id, ticket, _key, _bytes, _monitor}] ->
        {:reply, ticket, state}

      [] ->
        ticket = System.unique_integer()
        state = insert(state, {id, ticket, nil, byte_size(text), nil})
        {:reply, ticket, evict(state, config.local_memory)}
    end
  end

  def handle_call({:put, config, id, ticket, encoded, server}, _from, state) do
    case :ets.lookup(state.index, id) do
      [{indexed_id, ^ticket, _key, _bytes, _monitor}] ->
        is_foreign = config.mode == :ap and (server == nil or state.source != {:watching, server})
        expires = if is_foreign, do: Clock.monotonic() + @foreign_lifetime, else: :never
        state = state |> remove(id) |> add_row(config, indexed_id, ticket, encoded, expires)
        {:reply, :ok, evict(state, config.local_memory)}

      _cancelled ->
        {:reply, :ok, state}
    end
  end

  def handle_call({:delete, ids}, _from, state),
    do: {:reply, :ok, Enum.reduce(ids, state, &remove(&2, &1))}

  def handle_call({:confirm, until, server}, _from, state) do
    :atomics.put(state.table.current_until, 1, until)
    {:reply, :ok, %{state | source: {:watching, server}}}
  end

  def handle_call(:reset, _from, state) do
    :atomics.put(state.table.current_until, 1, Clock.monotonic())
    ids = :ets.select(state.index, [{{:"$1", :_, :_, :_, :_}, [], [:"$1"]}])
    {:reply, :ok, Enum.reduce(ids, %{state | source: nil}, &remove(&2, &1))}
  end

  @impl true
  def handle_info({{:owner_down, id}, _monitor, _, _, _}, state),
    do: {:noreply, remove(state, id)}

  # A fault of the follower must not stop the client, and with it all named processes.
  def handle_info({:EXIT, follower, _reason}, %{follower: follower} = state) do
    {:reply, :ok, state} = handle_call(:reset, nil, state)
    {:noreply, %{state | follower: nil}}
  end

  @impl true
  def terminate(_reason, state), do: if(state.follower, do: Process.exit(state.follower, :kill))

  defp add_row(state, config, {text, _kind} = id, ticket, encoded, expires) do
    row = encoded |> :erlang.binary_to_term() |> put_elem(4, expires)
    {key, value, _pids, _nodes, _expires} = row
    heap_bytes = :erts_debug.flat_size(row) * :erlang.system_info(:wordsize)

    # One long list must not evict all other rows.
    if heap_bytes + byte_size(encoded) > div(config.local_memory, 2) do
      state
    else
      # Unlike a local process, a reader cannot check this one without waiting for its node.
      is_remote = is_pid(value) and node(value) != node()
      monitor = if is_remote, do: :erlang.monitor(:process, value, tag: {:owner_down, id})

      # ETS counts no long binaries, and the encoding is at least as long as those of the row.
      bytes = byte_size(text) + byte_size(encoded) + if(is_remote, do: @monitor_bytes, else: 0)
      :ets.insert(state.table.rows, row)
      insert(state, {id, ticket, key, bytes, monitor})
    end
  end

  defp insert(state, {_id, _ticket, _key, bytes, _monitor} = record) do
    :ets.insert(state.index, record)
    %{state | bytes: state.bytes + bytes}
  end

  defp remove(state, id) do
    case :ets.take(state.index, id) do
      [{_id, _ticket, key, bytes, monitor}] ->
        if key, do: :ets.delete(state.table.rows, key)
        if monitor, do: Process.demonitor(monitor)
        %{state | bytes: state.bytes - bytes}

      [] ->
        state
    end
  end

  defp evict(state, limit) do
    words = :ets.info(state.table.rows, :memory) + :ets.info(state.index, :memory)

    if state.bytes > 0 and state.bytes + words * :erlang.system_info(:wordsize) > limit do
      id =
        with :"$end_of_table" <- :ets.next(state.index, state.evicted),
             do: :ets.first(state.index)

      evict(%{remove(state, id) | evicted: id}, limit)
    else
      state
    end
  end
end
