defmodule Quorate.Client do
  @moduledoc false
  # Calls to the servers of one cluster. If one server cannot answer, the next one is asked, until
  # the call's deadline. Every call that is sent here may be repeated.

  alias Quorate.{HTTP, JSON}

  @options [
    :endpoints,
    name: Quorate,
    mode: :cp,
    ttl: 10_000,
    timeout: 2_000,
    credential: nil,
    ssl: []
  ]
  @pause_max 500

  @doc "Checks the options of a client, and makes it known to the functions that use it."
  def publish(options) do
    config = options |> Keyword.validate!(@options) |> Map.new()
    endpoints = List.wrap(config[:endpoints])

    unless endpoints != [] and Enum.all?(endpoints, &(&1 =~ ~r{^https?://[^/]+/?$})),
      do: invalid("endpoints", ~s(a list such as ["http://10.0.0.1:7401"]), config[:endpoints])

    config.mode in [:ap, :cp] || invalid("mode", ":ap or :cp", config.mode)
    config.ttl in 1_000..86_400_000 || invalid("ttl", "1000 to 86400000 ms", config.ttl)
    has_tls = Enum.any?(endpoints, &String.starts_with?(&1, "https"))

    config =
      Map.merge(config, %{
        endpoints: endpoints |> Enum.map(&String.trim_trailing(&1, "/")) |> List.to_tuple(),
        ssl: if(has_tls, do: ssl(config.ssl), else: []),
        # The server that has answered last is asked first.
        good: :atomics.new(1, [])
      })

    :persistent_term.put({Quorate, config.name}, config)
    config
  end

  defp invalid(option, wanted, given) do
    raise ArgumentError, "Quorate: #{option} has to be #{wanted}, not #{inspect(given)}"
  end

  defp ssl(options) do
    match = :public_key.pkix_verify_hostname_match_fun(:https)
    defaults = [verify: :verify_peer, customize_hostname_check: [match_fun: match]]
    has_roots = options[:cacertfile] || options[:cacerts]
    roots = if has_roots, do: [], else: [cacerts: :public_key.cacerts_get()]
    Keyword.merge(defaults ++ roots, options)
  end

  @doc "Returns the config of a client."
  def config(name) do
    :persistent_term.get({Quorate, name}, nil) ||
      raise ArgumentError,
            "no Quorate client #{inspect(name)} is running: " <>
              "add {Quorate, name: #{inspect(name)}, endpoints: [...]} to your supervisor's children"
  end

  @doc """
  Returns `{:ok, status, body}`, or `{:error, why}` if no server could answer in time. `path` ends
  where another parameter may follow.
  """
  def call(config, method, path, body \\ nil, timeout \\ nil) do
    request = {method, path, if(body, do: JSON.encode(body), else: "")}
    deadline = System.monotonic_time(:millisecond) + (timeout || config.timeout)
    try_servers(config, request, deadline, 1, %{})
  end

  defp try_servers(config, {method, path, body} = request, deadline, tries, failures) do
    count = tuple_size(config.endpoints)
    at = :atomics.get(config.good, 1)
    server = elem(config.endpoints, at)
    began = System.monotonic_time(:millisecond)
    left = max(deadline - began, 1)
    # A silent server must not use up the time in which another one would have answered.
    timeout = if count > 1 and left > 200, do: div(left, 2), else: left
    # Shorter, so that the server's answer arrives in time.
    server_timeout = max(div(timeout * 9, 10), 1)
    path = "#{path}timeout_ms=#{server_timeout}"

    with {:error, why} <- judge(HTTP.request(config, server, method, path, body, timeout)) do
      # Another process may have moved on to the next server already.
      :atomics.compare_exchange(config.good, 1, at, rem(at + 1, count))
      # The last try may have had only a millisecond. Its timeout must not hide an earlier reason.
      timed_out = System.monotonic_time(:millisecond) - began >= server_timeout
      failures = Map.update(failures, server, why, &if(timed_out, do: &1, else: why))
      pause = pause(div(tries, count))

      if System.monotonic_time(:millisecond) + pause < deadline do
        Process.sleep(pause)
        try_servers(config, request, deadline, tries + 1, failures)
      else
        {:error, Enum.map_join(failures, "; ", fn {server, why} -> "#{server}: #{why}" end)}
      end
    end
  end

  # None in the first round over the servers.
  defp pause(0), do: 0
  defp pause(round), do: :rand.uniform(min(20 * 2 ** min(round, 10), @pause_max))

  # An error: another server may have a better answer, or the same one later.
  defp judge({:ok, status, text}) do
    case JSON.decode(text) do
      {:ok, %{"retryable" => true} = problem} -> {:error, describe(problem)}
      {:ok, problem} when status >= 500 -> {:error, describe(problem)}
      {:ok, body} -> {:ok, status, body}
      :error -> {:error, "the answer is not JSON: is this a Quorate server?"}
    end
  end

  defp judge(error), do: error

  @doc "Says what a refusal says."
  def describe(%{"title" => title, "detail" => detail}), do: "#{title} (#{detail})"
  def describe(%{"title" => title}), do: title
  def describe(other), do: "unexpected answer: #{inspect(other)}"
end
