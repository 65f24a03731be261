defmodule Quorate.Entry do
  @moduledoc false
  # A name or membership of a local process, and the requests that register it. Each entry has its
  # own lease, so after any failure it expires once that lease is no longer renewed. It also means
  # that revoking the lease never deletes an entry that another process has created since.

  alias Quorate.{Client, Clock, Epoch, Owner, Release, Renewer, Response, Rows, Search, Validity}

  @typedoc """
  A name, one process's membership, or a place, which has only a lease. That is a `Quorate.Place`,
  or with a pid, a waiter of a semaphore. The strings are encoded for the registry.
  """
  @type key ::
          {:name, String.t()}
          | {:member, group :: String.t(), member :: String.t(), pid}
          | {:place, String.t() | {String.t(), pid}}

  @typedoc """
  Until it is released, an entry with a fencing token has a lease. An entry that is `lost` has no
  fencing token, and is never registered again.

  The options of the application:

  - `name`: the name or group as the user's term.
  - `rejoin`: false for a membership whose loss stops its process.

  The registration:

  - `epoch`: the `Quorate.Epoch` of `lease`.
  - `token`: the fencing token, or `nil` while the entry is missing from the registry.
  - `place_token`: for the name of a semaphore, the fencing token of its place under the same lease.
  - `digest`: the digest in a keep-alive response that confirms these fencing tokens.
  - `renewed`: the instant at which the last such keep-alive was sent; see `Quorate.Validity`.
  - `former`: the previous leases, newest first.
  - `former_grants`: the previous *grants* (registrations) as `{lease, token}`, newest first.
  - `stand_in`: the fencing token with which a place has got its name, once it has.
  - `deferred`: true if the process joined while no server was responding.
  - `rejection`: the last logged reason why the registry rejected the entry.

  The metadata:

  - `revision`: the revision of the last acknowledged write, which wrote `meta`.
  - `meta_digest`: the digest in a keep-alive response that confirms the revision.
  - `writing_since`: the start of a write of the application that has not been acknowledged.

  Loss and release:

  - `guard`, `monitor`: set by `Quorate.Renewer.Bindings`.
  - `lost`: true if the name is permanently lost.
  - `yielded`: true if the holder was asked to yield, after which nothing renews its lease.
  - `cause`: the reason for the release, which is decided when the release begins; see `ending/2`.
  - `records`: the ids of the conflict records to acknowledge.
  - `release_failed_at`: the time at which a release of the entry first failed.
  """
  @type t :: %__MODULE__{
          key: key,
          pid: pid,
          name: Quorate.name(),
          meta: map,
          rejoin: boolean,
          lease: String.t() | nil,
          epoch: Epoch.t() | nil,
          token: String.t() | nil,
          place_token: String.t() | nil,
          digest: String.t() | nil,
          renewed: Clock.instant() | nil,
          former: [String.t()],
          former_grants: [{String.t(), String.t()}],
          stand_in: String.t() | nil,
          deferred: boolean,
          rejection: String.t() | nil,
          revision: String.t() | nil,
          meta_digest: String.t() | nil,
          writing_since: Clock.instant() | nil,
          guard: pid | nil,
          monitor: reference | nil,
          lost: boolean,
          yielded: boolean,
          cause: :release | :expiry | nil,
          records: [String.t()],
          release_failed_at: Clock.monotonic() | nil
        }
  @enforce_keys [:key, :pid, :name]
  defstruct @enforce_keys ++
              [meta: %{}, rejoin: true] ++
              [lease: nil, epoch: nil, token: nil, place_token: nil, digest: nil, renewed: nil] ++
              [former: [], former_grants: [], stand_in: nil, deferred: false, rejection: nil] ++
              [revision: nil, meta_digest: nil, writing_since: nil] ++
              [guard: nil, monitor: nil, lost: false, yielded: false, cause: nil] ++
              [records: [], release_failed_at: nil]

  # The number of former leases, and of former fencing tokens, that an entry remembers.
  @former_max 16

  ## The state of an entry

  def name?(entry), do: match?({:name, _name}, entry.key)

  def place?(entry), do: match?({:place, _name}, entry.key)

  @doc "Returns whether the entry's process has to be stopped when the entry is lost."
  def guarded?(entry), do: name?(entry) or not entry.rejoin

  @doc "Returns whether the entry is lost when its lease is. Any other entry gets a new lease."
  def lost_with_lease?(config, entry), do: config.mode == :cp and guarded?(entry)

  @doc "Returns whether the entry has a fencing token and a lease that was renewed in time."
  def valid?(config, entry), do: entry.token != nil and not expired?(config, entry)

  @doc "Returns whether the renewer still renews and repairs the entry."
  def kept?(config, entry),
    do: if(lost_with_lease?(config, entry), do: valid?(config, entry), else: not entry.lost)

  defp expired?(config, entry), do: Validity.expired?(Validity.of(config, entry))

  @doc "Returns the current and former leases."
  def leases(entry), do: List.wrap(entry.lease) ++ entry.former

  @doc "Returns the current and former grants, each as `{lease, token}`."
  def grants(%{token: nil} = entry), do: entry.former_grants
  def grants(entry), do: [{entry.lease, entry.token} | entry.former_grants]

  @doc "Prepares an entry for release by removing the leases that `kept` still uses."
  def except(entry, nil), do: entry

  def except(entry, kept) do
    lease = if entry.lease not in leases(kept), do: entry.lease
    %{entry | lease: lease, former: entry.former -- leases(kept)}
  end

  @doc """
  Records why the entry is released. Retries keep that cause, so a release that has begun before the
  deadline stays an orderly one, however long it takes.
  """
  def ending(config, %{cause: nil} = entry),
    do: %{entry | cause: if(expired?(config, entry), do: :expiry, else: :release)}

  def ending(_config, entry), do: entry

  @doc "Marks the entry as missing from the registry."
  def without_token(entry),
    do: %{entry | token: nil, digest: nil, former_grants: Enum.take(grants(entry), @former_max)}

  @doc "Records the response to a write, with the digests of a lease that holds only this entry."
  def written(entry, %{"token" => token, "revision" => revision}) do
    entry = %{entry | token: token, revision: revision}
    entry = %{entry | digest: digest(tokens(entry)), meta_digest: digest([revision])}
    %{entry | deferred: false, rejection: nil, writing_since: nil}
  end

  @doc "Returns the fencing tokens that the entry's lease has to hold."
  def tokens(entry), do: [entry.token | List.wrap(entry.place_token)]

  defp digest(texts) do
    hashes = for text <- texts, do: binary_part(:crypto.hash(:sha256, text), 0, 8)
    hashes |> Enum.reduce(&:crypto.exor/2) |> Base.encode16(case: :lower)
  end

  @doc """
  Stops using the entry's lease. The lease is not revoked, because it may keep the entry visible at
  some servers until the next lease takes over.
  """
  def without_lease(%{lease: nil} = entry), do: entry

  def without_lease(entry) do
    %{
      without_token(entry)
      | lease: nil,
        epoch: nil,
        former: Enum.take(leases(entry), @former_max)
    }
  end

  @doc "Stops using an overdue `ap` lease, because it may have expired at only some servers."
  def without_expired_lease(config, entry),
    do: if(config.mode == :ap and expired?(config, entry), do: without_lease(entry), else: entry)

  ## Requests

  @doc "Returns `{:ok, entry}` with a lease, which is new if the entry had none."
  def with_lease(config, %{lease: nil} = entry) do
    renewed = Clock.now()

    case Client.request(config, "POST", "/leases?", %{ttl_ms: config.ttl}) do
      {:ok, 201, %{"lease" => lease}, origin} ->
        Search.start(config, origin)
        epoch = Epoch.new(lease, Response.incarnation(origin.headers))

        # If `cp` ignored the lease's epochs, a late attempt could undo a later write.
        if config.mode == :cp and not Epoch.enforced?(epoch),
          do: Client.outdated(),
          else: {:ok, %{entry | lease: lease, epoch: epoch, renewed: renewed}}

      other ->
        Client.failure(other)
    end
  end

  def with_lease(_, entry), do: {:ok, entry}

  @doc """
  Registers an entry. Returns `{:ok, entry}`, `{:taken, owner}`, or `{:error, {:refused |
  :unavailable | :unknown, why}}`. The lease is not renewed until `Quorate.Renewer` has the entry.
  """
  def claim(config, %{lease: nil} = entry) do
    case Renewer.take_place(config.name, entry.key) do
      nil ->
        with {:ok, entry} <- with_lease(config, entry), do: put_or_release(config, entry, "")

      place ->
        heir = Map.merge(entry, Map.take(place, [:lease, :epoch, :renewed]))

        # The lease of the place may have ended, which must not fail the registration.
        with {:error, {:refused, _}} <-
               put_or_release(config, heir, "token=#{encode(place.stand_in)}&"),
             do: claim(config, entry)
    end
  end

  def claim(config, entry) do
    # A member whose lease has expired or was revoked gets a new lease.
    with {:error, {:refused, _}} = error <- put(config, entry, "") do
      if name?(entry), do: error, else: claim(config, without_lease(entry))
    end
  end

  defp put_or_release(config, entry, condition) do
    result = put(config, entry, condition)

    # The write may have been applied despite an error, so release it in the background.
    unless match?({:ok, _}, result),
      do: Renewer.release_later(config.name, [%{entry | former: []}])

    result
  end

  # `condition` is empty, or the query parameter with the fencing token that the write replaces.
  defp put(config, entry, condition) do
    path = path(entry.key) <> "?" <> condition

    case Client.call(config, "PUT", path, body(entry), epochs: [entry.epoch]) do
      {:ok, status, %{"token" => _} = json} when status in [200, 201] ->
        {:ok, written(entry, json)}

      {:ok, 409, %{"code" => "name_taken", "current" => %{"owner" => owner} = current}} ->
        # Take the name over from a dead local process, so that a restart succeeds.
        pid = Owner.of(current)

        if pid == nil and condition == "" and not Owner.stand_in?(owner) do
          Renewer.await_workers(config.name, entry.key)

          with :ok <- release_former_holder(config, entry.key, current["lease"]),
               do: put(config, entry, "token=#{encode(current["token"])}&")
        else
          {:taken, pid}
        end

      # The replaced registration was deleted in the meantime.
      {:ok, 412, _} when condition != "" ->
        put(config, entry, "")

      other ->
        Client.failure(other)
    end
  end

  # After a yield or an expiry, a takeover would overtake the waiters, and the history would show a
  # handover. So the former holder's release goes first.
  defp release_former_holder(%{mode: :ap}, _key, _lease), do: :ok

  defp release_former_holder(config, key, lease) do
    former = Renewer.find_ending(config.name, key, lease)

    if former && (former.yielded or former.cause == :expiry) &&
         Release.run(config, [former]) != [],
       do: {:error, {:unavailable, "the name's former process has not been released yet"}},
       else: :ok
  end

  @doc "Returns the fields of the request that registers an entry."
  def body(%{key: {:name, _}} = entry),
    do: %{owner: Owner.text(entry.pid), meta: entry.meta, lease: entry.lease}

  def body(entry), do: %{meta: entry.meta, lease: entry.lease}

  @doc "Returns `{:ok, owner, origin}`. The owner is a pid, a string, or `nil`."
  def owner(config, name) do
    response = Client.request(config, "GET", path({:name, name}) <> "?")
    with {:ok, _status, _body, origin} <- response, do: Search.start(config, origin)

    case response do
      {:ok, 200, %{"owner" => _} = json, origin} -> {:ok, Owner.of(json), origin}
      {:ok, 404, %{"code" => "not_found"}, origin} -> {:ok, nil, origin}
      other -> Client.failure(other)
    end
  end

  @doc """
  Returns `{:ok, true}` if a twin, which is another process with the same member id, holds the
  membership. Ignores a twin that joined before this entry last did, because it may be the crashed
  predecessor of this process. A member without a lease belongs to no process.
  """
  def twin?(_, %{key: {:name, _}}), do: {:ok, false}
  def twin?(_, %{deferred: true}), do: {:ok, false}

  def twin?(config, entry) do
    case Client.call(config, "GET", path(entry.key) <> "?") do
      {:ok, 200, %{"lease" => lease, "token" => token}} ->
        is_older = Enum.any?(grants(entry), fn {_lease, own} -> order(token) < order(own) end)
        {:ok, lease != nil and lease not in leases(entry) and not is_older}

      {:ok, 404, %{"code" => "not_found"}} ->
        {:ok, false}

      other ->
        Client.failure(other)
    end
  end

  # In `ap`, a fencing token consists of dot-separated hexadecimal numbers, starting with a
  # timestamp. The decimal fencing tokens of `cp` keep their order when parsed in the same way.
  defp order(token), do: for(part <- String.split(token, "."), do: String.to_integer(part, 16))

  @doc "Returns `{:ok, [{member, meta}], origin}`."
  def members(config, group, meta: with_meta) do
    path = "/groups/#{encode(group)}/members?#{unless with_meta, do: "meta=false&"}"

    with {:ok, entries, origin} <- Client.list(config, path, "members") do
      members =
        for entry <- entries,
            member = Owner.parse(entry["member"]),
            do: {member, Rows.meta(entry)}

      {:ok, members, origin}
    end
  end

  @doc "Returns the path of a key in the HTTP API."
  def path({:name, name}), do: "/names/#{encode(name)}"
  def path({:member, group, member, _}), do: "/groups/#{encode(group)}/members/#{encode(member)}"

  @doc "Escapes a path segment or a query value."
  def encode(text), do: URI.encode(text, &URI.char_unreserved?/1)
end
