defmodule Quorate.Shards.Failures do
  @moduledoc false
  # Decides when a worker is failing, and for how long. All times are monotonic, in ms.
  #
  # A worker is *failing* if as many shards as its share have failed within a minute. It then leaves
  # its shards to other workers for a *pause*, which doubles if the worker soon fails again.
  #
  # - Only the last failure of each shard counts, so one poisoned shard cannot fill a larger share.
  # - A handler that has outlived all those failures shows that the worker itself is healthy.

  @window 60_000
  @first_pause 30_000
  @pause_max 300_000
  @recovery_time 5_000

  @typedoc """
  - `times`: the last failure of each shard since the last pause began.
  - `pause`, `until`: the length and the end of the last pause. Both are set, or neither.
  """
  @type t :: %__MODULE__{
          times: %{non_neg_integer => integer},
          pause: pos_integer | nil,
          until: integer | nil
        }
  defstruct times: %{}, pause: nil, until: nil

  @doc "Returns whether the worker is within a pause."
  def failing?(failures, now), do: failures.until != nil and now < failures.until

  @doc """
  Records the failure of a shard's handler. `starts` has the start time of each running handler.
  Returns `{verdict, failures}`, with the verdict `:unchanged`, `:failing` or `:still_failing`.
  """
  def record(failures, index, share, starts, now) do
    times = Map.put(failures.times, index, now)

    # The start of the latest `share` failures, or nil if there have been fewer.
    since = times |> Map.values() |> Enum.sort(:desc) |> Enum.at(max(share, 1) - 1)

    cond do
      since == nil or now - since > @window or Enum.any?(starts, &(&1 <= since)) ->
        {:unchanged, %{failures | times: times}}

      failing?(failures, now) ->
        {:still_failing, start_pause(failures.pause, now)}

      failures.until != nil and now - failures.until < @pause_max ->
        {:failing, start_pause(min(2 * failures.pause, @pause_max), now)}

      true ->
        {:failing, start_pause(@first_pause, now)}
    end
  end

  @doc """
  Forgets the pause if a handler works again. This is for a pool without a ready worker, whose
  shares would otherwise keep going to workers that really are broken.
  """
  def recover(failures, starts, now) do
    if Enum.any?(starts, &(now - &1 >= @recovery_time)),
      do: %__MODULE__{times: failures.times},
      else: failures
  end

  defp start_pause(pause, now), do: %__MODULE__{pause: pause, until: now + pause}
end
