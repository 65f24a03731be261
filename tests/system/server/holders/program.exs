# The Elixir program. `Role` in programs.rs describes what it does.
defmodule Program do
  def child("Election"), do: {Quorate.Singleton, name: name(), child: Leader}

  def child("Shards") do
    child = fn index, token -> {Task, fn -> handle_shard(index, token) end} end
    {Quorate.Shards, name: name(), count: number("COUNT"), worker: worker(), child: child}
  end

  def child(role), do: Supervisor.child_spec({Task, fn -> run(role) end}, restart: :permanent)

  defp run("Semaphore") do
    Quorate.Semaphore.run(name(), number("LIMIT"), fn permit ->
      held? = fn -> Quorate.Semaphore.held?(permit) end
      work_while(1..number("STEPS"), name(), permit.token, 20, held?)
    end)

    run("Semaphore")
  end

  defp run("Member") do
    :ok = Quorate.join(name(), member: worker())

    for state <- IO.stream(),
        do: :ok = Quorate.join(name(), member: worker(), meta: %{state: String.trim(state)})
  end

  defp run("Crowd") do
    visit = fn member ->
      :ok = Quorate.join(name(), member: "#{member}")
      receive do: (:exit -> :ok)
    end

    visitors = for member <- 1..number("COUNT"), do: spawn_link(fn -> visit.(member) end)
    IO.gets("")
    Enum.each(visitors, &send(&1, :exit))
    Process.sleep(:infinity)
  end

  defp run("Owner") do
    for index <- 1..number("COUNT") do
      owner = spawn_link(fn -> Process.sleep(:infinity) end)
      :yes = Quorate.register_name("#{name()}/#{index}", owner)
    end

    Process.sleep(:infinity)
  end

  defp run("Reader") do
    slow? = setting("BEHAVIOUR") == "Slow"
    {:ok, watch} = Quorate.watch(:members, name(), active: if(slow?, do: :once, else: true))

    for members <- lists() do
      record("members", length(members))

      if slow? do
        Process.sleep(200)
        Quorate.watch_next(watch)
      end
    end
  end

  defp run("Lister") do
    for _ <- IO.stream() do
      {kind, members} = Quorate.fetch_members(name())
      record(kind, length(members))
    end
  end

  defp run("Writer"), do: repeat(fn -> {:ok, _} = Quorate.put(name(), worker(), %{}) end)
  defp run("Updater"), do: repeat(fn -> :ok = Quorate.join(name(), defer: false) end)

  # A service also has a name. If it loses that name, the whole program ends.
  defp run("Service") do
    :yes = Quorate.register_name(worker(), self())
    :ok = Quorate.join(name(), member: worker())
    {:ok, _} = Quorate.watch(:members, name())

    Enum.reduce(lists(), [], fn entries, known ->
      members = Enum.map(entries, &elem(&1, 0))
      Enum.each(members -- known, &IO.puts("joined #{&1}"))
      Enum.each(known -- members, &IO.puts("left #{&1}"))
      members
    end)
  end

  defp run("Rewriter") do
    rounds = for key <- String.split(setting("KEYS")), do: spawn_link(fn -> rewrite(key) end)
    IO.gets("")
    Enum.each(rounds, &send(&1, :write))
    Process.sleep(:infinity)
  end

  defp rewrite(key) do
    client = Module.concat(Round, key)
    {:ok, _} = Quorate.start_link([name: client] ++ client_options())
    :yes = Quorate.register_name({client, "#{key}.kept"}, self())
    {first, later} = prepare(setting("WRITES"), client, key)
    record("ready/#{key}", "ok")
    receive do: (:write -> :ok)

    attempt("first/#{key}", first)
    attempt("later/#{key}", later)
    Process.sleep(:infinity)
  end

  defp prepare("Metadata", client, key) do
    join = &Quorate.join({client, name()}, member: key, meta: %{state: &1}, defer: false)
    :ok = join.("new")
    {fn -> join.("up") end, fn -> join.("draining") end}
  end

  defp prepare("SetMeta", client, key) do
    :yes = Quorate.register_name({client, key}, self())
    set_meta = &Quorate.set_meta({client, key}, %{state: &1})
    {fn -> set_meta.("up") end, fn -> set_meta.("draining") end}
  end

  defp prepare("Release", client, key) do
    {fn -> Quorate.register_name({client, key}, self(), meta: %{state: "up"}) end,
     fn -> Quorate.unregister_name({client, key}) end}
  end

  defp attempt(step, call) do
    record(step, if(call.() in [:ok, :yes], do: "ok", else: "failed"))
  catch
    :exit, {:quorate, kind, why} ->
      IO.puts("#{step}: #{kind}: #{inspect(why)}")
      record(step, if(kind == :unknown, do: "unknown", else: "failed"))
  end

  defp repeat(write) do
    try do
      write.()
      record("written", 0)
    catch
      :exit, {:quorate, _kind, _why} -> :ok
    end

    Process.sleep(50)
    repeat(write)
  end

  defp lists, do: Stream.repeatedly(fn -> receive do: ({:quorate, :members, _, all} -> all) end)

  defp handle_shard(index, token) do
    behaviour = setting("BEHAVIOUR")
    if behaviour == "Fails", do: raise("the database password is wrong")
    Process.flag(:trap_exit, behaviour == "Hangs")
    key = "#{name()}/shards/#{index}"
    owned? = fn -> behaviour == "Hangs" or Quorate.fetch_token(key) == {:ok, token} end
    work_while(Stream.cycle([:forever]), index, token, 50, owned?)
  end

  defp work_while(steps, resource, token, pause, held?) do
    for _ <- Stream.take_while(steps, fn _ -> held?.() end) do
      record(resource, token)
      Process.sleep(pause)
    end
  end

  # A raw file belongs to the process that has opened it.
  def record(resource, value) do
    file = Process.get(:file) || File.open!(setting("FILE"), [:append, :raw])
    Process.put(:file, file)
    :ok = :file.write(file, "#{resource} #{value} #{worker()}\n")
  end

  def client_options do
    endpoints = String.split(System.fetch_env!("QUORATE_ENDPOINTS"), ",")
    mode = String.to_atom(System.fetch_env!("QUORATE_MODE"))
    [endpoints: endpoints, mode: mode, ttl: 1_000 * number("TTL")]
  end

  def setting(name), do: System.fetch_env!("HOLDERS_#{name}")
  def number(name), do: String.to_integer(setting(name))
  def name, do: setting("NAME")
  defp worker, do: setting("WORKER")
end

# The leader never checks whether it still holds the name, so the client has to stop it.
defmodule Leader do
  use GenServer

  def start_link(options), do: GenServer.start_link(__MODULE__, nil, options)

  def init(nil), do: {:ok, Quorate.token(Program.name()), 0}

  def handle_info(:timeout, token) do
    if token, do: Program.record(Program.name(), token)
    {:noreply, token, 20}
  end
end

{:ok, _} = Application.ensure_all_started(:quorate)
children = [{Quorate, Program.client_options()}, Program.child(Program.setting("ROLE"))]
# Without restarts, a crash ends the program and cannot go unnoticed.
{:ok, supervisor} = Supervisor.start_link(children, strategy: :one_for_one, max_restarts: 0)
# On SIGTERM, Erlang stops only the supervisors that belong to an application.
{:ok, _} = System.trap_signal(:sigterm, fn -> Supervisor.stop(supervisor) end)
Process.sleep(:infinity)
