#!/usr/bin/env escript
%% Prints how many names a second `global` registers on three nodes, with 1, 64 and 256 clients.
%% The argument is the duration of one measurement in milliseconds.

main([Milliseconds]) ->
    {ok, Socket} = gen_tcp:listen(0, [{ip, loopback}]),
    {ok, Port} = inet:port(Socket),
    ok = gen_tcp:close(Socket),
    Peers = [start(Number, Port) || Number <- [1, 2, 3]],
    [true = peer:call(Peer, net_kernel, connect_node, [Node]) || {Peer, _} <- Peers, {_, Node} <- Peers],
    [ok = peer:call(Peer, global, sync, []) || {Peer, _} <- Peers],
    Rates = [rate(Peers, Clients, list_to_integer(Milliseconds)) || Clients <- [1, 64, 256]],
    io:format("| `:global`, OTP ~s | ~b | ~b | ~b |~n", [erlang:system_info(otp_release) | Rates]).

%% The nodes have the same port at different loopback addresses, so they need no port mapper.
start(Number, Port) ->
    Last = integer_to_list(Number),
    Args = ["-start_epmd", "false", "-erl_epmd_port", integer_to_list(Port), "-setcookie", "bench",
            "-kernel", "inet_dist_use_interface", "{127,0,0," ++ Last ++ "}"],
    Options = #{name => bench, host => "127.0.0." ++ Last, longnames => true,
                connection => standard_io, args => Args},
    {ok, Peer, Node} = peer:start_link(Options),
    {Peer, Node}.

%% The clients run inside the nodes, so unlike Quorate's they pay for no HTTP request.
rate([{First, _} | _] = Peers, Clients, Milliseconds) ->
    Began = erlang:monotonic_time(millisecond),
    End = os:system_time(millisecond) + Milliseconds,
    Client = fun Register(Count) ->
        case os:system_time(millisecond) < End of
            true ->
                yes = global:register_name(make_ref(), spawn(timer, sleep, [infinity])),
                Register(Count + 1);
            false ->
                Count
        end
    end,
    Run = fun() ->
        Nodes = [element(2, lists:nth(1 + At rem 3, Peers)) || At <- lists:seq(1, Clients)],
        Requests = [erpc:send_request(Node, erlang, apply, [Client, [0]]) || Node <- Nodes],
        lists:sum([erpc:receive_response(Request) || Request <- Requests])
    end,
    Count = peer:call(First, erlang, apply, [Run, []], infinity),
    Count * 1000 div (erlang:monotonic_time(millisecond) - Began).
