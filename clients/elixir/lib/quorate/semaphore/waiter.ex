defmodule Quorate.Semaphore.Waiter do
  @moduledoc false
  # Asks the servers for a permit on behalf of a `Quorate.Semaphore.Holder`, which has to stay
  # responsive meanwhile. The servers keep the queue, and decide whose turn it is (protocol H5).
  #
  # The waiter exits with `{:shutdown, {:permit, response}}`, or with `{:shutdown, outcome}` for an
  # outcome of the holder. The holder then gives up the place by revoking its lease.

  alias Quorate.{Client, ClientConfig, Entry, Log, Owner, Response, Table}
  alias Quorate.Semaphore.Request

  @typedoc """
  - `entry`: the holder's entry, with the lease of the place.
  - `token`: the fencing token of the place, once it is known. A request with it never joins again.
  - `logged`: the last kind of reason to wait that was logged.
  """
  @type t :: %__MODULE__{
          config: ClientConfig.t(),
          request: Request.t(),
          entry: Entry.t(),
          token: String.t() | nil,
          logged: :queued | :unavailable | nil
        }
  @enforce_keys [:config, :request, :entry]
  defstruct @enforce_keys ++ [token: nil, logged: nil]

  # All times are in ms. The first wait is short, because its response has the place.
  @first_wait 100
  # This bounds the time to notice a silent server.
  @wait 3_000
  @retry_pause 200

  @spec start_link(ClientConfig.t(), Request.t(), Entry.t()) :: pid
  def start_link(config, request, entry) do
    waiter = %__MODULE__{config: config, request: request, entry: entry}
    time = if request.one_try, do: 0, else: @first_wait
    spawn_link(fn -> exit({:shutdown, wait(waiter, time)}) end)
  end

  @doc "Formats the error for a plain lock that has the name of a semaphore."
  @spec describe_lock(String.t(), String.t()) :: String.t()
  def describe_lock(name, owner),
    do: "#{owner} holds #{inspect(name)} as a plain lock; give the semaphore another name"

  defp wait(%{request: %{permit: permit, one_try: one_try}} = waiter, time) do
    case ask(waiter, time) do
      {:ok, 200, %{"permit" => true} = response} ->
        {:permit, response}

      {:ok, 409, %{"code" => "queued"}} when one_try ->
        :busy

      {:ok, 409, %{"code" => "queued", "current" => %{"token" => token}} = problem} ->
        waiter = log_once(waiter, :queued, :info, "#{problem["ahead"]} others are ahead of it")
        wait(%{waiter | token: token}, @wait)

      {:ok, 409, %{"code" => "name_taken", "current" => %{"owner" => owner}}} ->
        {:refused, describe_lock(permit.name, owner)}

      {:ok, _status, %{"code" => code} = problem}
      when code in ~w(token_stale lease_expired lease_unknown) ->
        {:lost, Response.describe(problem)}

      {:ok, _status, %{"code" => "no_such_route"}} ->
        {:refused, "the server is too old for semaphores: upgrade the servers to 0.8.0 or later"}

      # The lease keeps its place, and a request with the same owner finds it.
      {:error, _} = error when not one_try ->
        {:error, {_kind, why}} = Client.failure(error)
        Process.sleep(:rand.uniform(@retry_pause))
        wait(log_once(waiter, :unavailable, :warning, why), @first_wait)

      other ->
        {:error, outcome} = Client.failure(other)
        outcome
    end
  end

  # These requests bypass the limiter, because they would keep its slots for seconds.
  defp ask(%{config: config, request: %{permit: permit}, entry: entry} = waiter, time) do
    condition = if waiter.token, do: "token=#{Entry.encode(waiter.token)}&"
    path = "/semaphores/#{Entry.encode(permit.name)}?#{condition}"
    body = %{owner: Owner.text(entry.pid), limit: permit.limit, lease: entry.lease}
    headers = ["quorate-wait: #{time}"]
    options = [headers: headers, epochs: [entry.epoch], timeout: config.timeout + time]

    Table.writing(config, [name: permit.name, group: permit.group], fn ->
      Client.call(config, "PUT", path, body, options)
    end)
  end

  defp log_once(%{logged: kind} = waiter, kind, _level, _why), do: waiter

  defp log_once(%{request: %{permit: %{name: name}}} = waiter, kind, level, why) do
    Log.write(level, fn -> "a caller of the semaphore #{inspect(name)} is waiting: #{why}" end)
    %{waiter | logged: kind}
  end
end
