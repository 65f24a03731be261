defmodule Quorate.Shards.Pool do
  @moduledoc false
  # The validated options of one worker, and the keys of its pool.

  alias Quorate.{Child, Log}

  @typedoc """
  The options that `Quorate.Shards` documents, the client with its `ttl` in ms, and the worker's
  `member` id. That id has a random part, so a restarted worker is a new member.
  """
  @type t :: %__MODULE__{
          client: module,
          name: String.t(),
          ttl: pos_integer,
          count: pos_integer,
          child: term,
          member: String.t(),
          ready_after: non_neg_integer
        }
  @enforce_keys [:client, :name, :ttl, :count, :child, :member, :ready_after]
  defstruct @enforce_keys

  @doc "Parses the options of `Quorate.Shards.start_link/1`, or raises."
  def new!(options) do
    allowed = [:name, :count, :child, worker: node(), ready_after: 5_000]
    options = Keyword.validate!(options, allowed)
    %{name: name, mode: mode} = settings = Quorate.resolve(Keyword.fetch!(options, :name))
    count = Keyword.fetch!(options, :count)

    pool = %__MODULE__{
      client: settings.client,
      name: name,
      ttl: settings.ttl,
      count: count,
      child: Keyword.fetch!(options, :child),
      member: "#{options[:worker]}/#{Base.encode16(:crypto.strong_rand_bytes(8), case: :lower)}",
      ready_after: options[:ready_after]
    }

    check!(pool, mode)
    pool
  end

  defp check!(%{name: name, count: count} = pool, mode) do
    unless mode == :cp and is_integer(count) and count >= 1 and valid_name?(pool) do
      raise ArgumentError,
            "Quorate: shards need a client with mode: :cp, a valid string as their name and a " <>
              "count of at least 1, not #{inspect(mode: mode, name: name, count: count)}"
    end

    unless is_integer(pool.ready_after) and pool.ready_after >= 0 do
      raise ArgumentError,
            "Quorate: ready_after has to be 0 or more ms, not #{inspect(pool.ready_after)}"
    end

    # An invalid child fails here, instead of once a second for each shard.
    unless is_function(pool.child, 2), do: Child.spec!(pool.child, shard: 0, token: 1)
  end

  # Clients in other languages must find the same keys, so not even the longest may need encoding.
  defp valid_name?(pool) do
    is_binary(pool.name) and
      Enum.all?([{pool.client, pool.name}, key(pool, pool.count - 1)], fn key ->
        match?(%{name: same, text: same}, Quorate.resolve(key))
      end)
  end

  def shard_name(pool, index), do: "#{pool.name}/shards/#{index}"
  def key(pool, index), do: {pool.client, shard_name(pool, index)}
  def group(pool), do: {pool.client, "#{pool.name}/workers"}

  def filters(pool),
    do: {pool.client, group: "#{pool.name}/workers", name_prefix: "#{pool.name}/shards/"}

  @doc "Logs a warning without waiting for the logger."
  def warn(%{name: name}, text),
    do: Log.write(:warning, fn -> "this worker of the pool #{inspect(name)} #{text}" end)
end
