defmodule Quorate.Feed.Outage do
  @moduledoc false
  # The failures of a `Quorate.Feed` since it last worked. An outage logs at most one warning, and
  # logs its end only if it has logged that warning.

  alias Quorate.{Clock, Log}

  @typedoc """
  - `failures`: the number of streams that have failed since the last complete view.
  - `has_warned`: true if the outage has been logged.
  - `rejected_at`: the time of the first rejection since a server last accepted a stream.
  """
  @type t :: %__MODULE__{
          failures: non_neg_integer,
          has_warned: boolean,
          rejected_at: Clock.monotonic() | nil
        }
  defstruct failures: 0, has_warned: false, rejected_at: nil

  @doc "Records that the servers have rejected the watch."
  def rejected(outage), do: %{outage | rejected_at: outage.rejected_at || Clock.monotonic()}

  @doc "Returns for how many ms the servers have been rejecting the watch."
  def rejected_for(outage), do: Clock.monotonic() - outage.rejected_at

  @doc "Records that a server has accepted a stream, which may still fail before it is complete."
  def accepted(outage), do: %{outage | rejected_at: nil}

  def warn_once(%{has_warned: true} = outage, _key, _why), do: outage

  def warn_once(outage, key, why) do
    Log.write(:warning, fn -> "the watch of #{inspect(key)} is waiting for a server: #{why}" end)
    %{outage | has_warned: true}
  end

  @doc "Ends the outage, because the feed has a complete view again."
  def recovered(outage, key) do
    if outage.has_warned,
      do: Log.write(:info, fn -> "the watch of #{inspect(key)} has a server again" end)

    %{outage | failures: 0, has_warned: false}
  end
end
