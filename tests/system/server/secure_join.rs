//! Joining, backing up and auditing a cluster with TLS and credentials, on real processes.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use test_support::certificates::Authority;
use test_support::nodes::{free_port, quorate, quorate_path, stderr};
use test_support::{temporary, until};

/// A node with TLS and credentials. It is killed when the test ends.
struct SecuredNode {
    child: Child,
    http: u16,
    peer: String,
}

impl Drop for SecuredNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A directory with certificates and credentials, and the flags for servers and clients.
struct SecuredCluster {
    dir: tempfile::TempDir,
    ca: String,
    serve: Vec<String>,
}

impl SecuredCluster {
    fn new() -> Self {
        let dir = temporary();
        let authority = Authority::new();
        let ca = authority.file(dir.path(), "ca").display().to_string();
        let own = authority.issue(dir.path(), "http", "localhost");
        let lines = ["boss", "clerk"].map(|name| {
            let rights: &[&str] = if name == "boss" { &["--admin"] } else { &["--write", ""] };
            let minted = quorate(&[&["credential", "new", name], rights].concat());
            let text = String::from_utf8(minted.stdout).unwrap();
            let (token, line) = text.trim().split_once('\n').unwrap();
            fs::write(dir.path().join(name), token).unwrap();
            line.to_owned()
        });
        let credentials = dir.path().join("credentials");
        fs::write(&credentials, lines.join("\n")).unwrap();
        let credentials = credentials.display().to_string();
        let serve = ["--tls-cert", &own.cert, "--tls-key", &own.key, "--credentials", &credentials];
        let key = dir.path().join("cluster-key");
        fs::write(&key, "5a".repeat(32)).unwrap();
        let peers = ["--peer-ca", &ca, "--cluster-key-file", key.to_str().unwrap()];
        let serve = serve.into_iter().chain(peers).map(str::to_owned).collect();
        for id in 1..=3 {
            authority.issue(dir.path(), &format!("node-{id}"), &format!("node-{id}.quorate"));
        }
        Self { dir, ca, serve }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn node(&self, id: u64, more: &[&str]) -> SecuredNode {
        let http = free_port();
        let peer = format!("127.0.0.1:{}", free_port());
        let name = format!("node-{id}");
        let log = fs::File::create(self.dir.path().join(format!("log-{id}"))).unwrap();
        let child = Command::new(quorate_path())
            .args([
                "serve",
                "--exit-with-stdin",
                "--name",
                &name,
                "--data",
                &self.file(&format!("data-{id}")),
            ])
            .args(["--http", &format!("127.0.0.1:{http}"), "--peer", &peer])
            .args([
                "--peer-cert",
                &self.file(&format!("{name}.crt")),
                "--peer-key",
                &self.file(&format!("{name}.key")),
            ])
            .args(["--advertise-http", &format!("https://localhost:{http}")])
            .args(&self.serve)
            .args(more)
            // The audit log must not depend on the level.
            .env("RUST_LOG", "warn,openraft=off")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        SecuredNode { child, http, peer }
    }

    fn log(&self, id: u64) -> String {
        fs::read_to_string(self.dir.path().join(format!("log-{id}"))).unwrap()
    }

    /// Runs a command with this user's credential, against these servers.
    fn by(&self, who: &str, endpoints: &str, args: &[&str]) -> std::process::Output {
        let shown = [
            "--endpoints",
            endpoints,
            "--tls-roots",
            &self.ca,
            "--credential-file",
            &self.file(who),
        ];
        quorate(&[args, &shown].concat())
    }
}

fn url(node: &SecuredNode) -> String {
    format!("https://localhost:{}", node.http)
}

#[test]
fn a_node_joins_with_its_certificate_and_a_backup_needs_an_admins_access_token() {
    let secured = SecuredCluster::new();
    let one = secured.node(1, &[]);
    let at = url(&one);
    until("the server does not serve", || {
        secured.by("boss", &at, &["register", "x", "--owner", "a"]).status.code() == Some(0)
    });

    // The first endpoint and the first seed are down, so the second of each must be used.
    let urls = format!("https://localhost:{},{at}", free_port());
    let seeds = ["--seeds", &format!("127.0.0.1:{},{}", free_port(), one.peer)];
    let two = secured.node(2, &seeds);
    let there = url(&two);
    until("the server has not joined", || {
        let status = secured.by("boss", &at, &["cluster", "--json"]);
        let status =
            serde_json::from_slice::<serde_json::Value>(&status.stdout).unwrap_or_default();
        status["nodes"][1]["role"] == "voter"
    });
    until("the newcomer does not know the name", || {
        secured.by("boss", &there, &["whereis", "x"]).status.code() == Some(0)
    });

    assert!(secured.log(1).contains(r#"audit: add node="node-2""#), "{}", secured.log(1));

    // A node with a certificate from another CA cannot join.
    Authority::new().issue(secured.dir.path(), "node-3", "node-3.quorate");
    let _three = secured.node(3, &seeds);
    until("it says why", || secured.log(3).contains("do not trust each other's certificates"));

    // Mixing up HTTP and HTTPS gives an error that says so.
    let clear = at.replace("https", "http");
    let locked = secured.by("boss", &at, &["whereis", "x"]);
    assert_eq!(locked.status.code(), Some(0), "{}", stderr(&locked));
    let message = stderr(&secured.by("boss", &clear, &["whereis", "x"]));
    assert!(message.contains("would ignore the TLS settings"), "{message}");
    let message = stderr(&quorate(&["whereis", "x", "--endpoints", &clear, "--timeout-ms", "500"]));
    assert!(message.contains("this server requires TLS: use https://"), "{message}");

    let file = secured.file("backup");
    let done = secured.by("boss", &urls, &["backup", &file]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    assert!(String::from_utf8_lossy(&done.stdout).contains("at revision "), "{done:?}");
    let done = quorate(&["restore", "--wait=0s", &file, "--data", &secured.file("restored")]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    fs::remove_file(&file).unwrap();
    for (who, message) in [("clerk", "forbidden"), ("nobody", "unauthorized")] {
        fs::write(secured.file("nobody"), "quorate_00").unwrap();
        let done = secured.by(who, &at, &["backup", &file]);
        assert_eq!(done.status.code(), Some(3), "{}", stderr(&done));
        assert!(stderr(&done).contains(message) && !Path::new(&file).exists(), "{}", stderr(&done));
        let done = secured.by(who, &at, &["usage"]);
        assert!(stderr(&done).starts_with("quorate: rejected: "), "{}", stderr(&done));
    }
}

#[test]
fn the_audit_log_records_forced_changes_cluster_changes_and_rejected_requests() {
    let secured = SecuredCluster::new();
    let one = secured.node(1, &["--found-after-ms", "0"]);
    let at = url(&one);
    let run = |who, command: &str| {
        secured.by(who, &at, &command.split(' ').collect::<Vec<_>>()).status.success()
    };
    until("the node serves", || run("clerk", "register x --owner a"));
    // Repeated audit lines are not suppressed.
    for command in
        ["register x --owner b --takeover", "register x --owner b --takeover", "unregister x"]
    {
        assert!(run("clerk", command), "{command}");
    }
    // This one changes nothing.
    run("clerk", "unregister x");
    assert!(
        run("boss", &format!("backup {}", secured.file("backup")))
            && !run("boss", "cluster remove 9")
    );
    fs::write(secured.file("nobody"), "quorate_00").unwrap();
    assert!((0..5).all(|_| !run("nobody", "names")) && !run("clerk", "cluster snapshot"));
    // On shutdown, a node logs the counts that it has not reported yet.
    let mut one = one;
    one.child.wait().unwrap();
    let log = secured.log(1);
    let lines =
        log.lines().filter_map(|line| Some(line.split_once(" audit: ")?.1)).collect::<Vec<_>>();
    let takeover = r#"takeover credential="clerk" address=127.0.0.1 on="cp name x" result="done""#;
    let expected = [
        takeover,
        takeover,
        r#"unregister credential="clerk" address=127.0.0.1 on="cp name x" result="done""#,
        r#"backup credential="boss" address=127.0.0.1 on="cp" result="begun""#,
        r#"remove credential="boss" address=127.0.0.1 on="node 9" result="refused""#,
        "rejected requests without a valid access token address=127.0.0.1 calls=1",
        "rejected requests without a valid access token address=127.0.0.1 calls=4",
        concat!(
            r#"rejected requests that the credential does not allow credential="clerk" "#,
            r#"address=127.0.0.1 calls=1"#,
        ),
    ];
    assert_eq!(lines, expected, "{log}");
}
