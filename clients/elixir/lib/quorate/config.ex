defmodule Quorate.Config do
  @moduledoc """
  Shared configuration: a map that is stored as the metadata of a name without a lease.

      Quorate.Config.update("settings", &Map.put(&1, "batch", 50), default: %{})

  For frequent reads, supervise a local copy with `{Quorate.Config, name: "settings", as: Settings}`
  and call `Quorate.Config.current(Settings)`. Values are read back with string keys.
  """

  use GenServer
  require Logger
  alias Quorate.{Clock, Log, Meta}

  @type value :: Quorate.meta() | nil

  defmodule Update do
    @moduledoc false
    # One call of `update/3`. No write starts within `reserve` ms of the deadline, because a write
    # that times out has an unknown outcome.

    @type t :: %__MODULE__{
            key: Quorate.key(),
            fun: (map | nil -> map),
            default: map | nil,
            timeout: pos_integer,
            deadline: Clock.monotonic(),
            reserve: non_neg_integer
          }
    @enforce_keys [:key, :fun, :default, :timeout, :deadline, :reserve]
    defstruct @enforce_keys
  end

  defmodule State do
    @moduledoc false
    # The state of a local copy. `waiters` has the callers of `await_change/3` by their monitors,
    # each with the value that it knows. A waiter leaves as soon as another value arrives.
    # `is_omitted` is true while `value` is older than a large one that was replaced too quickly.

    @type t :: %__MODULE__{
            watch: pid,
            is_omitted: boolean,
            value: map | nil | :not_loaded,
            waiters: %{reference => {GenServer.from(), known :: term}}
          }
    defstruct watch: nil, is_omitted: false, value: :not_loaded, waiters: %{}
  end

  # The bounds of the backoff between two attempts of an update, in ms.
  @first_backoff 10
  @backoff_max 500

  @doc "Reads the value from the registry. Returns `nil` if there is none."
  @spec get(Quorate.key()) :: value
  def get(key), do: Quorate.lookup(key)[:meta]

  @doc """
  Replaces the value with `fun.(value)` by compare-and-set, and returns the new value. Needs `cp`.

  After a conflict `fun` is called again, so it should have no side effects. At most one of its
  results is written. If there is no value, `fun` gets the option `:default`, or `nil`.

  `fun` always gets string keys. Any other key in its result or in `:default`, at any depth, raises
  an `ArgumentError`, and nothing is written.

  Exits with `{:quorate, :unavailable, why}` if nothing was written within the option `:timeout`
  (10,000 ms by default), and with `{:quorate, :unknown, why}` if the value may have been written.
  """
  @spec update(Quorate.key(), (value -> map), default: value, timeout: pos_integer) :: map
  def update(key, fun, options \\ []) when is_function(fun, 1) do
    options = Keyword.validate!(options, default: nil, timeout: 10_000)
    default = options[:default] && normalize!(options[:default])
    timeout = options[:timeout]
    client = Quorate.resolve(key)

    if client.mode != :cp do
      raise ArgumentError, "Quorate: compare-and-set is not atomic in ap; use mode: :cp to update"
    end

    update = %Update{
      key: key,
      fun: fun,
      default: default,
      timeout: timeout,
      deadline: Clock.monotonic() + timeout,
      reserve: min(div(timeout, 4), client.timeout)
    }

    retry(update, @first_backoff)
  end

  defp retry(update, backoff) do
    with {:retry, why} <- attempt(update) do
      pause = :rand.uniform(backoff)

      if time_left(update) - pause <= update.reserve do
        why = "#{inspect(update.key)} was not updated within #{update.timeout} ms: #{why}"
        exit({:quorate, :unavailable, why})
      end

      Process.sleep(pause)
      retry(update, min(2 * backoff, @backoff_max))
    end
  end

  # Returns the written value, or `{:retry, why}` if nothing was written.
  defp attempt(update) do
    entry = read(update)
    write(update, entry, normalize!(update.fun.(entry.meta)))
  catch
    :exit, {:quorate, :unavailable, why} ->
      Logger.warning(
        "Quorate: the update of #{inspect(update.key)} is waiting for a server: #{why}"
      )

      {:retry, why}
  end

  defp read(%{key: key} = update) do
    absent = %{owner: "config", meta: update.default, revision: :absent, lease: nil}
    timeout = min(time_left(update), Quorate.resolve(key).timeout)
    entry = Quorate.lookup(key, timeout: timeout) || absent

    if entry.lease do
      why = "#{entry.owner} holds #{inspect(key)} under a lease; store the value in another name"
      exit({:quorate, :refused, why})
    end

    entry
  end

  defp write(update, entry, value) do
    timeout = time_left(update)

    if timeout > update.reserve do
      options = [if_match: entry.revision, timeout: timeout]

      case Quorate.put(update.key, entry.owner, value, options) do
        {:ok, written} -> written.meta
        {:error, :conflict} -> {:retry, "other writers kept changing it; try again"}
      end
    else
      {:retry, "too little time was left for the write; set a longer :timeout"}
    end
  end

  # A function that writes atom keys usually reads them too, and then misses the stored value. For
  # example, `&%{n: (&1[:n] || 0) + 1}` would always write 1, without any duplicate key.
  defp normalize!(value) do
    normalized = Meta.normalize!(value)
    check_keys!(value)
    normalized
  end

  defp check_keys!(map) when is_map(map) and not is_struct(map) do
    for key <- Map.keys(map), not is_binary(key) do
      raise ArgumentError,
            "Quorate: a configuration has string keys, so the next update would not find " <>
              "#{inspect(key)}. Use #{inspect(to_string(key))} instead"
    end

    check_keys!(Map.values(map))
  end

  defp check_keys!(list) when is_list(list), do: Enum.each(list, &check_keys!/1)
  defp check_keys!(_other), do: :ok

  defp time_left(update), do: max(Clock.time_left(update.deadline), 1)

  ## The local copy

  @doc false
  def child_spec(options),
    do: %{super(options) | id: {__MODULE__, options[:as] || options[:name]}}

  @doc "Starts a local copy of the value of `:name`. The option `:as` names the copy's process."
  @spec start_link(name: Quorate.key(), as: GenServer.name()) :: GenServer.on_start()
  def start_link(options) do
    options = Keyword.validate!(options, [:name, :as])
    process = if options[:as], do: [name: options[:as]], else: []
    GenServer.start_link(__MODULE__, Keyword.fetch!(options, :name), process)
  end

  @doc """
  Returns the newest value of a copy, without a request, even during an outage. A copy that has
  just started waits up to `timeout` ms for its first value.
  """
  @spec current(GenServer.server(), timeout) :: value
  def current(copy, timeout \\ 5_000) do
    case await_change(copy, :not_loaded, timeout) do
      {:ok, value} -> value
      {:error, :timeout} -> exit({:quorate, :unavailable, "no server has sent the value yet"})
    end
  end

  @doc "Returns false while the value of a copy may be outdated; see `Quorate.watch_current?/1`."
  @spec current?(GenServer.server()) :: boolean
  def current?(copy), do: GenServer.call(copy, :current?)

  @doc "Waits until the value of a copy differs from `known`, and returns the newest value."
  @spec await_change(GenServer.server(), term, timeout) :: {:ok, value} | {:error, :timeout}
  def await_change(copy, known, timeout \\ :infinity)
      when timeout == :infinity or (is_integer(timeout) and timeout >= 0) do
    # A map with atom keys would differ from every value.
    known = if is_map(known), do: Meta.normalize!(known), else: known
    GenServer.call(copy, {:await, known, timeout}, :infinity)
  end

  @impl true
  def init(key) do
    %{client: client, name: name} = Quorate.resolve(key)
    {:ok, watch} = Quorate.watch(:entries, {client, name: name})
    {:ok, %State{watch: watch}}
  end

  @impl true
  def handle_call(:current?, _from, state) do
    has_value = state.value != :not_loaded and not state.is_omitted
    {:reply, has_value and Quorate.watch_current?(state.watch), state}
  end

  def handle_call({:await, known, timeout}, {pid, _} = from, state) do
    if state.value in [known, :not_loaded] do
      monitor = Process.monitor(pid)
      if timeout != :infinity, do: Process.send_after(self(), {:timeout, monitor}, timeout)
      {:noreply, put_in(state.waiters[monitor], {from, known})}
    else
      {:reply, {:ok, state.value}, state}
    end
  end

  @impl true
  def handle_info({:quorate, :entries, _, [%{meta: :omitted}]}, state),
    do: {:noreply, %{state | is_omitted: true}}

  def handle_info({:quorate, :entries, _, entries}, state) do
    state = %{state | is_omitted: false}
    value = List.first(entries)[:meta]
    changed = for {monitor, {_, known}} <- state.waiters, known !== value, do: monitor
    {:noreply, Enum.reduce(changed, %{state | value: value}, &reply(&2, &1, {:ok, value}))}
  end

  def handle_info({:timeout, monitor}, state) when is_reference(monitor),
    do: {:noreply, reply(state, monitor, {:error, :timeout})}

  def handle_info({:DOWN, monitor, _, _, _}, state),
    do: {:noreply, %{state | waiters: Map.delete(state.waiters, monitor)}}

  def handle_info(message, state) do
    Log.unexpected(__MODULE__, message)
    {:noreply, state}
  end

  # The waiter may be gone, because the timer of its timeout is not cancelled.
  defp reply(state, monitor, result) do
    Process.demonitor(monitor)
    {waiter, state} = pop_in(state.waiters[monitor])
    with {from, _} <- waiter, do: GenServer.reply(from, result)
    state
  end
end
