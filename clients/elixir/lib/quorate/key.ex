defmodule Quorate.Key do
  @moduledoc false
  # Finds the client that a `t:Quorate.key/0` refers to.
  #
  # Any term can be a name, so a pair such as `{Discovery, "web"}` is ambiguous. It means `"web"` at
  # the client `Discovery` if that client has been started. Otherwise the whole pair is a name at
  # the default client. Its alias is then reserved, because starting such a client later would
  # change the meaning of the key.

  alias Quorate.{ClientConfig, Log}

  @doc "Splits a key into its client's config and the name. Raises if there is no such client."
  @spec split(Quorate.key()) :: {ClientConfig.t(), Quorate.name()}
  def split({client, name} = key) when is_atom(client) do
    case ClientConfig.lookup(client) do
      %ClientConfig{} = config -> {config, name}
      :reserved -> {default_client!(key), key}
      nil -> {reserve!(key), key}
    end
  end

  def split(name), do: {default_client!(name), name}

  @doc "Returns `{client, name}` if the key begins with a known client, or else `{nil, key}`."
  @spec split_known(Quorate.key()) :: {module | nil, Quorate.name()}
  def split_known({client, _name} = key) do
    is_known = ClientConfig.alias?(client) and is_struct(ClientConfig.lookup(client))
    if is_known, do: key, else: {nil, key}
  end

  def split_known(name), do: {nil, name}

  # Returns the default client, and keeps the first element of the pair from becoming another.
  defp reserve!({client, _name} = key) do
    config = default_client!(key)

    if ClientConfig.alias?(client) do
      ClientConfig.reserve(client)
      unless Code.ensure_loaded?(client), do: warn_of_typo(key)
    end

    config
  end

  # This is not an error, because `{Cart, 17}` is a valid name on a node without the module `Cart`.
  defp warn_of_typo({client, _name} = key) do
    Log.write(:warning, fn ->
      "#{inspect(client)} is neither a client nor a module, so #{inspect(key)} is a name " <>
        "at the default client. If you meant a client, check its spelling and start it first. " <>
        "If you meant a name, write #{inspect({Quorate, key})} to avoid this warning"
    end)
  end

  defp default_client!(key) do
    with nil <- ClientConfig.lookup(Quorate) do
      raise ArgumentError,
            "no Quorate client is running: add {Quorate, endpoints: [...]} " <>
              "to your supervisor's children#{named_client_hint(key)}"
    end
  end

  defp named_client_hint({client, _name}) when client != Quorate do
    if ClientConfig.alias?(client) do
      client = inspect(client)
      ". If #{client} is a client, add {Quorate, name: #{client}, endpoints: [...]}"
    end
  end

  defp named_client_hint(_key), do: nil
end
