defmodule Quorate.Table do
  @moduledoc false
  # The local table, from which callers read owners and members without a request or a message.
  #
  # The table is a cache of the servers' responses, so a node stores only what it reads. One watch
  # deletes each row whose name or group changes, and the next read asks a server again.
  #
  # - Only hits are local. No row says that a name is free or a group is empty.
  # - A row counts only while the watch is current, its local pids are alive, and the nodes of its
  #   other pids are connected.
  # - A write of this client deletes its rows before it returns, whatever its outcome, so a later
  #   read asks a server. That includes the lookup after a failed registration.
  #
  # This module runs in the callers. `Quorate.Table.Store` writes the rows, and
  # `Quorate.Table.Follower` reads the watch.

  alias Quorate.{ClientConfig, Clock, Entry, Name, Owner, Search}
  alias Quorate.Table.Store

  @typedoc """
  - `rows`: an ETS table of `t:row/0`.
  - `held`: an ETS table with the pid of each `ap` name that a local process holds. The renewer
    writes it, and it needs no watch.
  - `current_until`: an atomic with the time until which the watch is current.
  """
  @type t :: %__MODULE__{
          store: pid,
          rows: :ets.tid(),
          held: :ets.tid(),
          current_until: :atomics.atomics_ref()
        }
  @enforce_keys [:store, :rows, :held, :current_until]
  defstruct @enforce_keys

  @typedoc "What was read: an owner, or a list of members with or without their metadata."
  @type kind :: :owner | :members | :bare_members

  @typedoc "A row's key has the user's term, because encoding it would cost more than the read."
  @type row ::
          {{kind, Quorate.name()}, value :: term, local_pids :: [pid], other_nodes :: [node],
           expires :: Clock.monotonic() | :never}

  @typep response :: {:ok, term, Search.origin()} | {:error, term}

  @doc "Returns the value of a row that counts, or `nil`."
  @spec get(ClientConfig.t(), kind, Quorate.name()) :: term
  def get(%{local_reads: false}, _kind, _name), do: nil

  def get(%{table: table}, kind, name) do
    with [{_key, value, pids, nodes, expires}] <- lookup(table.rows, {kind, name}),
         now = Clock.monotonic(),
         true <- now < :atomics.get(table.current_until, 1),
         true <- expires == :never or now < expires,
         true <- alive?(pids) and connected?(nodes) do
      unpack(value)
    else
      _ -> nil
    end
  end

  # Members usually have the same metadata. Pairing them up again is faster than copying the pairs.
  defp pack([{_member, meta} | _] = members) do
    {holders, metas} = Enum.unzip(members)
    if Enum.all?(metas, &(&1 === meta)), do: {holders, meta}, else: members
  end

  defp pack(owner), do: owner

  defp unpack({holders, meta}), do: pair(holders, meta)
  defp unpack(value), do: value

  defp pair([], _meta), do: []
  defp pair([holder | rest], meta), do: [{holder, meta} | pair(rest, meta)]

  defp alive?([]), do: true
  defp alive?([pid | rest]), do: Process.alive?(pid) and alive?(rest)

  defp connected?([]), do: true
  defp connected?(nodes), do: nodes -- Node.list(:connected) == []

  @doc "Calls `read`, which asks a server, and keeps its value if that is a hit."
  @spec fill(ClientConfig.t(), kind, Quorate.name(), (String.t() -> response)) :: response
  def fill(config, kind, name, read) do
    text = Name.text(name)
    ticket = if covers?(config.local_reads, text), do: Store.ticket(config, {text, kind})
    response = read.(text)

    if ticket do
      with {:ok, value, %{standing: :sure} = origin} <- response,
           [_ | _] = holders <- holders(kind, value),
           {pids, texts} = Enum.split_with(holders, &is_pid/1),
           # Such a string turns into a pid when its node connects, which no event reports.
           false <- Enum.any?(texts, &Owner.encodes_pid?/1),
           {local, remote} = Enum.split_with(pids, &(node(&1) == node())),
           nodes = remote |> Enum.map(&node/1) |> Enum.uniq(),
           true <- connected?(nodes) do
        row = {{kind, name}, pack(value), local, nodes, :never}
        Store.put(config, {text, kind}, ticket, row, origin.headers)
      else
        _miss -> Store.delete(config.table.store, [{text, kind}])
      end
    end

    response
  end

  defp covers?(prefixes, text) when is_list(prefixes), do: String.starts_with?(text, prefixes)
  defp covers?(is_enabled, _text), do: is_enabled

  defp holders(:owner, owner), do: List.wrap(owner)
  defp holders(_members, members), do: for({member, _meta} <- members, do: member)

  @doc "Calls `write`, and then deletes the rows of the entries that it may have changed."
  @spec writing(ClientConfig.t(), [Entry.key() | {:group, String.t()}], (() -> result)) :: result
        when result: term
  def writing(%{local_reads: false}, _keys, write), do: write.()

  def writing(config, keys, write) do
    write.()
  after
    Store.delete(config.table.store, Enum.flat_map(keys, &row_ids/1))
  end

  @doc "Returns the ids of the rows that depend on an entry."
  @spec row_ids(Entry.key() | {:group, String.t()}) :: [Store.id()]
  def row_ids({:name, name}), do: [{name, :owner}]
  def row_ids({:group, group}), do: [{group, :members}, {group, :bare_members}]
  def row_ids({:place, _name}), do: []
  def row_ids({:member, group, _member, _pid}), do: row_ids({:group, group})

  ## The names of local processes

  @doc "Returns the live local process that holds an `ap` name, even if the registry lacks it."
  @spec holder(ClientConfig.t(), Quorate.name()) :: pid | nil
  def holder(%{mode: :cp}, _name), do: nil

  def holder(config, name) do
    case lookup(config.table.held, name) do
      [{_name, pid}] -> if Process.alive?(pid), do: pid
      [] -> nil
    end
  end

  @doc "Records whether the process of an entry holds it, for `holder/2`."
  @spec set_held(ClientConfig.t(), Entry.t(), boolean) :: term
  def set_held(%{mode: :ap, table: table}, %{key: {:name, _}} = entry, is_held) do
    if is_held,
      do: :ets.insert(table.held, {entry.name, entry.pid}),
      else: :ets.delete(table.held, entry.name)
  end

  def set_held(_config, _entry, _is_held), do: nil

  # Reads continue to work while their client restarts.
  defp lookup(table, key) do
    :ets.lookup(table, key)
  rescue
    ArgumentError -> []
  end
end
