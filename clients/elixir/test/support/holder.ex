defmodule Holder do
  @moduledoc "A minimal process that holds a name."
  use GenServer

  def start_link(options),
    do: GenServer.start_link(__MODULE__, false, options)

  @doc "Starts an unlinked holder, so that it can be started from another BEAM node."
  def start(key, trap \\ false), do: GenServer.start(__MODULE__, trap, name: {:via, Quorate, key})

  @impl true
  def init(trap) do
    if trap, do: Process.flag(:trap_exit, true)
    {:ok, []}
  end

  @impl true
  def handle_call(:where, _from, state), do: {:reply, node(), state}
  def handle_call({:join, group}, _from, state), do: {:reply, Quorate.join(group), state}
  def handle_call(:messages, _from, state), do: {:reply, state, state}

  @impl true
  def handle_info(message, state), do: {:noreply, [message | state]}
end
