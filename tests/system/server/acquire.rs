//! Names and memberships that are acquired together with a new lease, on real servers.

use serde_json::{Value, json};
use test_support::nodes::{HttpResponse, Nodes, http};
use test_support::until;

const CANDIDATE: &str = r#"{"owner":"worker","ttl_ms":600000}"#;

/// One registry at one server.
#[derive(Clone, Copy)]
struct Api {
    port: u16,
    mode: &'static str,
}

impl Api {
    fn send(self, method: &str, path: &str, body: &str) -> HttpResponse {
        let separator = if path.contains('?') { '&' } else { '?' };
        http(
            self.port,
            method,
            &format!("/v1/{}/{path}{separator}timeout_ms=20000", self.mode),
            body,
        )
        .unwrap()
    }

    fn leases(self) -> Vec<Value> {
        let list = self.send("GET", "leases", "").json();
        list["leases"].as_array().unwrap().iter().map(|lease| lease["lease"].clone()).collect()
    }

    fn keep_alive(self, entry: &Value) -> u16 {
        let path =
            format!("leases/{}/keepalive?token={}", text(&entry["lease"]), text(&entry["token"]));
        self.send("POST", &path, "").status
    }

    fn revoke(self, entry: &Value) {
        assert_eq!(
            self.send("DELETE", &format!("leases/{}", text(&entry["lease"])), "").status,
            200
        );
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn in_both_modes(test: impl Fn(Api)) {
    let nodes = Nodes::start(1, &[]);
    for mode in ["cp", "ap"] {
        test(Api { port: nodes.http_port(0), mode });
    }
}

#[test]
fn one_of_many_identical_requests_wins_and_the_others_leave_no_lease() {
    let nodes = Nodes::start(3, &[]);
    // In `ap`, different servers may each grant a name.
    for (mode, servers) in [("cp", 3), ("ap", 1)] {
        let apis =
            Vec::from_iter((0..12).map(|at| Api { port: nodes.http_port(at % servers), mode }));
        for _ in 0..3 {
            let start =
                |&api: &Api| std::thread::spawn(move || api.send("PUT", "names/job", CANDIDATE));
            let requests = Vec::from_iter(apis.iter().map(start));
            let mut responses =
                Vec::from_iter(requests.into_iter().map(|request| request.join().unwrap()));
            responses.retain(|response| response.status != 409);
            assert!(matches!(responses[..], [HttpResponse { status: 201, .. }]), "{responses:?}");

            let winner = responses[0].json();
            assert_eq!(apis[0].leases(), [winner["lease"].clone()]);
            assert_eq!(apis[0].keep_alive(&winner), 200);
            apis[0].revoke(&winner);
        }
    }
}

#[test]
fn a_candidate_that_polls_writes_nothing() {
    in_both_modes(|api| {
        let winner = api.send("PUT", "names/job", CANDIDATE).json();
        let revision = || api.send("GET", "names", "").json()["revision"].clone();
        let before = revision();

        let problem = api.send("PUT", "names/job", CANDIDATE).json();
        assert_eq!(
            (text(&problem["code"]), text(&problem["outcome"])),
            ("name_taken", "not_applied")
        );
        assert_eq!(problem["current"], winner);
        assert_eq!(revision(), before);
    });
}

#[test]
fn conditions_apply_and_a_failed_one_leaves_no_lease() {
    in_both_modes(|api| {
        let first = api.send("PUT", "names/job", CANDIDATE).json();
        let hand_over = format!("names/job?token={}", text(&first["token"]));
        let second = api.send("PUT", &hand_over, CANDIDATE).json();
        assert_eq!((api.keep_alive(&first), api.keep_alive(&second)), (412, 200));

        assert_eq!(api.send("PUT", &hand_over, CANDIDATE).json()["code"], "token_stale");
        assert_eq!(api.leases().len(), 2);

        let third = api.send("PUT", "names/job?takeover=true", CANDIDATE).json();
        assert_eq!((api.keep_alive(&second), api.keep_alive(&third)), (412, 200));
    });
}

#[test]
fn a_membership_belongs_to_the_lease_of_the_latest_join() {
    in_both_modes(|api| {
        let member = "groups/web/members/a";
        let join = || api.send("PUT", member, r#"{"ttl_ms":600000,"meta":{"port":80}}"#).json();
        let first = join();
        let second = join();
        assert_eq!((api.keep_alive(&first), api.keep_alive(&second)), (412, 200));

        api.revoke(&first);
        assert_eq!(api.send("GET", member, "").json()["meta"], json!({"port": 80}));
        api.revoke(&second);
        assert_eq!(api.send("GET", member, "").status, 404);
    });
}

#[test]
fn malformed_requests_and_batches_create_no_lease() {
    let batch = r#"{"commands":[{"register":{"name":"a","owner":"a","ttl_ms":5000}}]}"#;
    in_both_modes(|api| {
        for (method, path, body, advice) in [
            ("PUT", "names/a", r#"{"owner":"a","ttl_ms":5000,"lease":"l"}"#, "either ttl_ms"),
            ("PUT", "groups/g/members/a", r#"{"ttl_ms":5000,"lease":"l"}"#, "either ttl_ms"),
            ("PUT", "names/a", r#"{"owner":"a","ttl_ms":999}"#, "from 1000 to"),
            ("PUT", "names/a", r#"{"owner":"","ttl_ms":5000}"#, "owner"),
            ("POST", "batch", batch, "create the lease first"),
        ] {
            let response = api.send(method, path, body);
            assert!(response.status == 400 && response.body.contains(advice), "{response:?}");
        }
        assert!(api.leases().is_empty());
    });
}

#[test]
fn a_request_that_gives_up_at_any_step_leaves_no_lease() {
    let nodes = Nodes::start(1, &["--enable-faults"]);
    let send = |method, path: &str, body| http(nodes.http_port(0), method, path, body).unwrap();
    assert_eq!(send("PUT", "/v1/faults", r#"{"disk":{"sync_delay_ms":400}}"#).status, 200);
    // The first request gives up during the lease's write, and the second just after it.
    for timeout_ms in [200, 700] {
        let path = format!("/v1/cp/groups/g/members/m?timeout_ms={timeout_ms}");
        let response = send("PUT", &path, r#"{"ttl_ms":86400000}"#);
        assert_eq!(response.json()["outcome"], "not_applied", "{}", response.body);
        // This write follows that of the lease in the log.
        assert!(send("PUT", "/v1/cp/groups/g/members/other?timeout_ms=9000", "").status < 300);
        until("the lease is revoked", || {
            send("GET", "/v1/cp/leases", "").json()["leases"] == json!([])
        });
    }
}
