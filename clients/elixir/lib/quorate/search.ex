defmodule Quorate.Search do
  @moduledoc false
  # Searches for a better server when the current server responds but is unsure (`ap`, protocol H4).
  #
  # An unsure server may be partitioned, so that other clients do not see this client's entries. A
  # search probes all other servers in parallel. The client moves only to a server with a better
  # standing, so it does not go back and forth.

  alias Quorate.{Probes, Servers, Spawn}

  @typedoc """
  The quality of a server, from worst to best:

  - `:no_majority`: the server reaches at most half of all servers.
  - `:unsure`: the server reaches a majority, and will be sure within 10 s. Leases must have moved
    to it by then.
  - `:sure`: the server is sure, or the mode is `cp`.
  """
  @type standing :: :no_majority | :unsure | :sure
  @ranks %{no_majority: 0, unsure: 1, sure: 2}

  @typedoc "The server that has sent a response, its standing at that time, and the headers."
  @type origin :: %{server: Servers.server(), standing: standing, headers: [String.t()]}

  # The timeout of a search, and the minimum interval between background searches, in ms.
  @search_timeout 1_000

  @doc "Starts a background search, unless the origin is sure or a search was started recently."
  def start(config, origin) do
    if origin.standing != :sure and Servers.due?(config.servers.searched, @search_timeout),
      do: spawn(fn -> move_to_better(config, origin) end)
  end

  @doc "Fails over to the best server if it is better than the origin, and returns whether it did."
  def move_to_better(config, origin, timeout \\ @search_timeout)
  def move_to_better(_config, %{standing: :sure}, _timeout), do: false

  def move_to_better(config, origin, timeout) do
    Spawn.isolated(fn ->
      parent = self()
      others = Servers.list(config) -- [origin.server]

      for server <- others,
          do: spawn_link(fn -> send(parent, {server, Probes.read(config, server, timeout)}) end)

      best = follow_best(config, origin.standing, length(others))
      better?(best, origin.standing)
    end)
  end

  # Switches at each better response without waiting for the rest, because some servers may hang.
  defp follow_best(_config, best, pending) when best == :sure or pending == 0, do: best

  defp follow_best(config, best, pending) do
    receive do
      {server, {:ok, 200, headers, _text}} ->
        standing = standing(headers)

        if better?(standing, best) do
          Servers.prefer(config, server)
          follow_best(config, standing, pending - 1)
        else
          follow_best(config, best, pending - 1)
        end

      _failure ->
        follow_best(config, best, pending - 1)
    end
  end

  defp better?(standing, other), do: @ranks[standing] > @ranks[other]

  @doc "Reads a server's standing from the headers of its response."
  @spec origin(Servers.server(), [String.t()]) :: origin
  def origin(server, headers),
    do: %{server: server, standing: standing(headers), headers: headers}

  defp standing(headers) do
    cond do
      "quorate-sure: false" not in headers -> :sure
      Enum.any?(headers, &no_majority?/1) -> :no_majority
      true -> :unsure
    end
  end

  # A header such as `quorate-peers: 1/4` does not count the server itself, so it means 2 of 5.
  defp no_majority?("quorate-peers: " <> counts) do
    with {reached, "/" <> rest} <- Integer.parse(counts),
         {peers, ""} <- Integer.parse(rest) do
      2 * (reached + 1) <= peers + 1
    else
      _ -> false
    end
  end

  defp no_majority?(_header), do: false
end
