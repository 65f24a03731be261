defmodule Quorate.Transaction do
  @moduledoc false
  # Writes with guards, which are applied as a whole or not at all (protocol C22).
  #
  # `guards!/2` and `commands!/2` run in the caller, so that a malformed argument raises there.

  alias Quorate.{Client, Entry, Epoch, Key, Meta, Name, Record, Renewer, Table}

  @typedoc "The JSON of each guard, with its name as the caller wrote it."
  @type guards :: [{Quorate.key(), map}]

  @doc "Converts a list of `t:Quorate.guard/0`."
  @spec guards!(Quorate.ClientConfig.t(), [Quorate.guard()]) :: guards
  def guards!(config, guards) do
    Enum.map(guards, fn
      {key, :absent} ->
        {key, %{name: text!(config, key), absent: true}}

      {key, [token: token]} when is_integer(token) or is_binary(token) ->
        {key, %{name: text!(config, key), token: to_string(token)}}

      {key, [revision: revision]} when is_binary(revision) ->
        {key, %{name: text!(config, key), revision: revision}}

      other ->
        raise ArgumentError,
              "Quorate: a guard has to be {name, token: token}, {name, revision: revision} or " <>
                "{name, :absent}, not #{inspect(other)}"
    end)
  end

  @doc "Converts a list of `t:Quorate.command/0` to the commands of a batch."
  @spec commands!(Quorate.ClientConfig.t(), [Quorate.command()]) :: [map]
  def commands!(config, commands), do: Enum.map(commands, &command!(config, &1))

  defp command!(config, {:put, key, owner, meta}) when is_binary(owner),
    do: %{register: %{name: text!(config, key), owner: owner, meta: Meta.normalize!(meta)}}

  defp command!(config, {:delete, key}), do: %{unregister: %{name: text!(config, key)}}

  defp command!(config, {:join, key, member, meta}) when is_binary(member),
    do: %{join: %{group: text!(config, key), member: member, meta: Meta.normalize!(meta)}}

  defp command!(config, {:leave, key, member}) when is_binary(member),
    do: %{leave: %{group: text!(config, key), member: member}}

  defp command!(_config, other) do
    raise ArgumentError,
          "Quorate: a command has to be {:put, name, owner, meta}, {:delete, name}, " <>
            "{:join, group, member, meta} or {:leave, group, member}, not #{inspect(other)}"
  end

  # If `{client, name}` were encoded as a whole, a guard would be about a name that is always free.
  defp text!(%{name: own}, key) do
    case Key.split_known(key) do
      {client, name} when client in [nil, own] ->
        Name.text(name)

      {_other, _name} ->
        raise ArgumentError,
              "Quorate: #{inspect(key)} belongs to another client than the write, which goes " <>
                "to #{inspect(own)}. Use one client for the write and its guards"
    end
  end

  @doc "Sends a batch. Returns the result of `Quorate.transact/2`, or `{:error, {kind, why}}`."
  def run(config, commands, guards) do
    # The field `guards` makes a batch a transaction, even if the list is empty.
    body = %{commands: commands, guards: bodies(guards)}
    write = fn -> fenced(config, guards, &Client.call(config, "POST", "/batch?", body, &1)) end

    case Table.writing(config, Enum.flat_map(commands, &keys/1), write) do
      {:ok, 200, %{"results" => results}} -> {:ok, Enum.map(results, &result(config, &1))}
      {:ok, _, %{"code" => "guard_failed"} = problem} -> {:error, failed(config, guards, problem)}
      {:ok, _, %{"code" => code, "command" => index}} -> {:error, {:rejected, index, code}}
      other -> Client.failure(other)
    end
  end

  defp keys(command) do
    for {_verb, fields} <- command,
        do: if(fields[:name], do: {:name, fields.name}, else: {:group, fields.group})
  end

  defp result(config, %{"entry" => json}), do: Record.parse(config, json)
  defp result(_config, %{"ended" => ended}), do: ended == "now"

  @doc "Writes one name like `Quorate.Record.put/4`, but only if all guards hold."
  def put(config, name, body, if_match, guards) do
    body = Map.put(body, :guards, bodies(guards))

    with {:guard_failed, problem} <-
           fenced(config, guards, &Record.put(config, name, body, if_match, &1)),
         do: {:error, failed(config, guards, problem)}
  end

  # Calls `write` with the options that attach the epoch of the first guard which names a grant of
  # this client. A guard alone fences only other holders, and not this holder's abandoned attempts.
  defp fenced(config, guards, write) do
    case Enum.find_value(bodies(guards), &epoch_of(config, &1)) do
      nil ->
        write.([])

      epoch ->
        # The request outlives a caller that is killed, which abandons the write too.
        caller = self()
        sentinel = spawn(fn -> abandon_on_exit(caller, epoch) end)
        result = write.(epochs: [epoch], wanted?: fn -> Process.alive?(caller) end)
        Process.exit(sentinel, :kill)
        result
    end
  end

  defp abandon_on_exit(caller, epoch) do
    monitor = Process.monitor(caller)

    receive do
      {:DOWN, ^monitor, _, _, _} -> Epoch.raise_to(epoch, Epoch.current(epoch) + 1)
    end
  end

  defp epoch_of(_config, %{absent: true}), do: nil

  defp epoch_of(config, guard) do
    with %Entry{} = entry <- Renewer.find(config.name, {:name, guard.name}) do
      is_own_token = {entry.lease, guard[:token]} in Entry.grants(entry)
      if is_own_token or guard[:revision] == entry.revision, do: entry.epoch
    end
  catch
    # A client that is restarting holds no name.
    :exit, {:noproc, _} -> nil
  end

  defp bodies(guards), do: for({_key, json} <- guards, do: json)

  defp failed(config, guards, %{"guard" => text} = problem) do
    {key, _json} = Enum.find(guards, fn {_key, json} -> json.name == text end)
    current = problem["current"]
    {:guard_failed, key, current && Record.parse(config, current)}
  end
end
