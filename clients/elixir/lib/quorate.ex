defmodule Quorate do
  @moduledoc """
  Cluster-wide names and groups for BEAM processes, stored in a Quorate cluster.

      children = [
        {Quorate, endpoints: ["http://10.0.0.1:7401", "http://10.0.0.2:7401"]},
        {Quorate.Singleton, name: "scheduler", child: Scheduler}
      ]

  Start these children on every node. One node runs `Scheduler`, and every node can call it as
  `{:via, Quorate, "scheduler"}`, which works like `{:via, :global, name}`. See `t:key/0`.

  Do not put a process with a `:via` name directly under a supervisor on every node. Its start fails
  on all nodes but one, and their supervisors give up. Use `Quorate.Singleton`, or
  `restart: :temporary` under a `DynamicSupervisor`.

  ## When a name is lost

  A process keeps its name until it exits, except in these cases:

  - Another client unregisters the name or takes it over. The next keep-alive detects this within a
    quarter of the `:ttl` (5 s at most). Until then, both the old and the new owner may run.
  - In `cp`, another client revokes the lease, or this BEAM node cannot renew it for 80% of the
    `:ttl`. The registry does not expire the name until the whole `:ttl` has passed.
  - In `ap`, another process has acquired the name, either on the other side of a partition or while
    the name was missing. A name goes missing after its lease is revoked, all servers restart, or no
    server is reachable. If the name is still free, the client registers it again, and the process
    keeps running.

  The process is then stopped with the reason `{:quorate, :name_lost, name, winner}`, which its
  supervisor sees. `winner` is a `t:owner/0`, or `nil` if it is unknown. A process that traps exits
  receives this reason as a message. The process and its linked descendants are killed a tenth of
  the `:ttl` later (5 s at most).

  If the process exits on its own, its linked descendants get the same time to stop before the name
  is released. The client scans the links about once a second, so it can miss a process that was
  started just before the exit.

  ## When a name is yielded

  After `quorate yield`, the process gets the exit signal `{:shutdown, {:quorate, :yielded, name}}`.
  If it traps exits, it keeps its name, its fencing token and its guard until it exits, so it can
  save a last checkpoint. Its lease is no longer renewed, so it loses the name as described above if
  it is still running 80% of the `:ttl` after the last renewal.

  ## Local reads

  With the option `:local_reads`, the client remembers the owners and members that it has read, and
  one watch tells it when they change. `whereis_name/1`, `send/2`, `owner/1`, `members/2`,
  `fetch_members/2`, `publish/2` and `Quorate.Shards.call/4` then read a local table. They see the
  client's own writes immediately, and those of others when the watch does, at most 4 s late.

  These reads still ask a server:

  - the first read of a name or group, and the first after it has changed
  - a free name, an empty group, and a result with a dead pid or one on a disconnected node
  - the lookup after a failed registration
  - all reads while the watch is not current; see `watch_current?/1`

  No other function uses the table, so `lookup/2` and fencing tokens never come from there.

  ## Options

  - `:endpoints`: the servers, as URLs or `"host:port"`. The short form means https with `:ssl`,
    or with an access token if the host is another machine. `http://` with `:ssl` is an error.
    Each address of a host counts as a server, and the client fails over between them.
    Without this option, the client takes those that it lacks from the variables of the commands:
    `QUORATE_ENDPOINTS`, `QUORATE_CLUSTER_ID`, `QUORATE_CREDENTIAL_FILE` or `QUORATE_CREDENTIAL`,
    `QUORATE_TLS_ROOTS`, and `QUORATE_TLS_CERT` with `QUORATE_TLS_KEY`. It ignores `QUORATE_MODE`.
  - `:cluster_id`: the id that `quorate cluster` shows. Servers of other clusters then reject each
    request, and the client fails over. By default, or with `""`, any cluster is accepted.
  - `:mode`: `:cp` (default) or `:ap`.
  - `:ttl`: how long a name outlives its BEAM node, in ms; 10,000 by default. If only the process
    exits, its name is released as soon as its linked descendants have exited.
  - `:timeout`: the deadline of each request, in ms; 2,000 by default.
  - `:queue_timeout`: how long a request may wait to be sent, in ms; 30,000 by default. A client has
    at most 32 requests in flight, and a request's `:timeout` starts when it leaves the queue.
    Queued requests fail early if no server has responded for the `:timeout`. Keep-alives bypass the
    queue.
  - `:local_reads`: `true` (the default in `ap`), `false` (the default in `cp`, whose reads are then
    linearizable), or a list of prefixes of encoded names and groups, such as `["beam:{:cart, "]`.
    The watch gets each change that the client may read, so use prefixes if others write a lot.
  - `:local_memory`: the most bytes that the local table takes; 64 MiB by default.
  - `:credential`: the access token for servers that require one.
  - `:credential_file`: the path of a file with the access token, instead of `:credential`.
  - `:ssl`: options of `:ssl.connect/3` for https, such as `cacertfile: "ca.crt"`. Replacing the
    `:credential_file`, `:cacertfile`, `:certfile` or `:keyfile` is enough to rotate its content.
  - `:name`: an alias for an additional client, such as one in the other mode. Use it in the key, as
    in `{:via, Quorate, {MyClient, "cart-17"}}` and `Quorate.members({MyClient, "room-7"})`.

  ## Errors

  Like `GenServer.call/3`, functions exit when they fail. The reason is
  `{:quorate, :unavailable, why}` if no server can serve the request,
  `{:quorate, :refused, why}` if a server rejects it, and `{:quorate, :unknown, why}` if a write may
  have been applied, or may be applied later. After a registration or a first join has failed, the
  client releases whatever it may have created.

  Starting a process with a `:via` name fails in the same way, which a supervisor treats as an
  ordinary start error. In `ap`, `join/2` succeeds without a server. A release that fails continues
  in the background until the client stops.

  If a caller is killed in the middle of a function, its write may still be applied. A name or a
  membership that it was registering or releasing then stays listed for up to the `:ttl`.
  """

  # The internals, in reading order. Each of these modules introduces its own parts.
  #
  # - `Key`, `Name`: the client that a key refers to, and the name's encoding.
  # - `ClientConfig`, `Variables`: the options of a client.
  # - `Client`: requests and failover. They run in the caller, within the bounds of `Limiter`.
  # - `Entry`, `Renewer`: the entries of local processes, and the process that keeps them alive.
  # - `Validity`, `Guard`: a name's deadline, and the process that enforces it.
  # - `Record`, `Transaction`: entries that belong to no process, and writes with guards.
  # - `Place`: a process that waits in the queue of a name.
  # - `Watcher`, `Feed`: watches, and the streams that they share.
  # - `Table`: local reads.

  alias Quorate.{Client, ClientConfig, Clock, Entry, Key, Limiter, Log, Meta, Name, Owner}
  alias Quorate.{ProcessTree, Record, Release, Renewer, Table, Transaction, Watcher}

  @typedoc """
  A name or a group, which can be any term. The registry stores strings unchanged, and encodes other
  terms: `:leader` becomes `beam::leader`, and `{:cart, 17}` becomes `beam:{:cart, 17}`.

  A pair that begins with the `:name` of a client is `{client, name}`: `{Discovery, "web"}` is
  `"web"` at the client `Discovery`. For that pair as a name, write `{Quorate, {Discovery, "web"}}`.
  If a pair begins with an alias that is neither a client nor a module, a warning is logged once.
  """
  @type key :: name | {client :: module, name}
  @type name :: term

  @typedoc """
  The owner's pid, or its string from the registry. It is a string if the owner is not a BEAM
  process, runs on a node that this node has never been connected to, or if the name only lingers.
  """
  @type owner :: pid | String.t()

  @typedoc """
  Metadata: a map that is stored as JSON, and therefore read back with string keys. Dates and times
  become ISO 8601 strings, and other structs that implement `String.Chars` are converted with
  `to_string/1`. Any other struct, a tuple or a pid raises an `ArgumentError`. So do two keys of
  one map that become the same string, such as `:batch` and `"batch"`.
  """
  @type meta :: map

  @typedoc """
  A registry entry: a `:name` with its `:owner`, or a `:member` of a `:group`. The `:cause` and
  `:credential` appear only in a `t:change/0`. The `:meta` is `:omitted` if a server has left it
  out, as it does above 16 KiB. `lookup/2` always returns it. A name is `:lingering` if its lease
  has ended, and it only stays taken for that lease's delay.
  """
  @type entry :: %{
          optional(:name | :owner | :group | :member | :credential) => String.t(),
          optional(:cause) => cause,
          meta: meta | :omitted,
          lease: String.t() | nil,
          lingering: boolean,
          token: pos_integer | String.t(),
          revision: String.t()
        }

  @typedoc """
  A step that keeps a copy of some entries current. `:put` adds or replaces the entry of a name or
  a member, `:delete` removes it if the copy has it, and `:reset` empties the copy. In `cp`, the
  deleted entry of a name with a lease has the `:cause`, and any `:credential`, of `t:past_grant/0`.
  """
  @type change :: {:put | :delete, entry} | :reset

  @typedoc """
  A condition of a write in `cp`. A name without a client is one at the write's client.

  The writes that a name of the same client guards are applied in order, even after an unknown
  outcome. If a write has several such guards, that holds for the first one.
  """
  @type guard :: {key, [token: pos_integer] | [revision: String.t()] | :absent}

  @typedoc "A command of `transact/2`. Its entries belong to no process, and have no lease."
  @type command ::
          {:put, key, owner :: String.t(), meta}
          | {:delete, key}
          | {:join, key, member :: String.t(), meta}
          | {:leave, key, member :: String.t()}

  @typedoc "The guard that does not hold, with the entry of its name."
  @type guard_failed :: {:guard_failed, key, entry | nil}

  @typedoc "The party that has ended a grant: its holder, its lease's timer, or another client."
  @type cause :: :release | :expiry | :intervention

  @typedoc """
  A registration with a lease that has ended. `:reason` is `"unregistered"`, `"lease_revoked"`,
  `"lease_expired"` or `"replaced"`, and `:credential` is that of the request that ended it.
  """
  @type past_grant :: %{
          owner: String.t(),
          token: pos_integer,
          since: DateTime.t(),
          until: DateTime.t(),
          cause: cause,
          reason: String.t(),
          credential: String.t() | nil
        }

  @doc "Returns a child specification. List the client before the processes that use it."
  def child_spec(options) do
    # A supervisor logs the arguments of a child that fails.
    options = options |> ClientConfig.hide_secrets() |> ClientConfig.validate!()
    %{Renewer.child_spec(options) | id: Keyword.get(options, :name, __MODULE__)}
  end

  @doc "Starts a client."
  defdelegate start_link(options), to: Renewer

  @doc """
  Registers a local process. Returns `:no` if the name is taken. This is a `:via` callback.

  With the option `:meta`, the name has that `t:meta/0` from its first write.
  """
  @spec register_name(key, pid, meta: meta) :: :yes | :no
  def register_name(key, pid, options \\ [])

  def register_name(key, pid, options) when node(pid) == node() do
    {config, name, text} = split(key)
    meta = Meta.normalize!(Keyword.validate!(options, meta: %{})[:meta])

    with nil <- Table.holder(config, name),
         :ok <- claim(config, %Entry{key: {:name, text}, pid: pid, name: name, meta: meta}) do
      :yes
    else
      pid when is_pid(pid) -> :no
      {:taken, _} -> :no
      {:error, reason} -> fail!(reason)
    end
  end

  def register_name(key, pid, _options) when is_pid(pid) do
    raise ArgumentError,
          "#{inspect(pid)} runs on #{node(pid)}, and only that node can stop it in a partition. " <>
            "Register it there: " <>
            ":erpc.call(node(pid), Quorate, :register_name, [#{inspect(key)}, pid])"
  end

  @doc """
  Unregisters a local process, and has no effect if the owner is on another node. The process keeps
  running, unless it is the child of a `Quorate.Singleton`. This is a `:via` callback.
  """
  @spec unregister_name(key) :: :ok
  def unregister_name(key) do
    {config, _, name} = split(key)
    forget(config, {:name, name})
  end

  @doc """
  Returns the process with this name, or `:undefined`. This is a `:via` callback.

  If a BEAM node crashes, this function returns its dead pids for up to the `:ttl`, because a
  crashed node cannot be distinguished from a partitioned node that is still running.

  In `ap`, a local process is found without a request, until it is stopped.
  """
  @spec whereis_name(key) :: pid | :undefined
  def whereis_name(key) do
    {config, name} = Key.split(key)
    owner = Table.holder(config, name) || read_owner(config, name)
    if is_pid(owner), do: owner, else: :undefined
  end

  @doc "Sends a message to the named process, or exits if there is none. This is a `:via` callback."
  @spec send(key, any) :: pid
  def send(key, message) do
    case whereis_name(key) do
      :undefined ->
        exit({:badarg, {key, message}})

      pid ->
        Kernel.send(pid, message)
        pid
    end
  end

  @doc """
  Sends a message to each process in a group, and returns the number of recipients. Skips members
  that are listed as strings instead of pids; see `t:owner/0`.
  """
  @spec publish(key, any) :: non_neg_integer
  def publish(key, message) do
    recipients = for {member, _meta} <- members(key), is_pid(member), do: member
    Enum.each(recipients, &Kernel.send(&1, message))
    length(recipients)
  end

  @doc "Returns the owner of a name according to the registry, or `nil`."
  @spec owner(key) :: owner | nil
  def owner(key) do
    {config, name} = Key.split(key)
    read_owner(config, name)
  end

  defp read_owner(config, name) do
    with nil <- Table.get(config, :owner, name) do
      {owner, _origin} = read!(config, :owner, name, &Entry.owner(config, &1))
      owner
    end
  end

  @doc """
  Returns the entry of a name, including its metadata, or `nil`. The option `:timeout` limits the
  whole call, including the time in the client's request queue.
  """
  @spec lookup(key, timeout: pos_integer) :: entry | nil
  def lookup(key, options \\ []) do
    {config, _, name} = split(key)
    options = Keyword.validate!(options, [:timeout])
    config |> within(options[:timeout], &Record.get(&1, name)) |> unwrap!()
  end

  @doc """
  Returns what `lookup/2` would for each name, in order, with one request for 1,000 names. The key
  is a list of names, or `{client, names}`. The `:timeout` applies to the whole call.
  """
  @spec lookup_each([name] | {module, [name]}, timeout: pos_integer) :: [entry | nil]
  def lookup_each(key, options \\ []) do
    {config, names} = Key.split(key)
    options = Keyword.validate!(options, [:timeout])
    texts = Enum.map(names, &Name.text/1)
    config |> within(options[:timeout], &Record.get_each(&1, texts)) |> unwrap!()
  end

  @doc """
  Writes a name that belongs to no process and has no lease, so it stays until it is deleted.

  With `if_match: revision` the entry has to be unchanged since that revision, and with
  `if_match: :absent` the name has to be free. Without a condition, it has to be free or belong
  to `owner`. Otherwise this returns `{:error, :conflict}`. Conditions are atomic only in `cp`.
  In `cp`, each `t:guard/0` in `:guards` has to hold too. The option `:timeout` is that of
  `lookup/2`.

  Exits with `{:quorate, :unknown, why}` if the write may have been applied. After any other failure
  it was certainly not applied.
  """
  @spec put(key, String.t(), meta,
          if_match: String.t() | :absent,
          guards: [guard],
          timeout: pos_integer
        ) :: {:ok, entry} | {:error, :conflict | guard_failed}
  def put(key, owner, meta, options \\ []) when is_binary(owner) do
    {config, _, name} = split(key)
    options = Keyword.validate!(options, [:if_match, :guards, :timeout])
    body = %{owner: owner, meta: Meta.normalize!(meta)}
    guards = options[:guards] && Transaction.guards!(config, options[:guards])

    write =
      if guards,
        do: &Transaction.put(&1, name, body, options[:if_match], guards),
        else: &Record.put(&1, name, body, options[:if_match])

    case Table.writing(config, [name: name], fn -> within(config, options[:timeout], write) end) do
      :conflict -> {:error, :conflict}
      {:error, {_kind, _why} = reason} -> fail!(reason)
      result -> result
    end
  end

  @doc """
  Applies up to 1,000 commands in order, all or none, if each `t:guard/0` in `:guards` holds. The
  first argument is a list of commands, or `{client, commands}`. This needs `cp`.

  The results are the entry of each `:put` and `:join`, and for each `:delete` and `:leave` whether
  it has deleted one. If a command is rejected, the error has its index and a code of the HTTP API,
  such as `"name_taken"`. Exits like `put/4`, and takes its `:timeout`.

  For a process that holds one of the entries, these commands are like those of any other client.
  """
  @spec transact([command] | {module, [command]}, guards: [guard], timeout: pos_integer) ::
          {:ok, [entry | boolean]}
          | {:error, guard_failed | {:rejected, non_neg_integer, String.t()}}
  def transact(key, options \\ []) do
    {config, commands} = Key.split(key)
    options = Keyword.validate!(options, [:timeout, guards: []])
    commands = Transaction.commands!(config, commands)
    guards = Transaction.guards!(config, options[:guards])

    with {:error, {_kind, _why} = reason} <-
           within(config, options[:timeout], &Transaction.run(&1, commands, guards)),
         do: fail!(reason)
  end

  @doc """
  Returns the latest grants of a name that have ended, oldest first, and its current entry, or
  the one with which it still lingers. This needs `cp`. The option `:timeout` is that of `lookup/2`.
  """
  @spec history(key, timeout: pos_integer) :: %{
          past: [past_grant],
          current: entry | nil,
          lingering: entry | nil
        }
  def history(key, options \\ []) do
    {config, _, name} = split(key)
    options = Keyword.validate!(options, [:timeout])
    config |> within(options[:timeout], &Record.history(&1, name)) |> unwrap!()
  end

  @doc """
  Replaces the metadata of a name that a local process holds. The fencing token stays the same.
  Exits like `put/4`.
  """
  @spec set_meta(key, meta) :: :ok | {:error, :not_owner}
  def set_meta(key, meta) do
    {config, _, name} = split(key)
    meta = Meta.normalize!(meta)

    with %Entry{lost: false} = entry <- Renewer.begin_write(config.name, {:name, name}),
         entry = %{entry | meta: meta},
         {:written, json} <- Limiter.run(config, fn -> Record.put_meta(config, entry) end),
         :ok <- Renewer.set_meta(config.name, entry, json) do
      :ok
    else
      :stale ->
        fail!({:unknown, "the registration changed during the write; set the metadata again"})

      :missing when config.mode == :ap ->
        fail!({:unavailable, "the server does not list the name; try again after a renewal"})

      {:error, reason} ->
        fail!(reason)

      _not_held ->
        {:error, :not_owner}
    end
  end

  @doc """
  Returns the fencing token of a name that a local process holds.

  In `cp`, the fencing token is an integer that increases with each registration. Read it once when
  the process starts. Record it in your storage before you read from there, and send it with every
  write, because a paused process does not immediately know that it has lost its name. Make your
  storage reject any value that is smaller than the recorded one.

  If the name may be lost, or no local process holds it, the caller exits with
  `{:quorate, :name_lost, name, nil}`. Use `fetch_token/1` to find out whether it is held.

  In `ap`, the value is an opaque string that cannot be used for fencing. It changes whenever the
  name is registered again, and is `nil` while the name is not held.
  """
  @spec token(key) :: pos_integer | String.t() | nil
  def token(key), do: unwrap_token(fetch_token(key), key)

  @doc """
  Returns the guard that lets a write succeed only while a local process keeps this name, such as
  the child of a `Quorate.Singleton`. Call it once when the process starts. Exits like `token/1`.
  """
  @spec guard(key) :: guard
  def guard(key), do: {key, token: token(key)}

  @doc "Works like `token/1`, but returns `:error` if the name is not held, or may be lost."
  @spec fetch_token(key) :: {:ok, pos_integer | String.t()} | :error
  def fetch_token(key) do
    {config, _, text} = split(key)
    valid_token(config, {:name, text})
  end

  @doc "Returns the fencing token of a local process's membership, as `token/1` does for a name."
  @spec member_token(key, String.t(), pid) :: pos_integer | String.t() | nil
  def member_token(key, member, pid \\ self()),
    do: unwrap_token(fetch_member_token(key, member, pid), key)

  @doc "Works like `fetch_token/1`, for a local process's membership."
  @spec fetch_member_token(key, String.t(), pid) :: {:ok, pos_integer | String.t()} | :error
  def fetch_member_token(key, member, pid \\ self()) do
    {config, _, group} = split(key)
    valid_token(config, {:member, group, member, pid})
  end

  defp valid_token(config, key) do
    entry = Renewer.find(config.name, key)

    if entry && Entry.valid?(config, entry),
      do: {:ok, Record.token(config, entry.token)},
      else: :error
  end

  defp unwrap_token({:ok, token}, _key), do: token

  # `nil` is greater than every integer, so it would pass any fence, and then block all holders.
  defp unwrap_token(:error, key) do
    {config, name, _} = split(key)
    if config.mode == :cp, do: exit({:quorate, :name_lost, name, nil})
  end

  @doc """
  Adds the calling process to a group until it leaves or exits. The options are:

  - `:meta`: the member's `t:meta/0`. Join again to change it.
  - `:member`: a member id to list instead of the pid, such as `"10.0.0.5:4000"`.
  - `:defer`: if no server responds, log a warning, return `:ok` and join in the background. This is
    the default in `ap`. A rejection by a server still exits, or is logged if it comes later.
  - `rejoin: false`, in `cp` only: hold the membership like a name. When it is lost, the process is
    stopped with `{:quorate, :name_lost, group, nil}`. Its metadata cannot be changed.

  By default, a member that expires or is removed rejoins after the next keep-alive. Processes that
  join with the same `:member` are listed once, with the metadata of the last process to join. If
  that process leaves, one of the others restores the member after its next keep-alive.
  """
  @spec join(key, meta: meta, member: String.t(), defer: boolean, rejoin: boolean) :: :ok
  def join(key, options \\ []) do
    {config, name, group} = split(key)
    defaults = [meta: %{}, member: Owner.text(self()), defer: config.mode == :ap, rejoin: true]
    options = options |> Keyword.validate!(defaults) |> Map.new()

    # A process that has joined before keeps its entry and its lease.
    entry_key = {:member, group, options.member, self()}
    known = Renewer.begin_write(config.name, entry_key)
    check_join!(config, known, options)
    entry = known || %Entry{key: entry_key, pid: self(), name: name, rejoin: options.rejoin}
    entry = %{entry | meta: Meta.normalize!(options.meta)}

    # A supervisor starts its children in turn, so only the first one waits for the timeout.
    result =
      if options.defer and Renewer.deferring?(config.name),
        do: {:error, {:unavailable, "an earlier join is still waiting"}},
        else: claim(config, entry)

    case result do
      :ok -> :ok
      {:error, {kind, why}} when kind != :refused and options.defer -> defer(config, entry, why)
      {:error, reason} -> fail!(reason)
    end
  end

  defp check_join!(config, known, options) do
    cond do
      not (is_binary(options.member) and String.valid?(options.member)) ->
        raise ArgumentError, "Quorate: member has to be a string, not #{inspect(options.member)}"

      not options.rejoin and (config.mode == :ap or options.defer) ->
        raise ArgumentError, "Quorate: rejoin: false needs a client with mode: :cp, and no :defer"

      known != nil and not (known.rejoin and options.rejoin) ->
        raise ArgumentError, "Quorate: with rejoin: false, leave the group before you join again"

      true ->
        :ok
    end
  end

  defp defer(config, entry, why) do
    Log.write(:warning, fn ->
      "#{inspect(entry.pid)} will join #{inspect(entry.name)} when a server responds: #{why}"
    end)

    Renewer.defer(config.name, entry)
  end

  @doc """
  Removes the calling process from a group. If the caller has not joined as `member`, removes all
  local processes that have joined with that member id.
  """
  @spec leave(key, String.t()) :: :ok
  def leave(key, member \\ Owner.text(self())) when is_binary(member) do
    {config, _, group} = split(key)
    forget(config, {:member, group, member, self()})
  end

  @doc """
  Returns the members of a group, each with its metadata. Logs a warning when lists begin to come
  from an unsure server; see `fetch_members/2`.

  In `cp`, the list shows one revision. The client's `:timeout` applies anew to each 64 KiB of it.
  With `meta: false`, all metadata is `:omitted`.
  """
  @spec members(key, meta: boolean) :: [{owner, map | :omitted}]
  def members(key, options \\ []) do
    {_certainty, members} = fetch_members(key, options)
    members
  end

  @doc """
  Like `members/2`, but also returns whether the list is complete. `:unsure` occurs only in `ap`,
  and means that live members may be missing, and that no sure server was found within 0.3 s.
  """
  @spec fetch_members(key, meta: boolean) :: {:sure | :unsure, [{owner, map | :omitted}]}
  def fetch_members(key, options \\ []) do
    {config, group} = Key.split(key)
    with_meta = options == [] or Keyword.validate!(options, meta: true)[:meta]
    kind = if with_meta, do: :members, else: :bare_members

    if members = Table.get(config, kind, group) do
      {:sure, members}
    else
      {members, origin} = read!(config, kind, group, &Entry.members(config, &1, meta: with_meta))
      certainty = if origin.standing == :sure, do: :sure, else: :unsure
      Client.note_list(config, key, certainty)
      {certainty, members}
    end
  end

  @doc """
  Sends the caller the owner of a name or the members of a group, initially and after each change.

  The messages are `{:quorate, :owner, name, owner}` and `{:quorate, :members, group, members}`,
  with the values that `owner/1` and `members/2` return. The returned process is linked to the
  caller, and ends with it. To stop watching earlier, call `GenServer.stop/1` on that process.

  With `:entries`, a list of filters takes the place of the name: `:name`, `:name_prefix` and
  `:group`, as in `watch(:entries, name_prefix: "jobs/", group: "workers")`. The message is
  `{:quorate, :entries, key, entries}`, with a `t:entry/0` for everything that matches any filter.

  These messages take time in proportion to their whole list. For large groups, use `:changes` with
  the same filters. Its message is `{:quorate, :changes, key, changes}`, with a `t:change/0` for each
  entry that has changed since the last message. The first message begins with `:reset` and has all
  entries, and so does the message after a reconnection.

  In `cp`, each message shows one revision, and so no part of a transaction. The watch looks up
  metadata above 16 KiB, which is `:omitted` only if a later change of its entry is on its way.

  All watches of the same name, group or filters share one connection for each client, so every
  process of a node may watch its room. The first message can therefore lag behind the caller's own
  write, like any later one. While no server accepts the watch, for example because each has reached
  its limit of streams, the watch logs a warning and keeps trying; see `watch_current?/1`. If all
  servers reject a watch that has worked, it exits after the `:ttl`, for which a lease keeps trying.

  A slow reader should pass `active: :once`. The watch then pauses after each message until
  `watch_next/1` is called, so the reader gets the newest state instead of a backlog.

  In `ap`, a server that is partitioned or has just started is unsure: it may be missing live
  entries. The watch fails over to a sure server. Until it finds one, it reports explicit removals,
  but keeps expired and missing entries.
  """
  @spec watch(:owner | :members | :entries | :changes, key, active: true | :once) :: {:ok, pid}
  def watch(subject, key, options \\ []) when subject in [:owner, :members, :entries, :changes] do
    {config, name, text} = split(key)
    target = if subject in [:entries, :changes], do: name, else: text
    Watcher.start_link(config, subject, key, target, Keyword.validate!(options, [:active]))
  end

  @doc "Lets a watch with `active: :once` send the newest state as soon as it has changed."
  @spec watch_next(pid) :: :ok
  defdelegate watch_next(watch), to: Watcher, as: :next

  @doc """
  Returns whether a watch is up to date: it is connected to a server that reaches a quorum (`cp`) or
  is sure (`ap`), and is less than 4 s behind it. Messages that the receiver has not yet read or
  asked for do not count.
  """
  @spec watch_current?(pid) :: boolean
  defdelegate watch_current?(watch), to: Watcher, as: :current?

  @doc """
  Returns the `:client` that a key refers to, with its `:mode`, `:ttl` and `:timeout`. Also returns
  the `:name` without the client, and the `:text` by which the registry knows that name.
  """
  @spec resolve(key) :: map
  def resolve(key) do
    {config, name, text} = split(key)
    settings = Map.take(config, [:mode, :ttl, :timeout])
    Map.merge(settings, %{client: config.name, name: name, text: text})
  end

  @doc """
  Sends an exit signal to the caller's child, and waits until the child and its linked descendants
  have exited. Kills any that remain after `shutdown` ms. A process that holds a name on behalf of a
  child calls this before it releases the name. The caller must trap exits.

  `:brutal_kill` and `:infinity` mean the same as in a child specification. With `:infinity`,
  descendants that outlive the child are killed 5 s later. The option `:name` is for the log.
  """
  @spec stop_child(pid, term, timeout | :brutal_kill, name: name) :: :ok
  def stop_child(pid, reason, shutdown, options \\ []) do
    [name: name] = Keyword.validate!(options, name: pid)

    # The ttl only bounds the wait for processes that hang in native code.
    ProcessTree.shut_down(%ProcessTree{pid: pid, ttl: 10_000}, reason, shutdown, name)
    :ok
  end

  @doc """
  Asks for one of `count` local slots of a name, to limit how many processes of this client work on
  that name at a time. Slots are granted in order, and the servers know nothing of them.

  Returns `{:ok, slot}` if a slot is free. Otherwise returns `{:wait, slot}`, and the caller gets
  the message `{:quorate, :slot, slot}` at its turn. A client that restarts forgets all slots, so
  monitor the client while you wait.
  """
  @spec request_slot(key, pos_integer) :: {:ok | :wait, slot :: term}
  def request_slot(key, count) when is_integer(count) and count >= 1 do
    {config, _, text} = split(key)
    Renewer.request_slot(config.name, text, count)
  end

  @doc "Releases a slot, or stops waiting for it. This also happens when its process ends."
  @spec release_slot(slot :: term) :: :ok
  defdelegate release_slot(slot), to: Renewer

  # Registers an entry in the calling process, and then hands it over to the renewer.
  defp claim(config, entry) do
    write = fn -> Limiter.run(config, fn -> Entry.claim(config, entry) end) end

    with {:ok, entry} <- Table.writing(config, [entry.key], write),
         do: Renewer.keep(config.name, entry)
  end

  # Tries to release the entries before returning, and leaves any that remain to the renewer.
  @doc false
  def forget(config, key) do
    entries = Renewer.forget(config.name, key)

    if entries != [] do
      options = [queued_at: Clock.monotonic()]
      release = fn -> Limiter.run(config, fn -> Release.run(config, entries, options) end) end

      case Table.writing(config, Enum.map(entries, & &1.key), release) do
        {:error, _not_sent} -> Renewer.release_later(config.name, entries)
        unreleased -> Renewer.release_later(config.name, unreleased)
      end
    end

    :ok
  end

  # Asks a server for something that the local table may keep. `read` gets the encoded name.
  defp read!(config, kind, name, read) do
    case Table.fill(config, kind, name, &Limiter.run(config, fn -> read.(&1) end)) do
      {:ok, value, origin} -> {value, origin}
      {:error, reason} -> fail!(reason)
    end
  end

  # Calls `fun` with a config whose timeout is what remains of `timeout` after the limiter's queue.
  defp within(config, nil, fun), do: Limiter.run(config, fn -> fun.(config) end)

  defp within(config, timeout, fun) when is_integer(timeout) and timeout > 0 do
    deadline = Clock.monotonic() + timeout

    Limiter.run(%{config | queue_timeout: timeout}, fn ->
      fun.(%{config | timeout: max(Clock.time_left(deadline), 1)})
    end)
  end

  # Returns the client's config, the name as a term, and the name as encoded for the registry.
  @doc false
  def split(key) do
    {config, name} = Key.split(key)
    {config, name, Name.text(name)}
  end

  defp unwrap!({:ok, value}), do: value
  defp unwrap!({:error, reason}), do: fail!(reason)

  defp fail!({kind, why}), do: exit({:quorate, kind, why})
end
