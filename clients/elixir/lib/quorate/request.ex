defmodule Quorate.Request do
  @moduledoc false
  # A request to the cluster. An *attempt* sends the request to one server.
  #
  # This module decides which requests may be sent again, and keeps the `Quorate.Epoch` of a write:
  # a call takes each attempt from `prepare/1`, and hands its result to `settle/2`.

  alias Quorate.{Agreement, Clock, Epoch, HTTP, JSON, Response}

  @typedoc """
  - `path`: ends in `?` or `&`.
  - `body`: encoded JSON, or empty.
  - `may_be_resent`: true if another attempt may follow an abandoned one, because the abandoned
    attempt is harmless at any later time. Every other request is sent once.
  - `epoch`, `sent_epoch`: the epoch of the write's lease or guard, and its value in an attempt.
  - `wanted?`: returns false once a later write has replaced this one. No attempt follows then.
  """
  @type t :: %__MODULE__{
          method: String.t(),
          path: String.t(),
          body: binary,
          headers: [String.t()],
          may_be_resent: boolean,
          epoch: Epoch.t() | nil,
          sent_epoch: non_neg_integer | nil,
          wanted?: (() -> boolean) | nil
        }
  @enforce_keys [:method, :path, :body]
  defstruct @enforce_keys ++
              [headers: [], may_be_resent: false, epoch: nil, sent_epoch: nil, wanted?: nil]

  # Servers reject a longer `timeout_ms`.
  @server_timeout_max 30_000
  # The bounds of the exponential backoff, in ms.
  @backoff_base 20
  @backoff_max 500

  @doc """
  Returns a request. `body` is a term to encode, or `nil`. The options are `:headers`, `:wanted?`,
  and `:epochs`, which has the epoch of each lease that the request writes under.
  """
  def new(config, method, path, body, options) do
    options = Keyword.validate!(options, headers: [], epochs: [], wanted?: nil)
    epochs = Enum.reject(options[:epochs], &is_nil/1)

    request = %__MODULE__{
      method: method,
      path: path,
      body: if(body, do: JSON.encode(body), else: ""),
      headers: options[:headers],
      # The header has room for only one lease.
      epoch: if(match?([_], epochs), do: hd(epochs)),
      wanted?: options[:wanted?]
    }

    # In `ap`, the holder repairs the effects of a late attempt instead.
    is_fenced = if config.mode == :ap, do: epochs != [], else: enforced?(request)
    %{request | may_be_resent: harmless_when_late?(request, body, is_fenced)}
  end

  # The first attempt may have broken its own guard, and a rejection would hide that.
  defp harmless_when_late?(_request, %{guards: _}, _is_fenced), do: false

  defp harmless_when_late?(request, body, is_fenced) do
    [path, query] = String.split(request.path, "?", parts: 2)
    query = URI.decode_query(query)

    case {request.method, path} do
      {"GET", _path} -> true
      # A lease with a generated id expires unused.
      {"POST", "/leases"} -> not is_map_key(body, :lease)
      {"POST", "/lookup"} -> true
      {"POST", "/batch"} -> Enum.all?(body.commands, &harmless_command?(&1, is_fenced))
      {"POST", _path} -> keep_alive?(request)
      # Neither the id of a holder's lease nor a fencing token is ever used again.
      {"DELETE", "/leases/" <> _} -> request.epoch != nil
      {"DELETE", _entry} -> is_map_key(query, "token")
      # Parameters and headers are conditions, which the write's own earlier attempt could falsify.
      {"PUT", _entry} -> is_fenced and query == %{} and request.headers == []
    end
  end

  defp harmless_command?(%{join: _}, is_fenced), do: is_fenced
  defp harmless_command?(%{register: fields}, is_fenced), do: is_fenced and fields[:token] == nil
  defp harmless_command?(%{unregister: fields}, _is_fenced), do: fields[:token] != nil

  defp enforced?(request), do: request.epoch != nil and Epoch.enforced?(request.epoch)

  @doc "Returns `{:ok, attempt}` with the current epoch, or `:superseded`."
  def prepare(request) do
    # Whoever replaces a write raises the epoch afterwards. So in this order, an attempt that is no
    # longer wanted is either not sent, or has the lower epoch.
    epoch = if enforced?(request), do: Epoch.current(request.epoch)
    headers = if epoch, do: [Epoch.header(request.epoch, epoch)], else: []

    if request.wanted? == nil or request.wanted?.(),
      do: {:ok, %{request | sent_epoch: epoch, headers: headers ++ request.headers}},
      else: :superseded
  end

  @doc """
  Updates the epoch after a failed attempt. Returns `:stale` if the registry has a higher epoch, in
  which case the attempt was not applied, and has to be repeated immediately.
  """
  def settle(%{sent_epoch: nil}, _response), do: :ok

  def settle(attempt, response) do
    cond do
      epoch = Response.higher_epoch(response) ->
        Epoch.raise_to(attempt.epoch, epoch)
        :stale

      Response.not_applied?(response) ->
        :ok

      true ->
        abandon(attempt)
    end
  end

  @doc "Fences an attempt that may still be applied."
  def abandon(%{sent_epoch: nil}), do: :ok
  def abandon(attempt), do: Epoch.raise_to(attempt.epoch, attempt.sent_epoch + 1)

  @doc """
  Makes one attempt that ends by the deadline. Returns a `t:Quorate.HTTP.result/0`. For `progress`,
  see `Quorate.HTTP.request/8`.
  """
  def attempt(%__MODULE__{} = request, config, server, agreement, deadline, progress \\ nil) do
    with :ok <- Agreement.probe(agreement, config, server, Clock.time_left(deadline)) do
      timeout = max(Clock.time_left(deadline), 1)

      # The server gets less time, so that its response arrives before the deadline.
      server_timeout = div(timeout * 9, 10) |> max(1) |> min(@server_timeout_max)
      path = "#{request.path}timeout_ms=#{server_timeout}"
      %{method: method, body: body, headers: headers} = request
      HTTP.request(config, server, method, path, body, timeout, headers, progress)
    end
  end

  @doc "Returns the pause in ms before an attempt, after `round` attempts at each server."
  def backoff(request, round, overloaded: overloaded) do
    cond do
      round == 0 ->
        0

      # Overloaded servers get the longest backoff, unless a lease is at stake (protocol M6).
      overloaded and not keep_alive?(request) ->
        @backoff_max - :rand.uniform(div(@backoff_max, 2))

      true ->
        :rand.uniform(min(@backoff_base * 2 ** min(round, 10), @backoff_max))
    end
  end

  @doc """
  Returns whether several attempts may be in flight at a time (protocol H10). A write to an entry is
  not hedged, because its earlier attempt has to be abandoned, and so fenced, before the next one.
  """
  def hedged?(request), do: read?(request) or String.starts_with?(request.path, "/leases")

  def read?(request), do: request.method == "GET" or request.path == "/lookup?"

  def list?(request), do: "quorate-rows: true" in request.headers

  def keep_alive?(request), do: String.ends_with?(request.path, "/keepalive?")
end
