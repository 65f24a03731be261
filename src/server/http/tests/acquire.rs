//! A registration with a new lease, when each of its steps fails.

use quorate_api::FailureReason::{Full, NoLeader, Timeout};
use quorate_api::{Action, Mode, Outcome, Provenance, QueryResult, Rejection, Reply, Revision};
use test_support::raw;

use super::support::{Asked, CommandResult, Scripted, Server, state};
use crate::registry::CommandFailure::{NotApplied, Unknown};
use crate::registry::QueryFailure;

fn reply<T>(value: T) -> Reply<T> {
    Reply { value, revision: Revision::Cp(9), provenance: Provenance::default() }
}

/// Registers a name together with a new lease. The server reads the name, creates the lease, and
/// registers the name. If the registration fails, it may also revoke the lease.
///
/// `read` and `commands` are the registry's results for these steps, where `None` hangs. Returns
/// the status, `outcome` and `retryable` of the response, and the last step that the registry saw.
async fn acquire(
    read: Result<Reply<QueryResult>, QueryFailure>,
    commands: Vec<Option<CommandResult>>,
) -> String {
    let cp = Scripted::new(Mode::Cp);
    *cp.result.lock().unwrap() = read;
    *cp.first_outcomes.lock().unwrap() = commands.into();
    let server = Server::start(state(cp.clone(), Scripted::new(Mode::Ap))).await;

    let body = br#"{"owner":"a","ttl_ms":5000}"#;
    let problem =
        raw::send(server.addr, "PUT", "/v1/cp/names/a?timeout_ms=500", &[], body).await.json();

    let step = match cp.asked.lock().unwrap().take().unwrap() {
        Asked::Query(_) => "read",
        Asked::Command(Action::CreateLease { .. }) => "create",
        Asked::Command(Action::Register { .. }) => "register",
        Asked::Command(Action::RevokeLease { lease, .. }) if lease.as_str() == "new" => "revoke",
        other => panic!("{other:?}"),
    };
    format!(
        "{} {} {} {step}",
        problem["status"],
        problem["outcome"].as_str().unwrap(),
        problem["retryable"]
    )
}

#[tokio::test]
async fn the_outcome_is_unknown_only_if_the_entry_may_have_been_written() {
    // A read changes nothing, so its timeout leaves no doubt.
    assert_eq!(acquire(Err(QueryFailure(Timeout)), Vec::new()).await, "503 not_applied true read");

    let applied = |outcome| Some(Ok(reply(outcome)));
    let created =
        || applied(Outcome::LeaseCreated { lease: "new".parse().unwrap(), ttl_ms: 5_000 });
    let shared = applied(Outcome::LeaseHeld { lease: "other".parse().unwrap(), ttl_ms: 5_000 });
    for (commands, expected) in [
        // The lease may exist, but the name was never registered.
        (vec![Some(Err(Unknown(Timeout)))], "503 not_applied true create"),
        // The registry returns an existing lease instead of a new one.
        (vec![shared], "500 not_applied true create"),
        // The lease expires before the registration, so there is nothing to revoke.
        (
            vec![created(), applied(Outcome::Rejected(Rejection::LeaseExpired))],
            "503 not_applied true register",
        ),
        // The registration fails. Only its own outcome counts, even if the revocation hangs.
        (vec![created(), Some(Err(NotApplied(Full)))], "507 not_applied true revoke"),
        (vec![created(), Some(Err(Unknown(NoLeader)))], "504 unknown false revoke"),
        (vec![created(), Some(Err(NotApplied(NoLeader))), None], "503 not_applied true revoke"),
        (vec![created(), None, None], "504 unknown false revoke"),
    ] {
        let free = Ok(reply(QueryResult::Rejected(Rejection::NotFound)));
        assert_eq!(acquire(free, commands).await, expected);
    }
}
