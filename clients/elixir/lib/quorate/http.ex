defmodule Quorate.HTTP do
  @moduledoc false
  # A minimal HTTP client with one connection per request, which the server closes after responding.
  # OTP's httpc is unsuitable, because it automatically waits and retries after a 503.

  alias Quorate.{Clock, Rows}

  @typedoc """
  A response with its header lines in lower case, `:not_sent` if there was no connection, or
  `:error` if the server may have received the request.
  """
  @type result ::
          {:ok, status :: integer, headers :: [String.t()], body :: binary}
          | {:not_sent | :error, why :: String.t()}

  @type stream :: {:gen_tcp | :ssl, socket :: term}

  # The default buffer holds only about six events.
  @listen [active: :once, buffer: 65_536]

  # The bytes of a list that have to arrive within each of the client's timeouts.
  @progress_min 65_536

  @doc """
  Sends a request, and waits up to `timeout` ms for its `t:result/0`. With a function `progress`,
  each 64 KiB of the response are reported to it, and restart the client's timeout.
  """
  def request(config, server, method, path, body, timeout, headers \\ [], progress \\ nil) do
    deadline = Clock.monotonic() + timeout

    case open(config, server, method, path, body, timeout, headers) do
      {:ok, stream} when progress == nil -> finish(stream, read(stream, deadline, []), timeout)
      {:ok, stream} -> finish(stream, download(stream, deadline, "", config, progress), timeout)
      failure -> describe(failure, timeout)
    end
  end

  @doc """
  Requests a stream. Returns `{:stream, stream}` if the status is 200, and the stream then
  continues with the rest of the headers. Any other result is that of `request/8`.
  """
  def open_stream(config, server, path, timeout, headers \\ []) do
    deadline = Clock.monotonic() + timeout

    case open(config, server, "GET", path, "", timeout, headers) do
      {:ok, stream} -> read_status(stream, deadline, timeout)
      failure -> describe(failure, timeout)
    end
  end

  defp read_status({module, socket} = stream, deadline, timeout) do
    case module.recv(socket, byte_size("HTTP/1.0 200"), Clock.time_left(deadline)) do
      {:ok, <<"HTTP/1.", _, " 200">>} -> {:stream, stream}
      {:ok, start} -> finish(stream, read(stream, deadline, start), timeout)
      failure -> finish(stream, failure, timeout)
    end
  end

  defp finish(stream, result, timeout) do
    close(stream)

    case result do
      {:ok, text} -> parse(text)
      failure -> describe(failure, timeout)
    end
  end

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

  defp parse(text) do
    with <<"HTTP/1.", _, " ", status::binary-size(3), rest::binary>> <- text,
         {status, ""} <- Integer.parse(status),
         [headers, body] <- String.split(rest, "\r\n\r\n", parts: 2),
         headers = headers |> String.downcase(:ascii) |> String.split("\r\n"),
         false <- Enum.any?(headers, &truncated?(&1, body)),
         false <- Rows.announced?(headers) and not Rows.complete?(body) do
      {:ok, status, headers, body}
    else
      _ ->
        if String.starts_with?(text, "HTTP/1.") or String.starts_with?("HTTP/1.", text),
          do: {:error, "the server closed the connection before its response was complete"},
          else: {:error, "the response is not HTTP; check the endpoint's scheme and port"}
    end
  end

  defp truncated?("content-length: " <> length, body),
    do: match?({size, _} when size > byte_size(body), Integer.parse(length))

  defp truncated?(_header, _body), do: false

  # Reads until the server closes the connection.
  defp read({module, socket} = stream, deadline, texts) do
    case module.recv(socket, 0, Clock.time_left(deadline)) do
      {:ok, text} -> read(stream, deadline, [texts, text])
      {:error, :closed} -> {:ok, IO.iodata_to_binary(texts)}
      error -> error
    end
  end

  defp download({module, socket} = stream, deadline, text, config, progress) do
    case module.recv(socket, 0, Clock.time_left(deadline)) do
      {:ok, part} when rem(byte_size(text), @progress_min) + byte_size(part) < @progress_min ->
        download(stream, deadline, text <> part, config, progress)

      {:ok, part} ->
        progress.()
        set_options(stream, buffer: @progress_min)
        download(stream, Clock.monotonic() + config.timeout, text <> part, config, progress)

      {:error, :closed} ->
        {:ok, text}

      error ->
        error
    end
  end

  # Sends a request, and returns the stream `{module, socket}` to read the response from.
  defp open(config, server, method, path, body, timeout, headers) do
    family = if tuple_size(server.address) == 8, do: :inet6, else: :inet
    options = [:binary, family, active: false, nodelay: true, send_timeout: timeout]

    {module, options} =
      if server.tls,
        do: {:ssl, options ++ Quorate.SelfSigned.allow(ssl(config, server), server.address)},
        else: {:gen_tcp, options}

    request = encode(config, server, method, path, body, headers)

    case module.connect(server.address, server.port, options, timeout) do
      {:ok, socket} -> send_request({module, socket}, request)
      {:error, reason} -> {:not_sent, reason}
    end
  end

  defp encode(config, server, method, path, body, headers) do
    [
      [method, " /v1/", to_string(config.mode), path, " HTTP/1.0\r\n"],
      ["host: ", server.authority, "\r\n"],
      if(config.credential, do: ["authorization: Bearer ", config.credential.(), "\r\n"], else: []),
      if(config.cluster_id, do: ["quorate-cluster-id: ", config.cluster_id, "\r\n"], else: []),
      Enum.map(headers, &[&1, "\r\n"]),
      ["content-length: ", to_string(byte_size(body)), "\r\n\r\n", body]
    ]
  end

  defp send_request({module, socket} = stream, request) do
    case module.send(socket, request) do
      :ok ->
        {:ok, stream}

      {:error, reason} ->
        close(stream)
        {:error, reason}
    end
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
