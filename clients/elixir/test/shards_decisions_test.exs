defmodule ShardsDecisionsTest do
  use ExUnit.Case, async: true
  alias Quorate.Shards.{Failures, Plan}

  # Takes `{state, count}` or raw metadata for each member, oldest first.
  defp members(workers) do
    for {worker, token} <- Enum.with_index(workers, 9) do
      meta = with {state, count} <- worker, do: Plan.meta(count, state)
      %{member: "m#{token}", token: token, meta: meta}
    end
  end

  defp shares(workers) do
    entries = members(workers)
    for own <- entries, do: Plan.new(Enum.reverse(entries), own.member, own.meta["shards"]).share
  end

  test "only ready workers count, unless none is ready" do
    assert shares(starting: 5, ready: 5, failing: 5, ready: 5) == [:keep, 3, :keep, 2]
    assert shares(stopping: 5, starting: 5, failing: 5, standby: 5) == [:keep, 2, 2, 1]
    assert shares([%{"shards" => 8}, {:ready, 4}]) == [:keep, 4]
    assert Plan.new(members(ready: 4), "missing", 8).share == :keep
  end

  test "the healthiest worker decides the count" do
    assert shares(starting: 2, ready: 3, ready: 2) == [0, 3, 0]
    assert shares(failing: 2, standby: 3) == [0, 3]
    assert shares(starting: 2, failing: 3) == [0, 3]
    assert shares(failing: 2, failing: 3) == [2, 0]
  end

  test "a claim conflicts if it has another count" do
    conflict = &Plan.new(&1, "me", 4).conflict
    claim = &[%{name: "pool/shards/7", token: 1, meta: &1}]
    assert conflict.(claim.(%{"shards" => 8}))
    refute conflict.(claim.(%{}) ++ claim.(%{"shards" => 4}) ++ members(ready: 8))
  end

  test "a worker fails when a whole share has failed recently, and no handler has outlived that" do
    assert {:unchanged, failures} = Failures.record(%Failures{}, 0, 2, [], 100)
    assert {:unchanged, _} = Failures.record(failures, 0, 2, [], 200)
    assert {:unchanged, _} = Failures.record(failures, 1, 2, [50], 200)
    assert {:unchanged, _} = Failures.record(failures, 1, 2, [], 60_101)
    assert {:failing, failures} = Failures.record(failures, 1, 2, [150], 200)
    assert Failures.failing?(failures, 30_199) and not Failures.failing?(failures, 30_200)
    assert {:unchanged, _} = Failures.record(failures, 0, 2, [], 300)
  end

  test "a handler that keeps running ends the pause" do
    {:failing, failures} = Failures.record(%Failures{}, 0, 1, [], 0)
    assert failures |> Failures.recover([1_000], 5_000) |> Failures.failing?(5_000)
    refute failures |> Failures.recover([1_000], 6_000) |> Failures.failing?(6_000)
  end

  test "the pause doubles up to five minutes, and resets after five quiet minutes" do
    fail = &Failures.record(&1, 0, 0, [], &2)

    for seconds <- [30, 60, 120, 240, 300, 300], reduce: %Failures{} do
      failures ->
        pause = seconds * 1_000
        assert {:failing, %{pause: ^pause} = failures} = fail.(failures, failures.until || 0)
        assert {:still_failing, %{pause: ^pause}} = fail.(failures, failures.until - 1)
        assert {:failing, %{pause: 30_000}} = fail.(failures, failures.until + 300_000)
        failures
    end
  end
end
