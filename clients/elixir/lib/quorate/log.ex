defmodule Quorate.Log do
  @moduledoc false
  # `Logger` blocks its caller when its output is stuck, so each line gets a process of its own.

  require Logger

  @doc "Logs the text that a function returns, and does not wait for that."
  def write(level, text), do: spawn(fn -> Logger.log(level, "Quorate: " <> text.()) end)
end
