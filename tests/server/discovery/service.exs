# A named process that stays in the group `web`, and prints who joins and leaves it. If the process
# is stopped, the whole program ends.
defmodule Service do
  use GenServer

  def init(member) do
    :ok = Quorate.join("web", member: member)
    {:ok, _} = Quorate.watch(:members, "web")
    {:ok, []}
  end

  def handle_info({:quorate, :members, _, entries}, known) do
    members = Enum.map(entries, &elem(&1, 0))
    Enum.each(members -- known, &IO.puts("joined #{&1}"))
    Enum.each(known -- members, &IO.puts("left #{&1}"))
    {:noreply, members}
  end
end

{:ok, _} = Application.ensure_all_started(:quorate)
endpoints = String.split(System.fetch_env!("QUORATE_ENDPOINTS"), ",")
ttl = 1_000 * String.to_integer(System.fetch_env!("SERVICE_TTL"))
member = System.fetch_env!("SERVICE_MEMBER")
{:ok, _} = Quorate.start_link(mode: :ap, endpoints: endpoints, ttl: ttl)
{:ok, _} = GenServer.start_link(Service, member, name: {:via, Quorate, member})
Process.sleep(:infinity)
