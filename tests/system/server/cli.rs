//! The command line against real nodes: what it prints, and its exit codes.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::{temporary, until};

use super::agent::support::apply_all;
use super::memory::mebibytes;
use super::security::SingleNode;

pub fn run(port: u16, args: &[&str]) -> Output {
    let mut command = Command::new(quorate_path());
    command
        .args(args)
        .stdin(Stdio::null())
        .env_remove("QUORATE_MODE")
        .env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{port}"));
    command.output().unwrap()
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
pub fn expect(port: u16, args: &[&str], code: i32, text: &str) -> String {
    let output = run(port, args);
    let all = stdout(&output) + &stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {all}");
    assert!(all.contains(text), "{args:?}: {all}");
    stdout(&output)
}

#[test]
fn a_free_name_that_is_granted_without_a_reservation_comes_with_a_note() {
    let mut nodes = Nodes::start(2, &[]);
    let port = nodes.http_port(0);
    let has_note = |command: &[&str], rest: &[&str]| {
        let name = format!("job-{}", rand::random::<u64>());
        let output = run(port, &[command, &[&name, "--mode", "ap"], rest].concat());
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        stderr(&output).contains("without a reservation")
    };

    for (command, rest) in [("register", ["--owner", "a"]), ("lock", ["--", "true"])] {
        until("names are reserved", || !has_note(&[command], &rest));
        assert!(!has_note(&["register", "--takeover"], &["--owner", "a"]));

        // No grant is reserved just after a server has gone.
        nodes.kill(1);
        until("there is a note", || has_note(&[command], &rest));
        nodes.restart(1);
        nodes.wait_ready(1);
    }
}

#[test]
fn a_repeated_write_shows_the_resulting_metadata() {
    let nodes = Nodes::start(1, &[]);
    for mode in ["cp", "ap"] {
        for (command, text) in [
            (r#"register a --owner ops --meta {"n":1}"#, "a is owned by ops, "),
            (r#"register a --owner ops --meta {"n":1}"#, r#"; metadata is {"n":1}"#),
            (r#"register a --owner ops --meta {}"#, "; metadata is {}"),
            ("lease create --ttl 10m --id shift", ""),
            ("join web a", "a is in web, "),
            (r#"join web a --meta {"n":1}"#, r#"; metadata is {"n":1}"#),
            // In `ap`, another lease makes a new grant.
            ("join web a --lease shift", if mode == "cp" { r#"is {"n":1}"# } else { "web, " }),
        ] {
            let command = format!("{command} --mode {mode} --timeout-ms 20000");
            expect(nodes.http_port(0), &Vec::from_iter(command.split(' ')), 0, text);
        }
    }
}

#[test]
fn output_is_safe_for_a_terminal_and_a_shell() {
    let nodes = Nodes::start(1, &[]);
    let run = |args: &[&str], text| expect(nodes.http_port(0), args, 0, text);
    let escaped = r#"{"a":"\u009b\u009d"}"#;
    for name in ["-a; b", "c"] {
        let meta = "{\"a\":\"\u{9b}\u{9d}\"}";
        run(&["register", "--owner", "o", "--meta", meta, "--json", "--", name], escaped);
    }
    run(&["whereis", "c"], escaped);
    run(&["names", "--limit", "1"], "more with --after '-a; b'");
    run(&["names", "--after", "-a; b"], "\nc ");
}

#[test]
#[cfg(target_os = "linux")]
fn one_large_entry_does_not_multiply_the_memory_of_a_list() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let register = |at: usize| {
        let meta = json!({ "text": "x".repeat(if at == 0 { 16_000 } else { 0 }) });
        json!({ "register": { "name": at.to_string(), "owner": "o", "meta": meta } })
    };
    apply_all(port, "cp", 1_000, (0..5_000).map(register));

    // The command has built its table when it prints, and then waits for room in the pipe.
    let mut names = Command::new(quorate_path());
    names.args(["names", "--endpoints", &format!("127.0.0.1:{port}")]);
    let mut names = names.stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(names.stdout.as_mut().unwrap()).fill_buf().unwrap();
    let peak = mebibytes(names.id(), "VmHWM:") - mebibytes(names.id(), "RssFile:");
    names.wait_with_output().unwrap();
    assert!(peak < 80, "{peak} MiB");
}

#[test]
fn commands_on_names_and_groups_have_reliable_exit_codes() {
    let nodes = Nodes::start(3, &[]);
    let one = nodes.http_port(0);
    let two = nodes.http_port(1);
    for mode in ["cp", "ap"] {
        let at = |args: &[&'static str]| [args, &["--mode", mode]].concat();
        expect(
            one,
            &at(&["register", "billing", "--owner", "a"]),
            0,
            "billing is owned by a, fencing token ",
        );
        expect(one, &at(&["register", "billing", "--owner", "a"]), 0, "; metadata is {}");
        expect(
            one,
            &at(&["register", "billing", "--owner", "b"]),
            1,
            "rejected, name_taken: billing is owned by a",
        );
        expect(one, &at(&["lease", "create", "--ttl", "60s", "--id", "shift"]), 0, "lease shift");
        let leased = at(&["register", "billing", "--owner", "a", "--lease", "shift"]);
        expect(one, &leased, 1, "the lease differs: unregister billing first, or add --takeover");
        expect(one, &at(&["whereis", "billing"]), 0, "a");
        expect(one, &at(&["whereis", "nobody"]), 1, &format!("not found: nobody (in {mode};"));
        expect(one, &at(&["members", "nobody"]), 0, &format!("none (in {mode};"));
        expect(
            one,
            &at(&["register", "leased", "--owner", "a", "--lease", "77"]),
            1,
            "lease unknown: 77",
        );
        expect(
            one,
            &at(&["join", "cameras", "cam-1", "--meta", "{\"room\":\"b2\"}"]),
            0,
            "cam-1 is in cameras",
        );
        expect(one, &at(&["members", "cameras"]), 0, "b2");
        expect(one, &at(&["groups"]), 0, "cameras");
        expect(one, &at(&["names", "--prefix", "bill"]), 0, "billing");
        expect(one, &at(&["leave", "cameras", "cam-1"]), 0, "ended");
        expect(one, &at(&["leave", "cameras", "cam-1"]), 1, "not found");
        let json = expect(one, &at(&["whereis", "billing", "--json"]), 0, "");
        let entry = serde_json::from_str::<serde_json::Value>(&json).unwrap();
        assert_eq!(entry["owner"], "a");
        let token = entry["token"].as_str().unwrap().to_owned();
        let ended = run(one, &["unregister", "billing", "--token", &token, "--mode", mode]);
        assert_eq!(ended.status.code(), Some(0));
        let again = run(one, &["unregister", "billing", "--token", &token, "--mode", mode]);
        assert!(stdout(&again).contains("already ended"), "{}", stdout(&again));
        // A name may have any characters.
        let strange = "a/b %+?#\u{1F600}";
        assert_eq!(
            run(two, &["register", strange, "--owner", "x", "--mode", mode]).status.code(),
            Some(0)
        );
        let shown = run(two, &["whereis", strange, "--mode", mode]);
        assert!(stdout(&shown).contains(strange), "{}", stdout(&shown));
    }
    expect(two, &["cluster"], 0, "cp: leader");
    expect(one, &["cluster", "status"], 0, "cp: leader");
    expect(one, &["conflicts"], 0, "none");
    expect(one, &["conflicts", "list"], 0, "none");
    expect(
        one,
        &["conflicts", "ack", "no-such-record"],
        1,
        "not found: conflict record no-such-record",
    );
    // These aliases are familiar from other tools.
    expect(one, &["get", "a/b %+?#\u{1F600}"], 0, "x");
    for list in ["ls", "list"] {
        expect(one, &[list], 0, "NAME");
    }
    expect(0, &["names", "--endpoints", &format!("127.0.0.1:{one}")], 0, "NAME");
}

#[test]
fn an_unreachable_server_is_exit_3_and_the_next_endpoint_is_asked() {
    let nowhere = free_port();
    expect(nowhere, &["whereis", "x"], 3, "no connection");
    expect(nowhere, &["register", "x", "--owner", "y"], 3, "not applied");
    let nodes = Nodes::start(1, &[]);
    let both = format!("http://127.0.0.1:{nowhere},http://127.0.0.1:{}", nodes.http_port(0));
    expect(0, &["register", "x", "--owner", "y", "--endpoints", &both], 0, "x is owned by y");
}

#[test]
fn an_error_has_a_line_for_each_server_and_the_most_important_comes_first() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(1);
    nodes.kill(2);
    let [alive, two, three] =
        [0, 1, 2].map(|at| format!("http://127.0.0.1:{}", nodes.http_port(at)));
    let all = [two.as_str(), &alive, &three].join(",");
    let output = run(0, &["whereis", "x", "--timeout-ms", "4000", "--endpoints", &all]);
    assert_eq!(output.status.code(), Some(3));
    let printed = stderr(&output);
    let error = printed.strip_prefix("mode: cp (the server's default)\n").unwrap();
    let lines = error.lines().collect::<Vec<_>>();
    assert!(lines[0].starts_with(&format!("quorate: no response: {alive}: ")), "{printed}");
    assert!(lines[0].contains("quorum") || lines[0].contains("leader"), "{printed}");
    assert!(lines[0].contains("--consistency stale"), "{printed}");
    // The lookup begins at the server that has named the mode.
    for (line, dead) in lines[1..].iter().zip([&three, &two]) {
        assert!(line.starts_with(&format!("  {dead}: no connection: ")), "{printed}");
    }
    assert_eq!(lines.len(), 3, "{printed}");

    // `quorate cluster` also reports the lost majority.
    let cluster = run(nodes.http_port(0), &["cluster"]);
    assert_eq!(cluster.status.code(), Some(3));
    assert!(
        stdout(&cluster).contains("cp: server 1 cannot reach a majority"),
        "{}",
        stdout(&cluster)
    );
    let removed = run(nodes.http_port(0), &["cluster", "remove", "2"]);
    assert!(!stderr(&removed).contains("--consistency"), "{}", stderr(&removed));
}

#[test]
fn the_cluster_status_uses_the_singular_for_one_entry() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    expect(port, &["register", "billing", "--owner", "a", "--mode", "ap"], 0, "is owned by a");
    expect(port, &["cluster"], 0, "ap: 1 name, 0 members, 0 leases");
}

#[test]
fn errors_say_what_the_user_can_do() {
    let nodes = Nodes::start(1, &[]);
    let (http, peer) = nodes.ports[0];
    let at_peer = format!("http://127.0.0.1:{peer}");
    let by_tls = format!("https://127.0.0.1:{http}");
    let ca = Authority::new().file(nodes.dir.path(), "ca");
    let ca = ca.to_str().unwrap();
    for (args, code, text) in [
        (&["whereis", "x", "--endpoints", &at_peer][..], 3, "this port is for other servers"),
        (
            &["register", "x", "--owner", "y", "--endpoints", &at_peer],
            3,
            "clients use the HTTP port",
        ),
        (&["whereis", "x", "--endpoints", &by_tls], 64, "pass its CA certificate with --tls-roots"),
        (
            &["whereis", "x", "--endpoints", &by_tls, "--tls-roots", ca],
            3,
            "does not speak TLS: use http://",
        ),
        (&["whereis", "x", "--mode", "pc"], 64, "the mode must be ap or cp"),
        (&["compare", "--seconds-per-system", "6"], 64, "expected a whole number from 8 to 600"),
    ] {
        expect(http, args, code, text);
    }
}

#[test]
fn a_certificate_of_another_ca_leads_to_advice_on_the_roots() {
    let dir = temporary();
    let files = Authority::new().issue(dir.path(), "server", "127.0.0.1");
    let node =
        SingleNode::start(temporary(), &["--tls-cert", &files.cert, "--tls-key", &files.key]);
    let url = format!("https://127.0.0.1:{}", node.port);
    let other_ca = Authority::new().file(dir.path(), "other-ca");
    let roots = other_ca.to_str().unwrap();

    for command in ["names", "cluster"] {
        let args = [command, "--endpoints", &url, "--tls-roots", roots];
        expect(node.port, &args, 3, "check that --tls-roots has the server's CA");
    }
}

#[test]
fn a_batch_may_be_a_bare_list() {
    let nodes = Nodes::start(1, &[]);
    let file = nodes.dir.path().join("batch.json");
    for (batch, code, printed) in [
        (r#"[{"register":{"name":"a","owner":"b"}}]"#, 0, "a is owned by b"),
        (r#"[{"register":{}}]"#, 64, "command 1: missing field `name`"),
        ("{}", 64, r#"expected {"commands":[…]}"#),
    ] {
        std::fs::write(&file, batch).unwrap();
        expect(nodes.http_port(0), &["batch", file.to_str().unwrap()], code, printed);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn output_to_a_full_disk_is_exit_74_and_output_to_a_closed_pipe_is_no_error() {
    let nodes = Nodes::start(1, &[]);
    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let run = |args: &[&str], stdout: Stdio| {
        let mut command = Command::new(quorate_path());
        command.args(args).env("QUORATE_ENDPOINTS", &endpoint).stdout(stdout).output().unwrap()
    };
    for args in [
        &["register", "a", "--owner", "b"][..],
        &["names", "--json"],
        &["watch", "--initial"],
        &["completions", "bash"],
        &["compare", "--print-scenario", "two-regions"],
    ] {
        let full_disk = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = run(args, full_disk.into());
        let error = stderr(&output);
        assert_eq!(output.status.code(), Some(74), "{args:?}: {error}");
        assert!(error.contains("quorate: cannot write to standard output: No space"), "{error}");

        let (_, closed_pipe) = std::io::pipe().unwrap();
        let output = run(args, closed_pipe.into());
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", stderr(&output));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_backup_is_not_written_to_a_terminal() {
    let terminal = std::fs::File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    let output = Command::new(quorate_path())
        .arg("backup")
        .stdout(terminal)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let output = output.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(64));
    assert!(stderr(&output).contains("name a FILE"), "{}", stderr(&output));
}

#[test]
fn an_entry_with_a_ttl_lasts_until_its_command_ends() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    for args in [&["register", "x", "--owner", "a"][..], &["join", "g", "a"]] {
        let mut holding = Command::new(quorate_path());
        holding.args(args).args(["--ttl", "60s", "--endpoints", &format!("127.0.0.1:{port}")]);
        let mut holding = holding.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(holding.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.ends_with("until this command ends\n"), "{line}");
        let shown = expect(port, &["lease", "list"], 0, "60000");
        assert_eq!(shown.lines().count(), 2, "{shown}");
        kill_process(Pid::from_child(&holding), Signal::TERM).unwrap();
        assert_eq!(holding.wait().unwrap().code(), Some(0));
        expect(port, &["lease", "list"], 0, "none");
        expect(port, &["whereis", "x"], 1, "not found");
    }
    expect(port, &["register", "x", "--owner", "a"], 0, "x is owned by a");
    expect(port, &["register", "x", "--owner", "a", "--ttl", "10s"], 1, "no lease");
    expect(
        port,
        &["register", "x", "--owner", "a", "--ttl", "10s", "--takeover"],
        64,
        "cannot be used with",
    );
}

#[test]
fn usage_errors_are_exit_64() {
    for args in [
        &["register", "x"][..],
        &["register", "x", "--owner", "y", "--meta", "[]"],
        &["register", "", "--owner", "y"],
        &["register", "x", "--owner", "y", "--token", "z"],
        &["register", "x", "--owner", "y", "--takeover", "--if-absent"],
        &["register", "x", "--owner", "y", "--w", "2", "--mode", "cp"],
        &["whereis", "x", "--mode", "xp"],
        &["whereis", "x", "--mode", "ap", "--consistency", "stale"],
        &["whereis", "x", "--r", "2", "--mode", "cp"],
        &["names", "--limit", "0"],
        &["whereis", "x", "--endpoints", "here"],
        &["whereis", "x", "--timeout-ms", "0"],
        &["whereis", "x", "--endpoints", "https://127.0.0.1:1"],
        &["whereis", "x", "--tls-roots", "/no/such/file"],
        &["whereis", "x", "--credential-file", "/no/such/file"],
        &["lease", "create", "--ttl", "10ms"],
        &["lease", "create", "--ttl", "soon"],
        &["lease", "keepalive"],
        &["watch", "--initial", "--after", "7"],
        &["watch", "--after", "x", "--mode", "cp"],
        &["batch", "/no/such/file"],
        &["conflicts", "ack"],
        &["completions", "x"],
    ] {
        let output = run(1, args);
        assert_eq!(output.status.code(), Some(64), "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn without_a_majority_a_command_fails_in_time() {
    let mut nodes = Nodes::start(3, &[]);
    nodes.kill(1);
    nodes.kill(2);
    let begun = Instant::now();
    let output =
        run(nodes.http_port(0), &["register", "x", "--owner", "y", "--timeout-ms", "1500"]);
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
    let code = output.status.code().unwrap();
    assert!(code == 2 || code == 3, "{code}: {}", stderr(&output));
    // `ap` and stale reads still work.
    expect(
        nodes.http_port(0),
        &["register", "x", "--owner", "y", "--mode", "ap"],
        0,
        "x is owned by y",
    );
    expect(nodes.http_port(0), &["whereis", "x", "--consistency", "stale"], 1, "not found");
    nodes.restart(1);
    nodes.wait_ready(1);
    let at = nodes.http_port(1);
    let owner = run(at, &["whereis", "x"]);
    // Exit code 3 says that the command was certainly not applied.
    if code == 3 {
        assert_eq!(owner.status.code(), Some(1), "{}", stdout(&owner));
    }
}

#[test]
fn shells_can_complete_every_command() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run(1, &["completions", shell]);
        assert_eq!(output.status.code(), Some(0));
        for word in [
            "register",
            "lock",
            "keepalive",
            "--no-wait",
            "publish",
            "inbox",
            "promote",
            "--tls-roots",
        ] {
            let bare = word.trim_start_matches('-');
            assert!(stdout(&output).contains(bare), "{shell}: {word}");
        }
    }
}

#[test]
fn bash_completes_the_values_of_flags_and_offers_files_only_for_paths() {
    let dir = test_support::temporary();
    std::fs::write(dir.path().join("script"), run(1, &["completions", "bash"]).stdout).unwrap();
    let script = r#". ./script; COMP_WORDS=(quorate "$@"); COMP_CWORD=$#
        _quorate quorate "${COMP_WORDS[$#]}" "${COMP_WORDS[$# - 1]}"; echo "${COMPREPLY[@]}""#;
    for (typed, offered) in [
        ("register --mode ", "cp ap"),
        ("lease create --mode a", "ap"),
        ("serve --mode ", "cp ap"),
        ("agent --service-mode ", "cp ap"),
        ("compare --systems et", "etcd etcd-stale"),
        ("compare --faults hal", "halves"),
        ("compare --net ", "loopback netns"),
        ("check --model k", "kv"),
        ("dev --conflicts o", "oldest"),
        ("register --owner ", ""),
        ("register --credential-file ", "script"),
    ] {
        let mut bash = Command::new("bash");
        bash.args(["-c", script, "bash"]).args(typed.split(' ')).current_dir(&dir);
        assert_eq!(stdout(&bash.output().unwrap()).trim(), offered, "{typed}");
    }
}

#[test]
fn large_metadata_needs_the_flag_that_the_error_names() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let meta = format!(r#"{{"text":"{}"}}"#, "x".repeat(20_000));
    let args = ["register", "a", "--owner", "o", "--meta", &meta];
    expect(port, &args, 64, "add --large-meta");
    expect(port, &[&args[..], &["--large-meta"]].concat(), 0, "fencing token");
    expect(port, &["whereis", "a"], 0, &meta);
}

#[test]
fn an_overloaded_server_has_responded_and_its_advice_is_printed() {
    use std::io::{Read, Write};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let problem = r#"{"title":"","status":429,"code":"overloaded","detail":"read in pages",
            "outcome":"not_applied","retryable":true}"#;
        for mut socket in listener.incoming().flatten() {
            let _ = socket.read(&mut [0; 1024]);
            let _ = write!(socket, "HTTP/1.0 429 \r\n\r\n{problem}");
        }
    });
    let message = format!("rejected: http://127.0.0.1:{port}: 429 overloaded: read in pages");
    expect(port, &["names", "--mode=cp", "--timeout-ms=500"], 3, &message);
}
