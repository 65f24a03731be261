defmodule Quorate.Record do
  @moduledoc false
  # Reads and writes complete registry entries (`t:Quorate.entry/0`), with metadata and revision.

  alias Quorate.{Client, Clock, Entry, Rows}

  @fields ~w(name owner group member meta lease token revision cause credential)a
  @causes Map.new([:release, :expiry, :intervention], &{Atom.to_string(&1), &1})
  # Maximum number of names that a server looks up in one request.
  @names_max 1_000

  @doc "Converts an entry from its JSON form."
  def parse(config, json) do
    present = Enum.filter(@fields, &Map.has_key?(json, Atom.to_string(&1)))
    entry = Map.new(present, &{&1, json[Atom.to_string(&1)]})
    entry = entry |> Map.replace_lazy(:cause, &cause/1) |> Map.replace(:meta, Rows.meta(json))
    Map.merge(entry, %{token: token(config, entry.token), lingering: json["lingering"] == true})
  end

  # A later release of the servers may have further causes.
  defp cause(text), do: Map.get(@causes, text, text)

  @doc "Converts a fencing token, so that those of `cp` compare as numbers."
  def token(%{mode: :cp}, text), do: String.to_integer(text)
  def token(%{mode: :ap}, text), do: text

  @doc "Returns `{:ok, entry}`, or `{:ok, nil}` if the name is free."
  def get(config, name) do
    case Client.call(config, "GET", Entry.path({:name, name}) <> "?") do
      {:ok, 200, json} -> {:ok, parse(config, json)}
      {:ok, 404, %{"code" => "not_found"}} -> {:ok, nil}
      other -> Client.failure(other)
    end
  end

  @doc "Returns `{:ok, entries}`, with the result of `get/2` for each name, within one timeout."
  def get_each(config, names) do
    deadline = Clock.monotonic() + config.timeout
    remaining = fn -> %{config | timeout: max(Clock.time_left(deadline), 1)} end

    with {:ok, parts} <- map_ok(Enum.chunk_every(names, @names_max), &look_up(remaining.(), &1)) do
      map_ok(Enum.zip(names, Enum.concat(parts)), fn
        {_name, %{"entry" => json}} -> {:ok, parse(config, json)}
        {_name, %{"code" => "not_found"}} -> {:ok, nil}
        # The response was full, or a single lookup has to confirm that all servers reject the name.
        {name, _other} -> get(remaining.(), name)
      end)
    end
  end

  defp look_up(config, names) do
    case Client.call(config, "POST", "/lookup?", %{names: names}) do
      {:ok, 200, %{"results" => results}} when length(results) == length(names) ->
        {:ok, results}

      # The names are too long for one request.
      {:ok, _status, %{"code" => "too_large"}} ->
        {:ok, List.duplicate(:unknown, length(names))}

      {:ok, _status, %{"code" => "no_such_route"}} ->
        Client.outdated()

      other ->
        Client.failure(other)
    end
  end

  # Returns `{:ok, values}`, or the first error.
  defp map_ok([], _fun), do: {:ok, []}

  defp map_ok([item | rest], fun) do
    with {:ok, value} <- fun.(item),
         {:ok, values} <- map_ok(rest, fun),
         do: {:ok, [value | values]}
  end

  @doc "Returns `{:ok, history}`; see `Quorate.history/2`."
  def history(config, name) do
    case Client.call(config, "GET", Entry.path({:name, name}) <> "/history?") do
      {:ok, 200, %{"past" => past, "current" => current} = json} ->
        past = Enum.map(past, &past_grant(config, &1))
        lingering = json["lingering"] && parse(config, json["lingering"])
        {:ok, %{past: past, current: current && parse(config, current), lingering: lingering}}

      other ->
        Client.failure(other)
    end
  end

  defp past_grant(config, json) do
    {:ok, since, _offset} = DateTime.from_iso8601(json["registered_at"])
    {:ok, until, _offset} = DateTime.from_iso8601(json["ended_at"])
    grant = Map.delete(parse(config, json), :lingering)
    Map.merge(grant, %{since: since, until: until, reason: json["reason"]})
  end

  @doc """
  Writes a name without a lease. Returns `{:ok, entry}`, `:conflict`, `{:guard_failed, problem}` or
  an error. The options are those of `Quorate.Request.new/5`.
  """
  def put(config, name, body, if_match, options \\ []) do
    path = Entry.path({:name, name}) <> "?"

    case Client.call(config, "PUT", path, body, [headers: condition(if_match)] ++ options) do
      {:ok, status, json} when status in [200, 201] -> {:ok, parse(config, json)}
      {:ok, _status, %{"code" => "guard_failed"} = problem} -> {:guard_failed, problem}
      {:ok, status, _} when status in [409, 412] -> :conflict
      other -> Client.failure(other)
    end
  end

  defp condition(nil), do: []
  defp condition(:absent), do: ["if-none-match: *"]
  defp condition(revision), do: [~s(if-match: "#{URI.encode(revision)}")]

  @doc """
  Writes a held entry's metadata, with the options of `Quorate.Request.new/5`. Sending the fencing
  token avoids recreating a lost name.
  """
  def put_meta(config, entry, options \\ [])
  def put_meta(_config, %Entry{token: nil}, _options), do: :missing

  def put_meta(config, %Entry{} = entry, options) do
    condition = if Entry.name?(entry), do: "token=#{Entry.encode(entry.token)}&"
    path = "#{Entry.path(entry.key)}?#{condition}"

    case Client.call(config, "PUT", path, Entry.body(entry), [epochs: [entry.epoch]] ++ options) do
      {:ok, status, json} when status in [200, 201] -> {:written, json}
      {:ok, status, _} when status in [404, 410, 412] -> :missing
      other -> Client.failure(other)
    end
  end
end
