defmodule Quorate.Rows do
  @moduledoc false
  # The compact form of a list, and of a watch's state: one line of tab-separated columns for each
  # entry. A list ends with an empty line, so that one which was cut off can be recognised.

  alias Quorate.JSON

  @doc "Returns whether the headers of a response announce rows."
  def announced?(headers),
    do: Enum.any?(headers, &String.starts_with?(&1, "content-type: text/tab-separated-values"))

  def complete?(body), do: body == "\n" or String.ends_with?(body, "\n\n")

  @doc "Returns `{:ok, entries}` in the form that they have in JSON, or `:error`."
  def parse(lines) do
    {:ok, Enum.map(lines, &parse_row!/1)}
  rescue
    _ in [MatchError, CaseClauseError] -> :error
  end

  defp parse_row!(line) do
    [flags, key, holder, token, revision, lease, _node, _time, meta | _later] =
      :binary.split(line, "\t", [:global])

    entry = %{
      "token" => token,
      "revision" => if(revision == "", do: token, else: revision),
      "lease" => if(lease != "", do: lease),
      "lingering" => String.contains?(flags, "l"),
      "meta" => parse_meta!(meta)
    }

    case flags do
      "n" <> _ -> Map.merge(entry, %{"name" => key, "owner" => holder})
      "m" <> _ -> Map.merge(entry, %{"group" => key, "member" => holder})
    end
  end

  defp parse_meta!(""), do: :omitted
  defp parse_meta!("{}"), do: %{}

  defp parse_meta!(text) do
    {:ok, meta} = JSON.decode(text)
    meta
  end

  @doc "Returns the metadata of an entry from JSON or from a row, or `:omitted`."
  def meta(%{"meta_omitted" => true}), do: :omitted
  def meta(entry), do: entry["meta"]
end
