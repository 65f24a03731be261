defmodule Quorate.HTTP do
  @moduledoc false
  # A minimal HTTP/1.1 client, which keeps its connections in a `Quorate.HTTP.Pool`. OTP's httpc is
  # unsuitable, because it automatically waits and retries after a 503.
  #
  # A request is never resent here, not even after a kept connection has broken, because the server
  # may have received it. That decision is left to `Quorate.Call`.

  alias Quorate.{Clock, Rows}
  alias Quorate.HTTP.{Body, Pool}

  @typedoc """
  A response with its header lines in lower case, `:not_sent` if there was no connection, or
  `:error` if the server may have received the request.
  """
  @type result ::
          {:ok, status :: integer, headers :: [String.t()], body :: binary}
          | {:not_sent | :error, why :: String.t()}

  @type stream :: {:gen_tcp | :ssl, socket :: term}

  @typedoc "The start of a response. `rest` has the bytes of the body that have arrived with it."
  @type head :: %{
          status: integer,
          headers: [String.t()],
          body: Body.t(),
          rest: binary,
          keeps_open: boolean
        }

  # The default buffer holds only about six events.
  @listen [active: :once, buffer: 65_536]
  @head_max 65_536
  @blocking_min 4_096
  # The bytes of a list that have to arrive within each of the client's timeouts.
  @progress_min 65_536
  # The longest wait in ms for a response before the server's idle connections count as dead.
  @patience_max 1_000

  @doc """
  Sends a request, and waits up to `timeout` ms for its `t:result/0`. With a function `progress`,
  each 64 KiB of the response are reported to it, and restart the client's timeout.
  """
  def request(config, server, method, path, body, timeout, headers \\ [], progress \\ nil) do
    deadline = Clock.monotonic() + timeout
    request = encode(config, server, method, path, body, headers)

    with {:ok, loan, stream} <- take_or_connect(config, server, timeout) do
      result =
        with :ok <- send_request(stream, request, timeout),
             {:ok, start} <- await_start(config, server, stream, headers, deadline),
             {:ok, head} <- read_head(stream, start, deadline),
             {:ok, text} <- read_body(stream, head, deadline, {progress, config}),
             do: {:ok, head, text}

      case result do
        {:ok, %{keeps_open: true}, _text} ->
          Pool.put(config.pool, server, loan, stream)

        {:ok, _head, _text} ->
          Pool.discard(config.pool, loan, stream)

        {:error, _reason} ->
          Pool.clear(config.pool, server)
          Pool.discard(config.pool, loan, stream)
      end

      to_result(result, timeout)
    end
  end

  @doc """
  Requests a stream on a connection of its own. Returns `{:stream, stream, head}` if the status is
  200. Any other result is that of `request/8`.
  """
  def open_stream(config, server, path, timeout, headers \\ []) do
    deadline = Clock.monotonic() + timeout
    request = encode(config, server, "GET", path, "", headers)

    with {:ok, stream} <- connect(config, server, timeout) do
      with :ok <- send_request(stream, request, timeout),
           {:ok, %{status: 200} = head} <- read_head(stream, "", deadline) do
        {:stream, stream, head}
      else
        other ->
          result =
            with {:ok, head} <- other,
                 {:ok, text} <- read_body(stream, head, deadline, {nil, config}),
                 do: {:ok, head, text}

          close(stream)
          to_result(result, timeout)
      end
    end
  end

  @doc "Returns whether a server may hold a request with these headers before it responds."
  def held?(headers), do: Enum.any?(headers, &String.starts_with?(&1, "quorate-wait:"))

  defp to_result({:ok, head, text}, timeout) do
    if Rows.announced?(head.headers) and not Rows.complete?(text),
      do: describe({:error, :closed}, timeout),
      else: {:ok, head.status, head.headers, text}
  end

  defp to_result(failure, timeout), do: describe(failure, timeout)

  defp describe({:error, :closed}, _timeout),
    do: {:error, "the server closed the connection before its response was complete"}

  defp describe({:error, :not_http}, _timeout),
    do: {:error, "the response is not HTTP; check the endpoint's scheme and port"}

  defp describe({failure, :timeout}, timeout), do: {failure, "no response within #{timeout} ms"}

  defp describe({failure, {:options, _} = reason}, _timeout),
    do: {failure, "no connection: check the option :ssl: #{inspect(without_values(reason))}"}

  defp describe({failure, reason}, _timeout), do: {failure, "no connection: #{inspect(reason)}"}

  # `:ssl` quotes an invalid option, which may be a key or its password.
  defp without_values({key, path, reason}) when key in [:cacertfile, :certfile, :keyfile],
    do: {key, path, without_values(reason)}

  defp without_values(term) when is_tuple(term),
    do: term |> Tuple.to_list() |> Enum.map(&without_values/1) |> List.to_tuple()

  defp without_values(term), do: if(is_atom(term), do: term, else: :hidden)

  ## Receiving

  # Returns the first bytes of a response. If the network has dropped all connections, the next
  # keep-alive must not take another of them while this request waits for its whole timeout.
  defp await_start(config, server, stream, headers, deadline) do
    patience = min(div(Clock.time_left(deadline), 4), @patience_max)

    with {:error, :timeout} <- receive_bytes(stream, Clock.monotonic() + patience) do
      unless held?(headers), do: Pool.clear(config.pool, server)
      receive_bytes(stream, deadline)
    end
  end

  defp receive_bytes({module, socket}, deadline),
    do: module.recv(socket, 0, Clock.time_left(deadline))

  defp read_head(stream, bytes, deadline) do
    case :binary.split(bytes, "\r\n\r\n") do
      # A proxy may send an interim response first.
      [<<"HTTP/1.", _, " 1", _::binary>>, rest] ->
        read_head(stream, rest, deadline)

      [text, rest] ->
        parse_head(text, rest)

      [_] ->
        is_http = String.starts_with?(bytes, "HTTP/1.") or String.starts_with?("HTTP/1.", bytes)

        if is_http and byte_size(bytes) <= @head_max do
          with {:ok, more} <- receive_bytes(stream, deadline),
               do: read_head(stream, bytes <> more, deadline)
        else
          {:error, :not_http}
        end
    end
  end

  defp parse_head(text, rest) do
    with <<"HTTP/1.", minor, " ", status::binary-size(3), fields::binary>> <- text,
         {status, ""} <- Integer.parse(status),
         [_reason | lines] = :binary.split(String.downcase(fields, :ascii), "\r\n", [:global]),
         headers = Enum.map(lines, &normalize_header/1),
         {:ok, body} <- Body.new(status, headers) do
      closes = Enum.any?(for "connection: " <> options <- headers, do: options =~ "close")
      keeps_open = minor == ?1 and body != :until_closed and not closes
      {:ok, %{status: status, headers: headers, body: body, rest: rest, keeps_open: keeps_open}}
    else
      _ -> {:error, :not_http}
    end
  end

  # The space after the colon is optional.
  defp normalize_header(line) do
    case :binary.split(line, ":") do
      [name, value] -> name <> ": " <> String.trim(value)
      [_] -> line
    end
  end

  defp read_body(stream, head, deadline, progress),
    do: add_bytes(stream, {head.body, ""}, head.rest, deadline, progress)

  defp add_bytes(stream, {body, text}, bytes, deadline, progress) do
    case Body.decode(body, bytes) do
      {:ok, part, :done} ->
        {:ok, text <> part}

      {:ok, part, body} ->
        is_progress = rem(byte_size(text), @progress_min) + byte_size(part) >= @progress_min
        deadline = if is_progress, do: note_progress(stream, deadline, progress), else: deadline

        case receive_bytes(stream, deadline) do
          {:ok, bytes} -> add_bytes(stream, {body, text <> part}, bytes, deadline, progress)
          {:error, :closed} when body == :until_closed -> {:ok, text <> part}
          error -> error
        end

      :error ->
        {:error, :not_http}
    end
  end

  # Returns the new deadline.
  defp note_progress(_stream, deadline, {nil, _config}), do: deadline

  defp note_progress(stream, _deadline, {report, config}) do
    report.()
    set_options(stream, buffer: @progress_min)
    Clock.monotonic() + config.timeout
  end

  ## Sending

  defp take_or_connect(config, server, timeout) do
    with {loan, {module, socket} = stream} <- Pool.take(config.pool, server) do
      # A write on a connection that the server has closed would have an unknown outcome.
      if module.recv(socket, 0, 0) == {:error, :timeout} do
        {:ok, loan, stream}
      else
        Pool.discard(config.pool, loan, stream)
        take_or_connect(config, server, timeout)
      end
    else
      nil -> with {:ok, stream} <- connect(config, server, timeout), do: {:ok, nil, stream}
    end
  end

  defp connect(config, server, timeout) do
    family = if tuple_size(server.address) == 8, do: :inet6, else: :inet
    options = [:binary, family, active: false, nodelay: true, send_timeout: timeout]

    {module, options} =
      if server.tls,
        do: {:ssl, options ++ Quorate.SelfSigned.allow(ssl(config, server), server.address)},
        else: {:gen_tcp, options}

    case module.connect(server.address, server.port, options, timeout) do
      {:ok, socket} -> {:ok, {module, socket}}
      {:error, reason} -> describe({:not_sent, reason}, timeout)
    end
  end

  defp encode(config, server, method, path, body, headers) do
    [
      [method, " /v1/", to_string(config.mode), path, " HTTP/1.1\r\n"],
      ["host: ", server.authority, "\r\n"],
      if(config.credential, do: ["authorization: Bearer ", config.credential.(), "\r\n"], else: []),
      if(config.cluster_id, do: ["quorate-cluster-id: ", config.cluster_id, "\r\n"], else: []),
      Enum.map(headers, &[&1, "\r\n"]),
      ["content-length: ", to_string(byte_size(body)), "\r\n\r\n", body]
    ]
  end

  defp send_request({module, socket} = stream, request, timeout) do
    # Only a long request can block, and a kept connection has the timeout of its first request.
    if IO.iodata_length(request) > @blocking_min, do: set_options(stream, send_timeout: timeout)
    module.send(socket, request)
  end

  @doc "Requests the next chunk of a stream as a message to this process."
  def listen(stream), do: set_options(stream, @listen)

  defp set_options({:ssl, socket}, options), do: :ssl.setopts(socket, options)
  defp set_options({:gen_tcp, socket}, options), do: :inet.setopts(socket, options)

  def close({module, socket}), do: module.close(socket)

  defp ssl(config, %{name: nil}), do: config.ssl.()

  # The connection uses an IP address, but the certificate must match the host name.
  defp ssl(config, %{name: name}) do
    host = :string.trim(name, :trailing, ~c".")
    Keyword.put_new(config.ssl.(), :server_name_indication, host)
  end
end
