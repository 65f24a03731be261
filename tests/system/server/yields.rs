//! `quorate describe` and `quorate yield`, and the commands that are asked to yield (protocol C26).

use std::fs;
use std::process::{Child, Stdio};

use serde_json::Value;
use test_support::nodes::{http_with, stderr};
use test_support::until;

use crate::history::{Server, signal};

/// Runs a command of the admin, checks its exit code and output, and returns its standard output.
#[track_caller]
fn expect(server: &Server, args: &str, code: i32, texts: &[&str]) -> String {
    let output = server.run("admin", args);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let all = stdout.clone() + &stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{args}: {all}");
    assert!(texts.iter().all(|text| all.contains(text)), "{args} lacks one of {texts:?}: {all}");
    stdout
}

fn describe(server: &Server, name: &str) -> Value {
    serde_json::from_str(&expect(server, &format!("describe {name} --json"), 0, &[])).unwrap()
}

/// Starts `quorate lock` with a script, in which `$0` is the program `quorate`.
fn lock(server: &Server, args: &str, script: &str) -> Child {
    let mut command = server.command("team", &format!("lock {args} -- sh -c"));
    let program = command.get_program().to_owned();
    command.arg(script).arg(program).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn c26_a_command_saves_a_checkpoint_and_all_its_processes_end_before_the_next_one_starts() {
    let server = Server::start();
    let script = r#"
        save() {
            "$0" register team/progress --owner a --guard team/job=$QUORATE_FENCING_TOKEN \
                --credential-file team && echo checkpoint >> order
        }
        (trap 'sleep 1.2; echo descendant >> order; exit' TERM; touch child; sleep 60 & wait) &
        trap 'save; exit' TERM; touch parent; wait"#;
    let first = lock(&server, "team/job --owner a --ttl 9s", script);
    until("the first command runs", || server.has_file("parent") && server.has_file("child"));
    let mut next = lock(&server, "team/job --owner b", "echo next >> order; touch next; sleep 60");
    until("the next command waits", || describe(&server, "team/job")["waiter_count"] == 1);

    let facts = ["team/job has 1 holder and 1 waiter", "is held by a", "TTL 9s", "\nb  "];
    expect(&server, "describe team/job", 0, &facts);
    assert_eq!(server.run("other", "yield team/job").status.code(), Some(3));
    expect(&server, "yield team/job", 0, &["waiting up to 23s", "team/job is held by b"]);

    let ended = first.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(2));
    assert!(stderr(&ended).contains("asked to yield; the command was stopped"), "{ended:?}");
    until("the next command runs", || server.has_file("next"));
    let order = fs::read_to_string(server.0.dir.path().join("order")).unwrap();
    assert!(order.contains("checkpoint") && order.contains("descendant"), "{order}");
    assert!(order.ends_with("next\n"), "{order}");
    expect(&server, "describe team/job", 0, &["intervention by admin: it yielded"]);

    signal(&next, "-TERM");
    next.wait().unwrap();
    expect(&server, "yield team/job", 1, &["team/job has no holder"]);
}

#[test]
fn c26_one_holder_of_a_semaphore_yields_even_if_its_command_hangs() {
    let server = Server::start();
    let mut locks = Vec::new();
    for (count, owner) in (1..).zip(["a", "b", "c"]) {
        let script = format!("trap '' TERM; touch {owner}; sleep 60");
        let args = format!("team/slots --limit 2 --owner {owner} --ttl 3s --grace 100ms");
        locks.push(lock(&server, &args, &script));
        until("it runs or waits", || {
            server.has_file(owner)
                || count == 3 && describe(&server, "team/slots")["waiter_count"] == 1
        });
    }

    let token = describe(&server, "team/slots")["holders"][0]["token"].as_str().unwrap().to_owned();
    expect(&server, "describe team/slots", 0, &["2 holders and 1 waiter"]);
    expect(&server, "yield team/slots", 1, &[&format!("--token {token} asks a/")]);
    let asking = format!("yield team/slots --token {token}");
    expect(&server, &asking, 0, &["a permit of team/slots is held by c/"]);

    assert_eq!(locks[0].wait().unwrap().code(), Some(2));
    for mut holder in locks.drain(1..) {
        assert!(holder.try_wait().unwrap().is_none());
        holder.kill().unwrap();
        holder.wait().unwrap();
    }
}

#[test]
fn c26_a_shared_lease_needs_force_and_a_command_that_only_renews_it_never_revokes_it() {
    let server = Server::start();
    let mut holder = server.command("team", "lease hold --ttl 9s").spawn().unwrap();
    let mut lease = String::new();
    until("the lease exists", || {
        let listed = serde_json::from_str::<Value>(&expect(&server, "lease list --json", 0, &[]));
        lease = listed.unwrap()["leases"][0]["lease"].as_str().unwrap_or_default().to_owned();
        !lease.is_empty()
    });
    for name in ["team/a", "team/b"] {
        let args = format!("register {name} --owner script --lease {lease}");
        assert!(server.run("team", &args).status.success());
    }

    expect(&server, "yield team/a", 1, &["team/b", "add --force"]);
    expect(&server, "yield team/a --force --wait-timeout 0s", 2, &["has not yet"]);
    assert_eq!(holder.wait().unwrap().code(), Some(1));
    for args in ["lease list", &format!("lease get {lease}"), "describe team/b"] {
        expect(&server, args, 0, &["asked to yield"]);
    }
}

#[test]
fn c24_every_command_that_shows_an_entry_or_a_lease_says_that_it_lingers() {
    let server = Server::start();
    let token = fs::read_to_string(server.0.dir.path().join("team")).unwrap();
    let bearer = format!("Authorization: Bearer {token}\r\n");
    let terms = r#"{"lease":"l","ttl_ms":60000,"linger_ms":600000}"#;
    let created = http_with(server.0.http_port(0), "POST", "/v1/cp/leases", &bearer, terms);
    assert_eq!(created.unwrap().status, 201);
    assert!(server.run("team", "register team/job --owner a --lease l").status.success());

    for revoked in ["revoked 1 lease", "revoked 0 leases"] {
        let lingering = "the names of 1 lease still linger, for up to ";
        expect(&server, "lease revoke-all team --mode cp", 0, &[revoked, lingering]);
    }
    for args in ["whereis team/job", "names", "history team/job", "lease list", "lease get l"] {
        expect(&server, args, 0, &["lingering"]);
    }
    expect(&server, "describe team/job", 0, &["team/job lingers for a"]);
    expect(&server, "register team/job --owner b", 1, &["which has ended and lingers"]);
}
