defmodule Quorate.Place do
  @moduledoc false
  # A process that waits in the queue of a `cp` name at the servers, on behalf of its parent.
  #
  # The owner of a name is a pid, and the child of a singleton has none before it starts. So the
  # place waits under a *stand-in* owner, which lookups treat like a free name. Once it has the
  # name, the next local registration takes over its lease and replaces the owner in one write; see
  # `Quorate.Entry.claim/2`.
  #
  # Until then, the renewer keeps the lease alive, and revokes it when the place exits. That both
  # leaves the queue, and gives back a grant that the place has not heard of. The parent gets:
  #
  # - `{:place, pid, {:waiting, owner | {:error, why}}}` whenever a request ends without the name.
  # - `{:place, pid, :granted}`. It then registers the name, and calls `stop/1` in any case.
  # - The exit signal `{:shutdown, :no_queue}` if it gets no place, and has to watch the name
  #   instead.
  # - The exit signal `{:shutdown, {:refused, why}}` if the servers reject it. After any other exit
  #   signal, it has to try again.

  alias Quorate.{Client, Entry, Limiter, Owner, Renewer}

  # All times are in ms. The first wait is short, because its response tells who has the name.
  @first_wait 100
  # This bounds the time to notice a silent server.
  @wait 3_000
  @retry_pause 200

  @doc "Starts a place for an encoded name. The caller traps exits."
  def start_link(config, name) do
    parent = self()
    spawn_link(fn -> run(config, name, parent) end)
  end

  @doc "Ends a place, if there is one, without an exit signal to the caller."
  def stop(nil), do: :ok

  def stop(place) do
    Process.unlink(place)
    Process.exit(place, :kill)

    receive do
      {:EXIT, ^place, _reason} -> :ok
    after
      0 -> :ok
    end
  end

  defp run(config, name, parent) do
    entry = %Entry{key: {:place, name}, pid: self(), name: name}

    with {:ok, entry} <- Limiter.run(config, fn -> Entry.with_lease(config, entry) end),
         :ok <- Renewer.keep(config.name, entry),
         {:granted, token} <- wait(config, entry, parent, @first_wait),
         :ok <- Renewer.grant_place(config.name, entry, token) do
      send(parent, {:place, self(), :granted})
      Process.sleep(:infinity)
    else
      # A client has only one place for each name.
      {:taken, _owner} -> exit({:shutdown, :no_queue})
      {:error, reason} -> exit({:shutdown, reason})
    end
  end

  # These requests bypass the limiter, because they would keep its slots for seconds.
  defp wait(config, entry, parent, time) do
    body = %{owner: Owner.stand_in(self()), meta: %{}, lease: entry.lease}
    options = [headers: ["quorate-wait: #{time}"], timeout: config.timeout + time]
    path = Entry.path({:name, entry.name}) <> "?"

    case Client.call(config, "PUT", path, body, [epochs: [entry.epoch]] ++ options) do
      {:ok, status, %{"token" => token}} when status in [200, 201] ->
        {:granted, token}

      {:ok, 409, %{"code" => "queued", "current" => %{"owner" => owner}}} ->
        send(parent, {:place, self(), {:waiting, Owner.parse(owner) || owner}})
        wait(config, entry, parent, @wait)

      {:ok, 409, %{"code" => "name_taken"}} ->
        {:taken, nil}

      {:ok, _status, %{"code" => code}} when code in ~w(lease_expired lease_unknown) ->
        {:error, :lease_ended}

      # The lease keeps its place. A late attempt finds the name taken, or the lease revoked.
      {:error, _} = error ->
        {:error, {_kind, why}} = Client.failure(error)
        send(parent, {:place, self(), {:waiting, {:error, why}}})
        Process.sleep(:rand.uniform(@retry_pause))
        wait(config, entry, parent, @first_wait)

      rejection ->
        Client.failure(rejection)
    end
  end
end
