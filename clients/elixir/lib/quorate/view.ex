defmodule Quorate.View do
  @moduledoc false
  # A local copy of the watched names and groups, built from successive event streams.
  #
  # - A new stream is used only once its state is complete, and only differences are reported.
  # - An unsure server may be missing live entries, because it is partitioned or all servers have
  #   restarted. So an entry that is missing or expired there is retained until a server is sure.

  @typedoc """
  - `shown`: the entries that the server lists. This is a tree, so that no list has to sort it.
  - `missing`: the retained entries. Once the view is synced, none of them is also in `shown`, and
    there are none while the server is sure.
  - `synced`: true once the stream has sent its complete state.
  - `unsure`: true while the server reports that it is unsure.
  """
  @type t :: %__MODULE__{
          shown: :gb_trees.tree(key, map),
          missing: %{key => map},
          synced: boolean,
          unsure: boolean
        }
  @type key :: String.t() | {group :: String.t(), member :: String.t()}
  defstruct shown: :gb_trees.empty(), missing: %{}, synced: false, unsure: false

  @doc "Returns the view for a new stream, which retains all entries until that stream is synced."
  def restart(%{synced: true} = view), do: %__MODULE__{missing: Map.new(entries(view))}
  def restart(view), do: %__MODULE__{missing: view.missing}

  @doc "Returns the entries of a view that is synced, as `{key, entry}` in order."
  def entries(view),
    do: :lists.keymerge(1, Enum.sort(view.missing), :gb_trees.to_list(view.shown))

  @doc "Drops the retained entries that the server does not list."
  def drop_missing(view), do: %{view | missing: %{}}

  @doc "Applies an event of the stream."
  def update(view, "state", %{"entries" => entries}) do
    shown =
      Enum.reduce(entries, view.shown, fn entry, shown ->
        :gb_trees.enter(key(entry), entry, shown)
      end)

    %{view | shown: shown}
  end

  def update(view, "synced", _data) do
    missing = Map.drop(view.missing, :gb_trees.keys(view.shown))
    drop_missing_if_sure(%{view | synced: true, missing: missing})
  end

  def update(view, "change", %{"changes" => changes}),
    do: changes |> Enum.reduce(view, &change/2) |> drop_missing_if_sure()

  def update(view, "sure", _data), do: drop_missing_if_sure(%{view | unsure: false})
  def update(view, "unsure", _data), do: %{view | unsure: true}
  def update(view, _unknown_event, _data), do: view

  defp drop_missing_if_sure(%{synced: true, unsure: false} = view), do: drop_missing(view)
  defp drop_missing_if_sure(view), do: view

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

      # The holder may be renewing its lease at servers that this server cannot reach.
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
