defmodule Quorate.Name do
  @moduledoc false
  # Terms as names in the registry. `inspect/1` does not fit: its text changes between versions of
  # Elixir, and two nodes that wrote one name differently would both get it.

  @doc "Returns whether a term can name a client: an alias such as `Discovery`."
  def client?(term), do: is_atom(term) and match?("Elixir." <> _, Atom.to_string(term))

  @doc "Returns the text for a name. A string is its own text."
  def text(name) when is_binary(name), do: name
  def text(name), do: write(name)

  defp write(integer) when is_integer(integer), do: Integer.to_string(integer)
  defp write(tuple) when is_tuple(tuple), do: "{#{write_all(Tuple.to_list(tuple))}}"
  defp write(list) when length(list) >= 0, do: "[#{write_all(list)}]"
  defp write(binary) when is_binary(binary), do: ~s("#{escape(binary)}")

  defp write(atom) when is_atom(atom) do
    text = Atom.to_string(atom)
    ":" <> if(text =~ ~r/\A[a-z_][a-zA-Z0-9_]*\z/, do: text, else: write(text))
  end

  defp write(other) do
    raise ArgumentError,
          "a Quorate name consists of strings, atoms, integers, tuples and lists; " <>
            "use one of those instead of #{inspect(other)}"
  end

  defp write_all(terms), do: Enum.map_join(terms, ", ", &write/1)

  defp escape(<<char, rest::binary>>) when char in [?", ?\\], do: <<?\\, char>> <> escape(rest)

  defp escape(<<char::utf8, rest::binary>>) when char in 0x20..0x7E or char >= 0xA0,
    do: <<char::utf8>> <> escape(rest)

  defp escape(<<byte, rest::binary>>), do: "\\x" <> Base.encode16(<<byte>>) <> escape(rest)
  defp escape(<<>>), do: ""
end
