%% The checks of TestEetcd, with the Erlang client eetcd. A failed match ends the script with an error.
%%! +S 1 +sbwt none +sbwtdcpu none +sbwtdio none
%% usage: escript eetcd.escript watchers|observer|leases HOST:PORT...

-mode(compile).
-export([main/1]).

-define(PATIENCE_MS, 30000).
-define(TTL, 12).

main([Check | Endpoints]) ->
    logger:set_primary_config(level, error),
    {ok, _} = application:ensure_all_started(eetcd),
    {ok, _} = eetcd:open(store, Endpoints),
    check(list_to_atom(Check)),
    io:format("passed~n").

%% Two watchers share a stream, and each transaction writes the keys of both.
check(watchers) ->
    Watcher = fun(Key) -> eetcd_watch:with_key(eetcd_watch:new(), Key) end,
    {ok, First, _} = eetcd_watch:watch(store, Watcher("a"), ?PATIENCE_MS),
    {ok, Both, _} = eetcd_watch:watch(store, Watcher("b"), First, ?PATIENCE_MS),
    Puts = [#{request => {request_put, #{key => Key}}} || Key <- ["a", "b"]],
    Round = fun(_, Stream) ->
        {ok, _} = eetcd_kv:txn(store, [], Puts, []),
        next_event(next_event(Stream))
    end,
    lists:foldl(Round, Both, lists:seq(1, 20));
%% An observer sees each of many concurrent proclamations.
check(observer) ->
    {ok, #{leader := Leader}} = eetcd_election:campaign(store, "election", grant(600), "0"),
    {ok, Observer} = eetcd_election:observe(store, "election", ?PATIENCE_MS),
    Proclaim = fun(N) -> {ok, _} = eetcd_election:proclaim(store, Leader, integer_to_list(N)) end,
    Numbers = lists:seq(1, 30),
    [spawn_link(fun() -> Proclaim(N) end) || N <- Numbers],
    Numbers = lists:sort([next_value(Observer) || _ <- Numbers]);
%% The caller disturbs the cluster after the line "renewing", and then sends a line.
check(leases) ->
    Renew = fun(Lease) -> {ok, Process} = eetcd_lease:keep_alive(store, Lease), {Lease, Process} end,
    Renewed = [Renew(grant(?TTL)) || _ <- lists:seq(1, 100)],
    io:format("renewing~n"),
    io:get_line(""),
    % A lease that is no longer renewed expires before a later lease with the same TTL.
    await_expiry(grant(?TTL)),
    [] = halted(),
    [] = [Lease || {Lease, Process} <- Renewed, not (is_process_alive(Process) andalso exists(Lease))].

%% Returns the reasons for which eetcd has given up leases.
halted() ->
    receive
        #{event := 'KeepAliveHalted', reason := Reason} -> [Reason | halted()]
    after 0 -> []
    end.

grant(TTL) ->
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(store, TTL),
    Lease.

exists(Lease) ->
    case eetcd_lease:time_to_live(store, Lease, false) of
        {ok, _} -> true;
        {error, #{'grpc-status' := 5}} -> false;
        % The disturbance can end with an election.
        {error, #{'grpc-status' := 14}} -> timer:sleep(200), exists(Lease)
    end.

await_expiry(Lease) ->
    exists(Lease) andalso begin timer:sleep(200), await_expiry(Lease) end.

next_event(Stream) ->
    {ok, Next, #{events := [_]}} = eetcd_watch:watch_stream(Stream, next_data()),
    Next.

next_value(Observer) ->
    {ok, #{leader := #{value := Value}}} = eetcd_election:observe_stream(Observer, next_data()),
    binary_to_integer(Value).

next_data() ->
    receive
        {gun_data, _, _, _, _} = Data -> Data
    after ?PATIENCE_MS -> error(a_response_is_missing)
    end.
