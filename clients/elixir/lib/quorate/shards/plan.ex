defmodule Quorate.Shards.Plan do
  @moduledoc false
  # What one view of a pool means for one worker (protocol H6). All clients have to decide in the
  # same way; the steps are in docs/guides/recipes.md, under "Shards in another language".

  # - `shown`: the metadata of the worker's own member, or nil while that member is missing.
  # - `share`: how many shards to own, or `:keep` to neither release nor claim any.
  # - `standby`: the member that determines the pool's count, if that count differs.
  # - `conflict`: a claim for another count.
  # - `claims`: the fencing token of each registered name.
  defstruct shown: nil, share: :keep, standby: nil, conflict: nil, claims: %{}

  # The order in which workers decide the count. A starting worker may be dead already.
  @ranks %{"ready" => 0, "standby" => 1, "failing" => 2, "starting" => 3}

  @doc "Returns the plan of the worker with this member id and count."
  def new(entries, member, count) do
    {members, names} = Enum.split_with(entries, &is_map_key(&1, :member))
    own = Enum.find(members, &(&1.member == member))
    workers = Enum.filter(members, &is_integer(&1.meta["shards"]))
    staying = workers |> Enum.filter(&@ranks[state(&1)]) |> Enum.sort_by(& &1.token)

    plan = %__MODULE__{
      shown: own[:meta],
      conflict: Enum.find(names, &conflicts?(&1.meta, count)),
      claims: Map.new(names, &{&1.name, &1.token})
    }

    if own in staying, do: divide(plan, staying, own, count), else: plan
  end

  @doc "Returns a worker's metadata."
  def meta(count, state), do: %{"shards" => count, "state" => "#{state}"}

  defp divide(plan, members, own, count) do
    ready = Enum.filter(members, &(state(&1) == "ready"))
    first = Enum.min_by(members, &@ranks[state(&1)])

    if first.meta["shards"] == count do
      candidates = if ready == [], do: members, else: ready
      counted = Enum.filter(candidates, &(&1.meta["shards"] == count))
      rank = Enum.find_index(counted, &(&1 == own))
      %{plan | share: share(rank, length(counted), count)}
    else
      %{plan | share: 0, standby: first}
    end
  end

  defp share(nil, _workers, _count), do: :keep
  defp share(rank, workers, count) when rank < rem(count, workers), do: div(count, workers) + 1
  defp share(_rank, workers, count), do: div(count, workers)

  defp state(member), do: member.meta["state"]

  defp conflicts?(%{"shards" => shards}, count), do: shards != count
  defp conflicts?(_meta, _count), do: false
end
