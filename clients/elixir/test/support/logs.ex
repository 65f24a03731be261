defmodule Logs do
  @moduledoc "Lets a test wait for a line of the log."

  @doc "Sends `{:log, text}` to the calling test for each line that contains `pattern`."
  def forward(pattern) do
    id = :"logs#{System.unique_integer([:positive])}"
    :ok = :logger.add_handler(id, __MODULE__, %{config: {self(), pattern}})
    ExUnit.Callbacks.on_exit(fn -> :logger.remove_handler(id) end)
  end

  def log(%{msg: {:string, text}}, %{config: {test, pattern}}) do
    if to_string(text) =~ pattern, do: send(test, {:log, to_string(text)})
  end

  def log(_, _), do: :ok
end
