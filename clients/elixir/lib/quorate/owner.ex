defmodule Quorate.Owner do
  @moduledoc false
  # Encodes pids as owner strings, such as `shop@10.0.0.5/123.0.1718304001.9007199254`. The parts
  # are the node name, the pid's id, serial and creation, and the BEAM's random incarnation number.

  @on_load :choose_incarnation

  @stand_in "/starting"

  # Tags of Erlang's external term format.
  @format_version 131
  @new_pid_ext 88
  @small_atom_utf8_ext 119

  # Without distribution every BEAM calls itself nonode@nohost, and pids repeat.
  def choose_incarnation do
    :persistent_term.put(__MODULE__, :persistent_term.get(__MODULE__, :rand.uniform(2 ** 53)))
  end

  @doc "Returns the owner string of a local process."
  def text(pid) do
    # A pid's external format ends with its three numbers.
    binary = :erlang.term_to_binary(pid)
    <<id::32, serial::32, creation::32>> = binary_part(binary, byte_size(binary), -12)
    "#{node(pid)}/#{id}.#{serial}.#{creation}.#{incarnation()}"
  end

  @doc "Returns the owner string with which a `Quorate.Place` waits for a name."
  def stand_in(pid), do: text(pid) <> @stand_in

  def stand_in?(text),
    do:
      String.ends_with?(text, @stand_in) and
        String.replace_suffix(text, @stand_in, "") =~ format()

  @doc """
  Decodes an owner string to a pid, or to `nil` for a dead local process or a stand-in. Returns the
  string unchanged if it encodes no pid, or if this node has never been connected to the pid's node.
  """
  def parse(text), do: if(stand_in?(text), do: nil, else: parse_pid(text))

  @doc "Decodes the owner of an entry. That of a lingering name is gone, and so stays a string."
  def of(%{"lingering" => true, "owner" => text}), do: text
  def of(%{"owner" => text}), do: parse(text)

  @doc "Returns whether a string has the form that `text/1` gives it."
  def encodes_pid?(text), do: String.contains?(text, "@") and text =~ format()

  defp format, do: ~r{^([^/@]+@[^/@]+)/(\d+)\.(\d+)\.(\d+)\.(\d+)$}

  defp parse_pid(text) do
    # Any client may have written the string: `tcp/10.0.0.5` is not a pid, though `:tcp` is an atom.
    with [_, node | numbers] <- Regex.run(format(), text),
         [id, serial, creation, incarnation] = Enum.map(numbers, &String.to_integer/1),
         true <- byte_size(node) < 256 and Enum.max([id, serial, creation]) < 2 ** 32 do
      pid = pid(node, id, serial, creation)

      cond do
        node(pid) != node() and node != "nonode@nohost" -> pid
        # The pid looks local, but belongs to another BEAM with the same node name.
        incarnation != incarnation() -> text
        Process.alive?(pid) -> pid
        true -> nil
      end
    else
      _ -> text
    end
  rescue
    # The node is unknown, or the numbers are not valid for a pid.
    ArgumentError -> text
  end

  @doc "Returns the random number that identifies this incarnation of the BEAM."
  def incarnation, do: :persistent_term.get(__MODULE__)

  # Builds a pid from Erlang's external format (NEW_PID_EXT). `:safe` prevents a client that writes
  # to the registry from filling this node's atom table.
  defp pid(node, id, serial, creation) do
    node = <<@small_atom_utf8_ext, byte_size(node), node::binary>>
    pid = <<@new_pid_ext, node::binary, id::32, serial::32, creation::32>>
    :erlang.binary_to_term(<<@format_version, pid::binary>>, [:safe])
  end
end
