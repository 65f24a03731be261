defmodule Quorate.Shards.Holder do
  @moduledoc false
  # The process that registers one shard's name. The client releases the name when the holder has
  # exited, and kills the holder and its descendants when the name is lost.
  #
  # The child's parent is a `Quorate.Shards.Parent` below the holder, because a parent is blocked
  # while its child is in `init/1` or in its grace period, and the holder has to notice a loss
  # meanwhile. The holder exits by returning from `loop/1`.

  alias Quorate.{Child, Validity}
  alias Quorate.Shards.{Parent, Pool}

  @typedoc """
  - `index`, `name`, `token`: the shard, its name in the registry, and the claim's fencing token.
  - `phase`: the child's progress, which only moves forwards.
  - `parent`, `shutdown`: the child's parent and `:shutdown` value. Both are `nil` exactly in the
    phase `:claimed`.
  """
  @type t :: %__MODULE__{
          pool: Pool.t(),
          index: non_neg_integer,
          name: String.t(),
          token: pos_integer,
          worker: pid,
          phase: :claimed | :starting | :running | :stopping,
          parent: pid | nil,
          shutdown: timeout | :brutal_kill | nil
        }
  @enforce_keys [:pool, :index, :name, :token, :worker]
  defstruct @enforce_keys ++ [phase: :claimed, parent: nil, shutdown: nil]

  @check_interval 1_000

  @doc """
  Claims a shard. The caller gets `{:claimed, holder, token}`, and `{:lost, holder}` after a loss
  or a yield. The holder exits with `{:failed, reason}` if the child ends while the shard is
  wanted and held.
  """
  def start_link(pool, index) do
    worker = self()
    spawn_link(fn -> claim(pool, index, worker) end)
  end

  @doc "Starts the child of a claimed shard."
  def run(holder), do: send(holder, {:run, self()})

  @doc "Stops the child with its grace period, and then releases the shard."
  def stop(holder), do: send(holder, {:stop, self()})

  defp claim(pool, index, worker) do
    Process.flag(:trap_exit, true)
    key = Pool.key(pool, index)

    with :yes <- Quorate.register_name(key, self(), meta: %{shards: pool.count}),
         {:ok, token} <- Quorate.fetch_token(key) do
      send(worker, {:claimed, self(), token})
      :timer.send_interval(@check_interval, :check)

      name = Pool.shard_name(pool, index)
      loop(%__MODULE__{pool: pool, index: index, name: name, token: token, worker: worker})
    end
  end

  defp loop(%__MODULE__{worker: worker, parent: parent} = state) do
    receive do
      {:run, ^worker} ->
        loop(start_child(state))

      {:started, ^parent} ->
        loop(%{state | phase: :running})

      {:which_child, _} = request when parent != nil ->
        send(parent, request)
        loop(state)

      {:stop, ^worker} ->
        stop_child(state, :shutdown)

      {:EXIT, ^parent, reason} ->
        if state.phase != :stopping and held?(state), do: exit({:failed, reason})

      {:EXIT, _guard, {:quorate, :name_lost, _, _} = reason} ->
        lose(state, reason)

      {:EXIT, _guard, {:shutdown, {:quorate, :yielded, _}} = reason} ->
        send(worker, {:lost, self()})
        stop_child(state, reason)

      {:EXIT, _, reason} when reason != :normal ->
        stop_child(state, :shutdown)

      # `Quorate.unregister_name/1` on this node frees the name without an exit signal.
      :check ->
        if held?(state),
          do: loop(state),
          else: lose(state, {:quorate, :name_lost, state.name, nil})

      # Until there is a parent, requests for the child wait in the mailbox.
      _other when parent != nil ->
        loop(state)
    end
  end

  defp held?(state),
    do: Quorate.fetch_token({state.pool.client, state.name}) == {:ok, state.token}

  defp start_child(%{name: name} = state) do
    spec = Child.spec!(state.pool.child, shard: state.index, token: state.token)
    parent = Parent.start_link(spec, name)
    %{state | phase: :starting, parent: parent, shutdown: spec.shutdown}
  catch
    _kind, reason -> exit({:failed, {reason, __STACKTRACE__}})
  end

  defp stop_child(%{phase: :claimed}, _reason), do: :ok
  defp stop_child(%{phase: :stopping} = state, _reason), do: loop(state)

  # A supervisor that hangs in `init/1` enforces no time limits on its own children.
  defp stop_child(%{phase: :starting} = state, reason) do
    shutdown = if state.shutdown == :infinity, do: Child.default_shutdown(), else: state.shutdown
    Quorate.stop_child(state.parent, reason, shutdown, name: state.name)
  end

  defp stop_child(%{phase: :running} = state, reason) do
    Process.exit(state.parent, reason)
    loop(%{state | phase: :stopping})
  end

  defp lose(%{phase: :claimed}, _reason), do: :ok

  defp lose(state, reason) do
    send(state.worker, {:lost, self()})
    grace_period = Validity.time_to_stop(state.pool.ttl)
    Quorate.stop_child(state.parent, reason, grace_period, name: state.name)
  end
end
