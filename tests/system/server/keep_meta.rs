//! `quorate register` and `quorate join` without `--meta`.

use serde_json::{Value, json};
use test_support::nodes::{Nodes, http};

use super::cli::expect;

#[track_caller]
fn run(port: u16, mode: &str, command: &str, code: i32) -> Value {
    let command = format!("{command} --mode {mode} --json --timeout-ms 20000");
    serde_json::from_str(&expect(port, &Vec::from_iter(command.split(' ')), code, "")).unwrap()
}

#[test]
fn the_same_owner_or_member_keeps_its_metadata_unless_new_metadata_is_given() {
    let nodes = Nodes::start(1, &[]);
    for mode in ["cp", "ap"] {
        let run = |command: &str, code| run(nodes.http_port(0), mode, command, code);
        run("lease create --ttl 10m --id shift", 0);
        run(r#"join web a --meta {"n":1}"#, 0);
        let entry = run(r#"register config --owner a --meta {"n":1}"#, 0);
        let by_token =
            format!("register config --owner a --token {}", entry["token"].as_str().unwrap());
        let by_revision =
            format!("register config --owner a --if-match {}", entry["revision"].as_str().unwrap());

        let mut commands = vec!["register config --owner a", "join web a", &by_token, &by_revision];
        if mode == "ap" {
            commands.extend(["register config --owner a --w 1", "join web a --w 1"]);
        }
        commands.extend([
            "register config --owner a --if-match *",
            "register config --owner a --takeover",
        ]);
        for command in commands {
            assert_eq!(run(command, 0)["meta"], json!({"n": 1}), "{mode}: {command}");
        }
        let moved = run("join web a --lease shift", 0);
        assert_eq!((&moved["lease"], &moved["meta"]), (&json!("shift"), &json!({"n": 1})));

        assert_eq!(run(&by_revision, 1)["code"], "revision_stale");
        assert_eq!(run("register config --owner a --if-absent", 1)["code"], "name_exists");
        assert_eq!(run("register config --owner b", 1)["code"], "name_taken");
        assert_eq!(run("register config --owner b --takeover", 0)["meta"], json!({}));
        assert_eq!(run("join web a --meta {}", 1)["code"], "member_leased");
        assert_eq!(run("join web a --meta {} --lease shift", 0)["meta"], json!({}));
    }
}

#[test]
fn concurrent_metadata_updates_are_not_lost() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    run(port, "cp", "lease create --ttl 10m --id one", 0);
    run(port, "cp", "lease create --ttl 10m --id two", 0);
    for (command, path, mut body) in [
        ("register config --owner a", "/v1/cp/names/config", json!({"owner": "a"})),
        ("register config --owner a --if-match *", "/v1/cp/names/config", json!({"owner": "a"})),
        ("register config --owner a --takeover", "/v1/cp/names/config", json!({"owner": "a"})),
        ("join web a", "/v1/cp/groups/web/members/a", json!({})),
        ("join web a --lease one", "/v1/cp/groups/web/members/a", json!({"lease": "two"})),
    ] {
        run(port, "cp", command, 0);
        let commands =
            std::thread::spawn(move || (0..10).for_each(|_| drop(run(port, "cp", command, 0))));
        for count in (0..200).take_while(|_| !commands.is_finished()) {
            body["meta"] = json!({"count": count});
            assert_eq!(http(port, "PUT", path, &body.to_string()).unwrap().status, 200);
            assert_eq!(
                http(port, "GET", path, "").unwrap().json()["meta"],
                body["meta"],
                "{command}"
            );
        }
        commands.join().unwrap();
    }
}
