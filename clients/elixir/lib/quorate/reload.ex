defmodule Quorate.Reload do
  @moduledoc false
  # Access tokens and certificates that follow their files (protocol H8). A file is read whenever it
  # is used. If it has become unreadable or invalid, the client logs one warning, and keeps the
  # previous content.
  #
  # `:ssl` could read the files itself, but it caches them for minutes, and accepts a certificate
  # that does not match its key.

  alias Quorate.{Input, Log}

  @typedoc """
  One file, or a certificate with its key.

  - `key`: the persistent term with the digest of the last content, and the last valid value.
  - `parse`: converts the contents of `paths`. It returns `nil` or raises if they are invalid.
  - `reported`: a part of the digest of the last content that a request has noticed.
  """
  @type t :: %__MODULE__{
          key: term,
          paths: [Path.t()],
          parse: ([binary] -> term),
          reported: :atomics.atomics_ref()
        }
  @enforce_keys [:key, :paths, :parse, :reported]
  defstruct @enforce_keys

  @doc "Returns a function that returns the access token in a file. Raises if the file is invalid."
  def token(client, path) do
    current = follow({client, :token}, [path], &parse_token/1)

    unless current.(),
      do: raise(ArgumentError, "Quorate: credential_file #{path} has to contain one access token")

    current
  end

  @doc """
  Returns a function that returns the options for `:ssl`, with contents in place of paths. The CA
  and the client certificate are separate, so that a mismatched key does not hold back a new CA.
  """
  def ssl(client, options) do
    followed = follow_roots(client, options) ++ follow_identity(client, options)
    fn -> Enum.reduce(followed, options, &substitute/2) end
  end

  # Both of these return `[{options to replace, function that returns their replacement}]`, or `[]`.
  defp follow_roots(client, options) do
    path = options[:cacertfile]

    if path && !options[:cacerts] do
      current = follow({client, :roots}, [path], &parse_roots/1)

      # `:ssl` would use the file, and silently skip the damaged certificate.
      if current.() == nil and read(path) != nil do
        raise ArgumentError,
              "Quorate: cacertfile #{path} has to contain complete certificates in PEM form, in " <>
                "one encoding: write each one with `openssl x509`, and join them again"
      end

      [{[:cacertfile], current}]
    else
      []
    end
  end

  defp follow_identity(client, options) do
    if options[:certfile] && !options[:cert] && !options[:key] do
      [certfile, keyfile] = paths = [options[:certfile], options[:keyfile] || options[:certfile]]
      check_file!(:certfile, certfile, "complete certificates", &Input.certificates!/1)
      check_file!(:keyfile, keyfile, "a complete private key", &find_key/1)
      parse = &parse_identity(&1, options[:password])
      [{[:certfile, :keyfile], follow({client, :identity}, paths, parse)}]
    else
      []
    end
  end

  defp check_file!(option, path, wanted, parse) do
    bytes = read(path)

    if bytes && !parse_contents([bytes], fn [text] -> parse.(text) end),
      do: raise(ArgumentError, "Quorate: #{option} #{path} has to contain #{wanted} in PEM form")
  end

  # Any other file that has never been valid is left to `:ssl`, which reports the reason.
  defp substitute({keys, current}, options) do
    case current.() do
      nil -> options
      contents -> Keyword.drop(options, keys) ++ contents
    end
  end

  # Returns a function that returns the last valid result of `parse`, or `nil`.
  defp follow(id, paths, parse) do
    # The node may change its working directory later.
    paths = Enum.map(paths, &Path.expand(to_string(&1)))
    key = {__MODULE__, id}
    :persistent_term.erase(key)

    file = %__MODULE__{key: key, paths: paths, parse: parse, reported: :atomics.new(1, [])}
    current(file)
    fn -> current(file) end
  end

  defp current(file) do
    contents = Enum.map(file.paths, &read/1)
    digest = :crypto.hash(:sha256, :erlang.term_to_binary(contents))

    case :persistent_term.get(file.key, {nil, fn -> nil end}) do
      {^digest, value} ->
        value.()

      {_, previous} ->
        # Concurrent requests may all notice the change, but only one of them reports it.
        <<mark::63, _::bits>> = digest
        is_first = :atomics.exchange(file.reported, 1, mark) != mark
        value = parse_contents(contents, file.parse) || keep_previous(file, previous.(), is_first)

        # The function keeps the secret out of `:persistent_term.get/0`.
        :persistent_term.put(file.key, {digest, fn -> value end})
        value
    end
  end

  # The reason is dropped, because an exception may contain the secret.
  defp parse_contents(contents, parse) do
    contents |> Enum.map(&Input.decode/1) |> parse.()
  catch
    _, _ -> nil
  end

  defp keep_previous(%{paths: paths}, previous, is_first) do
    if is_first and previous != nil do
      Log.write(:warning, fn ->
        "the previous content of #{paths |> Enum.uniq() |> Enum.join(" and ")} stays in use " <>
          "until you correct the new content, which is unreadable, invalid or mismatched"
      end)
    end

    previous
  end

  # Raw access bypasses the file server, where a keep-alive would wait for other processes' files.
  defp read(path) do
    with {:ok, info} <- :file.read_file_info(path, [:raw]),
         %{type: :regular, size: size} <- File.Stat.from_record(info),
         {:ok, {:ok, bytes}} <- File.open(path, [:raw, :read], &:file.read(&1, size + 1)) do
      bytes
    else
      {:ok, :eof} -> ""
      _ -> nil
    end
  end

  defp parse_token([text]), do: Input.token(text)

  # Decoded certificates spare each connection from decoding them again.
  defp parse_roots([pem]) do
    roots = Input.certificates!(pem)
    [cacerts: for(der <- roots, do: {:cert, der, :public_key.pkix_decode_cert(der, :otp)})]
  end

  defp parse_identity([cert_pem, key_pem], password) do
    [leaf | _] = chain = Input.certificates!(cert_pem)
    password = if is_function(password), do: password.(), else: password
    key = :public_key.pem_entry_decode(find_key(key_pem), to_charlist(password))

    key_type = elem(key, 0)
    encoded = {key_type, :public_key.der_encode(key_type, key)}
    if matches?(leaf, key), do: [cert: chain, key: encoded]
  end

  defp find_key(pem), do: pem |> Input.pem_entries() |> Enum.find(&private_key?/1)

  defp private_key?({type, _der, _encryption}),
    do: String.ends_with?(Atom.to_string(type), ["PrivateKey", "PrivateKeyInfo"])

  # Signs with the key, and verifies the signature with the certificate.
  defp matches?(certificate, key) do
    {:OTPCertificate, signed, _, _} = :public_key.pkix_decode_cert(certificate, :otp)

    # This field of the record `OTPTBSCertificate` is `subjectPublicKeyInfo`.
    {:OTPSubjectPublicKeyInfo, {_, algorithm, parameters}, public} = elem(signed, 7)

    {hash, public} =
      case {public, algorithm} do
        {{:RSAPublicKey, _, _}, _} -> {:sha256, public}
        # Ed25519 and Ed448.
        {_, {1, 3, 101, _}} -> {:none, {public, {:namedCurve, algorithm}}}
        _ -> {:sha256, {public, parameters}}
      end

    :public_key.verify("quorate", hash, :public_key.sign("quorate", hash, key), public)
  end
end
