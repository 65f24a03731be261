defmodule Quorate.Meta do
  @moduledoc false
  # Converts metadata to terms that both JSON libraries encode in the same way. This runs in the
  # caller, so that invalid metadata raises there, and not in a task that also registers other
  # entries.

  @doc "Returns the metadata as it will be read back, or raises an `ArgumentError`."
  def normalize!(meta) when is_map(meta) and not is_struct(meta), do: value(meta)

  def normalize!(meta),
    do: raise(ArgumentError, "Quorate: metadata has to be a plain map, not #{inspect(meta)}")

  defp value(%type{} = time) when type in [DateTime, NaiveDateTime, Date, Time],
    do: type.to_iso8601(time)

  # The fields of a struct may be private, so the user must convert it explicitly.
  defp value(%_{} = struct) do
    if String.Chars.impl_for(struct),
      do: value(to_string(struct)),
      else: invalid(struct, "a list or a plain map, for example with Map.from_struct/1")
  end

  defp value(%{} = map) do
    converted = Map.new(map, fn {key, value} -> {key(key), value(value)} end)
    if map_size(converted) == map_size(map), do: converted, else: duplicate_keys(map)
  end

  defp value(list) when is_list(list), do: Enum.map(list, &value/1)
  defp value(term) when is_boolean(term) or is_number(term), do: term
  defp value(null) when null in [nil, :null], do: nil
  defp value(atom) when is_atom(atom), do: Atom.to_string(atom)

  defp value(text) when is_binary(text) do
    if String.valid?(text),
      do: text,
      else: invalid(text, "UTF-8, for example with Base.encode64/1")
  end

  defp value(term), do: invalid(term, "a string, a list or a map")

  defp key(key) when is_atom(key), do: Atom.to_string(key)
  defp key(key) when is_binary(key) or is_number(key), do: value(to_string(key))
  defp key(key), do: invalid(key, "a string")

  defp duplicate_keys(map) do
    groups = map |> Map.keys() |> Enum.group_by(&key/1)
    {text, [first, second | _]} = Enum.find(groups, fn {_, keys} -> length(keys) > 1 end)

    raise ArgumentError,
          "Quorate: the keys #{inspect(first)} and #{inspect(second)} are the same in JSON, so " <>
            "one value would be lost. Metadata is read back with string keys; use #{inspect(text)}"
  end

  defp invalid(term, wanted) do
    raise ArgumentError,
          "Quorate: metadata is stored as JSON, which cannot represent #{inspect(term)}. " <>
            "Convert it to #{wanted}"
  end
end
