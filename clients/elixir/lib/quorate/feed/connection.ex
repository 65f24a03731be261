defmodule Quorate.Feed.Connection do
  @moduledoc false
  # The connection of a `Quorate.Feed` to one server, which sends server-sent events:
  #
  #     event: change
  #     data: {"changes": [...]}
  #
  # A blank line ends each event.

  alias Quorate.{Client, Clock, Entry, HTTP, JSON, Limiter, Probes, Response, Rows, Servers}

  @typedoc """
  - `server`: the server of the current or last stream.
  - `confirmed_for`: the server that the client preferred when `server` was last found to work.
  - `stream`: the socket, or `nil` between two streams.
  - `headers`, `body`: the header lines of the stream's response, and the decoder of its body.
  - `buffer`: the received bytes after the last complete event. It is empty without a stream.
  - `deadline`: the time at which the stream counts as dead, unless more bytes arrive.
  """
  @type t :: %__MODULE__{
          server: Servers.server() | nil,
          confirmed_for: Servers.server() | nil,
          stream: HTTP.stream() | nil,
          headers: [String.t()],
          body: HTTP.Body.t() | nil,
          buffer: binary,
          deadline: Clock.monotonic() | nil
        }
  defstruct [:server, :confirmed_for, :stream, :body, :deadline, headers: [], buffer: ""]

  # The server sends an event or a heartbeat every 5 s.
  @silence_max 12_000

  @doc """
  Returns `{:ok, server}` or `{:error, {kind, why}}`. An ordinary read of each filter finds a
  working server, and returns the reason if the client lacks permission.
  """
  def find_server(config, %{filters: filters}),
    do: Limiter.run(config, fn -> read_each(config, filters) end)

  defp read_each(config, [{kind, text} | others]) do
    case Client.request(config, "GET", read_path(kind, Entry.encode(text))) do
      {:ok, status, body, origin}
      when status == 200 or :erlang.map_get("code", body) == "not_found" ->
        if others == [], do: {:ok, origin.server}, else: read_each(config, others)

      other ->
        Client.failure(other)
    end
  end

  defp read_path(:name, name), do: "/names/#{name}?"
  defp read_path(:name_prefix, prefix), do: "/names?prefix=#{prefix}&limit=1&"
  defp read_path(:group, group), do: "/groups/#{group}/members?limit=1&"

  @doc "Opens a stream. Returns `{:ok, connection}`, or `:error` with a `t:Quorate.HTTP.result/0`."
  def open(config, server, parameters) do
    path = "/watch?" <> URI.encode_query(parameters, :rfc3986)
    headers = ["quorate-rows: true", "quorate-heartbeats: true"]

    case HTTP.open_stream(config, server, path, config.timeout, headers) do
      {:stream, {_module, socket} = stream, head} ->
        # The socket is still passive, so no later bytes can overtake these.
        if head.rest != "", do: send(self(), {:tcp, socket, head.rest})

        {:ok,
         %__MODULE__{
           server: server,
           confirmed_for: server,
           stream: stream,
           headers: head.headers,
           body: head.body,
           deadline: Clock.monotonic() + config.timeout
         }}

      response ->
        {:error, response}
    end
  end

  @doc "Requests the next chunk as a message, which the caller passes to `handle_message/2`."
  def listen(connection), do: HTTP.listen(connection.stream)

  @doc "Restarts the wait for the next bytes, so that the feed's own work is not taken for silence."
  def reset_deadline(connection), do: %{connection | deadline: Clock.monotonic() + @silence_max}

  def close(connection) do
    if connection.stream, do: HTTP.close(connection.stream)
    %{connection | stream: nil, buffer: ""}
  end

  @doc """
  Probes the stream's server if the client has failed over since the last check. That server may be
  silent, and a new watcher must not wait for the stream's deadline. A stream that works is kept,
  because there may be no room for another.
  """
  def confirm_server(connection, config) do
    preferred = Servers.preferred(config)

    if preferred in [connection.server, connection.confirmed_for] do
      {:ok, connection}
    else
      response = Probes.read(config, connection.server, div(config.timeout, 2))

      with {:ok, _status, _body, _headers} <- Response.classify(response),
           do: {:ok, %{connection | confirmed_for: preferred}}
    end
  end

  @doc """
  Returns `{:events, events, connection}` for a chunk of the stream, `:closed` for the stream's end,
  and `:unrelated` for any other message. An event is `{name, {:ok, data} | :error}`.
  """
  def handle_message(%{stream: {_module, socket}} = connection, {transport, socket, chunk})
      when transport in [:tcp, :ssl] do
    case HTTP.Body.decode(connection.body, chunk) do
      {:ok, text, body} ->
        # The server keeps the connection open after a stream's last events, so close it here.
        if body == :done, do: send(self(), {:tcp_closed, socket})
        {events, buffer} = split(connection.buffer, text)
        {:events, events, reset_deadline(%{connection | body: body, buffer: buffer})}

      :error ->
        :closed
    end
  end

  def handle_message(%{stream: {_module, socket}}, message) when elem(message, 1) == socket,
    do: :closed

  def handle_message(_connection, _message), do: :unrelated

  # The buffer is scanned only when an event may end, so long events stay cheap.
  defp split(buffer, chunk) do
    if String.contains?(chunk, "\n\n") or String.starts_with?(chunk, "\n") do
      {blocks, [rest]} = (buffer <> chunk) |> String.split("\n\n") |> Enum.split(-1)
      {Enum.flat_map(blocks, &parse_block/1), rest}
    else
      {[], buffer <> chunk}
    end
  end

  # Other lines, such as comments, match neither pattern and are skipped.
  defp parse_block(block) do
    lines = String.split(block, "\n")
    data = for "data: " <> text <- lines, do: text
    for "event: " <> name <- lines, do: parse_event(name, data)
  end

  defp parse_event("rows", rows),
    do: {"state", with({:ok, entries} <- Rows.parse(rows), do: {:ok, %{"entries" => entries}})}

  defp parse_event(name, data), do: {name, JSON.decode(Enum.join(data, "\n"))}
end
