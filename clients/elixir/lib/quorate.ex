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
  - `:credential`: the token for servers that require one.
  - `:ssl`: options of `:ssl.connect/3` for https, such as `cacertfile: "ca.crt"`.
  - `:name`: for a second client, such as one in the other mode: an alias. Use it in the key, as in
    `{:via, Quorate, {MyClient, "cart-17"}}` and `Quorate.members({MyClient, "room-7"})`.

  ## When no server can answer

  Then functions exit, as `GenServer.call/3` does, with `{:quorate, :unavailable, why}`, or with
  `{:quorate, :refused, why}` if the server refuses the request. So does the start of a process with
  a `:via` name; for a supervisor that is an error like any other.
  """

  alias Quorate.{Client, Entry, Keeper, Name, Owner, Release, Watcher}

  @typedoc """
  A name or a group: any term. The registry knows a string as itself, and `:leader` and `{:cart,
  17}` as `beam::leader` and `beam:{:cart, 17}`.

  A pair that begins with the `:name` of a client is `{client, name}`: `{Discovery, "web"}` is
  `"web"` at the client `Discovery`. For that pair as a name, write `{Quorate, {Discovery, "web"}}`.
  """
  @type key :: name | {client :: module, name}
  @type name :: term

  @typedoc """
  A process, or the string by which the registry knows it: not a process, or one on a BEAM node that
  this one has never been connected to.
  """
  @type owner :: pid | String.t()

  @doc "Returns a specification for a supervisor. Put it before the processes that use names."
  def child_spec(options) do
    %{Keeper.child_spec(options) | id: Keyword.get(options, :name, __MODULE__)}
  end

  @doc "Starts a client."
  defdelegate start_link(options), to: Keeper

  @doc "Registers a process of this BEAM node. Returns `:no` if the name is taken. For `:via`."
  @spec register_name(key, pid) :: :yes | :no
  def register_name(key, pid) when node(pid) == node() do
    {config, name, text} = split(key)

    with nil <- local(config, text),
         {:ok, entry} <- Entry.claim(config, %Entry{key: {:name, text}, pid: pid, name: name}),
         :ok <- Keeper.keep(config.name, entry) do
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
    owner = local(config, text) || result(Entry.owner(config, text))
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
    config |> Entry.owner(name) |> result()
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
    entry = Keeper.find(config.name, {:name, text})

    if entry && Keeper.valid?(config, entry),
      do: if(config.mode == :cp, do: String.to_integer(entry.token), else: entry.token)
  end

  @doc """
  Puts the calling process into a group until it leaves or dies.

  Options: `:meta`, a map that the others see, and `:member`, a string to be listed as instead of the
  pid, such as `"10.0.0.5:4000"`. Join again to change the meta.

  If the membership ends in another way, the next renewal joins again. Processes that join with the
  same `:member` are listed once, with the meta of the last one. If that one leaves, the next renewal
  of another one brings the member back.
  """
  @spec join(key, meta: map, member: String.t()) :: :ok
  def join(key, options \\ []) do
    {config, _, group} = split(key)
    options = Keyword.validate!(options, meta: %{}, member: Owner.text(self()))
    key = {:member, group, options[:member], self()}

    entry = Keeper.find(config.name, key) || %Entry{key: key, pid: self()}

    with {:ok, entry} <- Entry.claim(config, %{entry | meta: options[:meta]}),
         :ok <- Keeper.keep(config.name, entry) do
      :ok
    else
      {:error, reason} -> failed(reason)
    end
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
    config |> Entry.members(group) |> result()
  end

  @doc """
  Tells the calling process who has a name or is in a group: now, and whenever that changes.

  The messages are `{:quorate, :owner, name, owner}` and `{:quorate, :members, group, members}`, with
  what `owner/1` and `members/1` return. To end this, stop the process that is returned.

  In `ap`, a server that is cut off or has just started may lack live entries. The watch moves to a
  server that is sure. While there is none, it reports no end but those that somebody has asked for.
  """
  @spec watch(:owner | :members, key) :: {:ok, pid}
  def watch(subject, key) when subject in [:owner, :members] do
    {config, _, name} = split(key)
    Watcher.start_link(config, subject, key, name)
  end

  defp forget(config, key), do: Release.run(config, Keeper.forget(config.name, key))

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
