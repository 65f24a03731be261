defmodule Quorate.Shards.Parent do
  @moduledoc false
  # The process that starts and stops the child of one shard, on behalf of the shard's
  # `Quorate.Shards.Holder`. It exits when the child has ended.

  @typedoc "The running child, its `:shutdown` value, and the shard's name for the log."
  @type t :: %__MODULE__{child: pid, shutdown: timeout | :brutal_kill, name: String.t()}
  @enforce_keys [:child, :shutdown, :name]
  defstruct @enforce_keys

  @doc "Starts a parent. The caller gets `{:started, parent}` when the child's start has returned."
  def start_link(spec, name) do
    holder = self()
    spawn_link(fn -> init(spec, name, holder) end)
  end

  defp init(%{start: {module, function, arguments}} = spec, name, holder) do
    Process.flag(:trap_exit, true)

    child =
      case apply(module, function, arguments) do
        {:ok, child} -> child
        {:ok, child, _info} -> child
        other -> exit({:child_not_started, other})
      end

    # A child that was started without a link would otherwise outlive a lost shard.
    Process.link(child)
    send(holder, {:started, self()})
    loop(%__MODULE__{child: child, shutdown: spec.shutdown, name: name})
  end

  defp loop(%__MODULE__{child: child} = state) do
    receive do
      {:which_child, reply_to} ->
        send(reply_to, {reply_to, child})
        loop(state)

      {:EXIT, ^child, reason} ->
        exit({:child_ended, reason})

      {:EXIT, _holder, reason} when reason != :normal ->
        Quorate.stop_child(child, reason, state.shutdown, name: state.name)

      _other ->
        loop(state)
    end
  end
end
