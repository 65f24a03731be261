# A candidate whose process appends its fencing token to a file. It never checks whether it still
# holds the name, so the client library has to stop it.
defmodule Worker do
  use GenServer

  def start_link(options), do: GenServer.start_link(__MODULE__, nil, options)

  def init(nil) do
    send(self(), :work)
    {:ok, {File.open!(System.fetch_env!("HOLDERS_FILE"), [:append, :raw]), Quorate.token("job")}}
  end

  def handle_info(:work, {file, token} = state) do
    if token, do: :ok = :file.write(file, "#{token} Elixir\n")
    Process.send_after(self(), :work, 20)
    {:noreply, state}
  end
end

{:ok, _} = Application.ensure_all_started(:quorate)
endpoints = String.split(System.fetch_env!("QUORATE_ENDPOINTS"), ",")
ttl = 1_000 * String.to_integer(System.fetch_env!("HOLDERS_TTL"))
children = [{Quorate, endpoints: endpoints, ttl: ttl}, {Quorate.Singleton, name: "job", child: Worker}]
{:ok, _} = Supervisor.start_link(children, strategy: :one_for_one)
Process.sleep(:infinity)
