# A worker of a semaphore or a pool of shards, which appends its fencing tokens to a file.
defmodule Recipes do
  def child("semaphore"), do: Supervisor.child_spec({Task, &use_permits/0}, restart: :permanent)

  def child("shards") do
    child = fn index, token -> {Task, fn -> handle_shard(index, token) end} end
    {Quorate.Shards, name: "pool", count: number("SHARDS"), worker: worker(), child: child}
  end

  defp use_permits do
    Quorate.Semaphore.run("slots", number("LIMIT"), fn permit ->
      write_while(1..50, "permit #{permit.token}", 20, fn -> Quorate.Semaphore.held?(permit) end)
    end)

    use_permits()
  end

  defp handle_shard(index, token) do
    behaviour = System.fetch_env!("HOLDERS_HANDLER")
    if behaviour == "fails", do: raise("the database password is wrong")
    Process.flag(:trap_exit, behaviour == "hangs")
    owned? = fn -> behaviour == "hangs" or Quorate.token("pool/shards/#{index}") == token end
    write_while(Stream.cycle([:forever]), "#{index} #{token}", 50, owned?)
  end

  defp write_while(rounds, text, pause, held?) do
    file = File.open!(System.fetch_env!("HOLDERS_FILE"), [:append, :raw])
    line = "#{text} #{worker()}\n"

    for _ <- Stream.take_while(rounds, fn _ -> held?.() end) do
      :ok = :file.write(file, line)
      Process.sleep(pause)
    end
  end

  defp number(name), do: String.to_integer(System.fetch_env!("HOLDERS_#{name}"))
  defp worker, do: System.fetch_env!("HOLDERS_WORKER")
end

{:ok, _} = Application.ensure_all_started(:quorate)
endpoints = String.split(System.fetch_env!("QUORATE_ENDPOINTS"), ",")
ttl = 1_000 * String.to_integer(System.fetch_env!("HOLDERS_TTL"))
client = {Quorate, endpoints: endpoints, ttl: ttl}
children = [client, Recipes.child(System.fetch_env!("HOLDERS_RECIPE"))]
# Without restarts, a crash ends the program and cannot go unnoticed.
{:ok, supervisor} = Supervisor.start_link(children, strategy: :one_for_one, max_restarts: 0)
# On SIGTERM, Erlang stops only the supervisors that belong to an application.
{:ok, _} = System.trap_signal(:sigterm, fn -> Supervisor.stop(supervisor) end)
Process.sleep(:infinity)
