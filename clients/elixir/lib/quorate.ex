defmodule Quorate do
  @moduledoc """
  Names and groups for the processes of all BEAM nodes, kept by a Quorate cluster.

      children = [
        {Quorate, endpoints: ["http://10.0.0.1:7401", "http://10.0.0.2:7401"]},
        {Quorate.Singleton, name: "scheduler", child: Scheduler}
      ]

  Start these on every node. One node runs `Scheduler`, and all can call it as
  `{:via, Quorate, "scheduler"}`. Such a name is used like `{:via, :global, name}`; see `t:key/0`.

  Do not put a process with a `:via` name directly under a supervisor on every node. Its start fails
  on all nodes but one, and their supervisors give up. Use `Quorate.Singleton`, or
  `restart: :temporary` under a `DynamicSupervisor`.

  ## When a name is lost

  A process has its name as long as it lives, except:

  - Somebody unregisters the name or takes it over. The next renewal finds that out, within a
    quarter of the `:ttl` and 5 s at most. Until then two processes may work.
  - `cp`: somebody revokes its lease, or this BEAM node reaches no server that can renew the name
    for eight tenths of the `:ttl`. The registry gives the name to nobody else before the whole
    `:ttl` has passed.
  - `ap`: another process has got the name, on the other side of a partition or while the name was
    missing. A name that is only missing is registered again, and its process goes on: after a
    revoke, a restart of all servers, or any time without a server.

  The process is then stopped with the reason `{:quorate, :name_lost, name, winner}`, which its
  supervisor sees. `winner` is a `t:owner/0`, or `nil` if none is known. A process that traps exits
  gets this reason as a message, and is killed a tenth of the `:ttl` later (5 s at most). So are the
  processes that it has started with a link, and theirs.

  If the process ends by itself, those get the same time before the name is free. The client
  looks at the links about once a second, so it can miss a process that was started just before.

  ## Options

  - `:endpoints`: the servers, as URLs or `"host:port"`, which means https if `:ssl` is given. Each
    address of a host counts as a server. If one cannot answer, the next one is asked.
  - `:cluster_id`: the id that `quorate cluster` shows. Servers of other clusters then reject each
    request, and the client fails over. By default, or with `""`, any cluster is accepted.
  - `:mode`: `:cp` (default) or `:ap`.
  - `:ttl`: how long a name outlives its BEAM node, in ms; 10,000 by default. If only the process
    dies, its name goes as soon as its linked processes have ended.
  - `:timeout`: the deadline of each call, in ms; 2,000 by default.
  - `:queue_timeout`: a client has at most 32 calls in flight, and the `:timeout` of a call begins
    at its turn. A call waits this long for its turn, 30,000 ms by default, but gives up when no
    server has responded for the `:timeout`. Renewals never wait.
  - `:credential`: the access token for servers that require one.
  - `:ssl`: options of `:ssl.connect/3` for https, such as `cacertfile: "ca.crt"`.
  - `:name`: for a second client, such as one in the other mode: an alias. Use it in the key, as in
    `{:via, Quorate, {MyClient, "cart-17"}}` and `Quorate.members({MyClient, "room-7"})`.

  ## When no server can answer

  Then functions exit, as `GenServer.call/3` does, with `{:quorate, :unavailable, why}`, or with
  `{:quorate, :refused, why}` if the server refuses the request. So does the start of a process with
  a `:via` name; for a supervisor that is an error like any other. In `ap`, `join/2` succeeds
  without a server.
  """

  alias Quorate.{
    Client,
    Entry,
    Guard,
    Keeper,
    Limiter,
    Log,
    Meta,
    Name,
    Owner,
    Record,
    Release,
    Watcher
  }

  @typedoc """
  A name or a group: any term. The registry knows a string as itself, and `:leader` and `{:cart,
  17}` as `beam::leader` and `beam:{:cart, 17}`.

  A pair that begins with the `:name` of a client is `{client, name}`: `{Discovery, "web"}` is
  `"web"` at the client `Discovery`. For that pair as a name, write `{Quorate, {Discovery, "web"}}`.
  If a pair begins with an alias that is neither a client nor a module, a warning is logged once.
  """
  @type key :: name | {client :: module, name}
  @type name :: term

  @typedoc """
  A process, or the string by which the registry knows it: not a process, or one on a BEAM node that
  this one has never been connected to.
  """
  @type owner :: pid | String.t()

  @typedoc """
  A map that is stored as JSON, and therefore read back with string keys. Dates and times become
  ISO 8601 strings, and other structs with `String.Chars` their text. Any other struct, tuple or pid
  raises an `ArgumentError`.
  """
  @type meta :: map

  @typedoc "A name with its `:owner`, or a `:member` of a `:group`, as the registry has it."
  @type entry :: %{
          optional(:name | :owner | :group | :member) => String.t(),
          meta: meta,
          lease: String.t() | nil,
          token: pos_integer | String.t(),
          revision: String.t()
        }

  @doc "Returns a specification for a supervisor. Put it before the processes that use names."
  def child_spec(options) do
    # A supervisor logs the arguments of a child that fails.
    options = options |> Client.validate!() |> Client.hide_secrets()
    %{Keeper.child_spec(options) | id: Keyword.get(options, :name, __MODULE__)}
  end

  @doc "Starts a client."
  defdelegate start_link(options), to: Keeper

  @doc "Registers a process of this BEAM node. Returns `:no` if the name is taken. For `:via`."
  @spec register_name(key, pid) :: :yes | :no
  def register_name(key, pid) when node(pid) == node() do
    {config, name, text} = split(key)

    with nil <- local(config, text),
         :ok <- claim(config, %Entry{key: {:name, text}, pid: pid, name: name}) do
      :yes
    else
      pid when is_pid(pid) -> :no
      {:taken, _} -> :no
      {:error, reason} -> failed(reason)
    end
  end

  def register_name(key, pid) when is_pid(pid) do
    raise ArgumentError,
          "#{inspect(pid)} runs on #{node(pid)}, and only that node can stop it in a partition. " <>
            "Register it there: :erpc.call(node(pid), Quorate, :register_name, [#{inspect(key)}, pid])"
  end

  @doc """
  Ends the registration of a process of this BEAM node, and does nothing to that of another node.
  The process goes on, unless a `Quorate.Singleton` runs it. For `:via`.
  """
  @spec unregister_name(key) :: :ok
  def unregister_name(key) do
    {config, _, name} = split(key)
    forget(config, {:name, name})
  end

  @doc """
  Returns the process with this name, or `:undefined`. For `:via`.

  If a BEAM node dies, its processes keep their names for up to the `:ttl`, and this returns their
  pids: nobody can tell a dead node from one that is cut off and still works.

  In `ap` a process of this BEAM node is found without a server, until it is stopped.
  """
  @spec whereis_name(key) :: pid | :undefined
  def whereis_name(key) do
    {config, _, text} = split(key)
    owner = local(config, text) || owner(key)
    if is_pid(owner), do: owner, else: :undefined
  end

  # In `ap` a process has its name also while the registry does not show it.
  defp local(%{mode: :cp}, _text), do: nil

  defp local(config, text) do
    entry = Keeper.find(config.name, {:name, text})
    if entry && not entry.lost && Process.alive?(entry.pid), do: entry.pid
  end

  @doc "Sends a message to the process with this name, and exits if there is none. For `:via`."
  @spec send(key, any) :: pid
  def send(key, message) do
    case whereis_name(key) do
      :undefined -> exit({:badarg, {key, message}})
      pid -> Kernel.send(pid, message) && pid
    end
  end

  @doc """
  Sends a message to each process in a group, and returns how many there are. Members that are
  strings get nothing: see `t:owner/0`.
  """
  @spec publish(key, any) :: non_neg_integer
  def publish(key, message) do
    length(for {pid, _} when is_pid(pid) <- members(key), do: Kernel.send(pid, message))
  end

  @doc "Returns who has this name in the registry, or `nil`."
  @spec owner(key) :: owner | nil
  def owner(key) do
    {config, _, name} = split(key)
    config |> Limiter.run(fn -> Entry.owner(config, name) end) |> result()
  end

  @doc """
  Returns the entry of a name, which includes its meta, or `nil`. The option `:timeout` limits the
  whole call, including the wait for its turn.
  """
  @spec lookup(key, timeout: pos_integer) :: entry | nil
  def lookup(key, options \\ []) do
    {config, _, name} = split(key)
    options = Keyword.validate!(options, [:timeout])
    config |> within(options[:timeout], &Record.get(&1, name)) |> result()
  end

  @doc """
  Writes a name that belongs to no process and has no lease, so it stays until it is deleted.

  With `if_match: revision` the entry has to be unchanged since that revision, and with
  `if_match: :absent` the name has to be free. Without a condition, it has to be free or belong
  to `owner`. Otherwise this returns `{:error, :conflict}`. Conditions are atomic only in `cp`.
  The option `:timeout` is that of `lookup/2`.

  Exits with `{:quorate, :unknown, why}` if the write may have been applied. After any other failure
  it was certainly not applied.
  """
  @spec put(key, String.t(), meta, if_match: String.t() | :absent, timeout: pos_integer) ::
          {:ok, entry} | {:error, :conflict}
  def put(key, owner, meta, options \\ []) when is_binary(owner) do
    {config, _, name} = split(key)
    options = Keyword.validate!(options, [:if_match, :timeout])
    body = %{owner: owner, meta: Meta.normalize!(meta)}

    case within(config, options[:timeout], &Record.put(&1, name, body, options[:if_match])) do
      {:ok, entry} -> {:ok, entry}
      :conflict -> {:error, :conflict}
      {:error, reason} -> failed(reason)
    end
  end

  @doc """
  Replaces the meta of a name that a process of this BEAM node holds. The fencing token stays the
  same. Exits like `put/4`.
  """
  @spec set_meta(key, meta) :: :ok | {:error, :not_owner}
  def set_meta(key, meta) do
    {config, _, name} = split(key)
    meta = Meta.normalize!(meta)

    with %Entry{lost: false} = entry <- Keeper.find(config.name, {:name, name}),
         entry = %{entry | meta: meta},
         :written <- Limiter.run(config, fn -> Record.put_meta(config, entry) end),
         :ok <- Keeper.set_meta(config.name, entry) do
      :ok
    else
      :stale ->
        failed({:unknown, "the registration has changed during the write; set the meta again"})

      :missing when config.mode == :ap ->
        failed({:unavailable, "the server does not show the name; try again after a renewal"})

      {:error, reason} ->
        failed(reason)

      _not_held ->
        {:error, :not_owner}
    end
  end

  @doc """
  Returns the fencing token of a name, if a process of this BEAM node certainly has it now.

  In `cp` it is an integer, and each registration has a greater one than the one before. Read it once
  when the process starts, and send it with every write. Let your storage refuse all but integers,
  and smaller ones than it has seen: a process that was asleep does not know at once that it has lost
  its name. In `ap` the token is a string without an order, and no fence. It changes whenever the
  name is registered again.
  """
  @spec token(key) :: pos_integer | String.t() | nil
  def token(key) do
    {config, _, text} = split(key)
    valid_token(config, {:name, text})
  end

  @doc "Returns the fencing token of a local process's membership, as `token/1` does for a name."
  @spec member_token(key, String.t(), pid) :: pos_integer | String.t() | nil
  def member_token(key, member, pid \\ self()) do
    {config, _, group} = split(key)
    valid_token(config, {:member, group, member, pid})
  end

  defp valid_token(config, key) do
    entry = Keeper.find(config.name, key)
    if entry && Keeper.valid?(config, entry), do: Record.token(config, entry.token)
  end

  @doc """
  Puts the calling process into a group until it leaves or dies. The options are:

  - `:meta`: a `t:meta/0` that the others see. Join again to change it.
  - `:member`: a string to be listed as instead of the pid, such as `"10.0.0.5:4000"`.
  - `:defer`: if no server responds, log a warning, return `:ok` and join in the background. This is
    the default in `ap`. A rejection by a server still exits, or is logged if it comes later.
  - `rejoin: false`, in `cp` only: hold the membership like a name. When it is lost, the process is
    stopped with `{:quorate, :name_lost, group, nil}`. Its meta cannot be changed.

  If the membership ends in another way, the next renewal joins again. Processes that join with the
  same `:member` are listed once, with the meta of the last one. If that one leaves, the next renewal
  of another one brings the member back.
  """
  @spec join(key, meta: meta, member: String.t(), defer: boolean, rejoin: boolean) :: :ok
  def join(key, options \\ []) do
    {config, name, group} = split(key)
    defaults = [meta: %{}, member: Owner.text(self()), defer: config.mode == :ap, rejoin: true]
    options = options |> Keyword.validate!(defaults) |> Map.new()
    key = {:member, group, options.member, self()}
    known = Keeper.find(config.name, key)
    check_join(config, known, options)

    entry = known || %Entry{key: key, pid: self(), name: name, rejoin: options.rejoin}
    entry = %{entry | meta: Meta.normalize!(options.meta)}

    # A supervisor starts its children in turn, so only the first one waits for the timeout.
    result =
      if options.defer and Keeper.deferring?(config.name),
        do: {:error, {:unavailable, "an earlier join is still waiting"}},
        else: claim(config, entry)

    case result do
      :ok -> :ok
      {:error, {:unavailable, why}} when options.defer -> defer(config, entry, why)
      {:error, reason} -> failed(reason)
    end
  end

  defp check_join(config, known, options) do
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

    Keeper.defer(config.name, entry)
  end

  @doc """
  Takes the calling process out of a group. If it has not joined as `member`, takes out the processes
  of this BEAM node that have.
  """
  @spec leave(key, String.t()) :: :ok
  def leave(key, member \\ Owner.text(self())) do
    {config, _, group} = split(key)
    forget(config, {:member, group, member, self()})
  end

  @doc "Returns the members of a group, each with its meta."
  @spec members(key) :: [{owner, map}]
  def members(key) do
    {config, _, group} = split(key)
    config |> Limiter.run(fn -> Entry.members(config, group) end) |> result()
  end

  @doc """
  Tells the calling process who has a name or is in a group: now, and whenever that changes.

  The messages are `{:quorate, :owner, name, owner}` and `{:quorate, :members, group, members}`, with
  what `owner/1` and `members/1` return. To end this, stop the process that is returned.

  With `:entries`, a list of filters takes the place of the name: `:name`, `:name_prefix` and
  `:group`, as in `watch(:entries, name_prefix: "jobs/", group: "workers")`. The message is
  `{:quorate, :entries, key, entries}`, with a `t:entry/0` for everything that matches any filter.

  A slow reader should pass `active: :once`. The watch then pauses after each message until
  `watch_next/1` is called, so the reader gets the newest state instead of a backlog.

  In `ap`, a server that is cut off or has just started may lack live entries. The watch moves to a
  server that is sure. While there is none, it reports no end but those that somebody has asked for.
  """
  @spec watch(:owner | :members | :entries, key, active: true | :once) :: {:ok, pid}
  def watch(subject, key, options \\ []) when subject in [:owner, :members, :entries] do
    {config, name, text} = split(key)
    target = if subject == :entries, do: name, else: text
    Watcher.start_link(config, subject, key, target, Keyword.validate!(options, [:active]))
  end

  @doc "Asks a watch with `active: :once` for the newest state, once that differs from the last."
  @spec watch_next(pid) :: :ok
  defdelegate watch_next(watch), to: Watcher, as: :next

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
  have ended. Kills those that are left after `timeout` ms. A process that holds a name on behalf of
  a child calls this before it gives the name up. The caller has to trap exits.
  """
  @spec stop_child(pid, term, non_neg_integer) :: :ok
  def stop_child(pid, reason, timeout) do
    # The ttl only bounds the wait for processes that hang in native code.
    tree = %{pid: pid, workers: [], keeper: nil, ttl: 10_000}

    with [_ | _] = killed <- Guard.stop_tree(tree, reason, timeout) do
      Log.write(:warning, fn -> "killed #{inspect(killed)}, still running after #{timeout} ms" end)
    end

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
    Keeper.request_slot(config.name, text, count)
  end

  @doc "Releases a slot, or stops waiting for it. This also happens when its process ends."
  @spec release_slot(slot :: term) :: :ok
  defdelegate release_slot(slot), to: Keeper

  defp claim(config, entry) do
    with {:ok, entry} <- Limiter.run(config, fn -> Entry.claim(config, entry) end),
         do: Keeper.keep(config.name, entry)
  end

  # If the release cannot be sent, the entries expire with their leases.
  defp forget(config, key) do
    entries = Keeper.forget(config.name, key)
    if entries != [], do: Limiter.run(config, fn -> Release.run(config, entries) end)
    :ok
  end

  defp within(config, nil, fun), do: Limiter.run(config, fn -> fun.(config) end)

  defp within(config, timeout, fun) when is_integer(timeout) and timeout > 0 do
    deadline = System.monotonic_time(:millisecond) + timeout

    Limiter.run(%{config | queue_timeout: timeout}, fn ->
      fun.(%{config | timeout: max(deadline - System.monotonic_time(:millisecond), 1)})
    end)
  end

  # Returns the config of the client, the name, and the text that the registry has for the name.
  @doc false
  def split(key) do
    {config, name} = Client.split(key)
    {config, name, Name.text(name)}
  end

  defp result({:ok, value}), do: value
  defp result({:error, reason}), do: failed(reason)

  defp failed({kind, why}), do: exit({:quorate, kind, why})
end
