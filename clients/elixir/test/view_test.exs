defmodule ViewTest do
  use ExUnit.Case, async: true
  alias Quorate.View

  defp entry(member), do: %{"group" => "g", "member" => member, "meta" => %{}}
  defp members(view), do: view |> View.entries() |> Enum.map(fn {{"g", member}, _} -> member end)

  defp stream(view, sure, members) do
    view
    |> View.restart()
    |> View.update(sure, %{})
    |> View.update("state", %{"entries" => Enum.map(members, &entry/1)})
    |> View.update("synced", %{})
  end

  defp change(view, kind, member, reason \\ nil) do
    change = %{"kind" => kind, "entry" => entry(member), "reason" => reason}
    View.update(view, "change", %{"changes" => [change]})
  end

  test "an unsure server adds members, and removes only those that have left" do
    view =
      %View{}
      |> stream("sure", ~w(a b c d))
      |> stream("unsure", ~w(b c d))
      |> change("left", "b", "lease_expired")
      |> change("left", "c", "left")
      |> change("joined", "e")

    assert members(view) == ~w(a b d e)
    assert members(view |> change("joined", "a") |> View.update("sure", %{})) == ~w(a d e)
    assert members(stream(view, "sure", ~w(b))) == ~w(b)
  end

  test "a retained member is deleted only once a server is sure, and a new stream resets" do
    view = %View{} |> stream("unsure", ~w(a b)) |> View.forget_touched()
    view = change(view, "left", "a", "lease_expired")
    assert View.changes(view, view.touched) == []

    view = View.update(view, "sure", %{})
    assert View.changes(view, view.touched) == [{:delete, entry("a")}]

    view = view |> View.forget_touched() |> stream("sure", ~w(c))
    assert View.changes(view, view.touched) == [:reset, {:put, entry("c")}]
  end

  test "the deletion of an expired name has its cause" do
    name = %{"name" => "a"}

    ended = %{
      "kind" => "ended",
      "entry" => name,
      "reason" => "lease_expired",
      "cause" => "expiry"
    }

    view = %View{} |> View.update("state", %{"entries" => [name]}) |> View.update("synced", %{})
    view = view |> View.forget_touched() |> View.update("change", %{"changes" => [ended]})
    assert View.changes(view, view.touched) == [{:delete, %{"name" => "a", "cause" => "expiry"}}]
  end

  test "a stream that ends before its state is complete changes nothing" do
    view = %View{} |> stream("sure", ~w(a b)) |> View.restart() |> View.update("sure", %{})
    view = View.update(view, "state", %{"entries" => [entry("c")]})
    assert members(stream(view, "unsure", [])) == ~w(a b)
  end
end
