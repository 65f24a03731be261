defmodule Quorate.View do
  @moduledoc false
  # A local copy of the watched names and groups, built from successive event streams.
  #
  # - A new stream is used only once its state is complete, and only differences are reported.
  # - An unsure server may be missing live entries, because it is partitioned or all servers have
  #   restarted. So an entry that is missing or expired there is retained until a server is sure.

  # `shown` has the entries that the server lists, and `missing` has the retained entries. Both map
  # a name or `{group, member}` to its entry. `shown` is a tree, so that no list has to sort it.
  defstruct shown: :gb_trees.empty(), missing: %{}, synced: false, unsure: false

  @doc "Returns the view for a new stream."
  def restart(%{synced: true} = view), do: %__MODULE__{missing: Map.new(entries(view))}
  def restart(view), do: %__MODULE__{missing: view.missing}

  @doc "Returns the entries of a view that is synced, as `{key, entry}` in order."
  def entries(view),
    do: :lists.keymerge(1, Enum.sort(view.missing), :gb_trees.to_list(view.shown))

  @doc "Drops the retained entries that the server does not list."
  def drop_missing(view), do: %{view | missing: %{}}

  @doc "Applies an event of the stream."
  def update(view, "state", %{"entries" => entries}),
    do: %{view | shown: Enum.reduce(entries, view.shown, &:gb_trees.enter(key(&1), &1, &2))}

  def update(view, "synced", _),
    do: trust(%{view | synced: true, missing: Map.drop(view.missing, :gb_trees.keys(view.shown))})

  def update(view, "sure", _), do: trust(%{view | unsure: false})
  def update(view, "unsure", _), do: %{view | unsure: true}
  def update(view, "change", %{"changes" => all}), do: trust(Enum.reduce(all, view, &change/2))
  def update(view, _, _), do: view

  defp trust(%{synced: true, unsure: false} = view), do: drop_missing(view)
  defp trust(view), do: view

  defp change(%{"kind" => kind, "entry" => entry}, view)
       when kind in ~w(registered updated joined) do
    key = key(entry)

    %{
      view
      | shown: :gb_trees.enter(key, entry, view.shown),
        missing: Map.delete(view.missing, key)
    }
  end

  defp change(%{"kind" => kind, "entry" => entry} = change, view) when kind in ~w(ended left) do
    key = key(entry)

    case {:gb_trees.take_any(key, view.shown), change["reason"]} do
      {:error, _} ->
        view

      {{old, shown}, "lease_expired"} ->
        %{view | shown: shown, missing: Map.put(view.missing, key, old)}

      {{_, shown}, _} ->
        %{view | shown: shown}
    end
  end

  defp change(_, view), do: view

  defp key(%{"group" => group, "member" => member}), do: {group, member}
  defp key(%{"name" => name}), do: name
end
