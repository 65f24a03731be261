defmodule Reporter do
  @moduledoc "A child that reports its start and its `terminate/2`, in which it hangs if `:slow`."
  use GenServer

  def start_link(options),
    do: GenServer.start_link(__MODULE__, options, Keyword.take(options, [:name]))

  @impl true
  def init(options) do
    Process.flag(:trap_exit, true)
    send(options[:test], {:started, self(), options[:shard], options[:token]})
    if options[:slow_init], do: receive(do: (:finish -> :ok))
    {:ok, options}
  end

  @impl true
  def handle_call(:shard, _from, options), do: {:reply, options[:shard], options}

  @impl true
  def terminate(reason, options) do
    send(options[:test], {:terminating, self(), options[:shard], reason})
    if options[:slow], do: receive(do: (:finish -> :ok))
  end
end
