//! Every result that a registry can return reaches the client unchanged.

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use quorate_api::Mode;
use quorate_client::{Call, CallOptions, Cause, CommandError, ServerClient};
use tokio::runtime::Runtime;

use super::arbitrary::{command, query};
use super::support::{Asked, Scripted, Server, state};
use crate::registry::{CommandFailure, QueryFailure};

/// A client, and a server in front of a scripted registry. proptest is synchronous, so the pair
/// brings its own runtime.
struct Pair {
    runtime: Runtime,
    mode: Mode,
    registry: std::sync::Arc<Scripted>,
    caller: ServerClient,
    _server: Server,
}

fn pair(mode: Mode) -> Pair {
    let runtime = Runtime::new().unwrap();
    let cp = Scripted::new(Mode::Cp);
    let ap = Scripted::new(Mode::Ap);
    let registry = if mode == Mode::Cp { cp.clone() } else { ap.clone() };

    let server = runtime.block_on(Server::start(state(cp, ap)));
    let caller = ServerClient::new(&server.url()).unwrap();
    Pair { runtime, mode, registry, caller, _server: server }
}

fn runner() -> TestRunner {
    TestRunner::new(Config { cases: 400, failure_persistence: None, ..Config::default() })
}

/// Runs a test on a larger stack. In a debug build, strategies of this size overflow a test
/// thread's.
fn with_a_large_stack(test: fn()) {
    std::thread::Builder::new().stack_size(64 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn commands_and_their_outcomes_come_through_unchanged() {
    with_a_large_stack(commands_come_through);
}

fn commands_come_through() {
    for pair in [pair(Mode::Cp), pair(Mode::Ap)] {
        let test = |(action, scripted)| {
            *pair.registry.outcome.lock().unwrap() = Clone::clone(&scripted);
            let received = pair.runtime.block_on(
                pair.caller.call(Call::execute(pair.mode, &action), &CallOptions::default()),
            );

            let expected = scripted.map_err(|failure| match failure {
                CommandFailure::NotApplied(reason) => {
                    CommandError::NotApplied(Cause::Server(reason))
                }
                CommandFailure::Unknown(reason) => CommandError::Unknown(Cause::Server(reason)),
            });
            prop_assert_eq!(received, expected);
            prop_assert_eq!(
                pair.registry.asked.lock().unwrap().take(),
                Some(Asked::Command(action))
            );
            Ok(())
        };
        runner().run(&command(pair.mode), test).unwrap();
    }
}

#[test]
fn queries_and_their_responses_come_through_unchanged() {
    with_a_large_stack(queries_come_through);
}

fn queries_come_through() {
    for pair in [pair(Mode::Cp), pair(Mode::Ap)] {
        let test = |(query, scripted)| {
            *pair.registry.result.lock().unwrap() = Clone::clone(&scripted);
            let received = pair.runtime.block_on(
                pair.caller.call(Call::query(pair.mode, &query), &CallOptions::default()),
            );

            let expected = scripted.map_err(|QueryFailure(reason)| Cause::Server(reason));
            prop_assert_eq!(received, expected);
            prop_assert_eq!(pair.registry.asked.lock().unwrap().take(), Some(Asked::Query(query)));
            Ok(())
        };
        runner().run(&query(pair.mode), test).unwrap();
    }
}
