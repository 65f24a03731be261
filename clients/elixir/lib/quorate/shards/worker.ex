defmodule Quorate.Shards.Worker do
  @moduledoc false
  # Starts and stops the holders of one worker, according to the plan of the newest view. A
  # *holder* owns one shard's name, and runs the shard's *handler*: the application's child.
  #
  # - The worker sends no requests itself, so it can always stop a handler immediately.
  # - Events only update the state. `rebalance/1` acts on many of them at a time, because it looks
  #   at every shard, and each shard that moves causes several events.

  use GenServer
  alias Quorate.{Clock, Log}
  alias Quorate.Shards.{Claims, Failures, Holder, Member, Plan, Pool}

  @typedoc """
  - `watch`, `member`: the linked watch of the pool, and the `Quorate.Shards.Member`.
  - `plan`: the plan of the newest view.
  - `share`, `standby`: the last values that a plan has decided, which outlast a missing membership.
  - `claims`: the shards that have a holder.
  - `failures`: the recent failures of handlers.
  - `warmed_up`: true once `:ready_after` has passed since the first join.
  - `timer`: the timer of the next rebalance. There is at most one.
  - `logged`: the last reason to wait that was logged, with the other count.
  """
  @type t :: %__MODULE__{
          pool: Pool.t(),
          watch: pid,
          member: pid,
          plan: Plan.t(),
          share: non_neg_integer,
          standby: boolean,
          claims: Claims.t(),
          failures: Failures.t(),
          warmed_up: boolean,
          timer: reference | nil,
          logged: {String.t(), term} | nil
        }
  @enforce_keys [:pool, :watch, :member]
  defstruct @enforce_keys ++
              [plan: %Plan{}, share: 0, standby: false, claims: %Claims{}, failures: %Failures{}] ++
              [warmed_up: false, timer: nil, logged: nil]

  @pause_check_interval 1_000
  @rebalance_delay 25

  defguardp is_holder(state, pid) when is_map_key(state.claims.by_holder, pid)

  @impl true
  def init(pool) do
    Process.flag(:trap_exit, true)
    # A client that restarts has forgotten the membership.
    :erlang.monitor(:process, pool.client, tag: :client_down)
    {:ok, watch} = Quorate.watch(:entries, Pool.filters(pool), active: :once)
    {:ok, %__MODULE__{pool: pool, watch: watch, member: Member.start_link(pool)}}
  end

  @impl true
  def handle_info(:rebalance, state), do: {:noreply, rebalance(%{state | timer: nil})}

  def handle_info({:quorate, :entries, _, entries}, state),
    do: schedule_rebalance(update_plan(state, entries))

  def handle_info(:joined, state) do
    Process.send_after(self(), :warmed_up, state.pool.ready_after)
    {:noreply, state}
  end

  def handle_info(:warmed_up, state), do: schedule_rebalance(%{state | warmed_up: true})

  def handle_info(:check_pause, state) do
    state = recover(state)

    if Failures.failing?(state.failures, Clock.monotonic()),
      do: Process.send_after(self(), :check_pause, @pause_check_interval)

    schedule_rebalance(state)
  end

  def handle_info({:resume, index}, state),
    do: schedule_rebalance(%{state | claims: Claims.resume(state.claims, index)})

  def handle_info({:claimed, pid, token}, state) when is_holder(state, pid),
    do: schedule_rebalance(%{state | claims: Claims.registered(state.claims, pid, token)})

  def handle_info({:lost, pid}, state) when is_holder(state, pid),
    do: schedule_rebalance(%{state | claims: Claims.give_up(state.claims, pid)})

  def handle_info({:EXIT, pid, reason}, state) when is_holder(state, pid) do
    {claim, claims} = Claims.pop(state.claims, pid)
    state = %{state | claims: claims}

    case reason do
      {:quorate, :refused, _why} ->
        {:stop, reason, state}

      _ when reason == :normal or not claim.wanted ->
        schedule_rebalance(state)

      {:failed, why} ->
        state |> log_retry(claim, why) |> record_failure(claim) |> schedule_rebalance()

      _ ->
        state |> log_retry(claim, reason) |> schedule_rebalance()
    end
  end

  def handle_info({:EXIT, pid, reason}, state) when pid in [state.watch, state.member],
    do: {:stop, reason, state}

  def handle_info({:client_down, _, _, _, reason}, state), do: {:stop, reason, state}

  def handle_info(message, state) do
    Log.unexpected(Quorate.Shards, message)
    {:noreply, state}
  end

  @impl true
  def terminate(_reason, state) do
    pids = Claims.holders(state.claims)
    Enum.each(pids, &Holder.stop/1)
    if pids != [], do: announce_stopping(state)
    await_holders(state, Map.new(pids, &{Process.monitor(&1), &1}))
    Member.stop(state.member)
  end

  # The other workers can then claim each shard as soon as it is free.
  defp announce_stopping(state) do
    Member.compare(state.member, Plan.meta(state.pool.count, :stopping), state.plan.shown)
    Quorate.watch_next(state.watch)
  end

  defp await_holders(_state, monitors) when monitors == %{}, do: :ok

  defp await_holders(state, monitors) do
    receive do
      {:DOWN, monitor, _, _, _} ->
        await_holders(state, Map.delete(monitors, monitor))

      {:quorate, :entries, _, entries} ->
        announce_stopping(update_plan(state, entries))
        await_holders(state, monitors)

      _other ->
        await_holders(state, monitors)
    end
  end

  ## Following the plan

  defp update_plan(%{pool: pool} = state, entries) do
    plan = Plan.new(entries, pool.member, pool.count)
    share = if plan.share == :keep, do: state.share, else: plan.share
    standby = if plan.shown, do: plan.standby != nil, else: state.standby
    %{state | plan: plan, share: share, standby: standby}
  end

  defp schedule_rebalance(state) do
    timer = state.timer || Process.send_after(self(), :rebalance, @rebalance_delay)
    {:noreply, %{state | timer: timer}}
  end

  defp rebalance(%{pool: pool, plan: plan} = state) do
    Quorate.watch_next(state.watch)
    Member.compare(state.member, wanted_meta(state), plan.shown)
    state = log_wait(%{state | claims: Claims.stop_surplus(state.claims, plan)})

    # The shards of another count overlap with these, so no handler starts while one is claimed.
    if plan.conflict do
      state
    else
      claims = state.claims |> Claims.run_confirmed(pool, plan) |> Claims.claim_free(pool, plan)
      %{state | claims: claims}
    end
  end

  defp wanted_meta(%{pool: %{count: count}} = state) do
    cond do
      Failures.failing?(state.failures, Clock.monotonic()) -> Plan.meta(count, :failing)
      not state.warmed_up -> Plan.meta(count, :starting)
      state.standby -> Plan.meta(count, :standby)
      true -> Plan.meta(count, :ready)
    end
  end

  ## Failing handlers

  # A failing worker has a share only if no worker is ready.
  defp recover(%{plan: %{shown: %{"state" => "failing"}, share: share}} = state)
       when share not in [:keep, 0] do
    starts = Claims.starts(state.claims)
    %{state | failures: Failures.recover(state.failures, starts, Clock.monotonic())}
  end

  defp recover(state), do: state

  defp record_failure(state, %{index: index}) do
    starts = Claims.starts(state.claims)
    now = Clock.monotonic()
    {verdict, failures} = Failures.record(state.failures, index, state.share, starts, now)
    state = %{state | failures: failures}

    if verdict == :failing do
      send(self(), :check_pause)
      Member.rejoin(state.member, wanted_meta(state))

      Pool.warn(
        state.pool,
        "leaves its shards to ready workers for #{div(failures.pause, 1_000)} s, because all " <>
          "its children have failed"
      )
    end

    state
  end

  ## Logging

  defp log_retry(state, claim, reason) do
    why = Exception.format_exit(reason)
    Pool.warn(state.pool, "will retry shard #{claim.index} after #{why}")
    state
  end

  defp log_wait(%{plan: %{shown: nil}} = state), do: state
  defp log_wait(%{plan: %{standby: nil, conflict: nil}} = state), do: %{state | logged: nil}

  defp log_wait(%{plan: %{standby: nil, conflict: entry}} = state) do
    advice = "If this lasts, stop the worker #{entry[:owner] || entry.member}"
    log_once(state, "is waiting", entry, advice)
  end

  defp log_wait(state) do
    advice = "To change the count, stop all workers that have the other count"
    log_once(state, "stands by", state.plan.standby, advice)
  end

  defp log_once(%{pool: pool} = state, action, entry, advice) do
    count = entry.meta["shards"]

    if state.logged != {action, count} do
      cause = "#{entry[:name] || entry.member} uses #{inspect(count)} shards, not #{pool.count}"
      Pool.warn(pool, "#{action}, because #{cause}. #{advice}")
    end

    %{state | logged: {action, count}}
  end
end
