//! Joining and backing up a cluster with TLS and credentials, on real processes.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use test_support::certificates::Authority;
use test_support::{temporary, until};

use super::nodes::{QUORATE, free_port, quorate, stderr};

/// A node with TLS and credentials. It is killed when the test ends.
struct SecuredNode {
    child: Child,
    http: u16,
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
        let serve = serve.map(str::to_owned).to_vec();
        Self { dir, ca, serve }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn node(&self, id: u64, more: &[&str]) -> SecuredNode {
        let http = free_port();
        let log = fs::File::create(self.dir.path().join(format!("log-{id}"))).unwrap();
        let child = Command::new(QUORATE)
            .args(["serve", "--exit-with-stdin", "--id", &id.to_string(), "--data", &self.file(&format!("data-{id}"))])
            .args(["--http", &format!("127.0.0.1:{http}"), "--peer", &format!("127.0.0.1:{}", free_port())])
            .args(["--advertise-http", &format!("https://localhost:{http}")])
            .args(&self.serve)
            .args(more)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        SecuredNode { child, http }
    }

    fn log(&self, id: u64) -> String {
        fs::read_to_string(self.dir.path().join(format!("log-{id}"))).unwrap()
    }

    /// Runs a command with this user's credential, against these servers.
    fn by(&self, who: &str, endpoints: &str, args: &[&str]) -> std::process::Output {
        let shown = ["--endpoints", endpoints, "--tls-roots", &self.ca, "--credential-file", &self.file(who)];
        quorate(&[args, &shown].concat())
    }
}

fn url(node: &SecuredNode) -> String {
    format!("https://localhost:{}", node.http)
}

#[test]
fn join_and_backup_use_credentials_and_tls_roots_like_every_other_command() {
    let secured = SecuredCluster::new();
    let one = secured.node(1, &[]);
    let at = url(&one);
    until("the node does not serve", || {
        secured.by("boss", &at, &["register", "x", "--owner", "a"]).status.code() == Some(0)
    });

    // Through the first of two servers that is up.
    let urls = format!("https://localhost:{},{at}", free_port());
    let (boss, clerk) = (secured.file("boss"), secured.file("clerk"));
    let join = ["--join", &urls, "--join-tls-roots", &secured.ca, "--join-credential-file"];
    let two = secured.node(2, &[&join[..], &[&boss]].concat());
    let there = url(&two);
    until("the node has not joined", || {
        let status = secured.by("boss", &at, &["cluster", "--json"]);
        let status = serde_json::from_slice::<serde_json::Value>(&status.stdout).unwrap_or_default();
        status["nodes"][1]["role"] == "voter"
    });
    until("the newcomer does not know the name", || {
        secured.by("boss", &there, &["whereis", "x"]).status.code() == Some(0)
    });

    // A node cannot join through a server that the roots do not verify, or without an admin
    // credential.
    let three = |more: &[&str], message: &str| {
        let mut three = secured.node(3, more);
        until("it goes on", || three.child.try_wait().unwrap().is_some());
        let code = three.child.try_wait().unwrap().unwrap().code();
        assert!(secured.log(3).contains(message), "{}", secured.log(3));
        let _ = fs::remove_dir_all(secured.file("data-3"));
        code
    };
    let stranger = Authority::new().file(secured.dir.path(), "stranger").display().to_string();
    let doubted = ["--join", &at, "--join-tls-roots", &stranger, "--join-credential-file", &boss];
    assert_eq!(three(&doubted, "cannot join"), Some(3));
    assert_eq!(three(&[&join[..], &[&clerk]].concat(), "may not"), Some(3));
    assert_eq!(three(&["--join", &at, "--join-tls-roots", &secured.ca], "unauthorized"), Some(3));
    assert_eq!(three(&["--join", &at], "needs a CA certificate"), Some(64));
    assert_eq!(three(&["--join-tls-roots", &secured.ca], "--join"), Some(64));
    assert_eq!(three(&["--join", &at, "--join-credential-file", "/nowhere"], "/nowhere"), Some(64));

    // Mixing up HTTP and HTTPS gives an error that says so.
    let (clear, locked) = (at.replace("https", "http"), secured.by("boss", &at, &["whereis", "x"]));
    assert_eq!(locked.status.code(), Some(0), "{}", stderr(&locked));
    let message = stderr(&secured.by("boss", &clear, &["whereis", "x", "--timeout-ms", "500"]));
    assert!(message.contains("this server speaks TLS: use https://"), "{message}");

    let file = secured.file("backup");
    let done = secured.by("boss", &urls, &["backup", &file]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    assert!(String::from_utf8_lossy(&done.stdout).contains("at revision "), "{done:?}");
    let done = quorate(&["restore", &file, "--data", &secured.file("restored")]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    fs::remove_file(&file).unwrap();
    for (who, message) in [("clerk", "forbidden"), ("nobody", "unauthorized")] {
        fs::write(secured.file("nobody"), "quorate_00").unwrap();
        let done = secured.by(who, &at, &["backup", &file]);
        assert_eq!(done.status.code(), Some(3), "{}", stderr(&done));
        assert!(stderr(&done).contains(message) && !Path::new(&file).exists(), "{}", stderr(&done));
    }
}
