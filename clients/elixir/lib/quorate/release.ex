defmodule Quorate.Release do
  @moduledoc false
  # Releases entries by revoking their leases (protocol H4, H12).
  #
  # A process that unregisters a name or leaves a group calls `run/3` itself. The renewer takes over
  # the entries that remain, and those of dead processes, and calls `retry/2` until none is left.
  # Waiting for the expiry is not enough, because in `cp` a new leader restores every lease's TTL.
  #
  # In `cp`, a release is one ordinary request. In `ap`, every server has to learn of it:
  #
  # - `Quorate.Shortcut` asks one server to pass it on, which pays off for many entries.
  # - `Quorate.Release.Broadcast` sends the other releases to all servers.
  # - `Quorate.Release.Revocation` has the requests for one entry at one server.

  alias Quorate.{Client, Clock, Entry, Shortcut}
  alias Quorate.Release.Broadcast

  @concurrently [max_concurrency: 16, ordered: false, timeout: :infinity]
  # The pause in ms after a failed `retry/2`.
  @retry_pause 200
  # In `ap`, no server shows a lease this many ms after its TTL has ended.
  @expiry_margin 2_000

  @doc """
  Releases entries, and returns those that remain, each with `release_failed_at`. In `ap`, there are
  two options:

  - `wait_for: :all`: also wait for silent servers, which a stopping client must do.
  - `:queued_at`: the monotonic time in ms since which the entries have been waiting.
  """
  def run(config, entries, options \\ []) do
    remaining =
      case config.mode do
        :cp -> release_in_cp(config, entries)
        :ap -> release_in_ap(config, entries, options)
      end

    for entry <- remaining,
        do: %{entry | release_failed_at: entry.release_failed_at || Clock.monotonic()}
  end

  @doc "Like `run/3`, but pauses before it returns any entries, so that the caller may loop."
  def retry(config, entries) do
    # Other processes may be waiting for the guarded entries and the places, so those go first.
    {guarded, others} =
      entries
      |> Enum.reject(&expired?(config, &1))
      |> Enum.split_with(&(Entry.guarded?(&1) or Entry.place?(&1)))

    entries = guarded ++ others

    # An entry that has failed before is tried alone, so that a dead cluster gets one release at a
    # time.
    trial = entries |> Enum.find(& &1.release_failed_at) |> List.wrap()
    remaining = if run(config, trial) == [], do: run(config, entries -- trial), else: entries

    if remaining != [], do: Process.sleep(@retry_pause)
    remaining
  end

  # In `ap`, a lease whose release has been failing for longer than its TTL needs no release.
  defp expired?(%{mode: :ap} = config, %{release_failed_at: time}) when time != nil,
    do: Clock.monotonic() - time > config.ttl + @expiry_margin

  defp expired?(_config, _entry), do: false

  # Stops at the first failure, because the other requests would probably fail too.
  defp release_in_cp(config, entries) do
    leased = Enum.filter(entries, & &1.lease)

    released =
      leased
      |> Task.async_stream(&{&1, revoke(config, &1)}, @concurrently)
      |> Stream.take_while(fn {:ok, {_entry, result}} -> result == :ok end)
      |> Enum.map(fn {:ok, {entry, :ok}} -> entry end)

    leased -- released
  end

  # Any final response ends the release, even a rejection.
  defp revoke(config, entry) do
    path = "/leases/#{Entry.encode(entry.lease)}?"
    headers = if entry.cause == :expiry, do: ["quorate-cause: expiry"], else: []
    options = [epochs: [entry.epoch], headers: headers]
    with {:ok, _status, _body} <- Client.call(config, "DELETE", path, nil, options), do: :ok
  end

  defp release_in_ap(config, entries, options) do
    queued_at = options[:queued_at] || Clock.monotonic()
    leased = Enum.filter(entries, &(Entry.leases(&1) != []))

    case Shortcut.run(config, leased, queued_at) do
      [] -> []
      remaining -> Broadcast.run(config, remaining, options[:wait_for] || :responsive)
    end
  end
end
