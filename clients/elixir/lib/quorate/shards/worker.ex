defmodule Quorate.Shards.Worker do
  @moduledoc false
  # Starts and stops the holders of one worker, according to the plan of the newest view.
  #
  # - It sends no requests itself, so it can always stop a handler immediately.
  # - Events only update the state. `rebalance/1` acts on many of them at a time, because it looks
  #   at every shard, and each shard that moves causes several events.

  use GenServer
  alias Quorate.Log
  alias Quorate.Shards.{Failures, Holder, Member, Plan, Pool}

  @retry 1_000
  @rebalance_delay 25
  # More claims would only wait in the client's queue, while other workers take their shards.
  @claims_in_flight_max 64

  # - `holders`: for each pid, the `:index`, the fencing `:token` once the shard is claimed, the
  #   time at which the handler has `:started`, and whether the shard is still `:wanted`.
  # - `paused`: the indexes whose holder has ended within the last second.
  # - `share`, `standby`: the last known values, which outlast a missing membership.
  # - `warmed_up`: true once `:ready_after` has passed.
  # - `logged`: the last reason to wait that was logged.
  defstruct [:pool, :watch, :member, :timer, :logged] ++
              [plan: %Plan{}, failures: %Failures{}, holders: %{}, paused: MapSet.new()] ++
              [share: 0, standby: false, warmed_up: false]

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
  def handle_info({:quorate, :entries, _, entries}, state), do: changed(see(state, entries))

  def handle_info(:joined, state) do
    Process.send_after(self(), :warmed_up, state.pool.ready_after)
    {:noreply, state}
  end

  def handle_info(:warmed_up, state), do: changed(%{state | warmed_up: true})

  def handle_info(:check_pause, state) do
    state = recover(state)

    if Failures.failing?(state.failures, now()),
      do: Process.send_after(self(), :check_pause, @retry)

    changed(state)
  end

  def handle_info({:resume, index}, state),
    do: changed(%{state | paused: MapSet.delete(state.paused, index)})

  def handle_info({:claimed, pid, token}, state) when is_map_key(state.holders, pid),
    do: changed(put_in(state.holders[pid].token, token))

  def handle_info({:lost, pid}, state) when is_map_key(state.holders, pid),
    do: changed(put_in(state.holders[pid].wanted, false))

  def handle_info({:EXIT, pid, reason}, state) when is_map_key(state.holders, pid) do
    {holder, state} = pop_in(state.holders[pid])
    state = %{state | paused: MapSet.put(state.paused, holder.index)}
    Process.send_after(self(), {:resume, holder.index}, @retry)

    case reason do
      {:quorate, :refused, _} -> {:stop, reason, state}
      _ when reason == :normal or not holder.wanted -> changed(state)
      {:failed, why} -> state |> log_retry(holder, why) |> record_failure(holder) |> changed()
      _ -> state |> log_retry(holder, reason) |> changed()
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
    pids = Map.keys(state.holders)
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
        announce_stopping(see(state, entries))
        await_holders(state, monitors)

      _other ->
        await_holders(state, monitors)
    end
  end

  defp see(%{pool: pool} = state, entries) do
    plan = Plan.new(entries, pool.member, pool.count)
    share = if plan.share == :keep, do: state.share, else: plan.share
    standby = if plan.shown, do: plan.standby != nil, else: state.standby
    %{state | plan: plan, share: share, standby: standby}
  end

  defp changed(state) do
    timer = state.timer || Process.send_after(self(), :rebalance, @rebalance_delay)
    {:noreply, %{state | timer: timer}}
  end

  defp rebalance(state) do
    Quorate.watch_next(state.watch)
    Member.compare(state.member, wanted_meta(state), state.plan.shown)
    state = state |> stop_surplus() |> log_wait()
    if state.plan.conflict, do: state, else: state |> run_claimed() |> claim_free()
  end

  defp wanted_meta(%{pool: %{count: count}} = state) do
    cond do
      Failures.failing?(state.failures, now()) -> Plan.meta(count, :failing)
      not state.warmed_up -> Plan.meta(count, :starting)
      state.standby -> Plan.meta(count, :standby)
      true -> Plan.meta(count, :ready)
    end
  end

  defp wanted_holders(state), do: Enum.filter(state.holders, fn {_, holder} -> holder.wanted end)

  defp stop_surplus(%{plan: %{share: :keep}} = state), do: state

  # The oldest handlers stay. Claims without a handler go first, because nil sorts after numbers.
  defp stop_surplus(state) do
    by_age = Enum.sort_by(wanted_holders(state), fn {_, holder} -> holder.started end)

    for {pid, _} <- Enum.drop(by_age, state.plan.share), reduce: state do
      state ->
        Holder.stop(pid)
        put_in(state.holders[pid].wanted, false)
    end
  end

  # Only a view that contains a claim is certain to contain all earlier claims (protocol H6).
  defp run_claimed(state) do
    for {pid, %{started: nil, token: token} = holder} when token != nil <- wanted_holders(state),
        state.plan.claims[Pool.shard_name(state.pool, holder.index)] == token,
        reduce: state do
      state ->
        Holder.run(pid)
        put_in(state.holders[pid].started, now())
    end
  end

  defp claim_free(%{plan: %{share: :keep}} = state), do: state

  defp claim_free(state) do
    missing = state.plan.share - length(wanted_holders(state))
    in_flight = Enum.count(state.holders, fn {_, holder} -> holder.token == nil end)
    amount = min(missing, @claims_in_flight_max - in_flight)

    for index <- choose_free(state, amount), reduce: state do
      state ->
        pid = Holder.start_link(state.pool, index)
        put_in(state.holders[pid], %{index: index, token: nil, started: nil, wanted: true})
    end
  end

  defp choose_free(_state, 0), do: []

  defp choose_free(%{pool: pool} = state, amount) do
    busy = Enum.into(state.holders, state.paused, fn {_, holder} -> holder.index end)

    0..(pool.count - 1)
    |> Enum.reject(&(&1 in busy or is_map_key(state.plan.claims, Pool.shard_name(pool, &1))))
    |> Enum.take_random(amount)
  end

  defp starts(state), do: for({_, holder} <- state.holders, holder.started, do: holder.started)

  defp recover(%{plan: %{shown: %{"state" => "failing"}, share: share}} = state)
       when share not in [:keep, 0],
       do: %{state | failures: Failures.recover(state.failures, starts(state), now())}

  defp recover(state), do: state

  defp record_failure(state, %{index: index}) do
    {verdict, failures} =
      Failures.record(state.failures, index, state.share, starts(state), now())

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

  defp log_retry(state, holder, reason) do
    why = Exception.format_exit(reason)
    Pool.warn(state.pool, "will retry shard #{holder.index} after #{why}")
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

  defp now, do: System.monotonic_time(:millisecond)
end
