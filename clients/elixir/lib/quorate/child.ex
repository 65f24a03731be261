defmodule Quorate.Child do
  @moduledoc false
  # Interprets the option `:child` of `Quorate.Singleton` and `Quorate.Shards`.

  @default_shutdown 5_000

  @doc """
  Returns a child specification that has a `:shutdown` value. The child gets `options` in addition
  to its own, and a function gets their values as its arguments.
  """
  def spec!(child, options) do
    spec = child |> add_options(options) |> Supervisor.child_spec([])
    default = if spec[:type] == :supervisor, do: :infinity, else: @default_shutdown
    Map.update(spec, :shutdown, default, &shutdown!/1)
  end

  @doc "Returns a valid `:shutdown` value unchanged, and raises for any other."
  def shutdown!(time) when is_integer(time) and time >= 0, do: time
  def shutdown!(shutdown) when shutdown in [:infinity, :brutal_kill], do: shutdown

  def shutdown!(other) do
    raise ArgumentError,
          "Quorate: shutdown has to be a time in ms, :infinity or :brutal_kill, " <>
            "not #{inspect(other)}"
  end

  @doc "Returns the grace period of a worker that sets none, which is the same as in OTP."
  def default_shutdown, do: @default_shutdown

  defp add_options(fun, options) when is_function(fun, length(options)),
    do: apply(fun, Keyword.values(options))

  defp add_options(module, options) when is_atom(module), do: {module, options}
  defp add_options({module, own}, options) when is_list(own), do: {module, options ++ own}

  defp add_options(%{start: {module, function, [own]}} = spec, options) when is_list(own),
    do: %{spec | start: {module, function, [options ++ own]}}

  defp add_options(_child, options) do
    keys = Keyword.keys(options)
    duty = if :name in keys, do: ". The child has to register that name, which a Task cannot do"

    raise ArgumentError,
          "Quorate: the child's only argument has to be a keyword list, because the options " <>
            "#{inspect(keys)} are added to it. For any other child, pass a function: " <>
            "child: fn #{Enum.join(keys, ", ")} -> child_spec end#{duty}"
  end
end
