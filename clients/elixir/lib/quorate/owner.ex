defmodule Quorate.Owner do
  @moduledoc false
  # Processes as the registry knows them: `shop@10.0.0.5/123.0.1718304001.9007199254`, which is the
  # BEAM node, the pid's id, serial and creation, and a random number of this run of the BEAM.

  @on_load :choose_run

  # Without distribution every BEAM calls itself nonode@nohost, and pids repeat.
  def choose_run do
    :persistent_term.put(__MODULE__, :persistent_term.get(__MODULE__, :rand.uniform(2 ** 53)))
  end

  @doc "Returns the text for a process of this BEAM."
  def text(pid) do
    binary = :erlang.term_to_binary(pid)
    <<id::32, serial::32, creation::32>> = binary_part(binary, byte_size(binary), -12)
    "#{node(pid)}/#{id}.#{serial}.#{creation}.#{run()}"
  end

  @doc """
  Returns the process that a text stands for, or `nil` if it was a process of this BEAM and is dead.
  Returns the text itself if it stands for no process, or for one that cannot be reached from here:
  this BEAM node has never been connected to that one.
  """
  def parse(text) do
    # Anybody may have written the text: `tcp/10.0.0.5` is no process, although `:tcp` is an atom.
    with [_, node | numbers] <- Regex.run(~r{^([^/@]+@[^/@]+)/(\d+)\.(\d+)\.(\d+)\.(\d+)$}, text),
         [id, serial, creation, run] = Enum.map(numbers, &String.to_integer/1),
         true <- byte_size(node) < 256 and Enum.max([id, serial, creation]) < 2 ** 32 do
      pid = pid(node, id, serial, creation)

      cond do
        node(pid) != node() and node != "nonode@nohost" -> pid
        run != run() -> text
        true -> if Process.alive?(pid), do: pid
      end
    else
      _ -> text
    end
  rescue
    # An unknown node, or numbers that no pid has.
    ArgumentError -> text
  end

  @doc "Returns the random number of this run of the BEAM."
  def run, do: :persistent_term.get(__MODULE__)

  # Erlang's external format (NEW_PID_EXT). `:safe`: a writer to the registry must not be able
  # to fill the table of atoms.
  defp pid(node, id, serial, creation) do
    node = <<119, byte_size(node), node::binary>>
    :erlang.binary_to_term(<<131, 88, node::binary, id::32, serial::32, creation::32>>, [:safe])
  end
end
