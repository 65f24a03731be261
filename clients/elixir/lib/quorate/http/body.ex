defmodule Quorate.HTTP.Body do
  @moduledoc false
  # Decodes the body of a response while it arrives, and finds its end (RFC 9112, section 6.3).

  @typedoc """
  What the decoder expects next:

  - `{:length, n}`: the last `n` bytes of a body with a known length.
  - `:until_closed`: any bytes, because the body ends with its connection.
  - `{:chunk, n}`: the last `n` bytes of a chunk.
  - `{:size | :chunk_end | :trailer, start}`: a line, of which `start` has arrived.
  - `:done`: nothing, because the body is complete.
  """
  @type t ::
          {:length | :chunk, pos_integer}
          | {:size | :chunk_end | :trailer, binary}
          | :until_closed
          | :done

  @line_max 8_192

  @doc "Returns the decoder for a response with these header lines in lower case, or `:error`."
  @spec new(integer, [String.t()]) :: {:ok, t} | :error
  def new(status, _headers) when status in [204, 304], do: {:ok, :done}

  def new(_status, headers) do
    codings = for "transfer-encoding: " <> coding <- headers, do: coding
    lengths = for "content-length: " <> length <- headers, uniq: true, do: Integer.parse(length)

    case {codings, lengths} do
      {["chunked"], _ignored} -> {:ok, {:size, ""}}
      {[], []} -> {:ok, :until_closed}
      {[], [{0, ""}]} -> {:ok, :done}
      {[], [{length, ""}]} when length > 0 -> {:ok, {:length, length}}
      _ambiguous -> :error
    end
  end

  @doc "Returns the content of the next bytes. Bytes after the end of the body are an error."
  @spec decode(t, binary) :: {:ok, binary, t} | :error
  def decode(body, bytes), do: decode(body, bytes, [])

  defp decode(body, "", [content]), do: {:ok, content, body}
  defp decode(body, "", parts), do: {:ok, IO.iodata_to_binary(Enum.reverse(parts)), body}
  defp decode(:done, _surplus, _parts), do: :error
  defp decode(:until_closed, bytes, parts), do: decode(:until_closed, "", [bytes | parts])

  defp decode({kind, size}, bytes, parts) when kind in [:length, :chunk] do
    case bytes do
      <<part::binary-size(size), rest::binary>> ->
        decode(if(kind == :chunk, do: {:chunk_end, ""}, else: :done), rest, [part | parts])

      _ ->
        decode({kind, size - byte_size(bytes)}, "", [bytes | parts])
    end
  end

  defp decode({kind, start}, bytes, parts) do
    case :binary.split(bytes, "\n") do
      [line, rest] ->
        with {:ok, body} <- after_line(kind, String.trim_trailing(start <> line, "\r")),
             do: decode(body, rest, parts)

      [_] when byte_size(start) + byte_size(bytes) <= @line_max ->
        decode({kind, start <> bytes}, "", parts)

      [_] ->
        :error
    end
  end

  defp after_line(:size, line) do
    case Integer.parse(line, 16) do
      {0, _extensions} -> {:ok, {:trailer, ""}}
      {size, _extensions} when size > 0 -> {:ok, {:chunk, size}}
      _ -> :error
    end
  end

  defp after_line(:chunk_end, ""), do: {:ok, {:size, ""}}
  defp after_line(:chunk_end, _line), do: :error
  defp after_line(:trailer, ""), do: {:ok, :done}
  defp after_line(:trailer, _field), do: {:ok, {:trailer, ""}}
end
