//! Batches: their input, one status per command, and errors that reject a whole batch.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use quorate_api::{
    Action, BatchBody, DeleteOutcome, FailureReason, Mode, Outcome, Rejection, Revision, batch,
};
use test_support::raw;

use super::arbitrary::command;
use super::support::{Asked, CommandResult, Scripted, Server, reference, state};
use crate::registry::CommandFailure;

#[tokio::test]
async fn each_command_has_its_own_status_and_a_rejection_does_not_stop_the_others() {
    let server = Server::start(reference()).await;
    let body = r#"{"commands":[
        {"register":{"name":"a","owner":"x","meta":{"n": 1}}},
        {"register":{"name":"a","owner":"y"}},
        {"register":{"name":"a","owner":"x","if_match":"1"}},
        {"register":{"name":"a","owner":"y","takeover":true}},
        {"unregister":{"name":"a","token":"1"}},
        {"unregister":{"name":"b"}},
        {"join":{"group":"g","member":"m"}},
        {"leave":{"group":"g","member":"m"}}
    ]}"#;

    let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await;
    assert_eq!(response.status, 200);

    let batch = response.json();
    let results = batch["results"].as_array().unwrap();
    let statuses =
        results.iter().map(|result| result["status"].as_u64().unwrap()).collect::<Vec<_>>();
    assert_eq!(statuses, [201, 409, 200, 201, 200, 404, 201, 200]);
    assert_eq!(results[0]["entry"]["owner"], "x");
    assert_eq!(
        (results[1]["code"].as_str(), results[1]["current"]["owner"].as_str()),
        (Some("name_taken"), Some("x"))
    );
    assert_eq!(results[1]["outcome"], "not_applied");

    // The takeover has already ended the grant with the fencing token 1.
    assert_eq!(results[4]["ended"], "before");
    assert_eq!(results[7]["ended"], "now");
    assert_eq!(response.header("quorate-revision"), batch["revision"].as_str());

    // The last successful write is visible to a lookup.
    let response = raw::send(server.addr, "GET", "/v1/cp/names/a", &[], b"").await;
    assert_eq!(response.json()["owner"], "y");
}

#[tokio::test]
async fn one_malformed_command_fails_the_whole_batch() {
    let cp = Scripted::new(Mode::Cp);
    let server = Server::start(state(cp.clone(), Scripted::new(Mode::Ap))).await;

    // The error names the index of the malformed command, which stands between two valid ones.
    let good = r#"{"register":{"name":"a","owner":"x"}}"#;
    for bad in [
        r#"{"register":{"name":"a"}}"#,
        r#"{"register":{"name":"","owner":"x"}}"#,
        r#"{"register":{"name":"a","owner":"x","ttl":1}}"#,
        r#"{"register":{"name":"a","owner":"x","meta":[]}}"#,
        r#"{"register":{"name":"a","owner":"x","takeover":true,"token":"1"}}"#,
        r#"{"register":{"name":"a","owner":"x","if_match":"x"}}"#,
        r#"{"register":{"name":"a","owner":"x","if_none_match":"1"}}"#,
        r#"{"unregister":{"name":"a","token":"1.2.3.4"}}"#,
        r#"{"leave":{"group":"g","member":".."}}"#,
        r#"{"create_lease":{"ttl_ms":5000}}"#,
        r#"{"join":{"group":"g","member":"m"},"leave":{"group":"g","member":"m"}}"#,
        "{}",
        "7",
    ] {
        let body = format!(r#"{{"commands":[{good},{bad},{good}]}}"#);
        let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await;
        assert_eq!((response.status, response.code().as_str()), (400, "malformed"), "{bad}");
        assert!(
            response.json()["detail"].as_str().unwrap().starts_with("commands[1]: "),
            "{}",
            response.body
        );
        assert_eq!(response.json()["outcome"], "not_applied");
    }

    // A batch has 1 to 1,000 commands, and at most 1 MiB.
    let many = |n: usize| format!(r#"{{"commands":[{}]}}"#, vec![good; n].join(","));
    for (body, status, code) in [
        (many(0), 400, "malformed"),
        (many(1_001), 400, "malformed"),
        (String::new(), 400, "malformed"),
        ("{".to_owned(), 400, "malformed"),
        (r#"{"commands":{}}"#.to_owned(), 422, "wrong_shape"),
        ("{}".to_owned(), 422, "wrong_shape"),
        (format!(r#"{{"commands":["{}"]}}"#, "x".repeat(1 << 20)), 413, "too_large"),
    ] {
        let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await;
        assert_eq!((response.status, response.code().as_str()), (status, code));
    }

    // None of these requests has reached the registry, not even their valid commands.
    assert_eq!(cp.asked.lock().unwrap().take(), None);

    // A batch of the maximum length reaches the registry. If its outcome is unknown, it must not be
    // retried.
    *cp.batched.lock().unwrap() = Err(CommandFailure::Unknown(FailureReason::Timeout));
    let response =
        raw::send(server.addr, "POST", "/v1/cp/batch", &[], many(1_000).as_bytes()).await;
    assert_eq!((response.status, response.json()["retryable"].as_bool()), (504, Some(false)));
    let Some(Asked::Batch(actions)) = cp.asked.lock().unwrap().take() else {
        panic!("nothing was asked")
    };
    assert_eq!(actions.len(), 1_000);

    // A batch that was certainly not applied may be retried.
    *cp.batched.lock().unwrap() = Err(CommandFailure::NotApplied(FailureReason::NoLeader));
    let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], many(1).as_bytes()).await;
    assert_eq!((response.status, response.json()["retryable"].as_bool()), (503, Some(true)));

    let response = raw::send(server.addr, "GET", "/v1/cp/batch", &[], b"").await;
    assert_eq!((response.status, response.header("allow")), (405, Some("POST")));
}

/// Returns a generated command with its outcome. A batch has no failures of single commands, so a
/// generated failure is replaced by an outcome that fits the command.
fn with_outcome((action, result): (Action, CommandResult)) -> (Action, Outcome) {
    let outcome = match (result, &action) {
        (Ok(reply), _) => reply.value,
        (Err(_), Action::Unregister { .. } | Action::Leave { .. }) => {
            Outcome::Ended(DeleteOutcome::Now)
        }
        (Err(_), _) => Outcome::Rejected(Rejection::LeaseExpired),
    };
    (action, outcome)
}

/// Checks that the server parses the client's commands, and the client the server's results.
fn check_round_trip(mode: Mode, commands: Vec<(Action, Outcome)>) -> Result<(), TestCaseError> {
    let (actions, outcomes): (Vec<_>, Vec<_>) = commands.into_iter().unzip();

    let sent = batch::commands(&actions).unwrap();
    let body: BatchBody = serde_json::from_slice(&sent).unwrap();
    let parsed = body.commands.iter().map(|item| batch::read_command(mode, item).unwrap());
    prop_assert_eq!(&Vec::from_iter(parsed), &actions);

    let revision = match mode {
        Mode::Cp => Revision::Cp(1),
        Mode::Ap => Revision::Ap("x".into()),
    };
    let response = batch::results(&outcomes, &revision);
    prop_assert_eq!(batch::read_results(mode, &actions, &response).unwrap(), outcomes);
    Ok(())
}

#[test]
fn batches_and_their_results_are_read_back_as_they_were_written() {
    let test = || {
        for mode in Mode::ALL {
            let batches = vec(command(mode).prop_map(with_outcome), 1..5);
            let config = Config { cases: 200, failure_persistence: None, ..Config::default() };
            let mut runner = TestRunner::new(config);
            runner.run(&batches, |commands| check_round_trip(mode, commands)).unwrap();
        }
    };

    // In a debug build, strategies of this size overflow the stack of a test thread.
    std::thread::Builder::new().stack_size(64 << 20).spawn(test).unwrap().join().unwrap();

    // A batch cannot create a lease.
    let lease = Action::CreateLease { lease: None, ttl_ms: 1_000, credential: None };
    assert_eq!(batch::commands(&[lease]), None);
}
