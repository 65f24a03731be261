defmodule Quorate.JSON do
  @moduledoc false
  # Uses `:json` on OTP 27 or later, and jiffy otherwise. `null` maps to `nil`.

  if Code.ensure_loaded?(:json) do
    def encode(term), do: IO.iodata_to_binary(:json.encode(term, &encode_value/2))

    defp encode_value(nil, _), do: "null"
    defp encode_value(term, encoder), do: :json.encode_value(term, encoder)

    defp decode!(text) do
      {term, :ok, rest} = :json.decode(text, :ok, %{null: nil})
      "" = String.trim(rest)
      term
    end
  else
    def encode(term), do: IO.iodata_to_binary(:jiffy.encode(term, [:use_nil]))
    defp decode!(text), do: :jiffy.decode(text, [:return_maps, :use_nil])
  end

  @doc "Returns `{:ok, term}`, or `:error` if the text is not JSON."
  def decode(text) do
    with :error <- try_decode(text), do: try_decode(normalize_numbers(text))
  end

  defp try_decode(text) do
    {:ok, decode!(text)}
  catch
    _, _ -> :error
  end

  # The libraries reject some valid numbers, such as `0e999`. One entry's metadata must not make a
  # whole list unreadable, so each float is rewritten, or becomes `null` if it is out of range. The
  # pattern also matches strings, so that the digits inside them are left alone.
  defp normalize_numbers(text),
    do: Regex.replace(~r/"(?:[^"\\]++|\\.)*+"|-?\d++[.eE][\d.eE+-]++/, text, &normalize_match/1)

  defp normalize_match("\"" <> _ = string), do: string

  defp normalize_match(number) do
    number = if number =~ ".", do: number, else: String.replace(number, ["e", "E"], ".0e")
    number |> String.to_float() |> Float.to_string()
  rescue
    ArgumentError -> "null"
  end
end
