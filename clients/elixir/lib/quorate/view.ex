defmodule Quorate.View do
  @moduledoc false
  # A local copy of the watched names and groups, built from successive event streams.
  #
  # - A new stream is used only once its state is complete, and only differences are reported.
  # - An unsure server may be missing live entries, because it is partitioned or all servers have
  #   restarted. So an entry that is missing or expired there is retained until a server is sure.

  # `shown` has the entries that the server lists, and `missing` has the retained entries. Both map
  # a name or `{group, member}` to its entry.
  defstruct shown: %{}, missing: %{}, synced: false, unsure: false

  @doc "Returns the view for a new stream."
  def restart(%{synced: true} = view), do: %__MODULE__{missing: entries(view)}
  def restart(view), do: %__MODULE__{missing: view.missing}

  @doc "Returns the entries of a view that is synced."
  def entries(view), do: Map.merge(view.missing, view.shown)

  @doc "Drops the retained entries that the server does not list."
  def drop_missing(view), do: %{view | missing: %{}}

  @doc "Applies an event of the stream."
  def update(view, "state", %{"entries" => entries}),
    do: %{view | shown: Enum.into(entries, view.shown, &pair/1)}

  def update(view, "synced", _),
    do: trust(%{view | synced: true, missing: Map.drop(view.missing, Map.keys(view.shown))})

  def update(view, "sure", _), do: trust(%{view | unsure: false})
  def update(view, "unsure", _), do: %{view | unsure: true}
  def update(view, "change", %{"changes" => all}), do: trust(Enum.reduce(all, view, &change/2))
  def update(view, _, _), do: view

  defp trust(%{synced: true, unsure: false} = view), do: drop_missing(view)
  defp trust(view), do: view

  defp change(%{"kind" => kind, "entry" => entry}, view)
       when kind in ~w(registered updated joined) do
    {key, value} = pair(entry)
    %{view | shown: Map.put(view.shown, key, value), missing: Map.delete(view.missing, key)}
  end

  defp change(%{"kind" => kind, "entry" => entry} = change, view) when kind in ~w(ended left) do
    {key, _} = pair(entry)
    held = if change["reason"] == "lease_expired", do: Map.take(view.shown, [key]), else: %{}
    %{view | shown: Map.delete(view.shown, key), missing: Map.merge(view.missing, held)}
  end

  defp change(_, view), do: view

  defp pair(%{"group" => group, "member" => member} = entry), do: {{group, member}, entry}
  defp pair(%{"name" => name} = entry), do: {name, entry}
end
