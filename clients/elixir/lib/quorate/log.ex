defmodule Quorate.Log do
  @moduledoc false
  # `Logger` blocks its caller when its output is stuck, so each line is logged by a new process.

  require Logger

  @doc "Asynchronously logs the string that the function `text` returns."
  def write(level, text), do: spawn(fn -> Logger.log(level, "Quorate: " <> text.()) end)

  @doc "Logs a stray message, which must not crash a process that other processes depend on."
  def unexpected(receiver, message) do
    write(:warning, fn -> "#{inspect(receiver)} ignores the message #{inspect(message)}" end)
  end
end
