//! The tutorial's daemon and the recipe for "once a night", as printed, on several machines.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use test_kit::root;
use test_support::nodes::{Nodes, http, quorate_path};
use test_support::{temporary, until};

use super::bad_day::{Job, Network};

/// Returns the block of a page that contains a text.
pub fn block(page: &str, text: &str) -> String {
    let page = fs::read_to_string(root().join(page)).unwrap();
    let mut blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(text)).unwrap().to_owned()
}

fn install(file: &Path, script: &str) {
    fs::write(file, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a script on one simulated machine, with `dir` first on its path.
pub fn machine(dir: &Path, port: u16, name: &str, script: &str) -> Job {
    let programs = Path::new(quorate_path()).parent().unwrap().display();
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(dir).env("MACHINE", name).env_remove("QUORATE_MODE");
    command.env("PATH", format!("{}:{programs}:{}", dir.display(), std::env::var("PATH").unwrap()));
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{port}"));
    Job::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

#[test]
fn the_tutorials_daemon_runs_on_one_machine_which_campaigns_again_after_a_partition() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    // The shorter TTL only speeds up the test.
    let script = block("docs/start/tutorial.md", "quorate lock").replace(" -- ", " --ttl 3s -- ");
    let daemon = "echo $MACHINE >> starts; until rm crash; do sleep 0.05; done; exit 1";
    install(&dir.path().join("mailer"), daemon);
    let starts = || fs::read_to_string(dir.path().join("starts")).unwrap_or_default();
    let network = Network::to(&[nodes.http_port(0)]);
    let _first = machine(dir.path(), network.ports[0], "a", &script);
    until("it runs", || starts() == "a\n");
    let second = machine(dir.path(), nodes.http_port(0), "b", &script);
    network.set_partitioned(true);
    until("the other machine takes over", || starts() == "a\nb\n");
    network.set_partitioned(false);
    drop(second);
    until("the first machine takes over", || starts() == "a\nb\na\n");
    fs::write(dir.path().join("crash"), "").unwrap();
    until("it is started again", || starts() == "a\nb\na\na\n");
}

#[test]
fn the_nightly_job_succeeds_once_each_night() {
    // The markers have to be in `cp` regardless of the default.
    let nodes = Nodes::start(1, &["--mode", "ap"]);
    let dir = temporary();
    let script = block("docs/guides/recipes.md", "night=");
    install(
        &dir.path().join("backup"),
        "sleep 0.2; if rm failure; then echo failed; false; else echo ok; fi >> runs",
    );
    let night = |date: &str, machines: usize| {
        install(&dir.path().join("date"), &format!("echo {date}"));
        let jobs = (0..machines)
            .map(|_| machine(dir.path(), nodes.http_port(0), "any", &script))
            .collect::<Vec<_>>();
        let failures =
            jobs.into_iter().map(|mut job| job.ended()).filter(|status| !status.success()).count();
        (failures, fs::read_to_string(dir.path().join("runs")).unwrap())
    };
    assert_eq!(night("2030-01-01", 3), (0, "ok\n".to_owned()));
    // A machine whose clock is behind starts after all others have finished.
    assert_eq!(night("2030-01-01", 1), (0, "ok\n".to_owned()));
    fs::write(dir.path().join("failure"), "").unwrap();
    assert_eq!(night("2030-01-02", 3), (1, "ok\nfailed\nok\n".to_owned()));
    let marker = http(nodes.http_port(0), "GET", "/v1/cp/names/backup%2Fdone%2F2030-01-02", "");
    assert_eq!(marker.unwrap().status, 200);
}
