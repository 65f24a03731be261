//! The history of a lock that real programs have held, and their guarded writes.

use std::fs;
use std::process::{Child, Command, Output};

use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use serde_json::Value;
use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::until;

/// A server with the credentials `admin`, `team`, which may write `team/`, and `other`.
pub struct Server(pub Nodes);

impl Server {
    pub fn start() -> Self {
        let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
        let mut lines = Vec::new();
        for name in ["admin", "team", "other"] {
            let write = vec![format!("{name}/")];
            let made = create_credential(&Rights::new(
                name.parse().unwrap(),
                Permissions { write, admin: name == "admin", ..Permissions::default() },
            ));
            fs::write(nodes.dir.path().join(name), made.token).unwrap();
            lines.push(made.line);
        }

        let file = nodes.dir.path().join("credentials");
        fs::write(&file, lines.join("\n")).unwrap();
        nodes.extra.push(format!("--credentials={}", file.display()));
        nodes.restart(0);
        nodes.wait_ready(0);
        Self(nodes)
    }

    pub fn command(&self, credential: &str, args: &str) -> Command {
        let mut command = Command::new(quorate_path());
        command.args(args.split(' ')).current_dir(self.0.dir.path());
        command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", self.0.http_port(0)));
        command.env("QUORATE_CREDENTIAL_FILE", credential);
        command
    }

    pub fn run(&self, credential: &str, args: &str) -> Output {
        self.command(credential, args).output().unwrap()
    }

    fn history(&self) -> Value {
        serde_json::from_slice(&self.run("team", "history team/job --json").stdout).unwrap()
    }

    /// Starts a holder, and waits until it has the lock.
    fn hold(&self, owner: &str) -> Child {
        let args = format!("lock team/job --owner {owner} --ttl 3s --timeout-ms 20000 -- sh -c");
        let script =
            format!("trap 'touch {owner}.stopped; exit' TERM; touch {owner}; sleep 60 & wait");
        let holder = self.command("team", &args).arg(script).spawn().unwrap();
        until("the lock is held", || self.has_file(owner));
        holder
    }

    pub fn has_file(&self, name: &str) -> bool {
        self.0.dir.path().join(name).exists()
    }
}

pub fn signal(process: &Child, name: &str) {
    assert!(
        Command::new("kill").args([name, &process.id().to_string()]).status().unwrap().success()
    );
}

#[test]
fn c23_a_history_tells_expiries_from_a_release_and_an_intervention() {
    let mut server = Server::start();
    let mut paused = server.hold("paused");
    let deposed = server.history()["current"]["token"].as_str().unwrap().to_owned();
    let checkpoint = format!("register team/progress --owner job --guard team/job={deposed}");
    assert!(server.run("team", &checkpoint).status.success());
    signal(&paused, "-STOP");

    let mut holders = Vec::new();
    for (owner, name) in [("stopped", "-TERM"), ("killed", "-KILL")] {
        holders.push(server.hold(owner));
        signal(holders.last().unwrap(), name);
    }

    // The lease survives this outage, and its holder revokes it afterwards.
    holders.push(server.hold("cut-off"));
    server.0.kill(0);
    until("the command is stopped", || server.has_file("cut-off.stopped"));
    server.0.restart(0);
    server.0.wait_ready(0);

    holders.push(server.hold("yielded"));
    assert!(server.run("admin", "yield team/job").status.success());

    holders.push(server.hold("deleted"));
    let late = stderr(&server.run("team", &checkpoint));
    assert!(late.contains("guard_failed: team/job is owned by deleted"), "{late}");
    let deleted = server.run("admin", "unregister team/job");
    assert!(deleted.status.success() && stderr(&deleted).contains("`quorate yield team/job`"));

    signal(&paused, "-CONT");
    for holder in holders.iter_mut().chain([&mut paused]) {
        holder.wait().unwrap();
    }

    let printed = String::from_utf8(server.run("team", "history team/job").stdout).unwrap();
    let rows = Vec::from_iter(printed.lines().skip(1));
    let expected = [
        ("paused", "expiry: its lease was not renewed"),
        ("stopped", "release by team"),
        ("killed", "expiry: its lease was not renewed"),
        ("cut-off", "expiry: "),
        ("yielded", "intervention by admin: it yielded"),
        ("deleted", "intervention by admin: it was deleted"),
    ];
    assert_eq!(rows.len(), expected.len(), "{printed}");
    for (row, (owner, end)) in rows.iter().zip(expected) {
        assert!(row.starts_with(owner) && row.contains(end), "{printed}");
    }

    // The history survives a restart from the log, and one from a snapshot.
    let history = server.history();
    for _ in 0..2 {
        server.0.kill(0);
        server.0.restart(0);
        server.0.wait_ready(0);
        assert_eq!(server.history(), history);
        assert!(server.run("admin", "cluster snapshot").status.success());
    }
}

#[test]
fn c22_a_guard_and_a_history_need_the_permission_to_read_their_name() {
    let server = Server::start();
    for args in ["history team/job", "register other/x --owner a --guard-absent team/job"] {
        let output = server.run("other", args);
        assert!(stderr(&output).contains(r#"may not read "team/job""#), "{output:?}");
    }
    assert_eq!(server.run("other", "whereis other/x").status.code(), Some(1));
}
