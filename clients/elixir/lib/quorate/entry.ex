defmodule Quorate.Entry do
  @moduledoc false
  # The names and memberships of this BEAM's processes, and how they are registered. Each is bound to
  # a lease of its own, so that whatever goes wrong, it ends once nobody renews that lease. And
  # revoking that lease never ends what another process has registered or joined since.

  alias Quorate.{Client, Clock, Keeper, Owner, Release}

  # `name`: the term that the user knows the name by. `token`: nil while the registry does not show
  # the entry. `digest`: an answer to a keep-alive that proves the token. `renewed`: when the last
  # such keep-alive was sent. `former`: the leases before this one. `former_grants`: the tokens
  # before this one, each as `{lease, token}`. Both have the latest first.
  # `lost`: the name has ended for good. `records`: conflicts to acknowledge.
  # `rejoin`: false for a membership that is lost like a name. `deferred`: the process has joined
  # while no server responded. `rejection`: the last reason that was logged for not registering.
  defstruct [:key, :pid, :name, :lease, :token, :digest, :renewed, :guard, :monitor] ++
              [meta: %{}, former: [], former_grants: [], lost: false, records: []] ++
              [rejoin: true, deferred: false, rejection: nil]

  @former_max 16

  @doc "Returns whether the key is `{:name, name}`, and not `{:member, group, member, pid}`."
  def name?(entry), do: elem(entry.key, 0) == :name

  @doc "Returns whether the entry's process has to be stopped when the entry is lost."
  def guarded?(entry), do: name?(entry) or not entry.rejoin

  @doc "Returns the present lease and the former ones."
  def leases(entry), do: List.wrap(entry.lease) ++ entry.former

  @doc "Returns the present token and the former ones, each as `{lease, token}`."
  def grants(%{token: nil} = entry), do: entry.former_grants
  def grants(entry), do: [{entry.lease, entry.token} | entry.former_grants]

  @doc "Returns an entry to release, without the leases that another one goes on with."
  def except(entry, nil), do: entry

  def except(entry, kept) do
    lease = if entry.lease not in leases(kept), do: entry.lease
    %{entry | lease: lease, former: entry.former -- leases(kept)}
  end

  @doc "Sets the token, and the digest of a lease that holds just this token."
  def with_token(entry, nil),
    do: %{entry | token: nil, digest: nil, former_grants: Enum.take(grants(entry), @former_max)}

  def with_token(entry, token) do
    <<digest::binary-size(8), _::binary>> = :crypto.hash(:sha256, token)
    digest = Base.encode16(digest, case: :lower)
    %{entry | token: token, digest: digest, deferred: false, rejection: nil}
  end

  @doc """
  Gives up the entry's lease. The lease is not revoked: it may still show the entry somewhere, until
  the next lease takes the entry over.
  """
  def without_lease(%{lease: nil} = entry), do: entry

  def without_lease(entry) do
    %{with_token(entry, nil) | lease: nil, former: Enum.take(leases(entry), @former_max)}
  end

  @doc "Returns `{:ok, entry}` with a lease, which is new if the entry had none."
  def with_lease(config, %{lease: nil} = entry) do
    renewed = Clock.now()

    case Client.call(config, "POST", "/leases?", %{ttl_ms: config.ttl}) do
      {:ok, 201, %{"lease" => lease}} -> {:ok, %{entry | lease: lease, renewed: renewed}}
      other -> Client.failure(other)
    end
  end

  def with_lease(_, entry), do: {:ok, entry}

  @doc """
  Registers an entry. Returns `{:ok, entry}`, `{:taken, owner}`, or `{:error, {:refused |
  :unavailable, why}}`. The lease is not renewed until `Quorate.Keeper` has the entry.
  """
  def claim(config, %{lease: nil} = entry) do
    with {:ok, entry} <- with_lease(config, entry) do
      with other when elem(other, 0) != :ok <- put(config, entry, "") do
        # What was perhaps registered is not kept. Nobody has to wait for that.
        spawn(fn -> Release.run(config, [%{entry | former: []}]) end)
        other
      end
    end
  end

  def claim(config, entry) do
    # A member whose lease has ended gets a new one.
    with {:error, {:refused, _}} = error <- put(config, entry, "") do
      if name?(entry), do: error, else: claim(config, without_lease(entry))
    end
  end

  defp put(config, entry, condition) do
    case Client.call(config, "PUT", path(entry.key) <> "?" <> condition, body(entry)) do
      {:ok, status, %{"token" => token}} when status in [200, 201] ->
        {:ok, with_token(entry, token)}

      {:ok, 409, %{"code" => "name_taken", "current" => %{"owner" => owner, "token" => token}}} ->
        # A process of this BEAM that has died is replaced, so that it can be restarted.
        case Owner.parse(owner) do
          nil when condition == "" ->
            Keeper.await_workers(config.name, entry.key)
            put(config, entry, "token=#{encode(token)}&")

          owner ->
            {:taken, owner}
        end

      # That process's name has ended in the meantime.
      {:ok, 412, _} when condition != "" ->
        put(config, entry, "")

      other ->
        Client.failure(other)
    end
  end

  @doc "Returns the fields of the request that registers an entry."
  def body(%{key: {:name, _}} = entry),
    do: %{owner: Owner.text(entry.pid), meta: entry.meta, lease: entry.lease}

  def body(entry), do: %{meta: entry.meta, lease: entry.lease}

  @doc "Returns `{:ok, owner}`: a pid, a string, or `nil`."
  def owner(config, name) do
    case Client.call(config, "GET", path({:name, name}) <> "?") do
      {:ok, 200, %{"owner" => owner}} -> {:ok, Owner.parse(owner)}
      {:ok, 404, %{"code" => "not_found"}} -> {:ok, nil}
      other -> Client.failure(other)
    end
  end

  @doc """
  Returns `{:ok, true}` if the entry's member is in its group by no lease of the entry, unless that
  twin has joined before the entry last did: it may be the dead predecessor of this process.
  """
  def twin?(_, %{key: {:name, _}}), do: {:ok, false}
  def twin?(_, %{deferred: true}), do: {:ok, false}

  def twin?(config, entry) do
    case Client.call(config, "GET", path(entry.key) <> "?") do
      {:ok, 200, %{"lease" => lease, "token" => token}} ->
        is_older = Enum.any?(grants(entry), &(order(token) < order(elem(&1, 1))))
        {:ok, lease not in leases(entry) and not is_older}

      {:ok, 404, %{"code" => "not_found"}} ->
        {:ok, false}

      other ->
        Client.failure(other)
    end
  end

  # A token of `ap` is a row of hexadecimal numbers, the time first. The digits of one of `cp` keep
  # their order if they are read like that.
  defp order(token), do: for(part <- String.split(token, "."), do: String.to_integer(part, 16))

  @doc "Returns `{:ok, [{member, meta}]}`."
  def members(config, group, after_member \\ "") do
    path = "/groups/#{encode(group)}/members?limit=1000&#{after_member}"

    with {:ok, 200, %{"members" => page, "next" => next}} <- Client.call(config, "GET", path),
         {:ok, rest} <-
           if(next, do: members(config, group, "after=#{encode(next)}&"), else: {:ok, []}) do
      page =
        for %{"member" => text, "meta" => meta} <- page,
            member = Owner.parse(text),
            do: {member, meta}

      {:ok, page ++ rest}
    else
      other -> Client.failure(other)
    end
  end

  @doc "Returns the path of a key in the HTTP API."
  def path({:name, name}), do: "/names/#{encode(name)}"
  def path({:member, group, member, _}), do: "/groups/#{encode(group)}/members/#{encode(member)}"

  def encode(text), do: URI.encode(text, &URI.char_unreserved?/1)
end
