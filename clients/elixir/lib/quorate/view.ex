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
  - `touched`: the entries that may have changed since `forget_touched/1`, or `:all`.
  - `synced`: true once the stream has sent its complete state.
  - `unsure`: true while the server reports that it is unsure.
  """
  @type t :: %__MODULE__{
          shown: :gb_trees.tree(key, map),
          missing: %{key => map},
          touched: touched,
          synced: boolean,
          unsure: boolean
        }
  @type key :: String.t() | {group :: String.t(), member :: String.t()}
  @type touched :: %{key => map} | :all
  defstruct shown: :gb_trees.empty(), missing: %{}, touched: :all, synced: false, unsure: false

  @doc "Returns the view for a new stream, which retains all entries until that stream is synced."
  def restart(%{synced: true} = view), do: %__MODULE__{missing: Map.new(entries(view))}
  def restart(view), do: %__MODULE__{missing: view.missing}

  @doc "Returns the entries of a view that is synced, as `{key, entry}` in order."
  def entries(view),
    do: :lists.keymerge(1, Enum.sort(view.missing), :gb_trees.to_list(view.shown))

  @doc "Returns the version of an entry that an earlier stream has left, or `nil`."
  def retained(view, entry), do: view.missing[key(entry)]

  @doc "Drops the retained entries that the server does not list."
  def drop_missing(view), do: %{view | missing: %{}, touched: merge(view.touched, view.missing)}

  def forget_touched(view), do: %{view | touched: %{}}

  @doc "Returns the union of two sets of touched entries."
  def merge(earlier, later) when earlier == :all or later == :all, do: :all
  def merge(earlier, later), do: Map.merge(earlier, later)

  @doc "Returns the changes that bring a copy up to date, in which these entries may be outdated."
  def changes(view, :all), do: [:reset | for({_key, entry} <- entries(view), do: {:put, entry})]

  def changes(view, touched) do
    for {key, last} <- touched do
      case {:gb_trees.lookup(key, view.shown), view.missing} do
        {{:value, entry}, _missing} -> {:put, entry}
        {:none, %{^key => entry}} -> {:put, entry}
        {:none, _missing} -> {:delete, last}
      end
    end
  end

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
        missing: Map.delete(view.missing, key),
        touched: merge(view.touched, %{key => entry})
    }
  end

  defp change(%{"kind" => kind, "entry" => entry} = change, view) when kind in ~w(ended left) do
    key = key(entry)
    # Only `cp` has these fields, and it retains no entry, so they appear only in a deletion.
    ending = Map.take(change, ["cause", "credential"])

    case {:gb_trees.take_any(key, view.shown), change["reason"]} do
      {:error, _} ->
        view

      # The holder may be renewing its lease at servers that this server cannot reach.
      {{old, shown}, "lease_expired"} ->
        %{view | shown: shown, missing: Map.put(view.missing, key, Map.merge(old, ending))}

      {{old, shown}, _} ->
        %{view | shown: shown, touched: merge(view.touched, %{key => Map.merge(old, ending)})}
    end
  end

  defp change(_, view), do: view

  defp key(%{"group" => group, "member" => member}), do: {group, member}
  defp key(%{"name" => name}), do: name
end
