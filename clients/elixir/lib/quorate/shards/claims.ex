defmodule Quorate.Shards.Claims do
  @moduledoc false
  # The shards that one worker has claimed or is claiming (protocol H6). Each *claim* has a
  # `Quorate.Shards.Holder`, which registers the shard's name and later runs the *handler*, the
  # application's child.
  #
  # - A shard has at most one claim. The claim stays until its holder has exited, even if it is no
  #   longer wanted, so a worker never competes with itself.
  # - A shard whose holder has exited is paused for a second, so that a handler that keeps failing
  #   does not spin.

  alias Quorate.Clock
  alias Quorate.Shards.{Holder, Pool}

  @typedoc """
  - `token`: the fencing token, once the name is registered.
  - `started`: the start of the handler. It is set only after `token`.
  - `wanted`: false once the shard is lost or the holder was asked to stop. This is final.
  """
  @type claim :: %{
          index: non_neg_integer,
          token: pos_integer | nil,
          started: Clock.monotonic() | nil,
          wanted: boolean
        }

  @type t :: %__MODULE__{by_holder: %{pid => claim}, paused: MapSet.t(non_neg_integer)}
  defstruct by_holder: %{}, paused: MapSet.new()

  @pause 1_000
  # More claims would only wait in the client's queue, while other workers take their shards.
  @in_flight_max 64

  @doc "Stops the holders beyond the plan's share. The oldest handlers stay."
  def stop_surplus(claims, %{share: :keep}), do: claims

  def stop_surplus(claims, plan) do
    # Claims without a handler are the first to go, because nil sorts after numbers.
    oldest_first = Enum.sort_by(wanted(claims), fn {_holder, claim} -> claim.started end)

    for {holder, _claim} <- Enum.drop(oldest_first, plan.share), reduce: claims do
      claims ->
        Holder.stop(holder)
        give_up(claims, holder)
    end
  end

  @doc """
  Starts the handlers of the claims that the plan's view contains. Only such a view is certain to
  contain all earlier claims, one of which might be for another number of shards.
  """
  def run_confirmed(claims, pool, plan) do
    for {holder, claim} <- wanted(claims),
        claim.started == nil and claim.token != nil,
        plan.claims[Pool.shard_name(pool, claim.index)] == claim.token,
        reduce: claims do
      claims ->
        Holder.run(holder)
        put_in(claims.by_holder[holder].started, Clock.monotonic())
    end
  end

  @doc """
  Starts linked holders for random free shards, up to the plan's share. The caller must first have
  called `stop_surplus/2` with the same plan.
  """
  def claim_free(claims, _pool, %{share: :keep}), do: claims

  def claim_free(claims, pool, plan) do
    missing = plan.share - length(wanted(claims))
    in_flight = Enum.count(claims.by_holder, fn {_holder, claim} -> claim.token == nil end)
    amount = min(missing, @in_flight_max - in_flight)

    for index <- choose_free(claims, pool, plan, amount), reduce: claims do
      claims ->
        holder = Holder.start_link(pool, index)
        put_in(claims.by_holder[holder], %{index: index, token: nil, started: nil, wanted: true})
    end
  end

  defp choose_free(_claims, _pool, _plan, 0), do: []

  defp choose_free(claims, pool, plan, amount) do
    busy = Enum.into(claims.by_holder, claims.paused, fn {_holder, claim} -> claim.index end)

    0..(pool.count - 1)
    |> Enum.reject(&(&1 in busy or is_map_key(plan.claims, Pool.shard_name(pool, &1))))
    |> Enum.take_random(amount)
  end

  defp wanted(claims), do: Enum.filter(claims.by_holder, fn {_holder, claim} -> claim.wanted end)

  def registered(claims, holder, token), do: put_in(claims.by_holder[holder].token, token)

  def give_up(claims, holder), do: put_in(claims.by_holder[holder].wanted, false)

  @doc """
  Removes the claim of a holder that has exited, and returns `{claim, claims}`. The caller gets the
  message `{:resume, index}` when the shard's pause is over.
  """
  def pop(claims, holder) do
    {claim, claims} = pop_in(claims.by_holder[holder])
    Process.send_after(self(), {:resume, claim.index}, @pause)
    {claim, %{claims | paused: MapSet.put(claims.paused, claim.index)}}
  end

  def resume(claims, index), do: %{claims | paused: MapSet.delete(claims.paused, index)}

  def holders(claims), do: Map.keys(claims.by_holder)

  @doc "Returns the start time of each running handler."
  def starts(claims),
    do: for({_holder, claim} <- claims.by_holder, claim.started != nil, do: claim.started)
end
