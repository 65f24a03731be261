//! Descriptions, yields, semaphores, waiters and guards through plain HTTP.

use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, http_with};
use test_support::{temporary, until};

/// A client of one server, with the headers that it sends.
#[derive(Clone)]
struct Caller {
    port: u16,
    headers: String,
}

impl Caller {
    fn at(nodes: &Nodes, at: usize) -> Self {
        Self { port: nodes.http_port(at), headers: String::new() }
    }

    fn with(&self, header: &str) -> Self {
        Self { port: self.port, headers: format!("{}{header}\r\n", self.headers) }
    }

    fn send(&self, call: &str, body: Value) -> (u16, Value) {
        let (method, path) = call.split_once(' ').unwrap();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response =
            http_with(self.port, method, &format!("/v1/cp/{path}"), &self.headers, &body).unwrap();
        (response.status, response.json())
    }

    #[track_caller]
    fn expect(&self, call: &str, body: Value, expected: u16) -> Value {
        let (status, body) = self.send(call, body);
        assert_eq!(status, expected, "{call}: {body}");
        body
    }

    #[track_caller]
    fn call(&self, call: &str, expected: u16) -> Value {
        self.expect(call, Value::Null, expected)
    }

    fn leases(&self, ids: &[&str]) {
        for id in ids {
            self.expect("POST leases", json!({ "lease": id, "ttl_ms": 600_000 }), 201);
        }
    }

    /// Registers a name under the lease that has the owner's name.
    #[track_caller]
    fn hold(&self, name: &str, owner: &str, expected: u16) -> Value {
        self.expect(
            &format!("PUT names/{name}"),
            json!({ "owner": owner, "lease": owner }),
            expected,
        )
    }

    #[track_caller]
    fn queue(&self, name: &str, owner: &str) {
        assert_eq!(self.with("Quorate-Wait: 0").hold(name, owner, 409)["code"], "queued");
    }

    fn permit(&self, path: &str, owner: &str, limit: u64, wait_ms: u64) -> (u16, Value) {
        let body = json!({ "owner": owner, "limit": limit, "lease": owner });
        self.with(&format!("Quorate-Wait: {wait_ms}")).send(&format!("PUT semaphores/{path}"), body)
    }

    /// Returns the owners in one list of a description.
    fn described(&self, name: &str, list: &str) -> Vec<String> {
        let description = self.call(&format!("GET names/{name}/description"), 200);
        let items = description[list].as_array().unwrap().iter();
        items.map(|it| it["owner"].as_str().unwrap().to_owned()).collect()
    }
}

/// Starts a server with an admin, and a credential for each of these names and write prefixes.
fn with_credentials<const N: usize>(tokens: [(&str, &[&str]); N]) -> (Nodes, Caller, [Caller; N]) {
    let create = |name: &str, permissions| {
        create_credential(&Rights::new(name.parse().unwrap(), permissions))
    };
    let admin = create("admin", Permissions { admin: true, ..Permissions::default() });
    let dir = temporary();
    let file = dir.path().join("credentials");
    let created = tokens.map(|(name, write)| {
        let write = write.iter().map(|prefix| prefix.to_string()).collect();
        create(name, Permissions { write, ..Permissions::default() })
    });
    let lines = Vec::from_iter(created.iter().chain([&admin]).map(|it| it.line.as_str()));
    fs::write(&file, lines.join("\n")).unwrap();

    let nodes = Nodes::start(1, &["--initial-credentials", file.to_str().unwrap()]);
    let caller =
        |token: &str| Caller::at(&nodes, 0).with(&format!("Authorization: Bearer {token}"));
    let callers = created.map(|it| caller(&it.token));
    let admin = caller(&admin.token);
    until("the server takes the token", || admin.send("GET names", Value::Null).0 == 200);
    (nodes, admin, callers)
}

#[test]
fn h5_the_servers_admit_waiters_in_order_wherever_they_wait() {
    let nodes = Nodes::start(3, &[]);
    let callers = [0, 1, 2].map(|at| Caller::at(&nodes, at));
    let any = &callers[0];
    let owners = ["a", "b", "c", "d", "e", "f", "g"];
    any.leases(&owners);

    // Each request is repeated at another server, which waits for the permit.
    let limits = [2, 2, 2, 1, 1, 3, 3];
    let mut waits = Vec::new();
    for (at, (owner, limit)) in owners.into_iter().zip(limits).enumerate() {
        let (status, body) = callers[at % 3].permit("s", owner, limit, 0);
        if at < 2 {
            assert_eq!((status, &body["permit"]), (200, &json!(true)), "{body}");
            continue;
        }
        assert_eq!((status, &body["ahead"]), (409, &json!(at)), "{body}");
        let path = format!("s?token={}", body["current"]["token"].as_str().unwrap());
        let caller = callers[(at + 1) % 3].clone();
        waits.push(thread::spawn(move || {
            loop {
                match caller.permit(&path, owner, limit, 5_000) {
                    (409, body) if body["code"] == "queued" => {}
                    (status, body) => return assert_eq!(status, 200, "{body}"),
                }
            }
        }));
    }

    let steps: [(&str, &[&str]); 5] = [
        ("a", &["b/b", "c/c"]),
        ("b", &["c/c"]),
        ("c", &["d"]),
        ("d", &["e"]),
        ("e", &["f/f", "g/g"]),
    ];
    for (leaving, holders) in steps {
        any.call(&format!("DELETE leases/{leaving}"), 200);
        until("the next ones hold", || any.described("s", "holders") == holders);
        let admitted = 7 - 2 - any.described("s", "waiters").len();
        until("they were told", || waits.iter().filter(|it| it.is_finished()).count() == admitted);
    }
    waits.into_iter().for_each(|wait| wait.join().unwrap());
}

#[test]
fn h5_a_deleted_place_is_never_taken_again_and_a_plain_lock_admits_nobody() {
    let nodes = Nodes::start(1, &[]);
    let caller = Caller::at(&nodes, 0);
    caller.leases(&["plain", "a", "b"]);
    caller.hold("s", "plain", 201);

    assert_eq!(caller.permit("s", "a", 2, 0).1["code"], "name_taken");
    caller.call("DELETE leases/a", 200);
    let (_, queued) = caller.permit("s", "b", 1, 0);
    assert_eq!(caller.described("s", "waiters"), ["b"]);

    caller.call("DELETE groups/s%2Fwaiters/members/b%2Fb", 200);
    let path = format!("s?token={}", queued["current"]["token"].as_str().unwrap());
    assert_eq!(caller.permit(&path, "b", 1, 0).1["code"], "token_stale");
    assert_eq!(caller.call("GET groups/s%2Fwaiters/members", 200)["members"], json!([]));
}

#[test]
fn c26_a_yielded_holder_keeps_its_name_and_guard_until_it_releases() {
    let (_nodes, admin, [team, ops, narrow]) = with_credentials([
        ("team", &["job", "other"]),
        ("ops", &["job", "other"]),
        ("narrow", &["job"]),
    ]);
    team.leases(&["alice", "bob"]);
    let held = team.hold("job", "alice", 201);
    team.hold("other", "alice", 201);
    team.hold("other2", "bob", 201);
    team.queue("job", "bob");
    team.queue("other2", "alice");

    let forbidden = narrow.call("POST names/job/yield?force=true", 403);
    assert!(!forbidden.to_string().contains("other"), "{forbidden}");
    assert_eq!(ops.call("POST names/job/yield", 409)["code"], "cannot_yield");
    ops.call("POST names/job/yield?force=true&token=1", 404);
    team.call("POST leases/alice/keepalive", 200);

    assert_eq!(ops.call("POST names/job/yield?force=true", 202), held);
    assert_eq!(team.call("POST leases/alice/keepalive", 410)["yielded"], true);
    assert_eq!(team.hold("job2", "alice", 410)["yielded"], true);
    assert!(admin.described("other2", "waiters").is_empty());

    // Only the lease's own credential and an inspector see its details.
    let details = |caller: &Caller| {
        caller.call("GET names/job/description", 200)["holders"][0]["lease_details"].clone()
    };
    assert_eq!([&team, &admin, &ops].map(|it| details(it)["yielded"] == true), [true, true, false]);

    let guards = json!([{ "name": "job", "token": held["token"] }]);
    team.expect("PUT names/job%2Fstep", json!({ "owner": "alice", "guards": guards }), 201);
    team.call("DELETE leases/alice", 200);
    let history = ops.call("GET names/job/history", 200);
    assert_eq!(history["current"]["owner"], "bob");
    let end = &history["past"][0];
    assert_eq!(json!([end["cause"], end["credential"]]), json!(["intervention", "ops"]));
}

#[test]
fn a_pool_is_described_with_its_last_changes_as_far_as_the_credential_may_read() {
    let (_nodes, admin, [narrow]) = with_credentials([("narrow", &["unused"])]);
    admin.leases(&["a", "b"]);
    admin.expect("PUT groups/pool%2Fworkers/members/a", json!({ "lease": "a" }), 201);
    for shard in [10, 9] {
        admin.hold(&format!("pool%2Fshards%2F{shard}"), "a", 201);
    }
    admin.queue("pool%2Fshards%2F9", "b");
    thread::sleep(Duration::from_millis(5));
    let update = json!({ "owner": "a", "lease": "a", "meta": { "row": 7 } });
    admin.expect("PUT names/pool%2Fshards%2F9", update, 200);

    let pool = admin.call("GET names/pool/description", 200);
    let [updated, untouched] = [0, 1].map(|at| &pool["holders"][at]);
    assert_eq!(json!([updated["name"], updated["meta"]]), json!(["pool/shards/9", { "row": 7 }]));
    assert!(updated["changed_at"].is_string() && updated["changed_at"] != updated["since"]);
    assert_eq!(untouched["changed_at"], untouched["since"]);
    assert!(updated["lease_details"]["expires_in_ms"].as_u64().unwrap() <= 600_000);
    assert_eq!(
        [admin.described("pool", "waiters"), admin.described("pool", "workers")],
        [["b"], ["a"]]
    );

    narrow.call("GET names/pool/description", 403);
    let permissions = json!({ "read_exact": ["pool"] }).to_string();
    http_with(admin.port, "PUT", "/v1/credentials/narrow", &admin.headers, &permissions).unwrap();
    let pool = narrow.call("GET names/pool/description", 200);
    assert_eq!(json!([pool["holders"], pool["waiter_count"]]), json!([[], 0]));
    assert_eq!(pool["unreadable"], json!(["pool/waiters", "pool/workers", "pool/shards/"]));
}

#[test]
fn c21_a_credential_that_may_no_longer_write_can_still_give_up_what_its_leases_have() {
    let (_nodes, admin, [team]) = with_credentials([("team", &["job"])]);
    admin.leases(&["first"]);
    team.leases(&["own"]);
    let foreign = ["job1", "job2"].map(|name| admin.hold(name, "first", 201));
    ["job1", "job2"].into_iter().for_each(|name| team.queue(name, "own"));
    let member = team.expect("PUT groups/job/members/m", json!({ "lease": "own" }), 201);
    let changed =
        http_with(admin.port, "PUT", "/v1/credentials/team", &admin.headers, r#"{"read":["x"]}"#);
    assert_eq!(changed.unwrap().status, 200);
    let delete = |path: &str, entry: &Value| {
        format!("DELETE {path}?token={}", entry["token"].as_str().unwrap())
    };

    team.call(&delete("names/job1", &foreign[0]), 403);
    team.call("DELETE leases/first", 403);
    team.hold("job1", "own", 403);
    team.hold("job3", "own", 403);
    admin.call("DELETE leases/first", 200);
    admin.call("GET names/job1", 404);

    let team = team.with(&format!("Quorate-Epoch: own {} 0", member["token"].as_str().unwrap()));
    let granted = team.hold("job2", "own", 200);
    team.expect(
        "PUT names/job2",
        json!({ "owner": "own", "lease": "own", "meta": { "a": 1 } }),
        403,
    );
    team.call(&delete("names/job2", &granted), 200);
    let leave = json!({ "leave": { "group": "job", "member": "m", "token": member["token"] } });
    team.expect("POST batch", json!({ "commands": [leave] }), 200);
    assert_eq!(admin.call("GET leases/own", 200)["entries"], json!([]));
    team.call("DELETE leases/own", 200);
    assert_eq!(admin.call("GET names", 200)["names"], json!([]));
}

#[test]
fn c21_a_waiter_beyond_the_limit_of_streams_gets_its_place() {
    let nodes = Nodes::start(1, &["--max-streams", "1"]);
    let caller = Caller::at(&nodes, 0);
    caller.leases(&["a", "b", "c"]);
    caller.hold("job", "a", 201);
    let patient = caller.with("Quorate-Wait: 9000");
    let first = thread::spawn({
        let patient = patient.clone();
        move || patient.hold("job", "b", 201)
    });
    let metrics = || http(caller.port, "GET", "/metrics", "").unwrap().body;
    until("the first one waits", || metrics().contains("quorate_cp_waiters 1.0\n"));

    assert_eq!(patient.hold("job", "c", 409)["code"], "queued");
    patient.hold("job", "c", 429);
    assert_eq!(caller.described("job", "waiters"), ["b", "c"]);
    caller.call("DELETE leases/a", 200);
    first.join().unwrap();
}

#[test]
fn c21_a_server_that_is_cut_off_lets_its_waiters_go() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let caller = Caller::at(&nodes, 2);
    caller.leases(&["a", "b"]);
    caller.hold("job", "a", 201);
    let waiting = thread::spawn({
        let caller = caller.with("Quorate-Wait: 60000");
        move || caller.hold("job?timeout_ms=30000", "b", 409)
    });
    until("it has its place", || caller.described("job", "waiters") == ["b"]);

    let cut = Instant::now();
    nodes.isolate(2);
    assert_eq!(waiting.join().unwrap()["code"], "queued");
    assert!(cut.elapsed() < Duration::from_secs(30), "the whole wait was sat out");
}

#[test]
fn c24_revoking_all_leases_ends_lingering_unless_it_protects_a_name() {
    let (_nodes, admin, [team]) = with_credentials([("team", &["job"])]);
    for id in ["members", "ended", "names"] {
        let lease = json!({ "lease": id, "ttl_ms": 600_000, "linger_ms": 86_400_000 });
        team.expect("POST leases", lease, 201);
        team.expect(&format!("PUT groups/job/members/{id}"), json!({ "lease": id }), 201);
    }
    team.hold("job", "names", 201);
    team.call("DELETE leases/ended", 200);

    let revoked = admin.call("DELETE credentials/team/leases", 200);
    assert_eq!(json!([revoked["revoked"], revoked["lingering"]]), json!([3, 1]));
    assert!(revoked["lingers_ms"].as_u64().unwrap() > 86_000_000);

    assert_eq!(admin.call("GET leases", 200)["leases"], json!([]));
    let listed = admin.with("Quorate-Hidden: true").call("GET leases", 200);
    let [only] = &listed["leases"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert!(only["lease"] == "names" && only["lingers_ms"].is_u64(), "{only}");
    assert_eq!(admin.call("GET names/job/history", 200)["lingering"]["owner"], "names");
    admin.expect("POST names/job/messages", json!({ "message": 1 }), 404);
}

#[test]
fn c22_a_guard_on_a_prefix_fails_after_any_change_under_it() {
    let nodes = Nodes::start(1, &[]);
    let caller = Caller::at(&nodes, 0);
    let put = |name: &str, n: u64| {
        caller.send(&format!("PUT names/{name}"), json!({ "owner": "w", "meta": { "n": n } }))
    };
    let replace = || {
        caller.call("DELETE names/tree-b", 200);
        put("tree-c", 0)
    };
    let changes = [
        (&(|| put("other", 0)) as &dyn Fn() -> (u16, Value), 200),
        (&|| put("tree-a", 0), 412),
        (&|| put("tree-a", 1), 412),
        (&|| caller.send("DELETE names/tree-a", Value::Null), 412),
        (&replace, 412),
    ];

    put("tree-b", 0);
    let future = json!([{ "prefix": "tree-", "count": 1, "revision": "1000" }]);
    caller.expect("POST batch", json!({ "commands": [], "guards": future }), 412);
    for (change, status) in changes {
        let list = caller.call("GET names?prefix=tree-", 200);
        let count = list["names"].as_array().unwrap().len();
        let guards = json!([{ "prefix": "tree-", "count": count, "revision": list["revision"] }]);
        change();
        for commands in [json!([]), json!([{ "register": { "name": "done", "owner": "w" } }])] {
            caller.expect("POST batch", json!({ "commands": commands, "guards": guards }), status);
        }
    }
}
