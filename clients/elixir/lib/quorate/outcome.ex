defmodule Quorate.Outcome do
  @moduledoc false
  # Applies what a `Quorate.Renewal` or a `Quorate.Repair` has found out about one entry. This runs
  # in the renewer.
  #
  # A task works on a copy of the entry, the *original*. Meanwhile, the application may release the
  # entry or change it. An outcome is then *stale*, and must not overwrite the newer state.

  alias Quorate.{Clock, Entry, Guard, Log}

  @typedoc """
  - `:renewed`: the lease still holds the entry, as of a keep-alive that was sent at this instant.
  - `:changed`: the entry has a new fencing token, digest or lease.
  - `:rewritten`: the registry had another revision, so the metadata was written again.
  - `:missing`: the registry may lack the entry, so it must be registered again.
  - `:rejected`: the registry rejects the entry.
  - `:yielded`: the holder is asked to yield. It keeps the entry until its deadline.
  - `:lost`: the name is permanently lost. `records` has the conflict records to acknowledge.
  """
  @type t ::
          {:renewed, Clock.instant()}
          | {:changed | :rewritten | :missing, Entry.t()}
          | {:rejected, Entry.t(), why :: String.t()}
          | :yielded
          | {:lost, winner :: Quorate.owner() | nil, records :: [String.t()]}

  @typedoc "The renewer's next step: store an entry, store it and queue a repair, or release it."
  @type action :: {:update | :repair | :release, Entry.t()} | :ignore

  # The fields of an entry that describe its registration, and its last acknowledged write.
  @registration [:lease, :epoch, :former, :token, :former_grants, :digest, :deferred, :rejection]
  @last_write [:token, :digest, :revision, :meta_digest]

  @doc """
  Applies an outcome to the renewer's current entry, which is `nil` if it was removed. This also
  extends the guard's deadline, or makes the guard stop the process.
  """
  @spec handle(Quorate.ClientConfig.t(), Entry.t() | nil, map, t) :: action
  def handle(config, current, original, outcome) do
    if current != nil and Entry.kept?(config, current) and unchanged?(current, original),
      do: handle_fresh(current, outcome),
      else: handle_stale(current, outcome)
  end

  # A renewal must count even if the metadata keeps changing. So the metadata is compared only for a
  # repair, whose entry has no fencing token.
  defp unchanged?(current, %{pid: pid, lease: lease, token: token} = original) do
    match?(%{pid: ^pid, lease: ^lease, token: ^token}, current) and
      (token != nil or current.meta == original.meta)
  end

  defp handle_fresh(entry, {:renewed, sent}), do: {:update, extend_deadline(entry, sent)}
  defp handle_fresh(entry, {:changed, new}), do: {:update, adopt(entry, new)}
  defp handle_fresh(entry, {:missing, new}), do: {:repair, adopt(entry, new)}

  defp handle_fresh(entry, {:rewritten, new}) do
    if entry.meta === new.meta,
      do: {:update, Map.merge(entry, Map.take(new, @last_write))},
      else: :ignore
  end

  defp handle_fresh(entry, {:rejected, new, why}) do
    if why != entry.rejection do
      Log.write(:error, fn ->
        "#{inspect(entry.pid)} is not listed under #{inspect(entry.name)}, because the registry " <>
          "rejects the entry: #{why}. The client tries again at each renewal"
      end)
    end

    {:update, adopt(entry, %{new | rejection: why})}
  end

  # A place learns of the yield from its own request, or after it has become a name or a permit.
  defp handle_fresh(entry, :yielded) when entry.guard == nil or entry.yielded, do: :ignore

  defp handle_fresh(entry, :yielded) do
    Guard.yield(entry.guard)
    {:update, %{entry | yielded: true}}
  end

  defp handle_fresh(entry, {:lost, winner, records}) do
    Guard.stop(entry.guard, winner, "its registration was removed from the registry")
    {:update, %{Entry.without_token(entry) | lost: true, records: records}}
  end

  # A repair has restored an entry that was since removed, or now has another lease or metadata.
  defp handle_stale(entry, {:changed, %{token: token} = restored}) when token != nil do
    cond do
      entry == nil or restored.lease not in Entry.leases(entry) ->
        {:release, Entry.except(restored, entry)}

      # The old metadata may have overwritten the new metadata.
      entry.meta != restored.meta ->
        {:update, Entry.without_token(entry)}

      true ->
        :ignore
    end
  end

  defp handle_stale(_entry, _outcome), do: :ignore

  # Takes over the registration from a task's version of the entry.
  defp adopt(entry, new) do
    if entry.deferred and new.token != nil,
      do: Log.write(:info, fn -> "#{inspect(entry.pid)} has joined #{inspect(entry.name)}" end)

    # With the same fencing token, the application may have written a newer revision meanwhile.
    fields = if new.token == entry.token, do: @registration, else: @registration ++ @last_write
    entry |> Map.merge(Map.take(new, fields)) |> extend_deadline(new.renewed)
  end

  # Renewals overlap, so an older response can arrive after a newer one.
  defp extend_deadline(entry, sent) do
    renewed = max(entry.renewed, sent)
    if entry.guard, do: Guard.renew(entry.guard, renewed)
    %{entry | renewed: renewed}
  end
end
