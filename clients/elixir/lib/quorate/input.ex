defmodule Quorate.Input do
  @moduledoc false
  # Reads access tokens and PEM files as the command line does.

  @doc "Converts the content of a file to UTF-8, without byte order marks."
  def decode(bytes) do
    text =
      case :unicode.bom_to_encoding(bytes) do
        {{:utf16, _} = encoding, _} -> :unicode.characters_to_binary(bytes, encoding)
        _ -> bytes
      end

    String.replace(text, "\uFEFF", "")
  end

  @doc "Returns an access token without the white space around it, or `nil` if it is invalid."
  def token(text) do
    token = String.trim(text)
    if token =~ ~r/\A[!-~]+\z/, do: token
  end

  @doc "Returns whether a path or an address may be a key, a token or a password instead."
  def may_be_secret?(text) do
    # A path has a dot, or more slashes than base64 has.
    is_dense = text =~ ~r/[+=]/ or length(:binary.matches(text, "/")) * 20 < byte_size(text)

    text =~ ~r/-----BEGIN|quorate_[0-9a-fA-F]{64}|:.*@/s or
      (text =~ ~r/\A[A-Za-z0-9+\/=_ \r\n-]{32,}\z/ and is_dense)
  end

  def pem_entries(text), do: text |> normalise() |> :public_key.pem_decode()

  @doc "Returns all certificates, of which there is at least one. Raises rather than skip one."
  def certificates!(text) do
    [_ | _] = found = for {:Certificate, der, :not_encrypted} <- pem_entries(text), do: der

    # A marker in UTF-16 has zeros if it is read as UTF-8, and in the reverse case U+2D2D.
    markers = :binary.matches(normalise(text), ["CERTIFICATE--", "PKCS7--", "\0", "\u2D2D"])
    true = length(markers) == 2 * length(found)
    found
  end

  # `cat` joins two markers if the first file has no final newline.
  defp normalise(text) do
    text
    |> String.replace("----------BEGIN ", "-----\n-----BEGIN ")
    |> String.split("\n")
    |> Enum.map(&String.trim/1)
    |> Enum.reject(&String.starts_with?(&1, "#"))
    |> Enum.map_join(&(&1 <> "\n"))
  end
end
