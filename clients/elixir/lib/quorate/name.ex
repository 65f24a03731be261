defmodule Quorate.Name do
  @moduledoc false
  # Encodes terms as registry names. A string that the registry accepts is left unchanged, so that
  # clients in other languages can use it. Any other term becomes `beam:` followed by a form that
  # resembles its source code, such as `beam:{:cart, 17}`. An encoding that is too long is hashed.
  #
  # - Different terms have different encodings, so a string that begins with `beam:` is quoted too.
  # - A term has the same encoding on every node and in every release. Otherwise two nodes could
  #   both acquire the name. Neither `inspect/1` nor `:erlang.term_to_binary/1` guarantees this.

  alias Quorate.Owner

  @prefix "beam:"
  @size_max 512

  # Tags of Erlang's external term format.
  @format_version 131
  @new_pid_ext 88
  @new_port_ext 89
  @newer_reference_ext 90
  @atom_utf8_ext 118
  @small_atom_utf8_ext 119
  @v4_port_ext 120

  @doc "Returns the encoding of a name or a group."
  def text(name) do
    if plain?(name), do: name, else: shorten(@prefix <> write(name))
  end

  defp plain?(@prefix <> _), do: false
  defp plain?(name) when name in ["", ".", ".."], do: false
  defp plain?(name), do: is_binary(name) and byte_size(name) <= @size_max and printable?(name)

  defguardp is_printable(char) when char in 0x20..0x7E or char >= 0xA0

  defp printable?(<<char::utf8, rest::binary>>) when is_printable(char), do: printable?(rest)
  defp printable?(rest), do: rest == ""

  defp shorten(text) when byte_size(text) <= @size_max, do: text
  defp shorten(text), do: @prefix <> "sha256:" <> Base.encode16(:crypto.hash(:sha256, text))

  defp write(integer) when is_integer(integer), do: Integer.to_string(integer)
  defp write(float) when is_float(float), do: "#Float<#{Base.encode16(<<float::float>>)}>"
  defp write(tuple) when is_tuple(tuple), do: "{#{write_all(Tuple.to_list(tuple))}}"
  defp write(list) when is_list(list), do: "[#{write_all(list)}]"
  defp write(binary) when is_binary(binary), do: ~s("#{escape(binary)}")

  defp write(bits) when is_bitstring(bits),
    do: "#Bits<#{for <<bit::1 <- bits>>, into: "", do: Integer.to_string(bit)}>"

  defp write(atom) when is_atom(atom) do
    text = Atom.to_string(atom)
    ":" <> if(text =~ ~r/\A[a-z_][a-zA-Z0-9_]*\z/, do: text, else: write(text))
  end

  # Sorts the encoded pairs, because since OTP 26 the order of atom keys differs between nodes.
  defp write(map) when is_map(map) do
    pairs = for {key, value} <- Map.to_list(map), do: "#{write(key)} => #{write(value)}"
    "%{#{pairs |> Enum.sort() |> Enum.join(", ")}}"
  end

  defp write(fun) when is_function(fun) do
    info = Function.info(fun)
    fields = if info[:type] == :external, do: [:name, :arity], else: [:new_uniq, :new_index, :env]
    "#Function<#{write_all(for field <- [:module | fields], do: info[field])}>"
  end

  # Encodes a pid, port or reference by its numbers in Erlang's external format. Without
  # distribution, every BEAM has the same node name and numbers, so the incarnation is added.
  defp write(id) do
    <<@format_version, tag, rest::binary>> = :erlang.term_to_binary(id, minor_version: 2)
    incarnation = if node(id) == :nonode@nohost, do: [Owner.incarnation()], else: []
    {kind, numbers} = numbers(tag, rest)
    "##{kind}<#{write_all([node(id) | numbers] ++ incarnation)}>"
  end

  # A port's id has one word or two, depending on the tag, so the shorter form is padded.
  defp numbers(@new_pid_ext, rest), do: {"PID", words(skip_node(rest))}
  defp numbers(@new_port_ext, rest), do: {"Port", [0 | words(skip_node(rest))]}
  defp numbers(@v4_port_ext, rest), do: {"Port", words(skip_node(rest))}

  defp numbers(@newer_reference_ext, <<_count::16, rest::binary>>),
    do: {"Reference", words(skip_node(rest))}

  defp skip_node(<<@small_atom_utf8_ext, size, _::binary-size(size), rest::binary>>), do: rest
  defp skip_node(<<@atom_utf8_ext, size::16, _::binary-size(size), rest::binary>>), do: rest

  defp words(binary), do: for(<<word::32 <- binary>>, do: word)

  # The last clause is for an improper list.
  defp write_all([]), do: ""
  defp write_all([last]), do: write(last)
  defp write_all([head | tail]) when is_list(tail), do: "#{write(head)}, #{write_all(tail)}"
  defp write_all([head | tail]), do: "#{write(head)} | #{write(tail)}"

  defp escape(<<char, rest::binary>>) when char in [?", ?\\], do: <<?\\, char>> <> escape(rest)

  defp escape(<<char::utf8, rest::binary>>) when is_printable(char),
    do: <<char::utf8>> <> escape(rest)

  defp escape(<<byte, rest::binary>>), do: "\\x" <> Base.encode16(<<byte>>) <> escape(rest)
  defp escape(<<>>), do: ""
end
