defmodule Quorate.Variables do
  @moduledoc false
  # Takes a client's options from the environment variables of the commands.
  #
  # - A client with endpoints reads none, or it could send one cluster's access token to another.
  # - `QUORATE_MODE` is ignored, so that a variable never weakens a lock.
  # - The options that may have secrets are functions; see `Quorate.ClientConfig.hide_secrets/1`.

  @doc "Fills the options that were not given, if there are no endpoints among them."
  @spec fill(map) :: map
  def fill(options) do
    if options[:endpoints] == nil or options.endpoints.() == [] do
      ssl = options.ssl.()

      options
      |> Map.put(:endpoints, hide(get("QUORATE_ENDPOINTS")))
      |> Map.put(:ssl, hide(ssl ++ roots(ssl) ++ identity(ssl)))
      |> fill_cluster_id()
      |> fill_credential()
    else
      options
    end
  end

  defp fill_cluster_id(%{cluster_id: id} = options) when id in [nil, ""],
    do: %{options | cluster_id: get("QUORATE_CLUSTER_ID")}

  defp fill_cluster_id(options), do: options

  defp fill_credential(%{credential: nil, credential_file: nil} = options) do
    case get("QUORATE_CREDENTIAL_FILE") do
      nil -> %{options | credential: hide(get("QUORATE_CREDENTIAL"))}
      path -> %{options | credential_file: hide(path)}
    end
  end

  defp fill_credential(options), do: options

  defp roots(ssl) do
    path = get("QUORATE_TLS_ROOTS")
    if path && not any?(ssl, [:cacertfile, :cacerts]), do: [cacertfile: path], else: []
  end

  defp identity(ssl) do
    cert = get("QUORATE_TLS_CERT")
    key = get("QUORATE_TLS_KEY")
    is_given = any?(ssl, [:certfile, :keyfile, :cert, :key, :certs_keys])
    if cert && key && not is_given, do: [certfile: cert, keyfile: key], else: []
  end

  defp any?(ssl, keys), do: Enum.any?(keys, &Keyword.has_key?(ssl, &1))

  # A file may have added white space or a byte order mark.
  defp get(name) do
    value = name |> System.get_env("") |> String.replace("\uFEFF", "") |> String.trim()
    if value != "", do: value
  end

  defp hide(nil), do: nil
  defp hide(value), do: fn -> value end
end
