defmodule Quorate.SelfSigned do
  @moduledoc false
  # Lets a server present a self-signed certificate that is among the trusted ones. `:ssl` rejects
  # such a certificate, and checks nothing more once it is overruled, so the checks are here.

  @extended_key_usage {2, 5, 29, 37}
  @server_auth {1, 3, 6, 1, 5, 5, 7, 3, 1}

  @doc "Adds a `verify_fun` to the options of `:ssl`, unless the user has chosen another policy."
  def allow(options, address) do
    identity =
      case options[:server_name_indication] do
        name when is_list(name) -> {:dns_id, name}
        _ -> {:ip, address}
      end

    if options[:verify] == :verify_peer,
      do: Keyword.put_new(options, :verify_fun, {&verify/3, {options[:cacerts] || [], identity}}),
      else: options
  end

  defp verify(certificate, {:bad_cert, :selfsigned_peer} = reason, {roots, identity} = state) do
    match = [match_fun: :public_key.pkix_verify_hostname_match_fun(:https)]

    cond do
      not Enum.any?(roots, &(decode(&1) == certificate)) ->
        {:fail, reason}

      not :public_key.pkix_verify_hostname(certificate, [identity], match) ->
        {:fail, {:bad_cert, :hostname_check_failed}}

      not for_servers?(certificate) ->
        {:fail, {:bad_cert, :invalid_ext_key_usage}}

      true ->
        # This checks the dates.
        case :public_key.pkix_path_validation(certificate, [certificate], []) do
          {:ok, _} -> {:valid, state}
          {:error, reason} -> {:fail, reason}
        end
    end
  end

  defp verify(_certificate, {:bad_cert, _} = reason, _state), do: {:fail, reason}
  defp verify(_certificate, {:extension, _}, state), do: {:unknown, state}
  defp verify(_certificate, valid, state) when valid in [:valid, :valid_peer], do: {:valid, state}

  defp decode({:cert, _der, decoded}), do: decoded
  defp decode(der), do: :public_key.pkix_decode_cert(der, :otp)

  # This field of the record `OTPTBSCertificate` is `extensions`.
  defp for_servers?({:OTPCertificate, signed, _, _}) do
    Enum.all?(List.wrap(elem(signed, 10)), fn
      {:Extension, @extended_key_usage, _, usages} -> @server_auth in usages
      _ -> true
    end)
  end
end
