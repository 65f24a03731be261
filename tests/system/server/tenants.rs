//! A tenant leaks entries until both registries reject its writes. Another tenant keeps working,
//! and the operator finds and removes the leak with the documented commands.

use std::fs;
use std::process::Command;

use futures_util::future::join_all;
use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, quorate_path, stderr};
use test_support::{raw, temporary, until};

/// The access token of a credential at one server.
struct Tenant {
    token: String,
    port: u16,
}

impl Tenant {
    async fn send(&self, method: &str, path: &str, body: Value) -> raw::HttpResponse {
        let headers = [("Authorization", &*format!("Bearer {}", self.token))];
        let path = format!("{path}?timeout_ms=20000");
        raw::send(
            ([127, 0, 0, 1], self.port).into(),
            method,
            &path,
            &headers,
            body.to_string().as_bytes(),
        )
        .await
    }

    async fn create_lease(&self, mode: &str, lease: &str) -> u16 {
        self.send("POST", &format!("/v1/{mode}/leases"), json!({"lease": lease, "ttl_ms": 600_000}))
            .await
            .status
    }

    /// Registers a name of 16 KB together with a new lease.
    async fn acquire(&self, mode: &str, name: &str) -> raw::HttpResponse {
        let body = json!({"owner": "o", "ttl_ms": 600_000, "meta": {"x": "x".repeat(16_300)}});
        self.send("PUT", &format!("/v1/{mode}/names/{name}"), body).await
    }

    /// Registers names of 16 KB in one batch, and returns the status.
    async fn register(&self, mode: &str, prefix: String, count: usize, lease: Option<&str>) -> u16 {
        let meta = json!({"x": "x".repeat(16_000)});
        let command = |at| {
            json!({
                "register": {
                    "name": format!("{prefix}{at}"),
                    "owner": "o",
                    "meta": meta,
                    "lease": lease,
                },
            })
        };
        let commands = Vec::from_iter((0..count).map(command));
        self.send("POST", &format!("/v1/{mode}/batch"), json!({"commands": commands})).await.status
    }

    /// Sends concurrent batches, which together are larger than the reserve, and then ever smaller
    /// ones until not even one name fits.
    async fn leak(&self, mode: &str, lease: Option<&str>) {
        let mut count = 32;
        for round in 0..100 {
            let batches = (0..4).map(|at| {
                self.register(mode, format!("ci/{}-{round}-{at}/", lease.is_some()), count, lease)
            });
            let statuses = join_all(batches).await;
            assert!(statuses.iter().all(|status| [200, 507].contains(status)), "{statuses:?}");
            match count {
                _ if statuses.contains(&200) => {}
                1 => return,
                _ => count = count.div_ceil(8),
            }
        }
        panic!("{mode} has not stopped the leak");
    }

    /// Runs a command of the program, and returns its output or its error.
    fn run(&self, command: &str) -> Result<String, String> {
        let mut program = Command::new(quorate_path());
        program.args(command.split(' ')).env("QUORATE_CREDENTIAL", &self.token);
        let output = program
            .env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{}", self.port))
            .output()
            .unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(stderr(&output))
        }
    }

    fn usage(&self) -> Value {
        serde_json::from_str(&self.run("usage --json").unwrap()).unwrap()
    }
}

/// Starts a server with the smallest budget, and returns its tenants `root`, `ci` and `shop`.
fn start() -> (Nodes, tempfile::TempDir, [Tenant; 3]) {
    let credentials = ["root", "ci", "shop"].map(|name| {
        let write = vec![format!("{name}/")];
        create_credential(&Rights::new(
            name.parse().unwrap(),
            Permissions { write, admin: name == "root", ..Permissions::default() },
        ))
    });
    let directory = temporary();
    let file = directory.path().join("credentials");
    fs::write(&file, credentials.each_ref().map(|credential| &*credential.line).join("\n"))
        .unwrap();
    let nodes = Nodes::start(1, &["--memory", "192MiB", "--credentials", file.to_str().unwrap()]);
    let tenants =
        credentials.map(|credential| Tenant { token: credential.token, port: nodes.http_port(0) });
    (nodes, directory, tenants)
}

#[tokio::test]
async fn m2_a_tenant_that_leaks_leaves_room_for_others_and_the_operator_finds_it() {
    let (nodes, _directory, [root, ci, shop]) = start();
    for mode in ["cp", "ap"] {
        assert_eq!(ci.create_lease(mode, "leaked").await, 201);
        ci.leak(mode, None).await;
        ci.leak(mode, Some("leaked")).await;

        assert_eq!(shop.create_lease(mode, "successor").await, 201, "{mode}");
        assert_eq!(shop.register(mode, "shop/".into(), 15, Some("successor")).await, 200, "{mode}");

        let usage = &root.usage()[mode];
        assert_eq!(usage["prefixes"][0]["prefix"], "ci/");
        assert_eq!(
            (&usage["prefixes"][1]["prefix"], &usage["prefixes"][1]["names"]),
            (&json!("shop/"), &json!(15))
        );
        assert_eq!(usage["credentials"][0]["credential"], "ci");
        let percent = usage["credentials"][0]["bytes"].as_u64().unwrap() * 100
            / usage["limit_bytes"].as_u64().unwrap();
        assert!((9..=10).contains(&percent), "{usage}");
        let names_the_leak = |line: &str| {
            line.contains(&format!("{mode} is full")) && line.contains("the prefix ci/")
        };
        until("the log names the prefix", || nodes.log(0).lines().any(names_the_leak));

        // A lease that is created together with a name counts towards the client's share.
        assert_eq!(ci.acquire(mode, "ci%2Fjob").await.status, 507);
        assert_eq!(ci.acquire(mode, "shop%2Fjob").await.status, 403);
        let leases = ci.send("GET", &format!("/v1/{mode}/leases"), json!({})).await.json();
        assert_eq!(leases["leases"].as_array().unwrap().len(), 1, "{leases}");
        let entry = shop.acquire(mode, "shop%2Fjob").await.json();
        let keep_alive =
            format!("/v1/{mode}/leases/{}/keepalive", entry["lease"].as_str().unwrap());
        assert_eq!(ci.send("POST", &keep_alive, json!({})).await.code(), "lease_foreign");
        assert_eq!(shop.send("POST", &keep_alive, json!({})).await.status, 200);
    }
    assert!(
        root.usage()["connections"]
            .as_array()
            .unwrap()
            .iter()
            .any(|used| used["credential"] == "root")
    );
    assert!(shop.run("usage").unwrap_err().contains("admin"));
}

#[tokio::test]
async fn m2_groups_are_charged_to_the_tenant_that_has_created_them() {
    let (_nodes, _directory, [root, ci, _]) = start();
    for mode in ["cp", "ap"] {
        assert_eq!(ci.create_lease(mode, "l").await, 201);
        let joins = (0..100).map(
            |at| json!({"join": {"group": format!("ci/{at:0400}"), "member": "m", "lease": "l"}}),
        );
        let response = ci
            .send("POST", &format!("/v1/{mode}/batch"), json!({"commands": Vec::from_iter(joins)}))
            .await;
        assert_eq!(response.status, 200);

        let usage = &root.usage()[mode];
        for list in ["credentials", "prefixes"] {
            let percent = usage[list][0]["bytes"].as_u64().unwrap() * 100
                / usage["used_bytes"].as_u64().unwrap();
            assert!((97..=103).contains(&percent), "{usage}");
        }
    }
}

#[tokio::test]
async fn an_admin_revokes_all_leases_of_one_credential_page_by_page() {
    let (nodes, _directory, [root, ci, shop]) = start();
    for mode in ["cp", "ap"] {
        assert_eq!(shop.create_lease(mode, "150-kept").await, 201);
        for leases in Vec::from_iter((0..300).map(|at| at.to_string())).chunks(20) {
            assert_eq!(
                join_all(leases.iter().map(|lease| ci.create_lease(mode, lease))).await,
                [201; 20]
            );
        }
        assert_eq!(ci.register(mode, "ci/".into(), 2, Some("7")).await, 200);
    }
    assert!(shop.run("lease revoke-all ci").unwrap_err().contains("admin"));
    assert!(root.run("lease revoke-all (anonymous)").unwrap_err().contains("is not a credential"));
    assert_eq!(
        root.run("lease revoke-all ci").unwrap(),
        "ap: revoked 300 leases of ci\ncp: revoked 300 leases of ci\n"
    );

    for mode in ["cp", "ap"] {
        let usage = &root.usage()[mode];
        let credentials = usage["credentials"].as_array().unwrap();
        assert!(credentials.iter().map(|used| &used["credential"]).eq([&json!("shop")]), "{usage}");
        assert_eq!(usage["prefixes"], json!([]));
    }
    until("the audit log has it", || nodes.log(0).contains("cp leases of ci"));
}
