//! Leases over HTTP: requests, responses, and what is rejected before it reaches the registry.

use std::sync::Arc;

use quorate_api::{
    Action, ConflictRecord, Contender, DeleteOutcome, FailureReason, KeepAliveReply, LeaseInfo,
    LeaseStatus, Mode, Outcome, Page, Provenance, Query, QueryResult, RecordId, Rejection, Reply,
    Revision, Token, UnixMillis, lease,
};
use test_support::raw::{self, HttpResponse};

use super::support::{Asked, Scripted, Server, state};
use crate::registry::{CommandFailure, KeepAlive};

fn reply<T>(value: T) -> Reply<T> {
    Reply { value, revision: Revision::Cp(9), provenance: Provenance::default() }
}

/// Starts a server, and returns it with its scripted `cp` registry.
async fn scripted() -> (Server, Arc<Scripted>) {
    let cp = Scripted::new(Mode::Cp);
    (Server::start(state(cp.clone(), Scripted::new(Mode::Ap))).await, cp)
}

async fn send(server: &Server, method: &str, path: &str, body: &str) -> HttpResponse {
    raw::send(server.addr, method, path, &[], body.as_bytes()).await
}

/// Returns the keep-alive response for a lease that holds nothing.
fn kept(expires_in_ms: u64) -> KeepAliveReply {
    KeepAliveReply { expires_in_ms, ..KeepAliveReply::default() }
}

/// Returns the record of a conflict in which `a` has lost the name `billing` to `b`.
fn record(id: &str) -> ConflictRecord {
    let contender = |owner: &str, token| Contender {
        owner: owner.parse().unwrap(),
        token: Token::Cp(token),
        node: 2,
    };
    ConflictRecord {
        id: id.parse().unwrap(),
        name: "billing".parse().unwrap(),
        loser: contender("a", 1),
        winner: contender("b", 2),
        at: UnixMillis(1_600_000_000_000),
        acknowledged: false,
    }
}

#[tokio::test]
async fn c6_a_write_is_retryable_after_unknown_only_if_a_late_attempt_is_harmless() {
    let unknown = || CommandFailure::Unknown(FailureReason::Timeout);
    let [cp, ap] = Mode::ALL.map(Scripted::new);
    *cp.outcome.lock().unwrap() = Err(unknown());
    *cp.batched.lock().unwrap() = Err(unknown());
    *ap.outcome.lock().unwrap() = Err(unknown());
    let server = Server::start(state(cp, ap)).await;

    let leased = r#"{"owner":"o","lease":"l"}"#;
    let leased_batch = r#"{"commands":[{"join":{"group":"g","member":"m","lease":"l"}}]}"#;
    let batch = r#"{"commands":[{"join":{"group":"g","member":"m"}}]}"#;
    // Each request, and whether it is retryable without and with an epoch.
    for (method, path, body, expected) in [
        ("PUT", "cp/names/a", leased, [false, true]),
        ("PUT", "ap/names/a", leased, [false, false]),
        ("PUT", "cp/names/a?takeover=true", leased, [false, false]),
        ("PUT", "cp/names/a", r#"{"owner":"o"}"#, [false, false]),
        ("PUT", "cp/groups/g/members/m", r#"{"lease":"l"}"#, [false, true]),
        ("PUT", "cp/groups/g/members/m", "", [false, false]),
        ("DELETE", "cp/names/a?token=3", "", [true, true]),
        ("DELETE", "cp/names/a", "", [false, false]),
        ("POST", "cp/batch", leased_batch, [false, true]),
        ("POST", "cp/batch", batch, [false, false]),
        ("POST", "cp/leases", r#"{"ttl_ms":5000}"#, [true, true]),
        ("POST", "cp/leases", r#"{"ttl_ms":5000,"lease":"l"}"#, [false, true]),
        ("DELETE", "cp/leases/l", "", [false, true]),
    ] {
        for (headers, expected) in [&[][..], &[("Quorate-Epoch", "l 1 0")]].iter().zip(expected) {
            let path = format!("/v1/{path}");
            let response = raw::send(server.addr, method, &path, headers, body.as_bytes()).await;
            assert_eq!(response.status, 504, "{method} {path}");
            assert_eq!(response.json()["retryable"], expected, "{method} {path} {headers:?}");
        }
    }
}

#[tokio::test]
async fn creating_the_same_lease_again_keeps_it_alive() {
    let (server, cp) = scripted().await;

    let created = Outcome::LeaseCreated { lease: "l".parse().unwrap(), ttl_ms: 5_000 };
    *cp.outcome.lock().unwrap() = Ok(reply(created));
    let response = send(&server, "POST", "/v1/cp/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await;
    assert_eq!(response.status, 201);
    assert_eq!(response.body, r#"{"lease":"l","ttl_ms":5000,"expires_in_ms":5000}"#);
    assert_eq!(response.header("quorate-revision"), Some("9"));
    let action =
        Action::CreateLease { lease: Some("l".parse().unwrap()), ttl_ms: 5_000, credential: None };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::Command(action)));

    // The lease already exists, so the server renews it, and reports the time that it has left.
    let held = Outcome::LeaseHeld { lease: "l".parse().unwrap(), ttl_ms: 5_000 };
    *cp.outcome.lock().unwrap() = Ok(reply(held));
    *cp.kept.lock().unwrap() = Ok(reply(vec![Ok(kept(4_321))]));
    let response = send(&server, "POST", "/v1/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await;
    assert_eq!((response.status, response.json()["expires_in_ms"].as_u64()), (200, Some(4_321)));
    let keep = KeepAlive { leases: vec!["l".parse().unwrap()], ..KeepAlive::default() };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::KeepAlive(keep)));

    // The lease expires between the creation and the keep-alive.
    *cp.kept.lock().unwrap() = Ok(reply(vec![Err(Rejection::LeaseExpired)]));
    let response = send(&server, "POST", "/v1/cp/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await;
    assert_eq!((response.status, response.code().as_str()), (410, "lease_expired"));

    // The keep-alive's outcome is unknown. The advice is that for any creation with a chosen id.
    *cp.kept.lock().unwrap() = Err(CommandFailure::Unknown(FailureReason::Timeout));
    let response = send(&server, "POST", "/v1/cp/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await;
    assert_eq!((response.status, response.json()["retryable"].as_bool()), (504, Some(false)));
}

#[tokio::test]
async fn an_invalid_lease_is_rejected_with_the_reason() {
    let (server, cp) = scripted().await;

    // A TTL lies between one second and one day.
    for (body, status, code) in [
        ("", 400, "malformed"),
        (r#"{"ttl_ms":999}"#, 400, "malformed"),
        (r#"{"ttl_ms":86400001}"#, 400, "malformed"),
        (r#"{"ttl_ms":5000,"lease":""}"#, 400, "malformed"),
        (r#"{"ttl_ms":5000,"lease":"a b"}"#, 400, "malformed"),
        (r#"{"ttl_ms":-1}"#, 422, "wrong_shape"),
        (r#"{"ttl_ms":5000,"ttl":1}"#, 422, "wrong_shape"),
        (r#"{"lease":"l"}"#, 422, "wrong_shape"),
    ] {
        let response = send(&server, "POST", "/v1/cp/leases", body).await;
        assert_eq!((response.status, response.code().as_str()), (status, code), "{body}");
        assert_eq!(response.json()["outcome"], "not_applied");
    }
    assert_eq!(cp.asked.lock().unwrap().take(), None);

    // The registry rejects an id that is already in use.
    *cp.outcome.lock().unwrap() = Ok(reply(Outcome::Rejected(Rejection::LeaseTaken)));
    let response = send(&server, "POST", "/v1/cp/leases", r#"{"ttl_ms":5000,"lease":"l"}"#).await;
    assert_eq!((response.status, response.code().as_str()), (409, "lease_taken"));

    // A wrong method gets the list of the allowed ones.
    for (method, path, allow) in [
        ("PUT", "/v1/cp/leases", "GET,HEAD,POST"),
        ("POST", "/v1/cp/leases/l", "GET,HEAD,DELETE"),
        ("GET", "/v1/cp/leases/l/keepalive", "POST"),
    ] {
        let response = send(&server, method, path, "").await;
        assert_eq!(
            (response.status, response.header("allow")),
            (405, Some(allow)),
            "{method} {path}"
        );
    }
}

#[tokio::test]
async fn a_keep_alive_has_a_digest_and_lists_what_the_lease_has_lost() {
    let (server, cp) = scripted().await;

    // The lease holds the grant 7. The grant 8 has ended, and the grant 9 is unconfirmed.
    let lost = KeepAliveReply {
        meta_digest: None,
        expires_in_ms: 7,
        digest: [7].into_iter().collect(),
        ended: vec![Token::Cp(8)],
        unconfirmed: vec![Token::Cp(9)],
        lost: vec![record("c1"), record("c2")],
    };
    *cp.kept.lock().unwrap() = Ok(reply(vec![Ok(lost.clone())]));

    let response = send(
        &server,
        "POST",
        "/v1/cp/leases/a%2Fb/keepalive",
        r#"{"tokens":["8"],"seen":["c0","c9"]}"#,
    )
    .await;
    assert_eq!(response.status, 200);
    assert_eq!(lease::read_kept_alive(Mode::Cp, response.body.as_bytes()).unwrap(), lost);
    assert_eq!(response.json()["digest"], "7902699be42c8a8e");
    assert_eq!(response.json()["lost"][0]["winner"]["token"], "2");

    // The client encodes the same body, and the registry receives its content.
    let seen: Vec<RecordId> = vec!["c0".parse().unwrap(), "c9".parse().unwrap()];
    assert_eq!(
        lease::keep_alive(&[Token::Cp(8)], &seen),
        br#"{"tokens":["8"],"seen":["c0","c9"]}"#
    );
    let keep = KeepAlive {
        leases: vec!["a/b".parse().unwrap()],
        tokens: vec![Token::Cp(8)],
        seen,
        by: None,
    };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::KeepAlive(keep)));

    // A script passes its fencing token, and needs only the status.
    for (token, status) in [("7", 200), ("8", 412), ("9", 412), ("x", 400)] {
        let response =
            send(&server, "POST", &format!("/v1/cp/leases/l/keepalive?token={token}"), "").await;
        assert_eq!(response.status, status, "{token}");
    }

    // A keep-alive needs no body, and its response omits empty fields.
    *cp.kept.lock().unwrap() = Ok(reply(vec![Ok(kept(7))]));
    for omitted in ["", "null", "null\n"] {
        let response = send(&server, "POST", "/v1/cp/leases/l/keepalive", omitted).await;
        assert_eq!(
            (response.status, response.body.as_str()),
            (200, r#"{"expires_in_ms":7,"digest":"0000000000000000"}"#)
        );
    }

    // None of these rejections goes away with a retry.
    for (rejection, status, code) in [
        (Rejection::LeaseUnknown, 404, "lease_unknown"),
        (Rejection::LeaseExpired, 410, "lease_expired"),
        (Rejection::LeaseForeign, 403, "lease_foreign"),
    ] {
        *cp.kept.lock().unwrap() = Ok(reply(vec![Err(rejection)]));
        let response = send(&server, "POST", "/v1/cp/leases/l/keepalive", "").await;
        assert_eq!((response.status, response.code().as_str()), (status, code));
        assert_eq!(response.json()["retryable"], false);
    }

    // A keep-alive is idempotent, so it may be retried after an unknown outcome.
    *cp.kept.lock().unwrap() = Err(CommandFailure::Unknown(FailureReason::NoQuorum));
    let response = send(&server, "POST", "/v1/cp/leases/l/keepalive", "").await;
    assert_eq!((response.status, response.json()["retryable"].as_bool()), (504, Some(true)));

    // An invalid body is rejected before anything is renewed.
    for (body, status) in
        [(r#"{"seen":["a b"]}"#, 400), (r#"{"seen":"c"}"#, 422), ("[]", 422), ("{", 400)]
    {
        let response = send(&server, "POST", "/v1/cp/leases/l/keepalive", body).await;
        assert_eq!(
            (response.status, response.json()["outcome"].as_str()),
            (status, Some("not_applied")),
            "{body}"
        );
    }
}

#[tokio::test]
async fn a_bulk_keep_alive_has_one_result_per_lease() {
    let (server, cp) = scripted().await;
    let results = vec![
        Ok(KeepAliveReply {
            lost: vec![record("c1")],
            digest: [7].into_iter().collect(),
            ..kept(5)
        }),
        Err(Rejection::LeaseExpired),
        Err(Rejection::LeaseUnknown),
    ];
    *cp.kept.lock().unwrap() = Ok(reply(results.clone()));

    // The request succeeds as a whole, although two of its leases are rejected.
    let leases = ["a", "b", "c"].map(|id| id.parse().unwrap());
    let sent = lease::keep_alive_each(&leases, &[]);
    let response = raw::send(server.addr, "POST", "/v1/cp/leases/keepalive", &[], &sent).await;
    assert_eq!(response.status, 200);
    assert_eq!(
        lease::read_kept_alive_each(Mode::Cp, &leases, response.body.as_bytes()).unwrap(),
        results
    );

    // The client rejects a response whose results do not match its leases.
    assert!(lease::read_kept_alive_each(Mode::Cp, &leases[..2], response.body.as_bytes()).is_err());

    let results = &response.json()["results"];
    assert_eq!(
        (
            results[0]["status"].as_u64(),
            results[1]["status"].as_u64(),
            results[2]["status"].as_u64()
        ),
        (Some(200), Some(410), Some(404))
    );
    assert_eq!(
        (results[1]["lease"].as_str(), results[1]["code"].as_str()),
        (Some("b"), Some("lease_expired"))
    );

    let keep = KeepAlive { leases: leases.to_vec(), ..KeepAlive::default() };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::KeepAlive(keep)));

    // A request has 1 to 1,000 ids.
    let many = |n: usize| format!(r#"{{"leases":[{}]}}"#, vec![r#""l""#; n].join(","));
    for (body, status) in [
        (r#"{"leases":[]}"#.to_owned(), 400),
        (many(1_001), 400),
        (r#"{"leases":[""]}"#.to_owned(), 400),
        (r#"{"seen":[]}"#.to_owned(), 422),
        (String::new(), 400),
    ] {
        let response = send(&server, "POST", "/v1/cp/leases/keepalive", &body).await;
        assert_eq!(response.status, status);
    }
    assert_eq!(cp.asked.lock().unwrap().take(), None);

    *cp.kept.lock().unwrap() = Ok(reply(vec![Ok(kept(1)); 1_000]));
    assert_eq!(send(&server, "POST", "/v1/cp/leases/keepalive", &many(1_000)).await.status, 200);
}

#[tokio::test]
async fn leases_are_read_listed_and_revoked() {
    let (server, cp) = scripted().await;

    // One lease is read, with a page of its entries.
    let info = LeaseInfo::new("l".parse().unwrap(), 5_000, None);
    let status = LeaseStatus {
        info: info.clone(),
        expires_in_ms: 3,
        entries: Vec::new(),
        next: Some("name:x".into()),
    };
    *cp.result.lock().unwrap() = Ok(reply(QueryResult::Lease(status.clone())));
    let result = send(&server, "GET", "/v1/cp/leases/l?limit=2&after=name:a", "").await;
    assert_eq!(result.status, 200);
    assert_eq!(lease::read_status(Mode::Cp, result.body.as_bytes()).unwrap(), status);
    let page = Page { after: Some("name:a".into()), limit: 2, ..Page::default() };
    let asked = Query::Lease { lease: "l".parse().unwrap(), page };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::Query(asked)));

    // All leases are listed.
    *cp.result.lock().unwrap() =
        Ok(reply(QueryResult::Leases { leases: vec![info], next: Some("l".into()) }));
    let result = send(&server, "GET", "/v1/cp/leases?after=k", "").await;
    assert_eq!(
        result.body,
        r#"{"leases":[{"lease":"l","ttl_ms":5000,"credential":null}],"next":"l","revision":"9"}"#
    );

    // A read fails for an unknown lease, and for a parameter that the route does not take.
    *cp.result.lock().unwrap() = Ok(reply(QueryResult::Rejected(Rejection::LeaseUnknown)));
    let result = send(&server, "GET", "/v1/cp/leases/l", "").await;
    assert_eq!((result.status, result.code().as_str()), (404, "lease_unknown"));
    assert_eq!(send(&server, "GET", "/v1/cp/leases/l?prefix=x", "").await.status, 400);

    *cp.outcome.lock().unwrap() = Ok(reply(Outcome::Ended(DeleteOutcome::Now)));
    let result = send(&server, "DELETE", "/v1/cp/leases/l", "").await;
    assert_eq!((result.status, result.body.as_str()), (200, r#"{"ended":"now"}"#));
    let revoke = Action::RevokeLease { lease: "l".parse().unwrap(), by: None };
    assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::Command(revoke)));

    // A revocation takes no condition, and must not silently ignore one.
    let result =
        raw::send(server.addr, "DELETE", "/v1/cp/leases/l", &[("If-Match", "*")], b"").await;
    assert_eq!(result.status, 400);
}

#[tokio::test]
async fn a_node_of_ap_may_not_have_heard_of_a_lease_yet() {
    let cp = Scripted::new(Mode::Cp);
    let ap = Scripted::new(Mode::Ap);
    let server = Server::start(state(cp.clone(), ap.clone())).await;

    *cp.kept.lock().unwrap() = Ok(reply(vec![Err(Rejection::LeaseUnknown)]));
    *ap.kept.lock().unwrap() = Ok(Reply {
        revision: Revision::Ap("x".into()),
        ..reply(vec![Err(Rejection::LeaseUnknown)])
    });

    // In `ap`, gossip may still bring the lease to this node, so a retry can succeed.
    for (mode, retryable) in [("cp", false), ("ap", true)] {
        let response = send(&server, "POST", &format!("/v1/{mode}/leases/l/keepalive"), "").await;
        assert_eq!(
            (response.status, response.json()["retryable"].as_bool()),
            (404, Some(retryable))
        );

        let response =
            send(&server, "POST", &format!("/v1/{mode}/leases/keepalive"), r#"{"leases":["l"]}"#)
                .await;
        assert_eq!(response.json()["results"][0]["retryable"].as_bool(), Some(retryable));
    }
}
