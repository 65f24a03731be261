defmodule Quorate.Spawn do
  @moduledoc false
  # Starts the short-lived processes of a request. Each inherits the priority of its parent, so that
  # all steps of a keep-alive overtake other work.

  @doc """
  Runs `fun` in a temporary process and returns its result, so that late responses never reach the
  caller's mailbox. The exit of that process also ends whatever `fun` has started with `link/1`.
  """
  def isolated(fun) do
    {_pid, monitor} = Process.spawn(fn -> exit({:shutdown, fun.()}) end, [:monitor, priority()])

    receive do
      {:DOWN, ^monitor, _, _, {:shutdown, result}} -> result
      {:DOWN, ^monitor, _, _, reason} -> exit(reason)
    end
  end

  @doc "Starts a process that is linked to the caller."
  def link(fun), do: Process.spawn(fun, [:link, priority()])

  defp priority, do: Process.info(self(), :priority)
end
