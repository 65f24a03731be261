defmodule Quorate.Shards do
  @moduledoc """
  Divides a fixed number of shards evenly among the nodes, and runs a child for each owned shard.

      {Quorate.Shards, name: "mail", count: 12, child: Mailer}

  Start this on every node, after a `cp` client. For each shard that the node gets, it calls
  `Mailer.start_link(shard: index, token: fencing_token)`. The options are:

  - `:name`, `:count`: the pool, and its number of shards. A worker with another count stands by
    until no worker with the current count is ready.
  - `:child`: a module, `{module, options}`, or a child specification whose only argument is a
    keyword list. It may also be a function that takes the index and the fencing token, and returns
    any child specification.
  - `:ready_after`: how long this worker has to run before ready workers give shards to it, in ms;
    5,000 by default.
  - `:worker`: a label for this node, by default its name.

  A child is stopped by its parent, so its `terminate/2` runs if it traps exits:

  - When the shard moves or the pool stops, the reason is `:shutdown`, and the child's `:shutdown`
    value applies as under a supervisor. The shard is released after the child has ended. For a
    child that is still in `init/1`, `:infinity` counts as 5 s.
  - After `quorate yield`, the reason is `{:shutdown, {:quorate, :yielded, name}}`, and the
    `:shutdown` value applies until the shard's deadline. Any worker may claim the shard next.
  - When the shard is lost, the reason is `{:quorate, :name_lost, name, winner}`, and the child is
    killed after a tenth of the `:ttl` (5 s at most), even if it was already stopping.

  If a child ends by itself, its shard is released, and claimed again after a second, regardless of
  its `:restart` value. If all children do so, the worker leaves its shards to the others for 30 s,
  doubling up to 5 minutes. The pool survives outages. It exits with `{:quorate, :refused, why}` if
  a server rejects a request.
  """

  # The parts, in reading order:
  #
  # - `Pool`: the options and the keys.
  # - `Plan`, `Failures`: the decisions, as pure functions.
  # - `Worker`, `Claims`: the process that acts on those decisions, and its record of shards.
  # - `Member`, `Holder`: the processes that hold the membership and each shard's name.
  # - `Parent`: the process that starts and stops a shard's child.

  alias Quorate.Shards.{Pool, Worker}

  @typedoc """
  `:not_a_process` means that the owner is a worker in another language, or runs on a BEAM node that
  this node has never been connected to. `:unreachable` comes with the reason of the failed call.
  """
  @type error :: :no_owner | {:not_a_process, String.t()} | {:unreachable, term}

  @doc false
  def child_spec(options) do
    # Like a supervisor, the worker enforces the time limits of its children itself.
    start = {__MODULE__, :start_link, [options]}
    %{id: {__MODULE__, options[:name]}, start: start, shutdown: :infinity, modules: [Worker]}
  end

  @doc "Starts a worker of the pool."
  @spec start_link(keyword) :: GenServer.on_start()
  def start_link(options), do: GenServer.start_link(Worker, Pool.new!(options))

  @doc "Returns the guard that lets a write succeed only while a shard has this fencing token."
  @spec guard(Quorate.key(), non_neg_integer, pos_integer) :: Quorate.guard()
  def guard(pool, index, token), do: {Pool.key(Quorate.resolve(pool), index), token: token}

  @doc """
  Returns the child that runs a shard, on any node. The caller need not be a worker, so the count is
  not checked: an index of `count` or more gives `{:error, :no_owner}`. A negative index raises.
  """
  @spec whereis(Quorate.key(), non_neg_integer, timeout) :: {:ok, pid} | {:error, error}
  def whereis(pool, index, timeout \\ 5_000) when is_integer(index) do
    if index < 0,
      do: raise(ArgumentError, "Quorate: a shard's index has to be 0 or more, not #{index}")

    case Quorate.owner(Pool.key(Quorate.resolve(pool), index)) do
      nil -> {:error, :no_owner}
      holder when is_pid(holder) -> ask_holder(holder, timeout)
      owner -> {:error, {:not_a_process, owner}}
    end
  end

  defp ask_holder(holder, timeout) do
    monitor = :erlang.monitor(:process, holder, alias: :reply_demonitor)
    send(holder, {:which_child, monitor})

    receive do
      {^monitor, child} -> {:ok, child}
      {:DOWN, ^monitor, _, _, :noconnection} -> {:error, {:unreachable, :noconnection}}
      {:DOWN, ^monitor, _, _, _} -> {:error, :no_owner}
    after
      timeout ->
        Process.demonitor(monitor, [:flush])

        # The reply may have arrived just before the alias was removed.
        receive do
          {^monitor, child} -> {:ok, child}
        after
          0 -> {:error, {:unreachable, :timeout}}
        end
    end
  end

  @doc """
  Finds a shard's child with `whereis/3`, and calls it. `timeout` applies to each of the two steps.
  After an error the request was not sent. Once it is sent, this exits as `GenServer.call/3` does.
  """
  @spec call(Quorate.key(), non_neg_integer, term, timeout) :: {:ok, term} | {:error, error}
  def call(pool, index, request, timeout \\ 5_000) do
    with {:ok, child} <- whereis(pool, index, timeout),
         do: {:ok, GenServer.call(child, request, timeout)}
  end
end
