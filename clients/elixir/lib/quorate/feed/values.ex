defmodule Quorate.Feed.Values do
  @moduledoc false
  # Looks up the large values that a stream omits, before their event is applied. If an entry has
  # changed since, its value stays omitted until the event of that change, because a newer one would
  # not fit the other entries.

  alias Quorate.{Client, Entry, Limiter, Rows, View}

  @doc "Returns `{:ok, data}` for the data of an event, or `{:error, {kind, why}}`."
  def fetch(config, view, data) do
    {:ok, fill(config, view, data)}
  catch
    {:error, _reason} = error -> error
  end

  defp fill(config, view, %{"entries" => entries} = data),
    do: %{data | "entries" => Enum.map(entries, &with_value(config, view, &1))}

  defp fill(config, view, %{"changes" => changes} = data) do
    changes =
      for change <- changes do
        if change["kind"] in ~w(registered updated joined),
          do: Map.update!(change, "entry", &with_value(config, view, &1)),
          else: change
      end

    %{data | "changes" => changes}
  end

  defp fill(_config, _view, data), do: data

  defp with_value(config, view, entry) do
    cond do
      Rows.meta(entry) != :omitted -> entry
      known = matching(View.retained(view, entry), entry) -> known
      true -> matching(look_up!(config, entry), entry) || entry
    end
  end

  defp matching(found, entry),
    do: if(found["revision"] == entry["revision"] and Rows.meta(found) != :omitted, do: found)

  defp look_up!(config, entry) do
    key =
      if entry["name"],
        do: {:name, entry["name"]},
        else: {:member, entry["group"], entry["member"], nil}

    case Limiter.run(config, fn -> Client.call(config, "GET", Entry.path(key) <> "?") end) do
      {:ok, 200, found} -> found
      {:ok, 404, %{"code" => "not_found"}} -> nil
      other -> throw(Client.failure(other))
    end
  end
end
