defmodule Quorate.Shards.Plan do
  @moduledoc false
  # Computes one worker's share from one view of a pool (protocol H6). All clients have to decide in
  # the same way; the steps are in docs/internals/recipes.md, under "Shards".
  #
  # The ready workers divide the shards evenly, and the oldest take the remainder. For example,
  # three ready workers with 8 shards get 3, 3 and 2. If no worker is ready, the others count.

  @typedoc """
  - `shown`: the metadata of the worker's own member, or `nil` while that member is missing.
  - `share`: the number of shards to own, or `:keep` to neither release nor claim any.
  - `standby`: the member that determines the pool's count, if that count differs. The share is 0.
  - `conflict`: a claim for another count.
  - `claims`: the fencing token of each registered name.
  """
  @type t :: %__MODULE__{
          shown: map | nil,
          share: non_neg_integer | :keep,
          standby: Quorate.entry() | nil,
          conflict: Quorate.entry() | nil,
          claims: %{String.t() => pos_integer}
        }
  defstruct shown: nil, share: :keep, standby: nil, conflict: nil, claims: %{}

  # The order in which workers decide the count. A starting worker may be dead already.
  @ranks %{"ready" => 0, "standby" => 1, "failing" => 2, "starting" => 3}

  @doc "Returns the plan of the worker with this member id and count."
  def new(entries, member, count) do
    {members, names} = Enum.split_with(entries, &is_map_key(&1, :member))
    own = Enum.find(members, &(&1.member == member))

    # A stopping worker has no rank. Fencing tokens order the others from the oldest.
    workers = Enum.filter(members, &is_integer(&1.meta["shards"]))
    staying = workers |> Enum.filter(&is_map_key(@ranks, state(&1))) |> Enum.sort_by(& &1.token)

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
    decider = Enum.min_by(members, &@ranks[state(&1)])

    if decider.meta["shards"] == count do
      candidates = if ready == [], do: members, else: ready
      counted = Enum.filter(candidates, &(&1.meta["shards"] == count))
      position = Enum.find_index(counted, &(&1 == own))
      %{plan | share: share(position, length(counted), count)}
    else
      %{plan | share: 0, standby: decider}
    end
  end

  defp share(nil, _workers, _count), do: :keep

  defp share(position, workers, count) when position < rem(count, workers),
    do: div(count, workers) + 1

  defp share(_position, workers, count), do: div(count, workers)

  defp state(member), do: member.meta["state"]

  defp conflicts?(%{"shards" => shards}, count), do: shards != count
  defp conflicts?(_meta, _count), do: false
end
