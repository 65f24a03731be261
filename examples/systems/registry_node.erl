%% One Erlang node whose `global` and `pg` can be called over HTTP.
%%
%%   erl … -run registry_node start ADDRESS PORT PEER,PEER,…
%%
%% The node connects to each peer once. After that, only OTP itself may connect the nodes again.
%%
%% Owners and members are processes. A process is named NODE/ID.SERIAL.CREATION, which is unique even
%% after the node has restarted. Arguments are in the query string, and responses are JSON.
-module(registry_node).
-export([start/1]).
-export([start_link/0, register_node/3, listen_port_please/2, port_please/2, address_please/3]).

start([Address, Port, Peers]) ->
    process_flag(trap_exit, true),
    processes = ets:new(processes, [named_table, public]),
    members = ets:new(members, [named_table, public]),
    killed = ets:new(killed, [named_table, public]),
    {ok, _} = pg:start(pg),
    {ok, Ip} = inet:parse_address(Address),
    Options = [binary, {ip, Ip}, {packet, http_bin}, {active, false}, {reuseaddr, true}, {nodelay, true}, {backlog, 256}],
    {ok, Listener} = gen_tcp:listen(list_to_integer(Port), Options),
    Others = [list_to_atom(Peer) || Peer <- string:lexemes(Peers, ","), Peer =/= atom_to_list(node())],
    [spawn_link(fun() -> connect(Peer) end) || Peer <- Others],
    accept(Listener).

connect(Peer) ->
    case net_kernel:connect_node(Peer) of
        true -> ok;
        _ -> timer:sleep(200), connect(Peer)
    end.

%% ---- a replacement for epmd, which would outlive the run: the node nPORT@ADDRESS listens on that port

start_link() -> ignore.
%% With -1 the node draws a new creation for each start.
register_node(_Name, _Port, _Family) -> {ok, -1}.
listen_port_please(Name, _Host) -> {ok, port_of(Name)}.
port_please(Name, _Address) -> {port, port_of(Name), 6}.
address_please(_Name, Host, Family) -> inet:getaddr(Host, Family).

port_of(Name) when is_atom(Name) -> port_of(atom_to_list(Name));
port_of([$n | Port]) -> list_to_integer(Port).

%% ---- HTTP/1.1, as far as the adapter needs it

accept(Listener) ->
    {ok, Socket} = gen_tcp:accept(Listener),
    Server = spawn(fun() -> receive go -> serve(Socket) end end),
    ok = gen_tcp:controlling_process(Socket, Server),
    Server ! go,
    accept(Listener).

serve(Socket) ->
    case gen_tcp:recv(Socket, 0) of
        {ok, {http_request, _, {abs_path, Uri}, _}} -> headers(Socket, Uri, 0);
        _ -> gen_tcp:close(Socket)
    end.

headers(Socket, Uri, Length) ->
    case gen_tcp:recv(Socket, 0) of
        {ok, {http_header, _, 'Content-Length', _, Value}} -> headers(Socket, Uri, binary_to_integer(Value));
        {ok, {http_header, _, _, _, _}} -> headers(Socket, Uri, Length);
        {ok, http_eoh} ->
            ok = inet:setopts(Socket, [{packet, raw}]),
            _ = Length > 0 andalso gen_tcp:recv(Socket, Length),
            {Code, Body} = respond(Uri),
            Head = io_lib:format("HTTP/1.1 ~b -\r\ncontent-length: ~b\r\n\r\n", [Code, iolist_size(Body)]),
            _ = gen_tcp:send(Socket, [Head, Body]),
            _ = inet:setopts(Socket, [{packet, http_bin}]),
            serve(Socket);
        _ -> gen_tcp:close(Socket)
    end.

respond(Uri) ->
    {Path, Query} = case binary:split(Uri, <<"?">>) of
        [P, Q] -> {P, maps:from_list(uri_string:dissect_query(Q))};
        [P] -> {P, #{}}
    end,
    try {200, json(call(Path, Query))}
    catch Class:Why -> {500, json(text({Class, Why}))}
    end.

%% ---- request handlers

call(<<"/state">>, _) ->
    #{nodes => length(nodes()), version => list_to_binary(erlang:system_info(otp_release)),
      prevents_overlap => application:get_env(kernel, prevent_overlapping_partitions, null),
      ticktime => net_kernel:get_net_ticktime(), killed => [Process || {Process} <- ets:tab2list(killed)]};
%% Starts a process at this node that can own names and join groups.
call(<<"/start">>, _) ->
    #{process => start_process()};
call(<<"/register">>, #{<<"name">> := Name, <<"process">> := Process}) ->
    [{_, Pid}] = ets:lookup(processes, Process),
    %% By default `global` resolves a conflict by killing one of the two processes.
    case global:register_name(Name, Pid) of
        yes -> #{is_new => true, process => Process};
        no -> #{is_new => false, process => name_of(global:whereis_name(Name))}
    end;
%% `global` removes whatever process has the name, so the expected process has to be checked first.
%% Without the lock, the slower of two such calls would remove the next owner.
call(<<"/unregister">>, #{<<"name">> := Name} = Query) ->
    IfWanted = fun(Then) ->
        Process = name_of(global:whereis_name(Name)),
        case Process =/= null andalso maps:get(<<"process">>, Query, Process) =:= Process of
            true -> Then(Process);
            false -> #{process => null}
        end
    end,
    Unregister = fun(Process) -> _ = global:unregister_name(Name), #{process => Process} end,
    IfWanted(fun(_) -> global:trans({Name, self()}, fun() -> IfWanted(Unregister) end) end);
call(<<"/whereis">>, #{<<"name">> := Name}) ->
    #{process => name_of(global:whereis_name(Name))};
call(<<"/join">>, #{<<"group">> := Group, <<"member">> := Member, <<"process">> := Process}) ->
    [{_, Pid}] = ets:lookup(processes, Process),
    case ets:insert_new(members, {{Group, Member}, Process}) of
        true -> ok = pg:join(Group, Pid), #{is_new => true, process => Process};
        false -> #{is_new => false, process => ets:lookup_element(members, {Group, Member}, 2)}
    end;
%% `pg` lets a node remove only members that joined there. A process of another node has to be killed.
call(<<"/leave">>, #{<<"group">> := Group, <<"processes">> := Wanted}) ->
    Processes = binary:split(Wanted, <<",">>, [global]),
    Pids = [Pid || Pid <- lists:usort(pg:get_members(Group)), lists:member(name_of(Pid), Processes)],
    [leave(Group, Pid) || Pid <- Pids],
    #{left => length(Pids)};
call(<<"/members">>, #{<<"group">> := Group}) ->
    #{members => [name_of(Pid) || Pid <- pg:get_members(Group)]};
call(<<"/view">>, _) ->
    #{names => maps:from_list([{Name, name_of(global:whereis_name(Name))} || Name <- global:registered_names()]),
      groups => maps:from_list([{Group, [name_of(Pid) || Pid <- pg:get_members(Group)]} || Group <- pg:which_groups()])}.

leave(Group, Pid) when node(Pid) =:= node() ->
    ets:match_delete(members, {{Group, '_'}, name_of(Pid)}),
    pg:leave(Group, Pid);
%% The signal may be lost in a partition. Without a confirmation the request fails, and its outcome is unknown.
leave(Group, Pid) ->
    Monitor = monitor(process, Pid),
    exit(Pid, kill),
    receive
        {'DOWN', Monitor, _, _, noconnection} -> error(kill_not_confirmed);
        {'DOWN', Monitor, _, _, _} -> wait_until_gone(Group, Pid)
    after 250 -> demonitor(Monitor, [flush]), error(kill_not_confirmed)
    end.

wait_until_gone(Group, Pid) ->
    case lists:member(Pid, pg:get_members(Group)) of
        true -> timer:sleep(1), wait_until_gone(Group, Pid);
        false -> ok
    end.

%% ---- processes that own names and join groups

start_process() ->
    Me = self(),
    spawn(fun() ->
        {Pid, Monitor} = spawn_monitor(fun() -> receive never -> ok end end),
        Process = name_of(Pid),
        ets:insert(processes, {Process, Pid}),
        Me ! {started, Process},
        receive {'DOWN', Monitor, _, _, _} -> ok end,
        ets:match_delete(members, {'_', Process}),
        ets:insert(killed, {Process})
    end),
    receive {started, Process} -> Process end.

name_of(undefined) -> null;
name_of(Pid) ->
    External = term_to_binary(Pid),
    <<Id:32, Serial:32, Creation:32>> = binary:part(External, byte_size(External), -12),
    text([node(Pid), Id, Serial, Creation], "~s/~b.~b.~b").

text(Term) -> text([Term], "~0tp").
text(Arguments, Format) -> unicode:characters_to_binary(io_lib:format(Format, Arguments)).

json(Map) when is_map(Map) ->
    [${, lists:join($,, [[json(key(Key)), $:, json(Value)] || {Key, Value} <- maps:to_list(Map)]), $}];
json(List) when is_list(List) -> [$[, lists:join($,, [json(Item) || Item <- List]), $]];
json(Word) when Word =:= true; Word =:= false; Word =:= null -> atom_to_binary(Word);
json(Number) when is_integer(Number) -> integer_to_binary(Number);
json(Text) when is_binary(Text) -> [$", [escaped(Char) || <<Char/utf8>> <= Text], $"].

key(Key) when is_atom(Key) -> atom_to_binary(Key);
key(Key) -> Key.

escaped($") -> "\\\"";
escaped($\\) -> "\\\\";
escaped(Char) when Char < 32 -> io_lib:format("\\u~4.16.0b", [Char]);
escaped(Char) -> <<Char/utf8>>.
