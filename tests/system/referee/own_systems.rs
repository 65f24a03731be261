//! User-supplied systems: Maelstrom nodes, and servers that a TOML file describes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use test_support::{skipped, temporary};

use super::comparison::{TURN, compare_in_child};
use super::other_systems::verdict;

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// A copy of a directory in `examples`, which a test can change. Its path contains a space.
///
/// Its comparisons send few requests and mostly wait, so they do not lock [`TURN`].
struct Example(TempDir);

impl Example {
    fn of(name: &str) -> Option<Self> {
        if Command::new("python3").arg("--version").output().is_err() {
            skipped("python3 is not installed");
            return None;
        }
        let dir = tempfile::Builder::new()
            .prefix("an example")
            .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
            .unwrap();
        let copied = Command::new("cp")
            .arg("-r")
            .arg(format!("{ROOT}/examples/{name}/."))
            .arg(dir.path())
            .status();
        assert!(copied.unwrap().success());
        Some(Self(dir))
    }

    fn edit(self, file: &str, from: &str, to: &str) -> Self {
        let text = fs::read_to_string(self.0.path().join(file)).unwrap();
        assert!(text.contains(from), "{file} lacks {from}");
        fs::write(self.0.path().join(file), text.replace(from, to)).unwrap();
        self
    }

    fn command(&self, systems: &str, flags: &str) -> Command {
        let mut compare = Command::new(QUORATE);
        compare.args([
            "compare",
            "--seed",
            "1",
            "--nodes",
            "3",
            "--out",
            "run",
            "--systems",
            systems,
        ]);
        compare.args(flags.split_whitespace()).current_dir(self.0.path());
        compare
    }

    /// Asserts the exit code. Returns the output, and the findings of the first system or null.
    #[track_caller]
    fn compare(&self, systems: &str, flags: &str, code: i32) -> (String, Value) {
        let _ = fs::remove_dir_all(self.0.path().join("run"));
        let done = self.command(systems, flags).output().unwrap();
        let printed = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        assert_eq!(done.status.code(), Some(code), "{printed}");
        self.wait_for_processes(|states| states.is_empty());
        let report = fs::read_to_string(self.0.path().join("run/report.json"));
        (
            printed,
            report.map_or(Value::Null, |text| {
                serde_json::from_str::<Value>(&text).unwrap()["systems"][0].take()
            }),
        )
    }

    #[track_caller]
    fn assert_error(&self, systems: &str, flags: &str, parts: &[&str]) {
        let (printed, found) = self.compare(systems, flags, 3);
        assert!(parts.iter().all(|part| printed.contains(part)), "{parts:?}: {printed}");
        let has_begun = printed.contains(": calm");
        assert_eq!(found["verdict"].as_str(), has_begun.then_some("unknown"), "{printed}");
    }

    /// Waits for a condition on the lines of `/proc` about the processes in this directory.
    fn wait_for_processes(&self, holds: impl Fn(&[String]) -> bool) {
        let began = Instant::now();
        let dir = self.0.path().canonicalize().unwrap();
        loop {
            let all =
                fs::read_dir("/proc").into_iter().flatten().flatten().map(|process| process.path());
            let here = all
                .filter(|process| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == dir));
            let states: Vec<_> =
                here.filter_map(|process| fs::read_to_string(process.join("stat")).ok()).collect();
            if holds(&states) {
                return;
            }
            assert!(began.elapsed() < Duration::from_secs(40), "{states:#?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn a_correct_raft_passes_and_one_with_local_reads_is_detected() {
    let Some(example) = Example::of("maelstrom") else { return };
    let flags = "--faults isolate-leader --seconds-per-system 14 --rate 100";
    let (printed, found) = example.compare("maelstrom:./raft.py", flags, 0);
    assert_eq!(verdict(&found, "minority-refuses"), "holds", "{printed}");
    let (printed, found) = example.compare("maelstrom:python3 gallery.py local-reads", flags, 1);
    assert_eq!(found["system"], "gallery.py");
    assert_eq!(verdict(&found, "linearizable-registers"), "violated", "{printed}");
    assert!(printed.lines().next().unwrap().contains("stale read"), "{printed}");
    assert_eq!(verdict(&found, "minority-refuses"), "holds", "{printed}");
}

#[test]
fn a_node_whose_write_ignores_its_value_is_not_linearizable() {
    let Some(example) = Example::of("maelstrom") else { return };
    let example = example.edit(
        "raft.py",
        "self.table[key] = body[\"value\"]",
        "self.table.setdefault(key, 0)",
    );
    let (printed, _) =
        example.compare("maelstrom:./raft.py", "--faults none --seconds-per-system 8", 1);
    assert!(
        printed.starts_with("✗ raft.py is not linearizable") && printed.contains("read key "),
        "{printed}"
    );

    for file in ["run", "run/raft.py/history.ndjson", "run/raft.py/history.edn"] {
        let checked =
            Command::new(QUORATE).arg("check").arg(example.0.path().join(file)).output().unwrap();
        assert_eq!(checked.status.code(), Some(1), "{file}: {checked:?}");
    }
}

#[test]
fn a_response_has_to_go_to_the_client_that_asked() {
    let Some(example) = Example::of("maelstrom") else { return };
    let example = example.edit("node.py", "request[\"src\"]", "'c9999'");
    let flags = "--faults none --seconds-per-system 8";
    example.assert_error("maelstrom:./raft.py", flags, &["Copy the request's src to dest"]);
}

#[test]
#[ignore = "long: a whole comparison"]
fn a_node_that_identifies_requests_by_their_msg_id_alone_loses_writes() {
    let Some(example) = Example::of("maelstrom") else { return };
    let write = "self.table[key] = body[\"value\"]";
    let once = format!("if self.table.setdefault(str(body['msg_id']), body) is body: {write}");
    let example = example.edit("raft.py", write, &once);
    example.compare("maelstrom:./raft.py", "--faults none --seconds-per-system 8", 1);
}

#[test]
#[ignore = "long: three comparisons"]
fn a_response_is_checked_even_after_its_timeout() {
    for (kind, code) in [("read_ok", 1), ("error", 3), ("write_ok", 0)] {
        let Some(example) = Example::of("maelstrom") else { return };
        let reply = "self.reply(request, **response)";
        let late = format!(
            "if request['body']['key'] < 3 and response['kind'] == 'write_ok':
                return __import__('threading').Timer(3, self.reply, [request, '{kind}']).start()
            {reply}"
        );
        let example = example.edit("raft.py", reply, &late);
        // Two threads print, so each line has to be a single write.
        let example = example.edit("node.py", "}), file=", "}) + '\\n', end='', file=");
        let flags = "--faults none --seconds-per-system 8";
        let (printed, found) = example.compare("maelstrom:./raft.py", flags, code);
        assert_eq!(verdict(&found, "answers-fit") == "violated", code == 1, "{printed}");
    }
}

#[test]
fn a_broadcast_may_acknowledge_first_and_use_n0_as_its_hub() {
    let Some(example) = Example::of("maelstrom") else { return };
    let later = "__import__('threading').Timer(2, self.messages.add, [message]).start()";
    let example = example.edit("gossip.py", "self.messages.add(message)", later);
    let example = example.edit(
        "gossip.py",
        "topology[self.name]",
        "(self.peers if self.name == 'n0' else ['n0'])",
    );
    example.compare("maelstrom-broadcast:./gossip.py", "--seconds-per-system 8", 0);

    let saved = fs::read_to_string(example.0.path().join("run/gossip.py/messages.ndjson")).unwrap();
    let messages: Vec<Value> =
        saved.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(messages.iter().all(|message| message["src"] == "n0" || message["dest"] == "n0"));
    for fate in ["delivered", "partitioned"] {
        assert!(
            messages
                .iter()
                .any(|message| message["fate"] == fate && message["body"]["type"] == "news"),
            "{fate}"
        );
    }
}

#[test]
fn a_broadcast_that_never_sends_again_loses_members() {
    let Some(example) = Example::of("maelstrom") else { return };
    let example = example.edit("gossip.py", "list(news))", "list(news)); confirmed |= news");
    let (printed, found) =
        example.compare("maelstrom-broadcast:./gossip.py", "--seconds-per-system 8", 1);
    assert_eq!(
        [verdict(&found, "nothing-lost"), verdict(&found, "agreement")],
        ["violated"; 2],
        "{printed}"
    );
}

#[test]
#[ignore = "long: two comparisons"]
fn a_node_with_a_data_directory_is_killed_and_has_to_keep_its_log() {
    let Some(example) = Example::of("maelstrom") else { return };
    let flags = "--faults kill-all --seconds-per-system 20";
    let (printed, _) = example.compare("maelstrom:./raft.py", flags, 64);
    assert!(printed.contains("its command has no {data}"), "{printed}");
    example.compare("maelstrom:./raft.py {data}", flags, 0);
    let example = example.edit("raft.py", "self.storage.save_entries(index, entries)", "pass");
    let (printed, _) = example.compare("maelstrom:./raft.py {data}", flags, 1);
    assert!(printed.starts_with("✗ raft.py is not linearizable: it lost at least"), "{printed}");
}

#[test]
#[ignore = "long: two comparisons"]
fn followers_need_not_forward_requests_but_the_majority_has_to_elect_a_leader() {
    let Some(example) = Example::of("maelstrom") else { return };
    let example = example.edit("raft.py", "elif self.leader:", "elif False:");
    example.compare("maelstrom:./raft.py", "--seconds-per-system 38", 0);
    let example = example.edit(
        "raft.py",
        "elif time.monotonic()",
        "elif not self.leader and time.monotonic()",
    );
    // A failed cas is a response, but it is not progress.
    let example = example.edit("raft.py", "code=11", "code=22");
    let (printed, found) = example.compare("maelstrom:./raft.py", "--seconds-per-system 38", 1);
    assert_eq!(verdict(&found, "majority-goes-on"), "violated", "{printed}");
}

#[test]
#[ignore = "long: it waits for every timeout"]
fn a_run_ends_on_time_and_violates_liveness_if_all_nodes_hang() {
    let Some(example) = Example::of("maelstrom") else { return };
    let hang = "key = body[\"key\"]\n        key == 10 and time.sleep(1000)";
    let example = example.edit("raft.py", "key = body[\"key\"]", hang);
    let began = Instant::now();
    example.compare("maelstrom:./raft.py", "--faults none --seconds-per-system 25", 1);
    // The run itself, 30 s to recover and 20 s for the final reads, with some slack.
    assert!(began.elapsed() < Duration::from_secs(95), "{:?}", began.elapsed());
}

#[test]
fn a_node_that_crashes_is_silent_or_prints_no_message_gets_an_error_with_its_own_output() {
    let Some(example) = Example::of("maelstrom") else { return };
    for (command, parts) in [
        ("echo out of luck >&2; exit 7", &["it has crashed (exit status: 7)", "out of luck"][..]),
        (
            "echo pondering >&2; sleep 100",
            &["did not respond to \"init\"", "flush standard output", "pondering"],
        ),
        ("echo; echo Hello; sleep 100", &["line 2 of its output is not a valid message", "Hello"]),
        ("cat /dev/zero", &["line 1 of its output is longer than"]),
        ("./node.py", &["chmod +x"]),
        ("./gossip.py", &["For a broadcast node, use maelstrom-broadcast:"]),
    ] {
        example.assert_error(&format!("mine=maelstrom:{command}"), "", parts);
    }
    let example = example.edit("raft.py", "body[\"to\"]", "body[\"too\"]");
    example.assert_error("maelstrom:./raft.py", "", &["calm", "it has crashed", "KeyError: 'too'"]);
}

#[test]
#[ignore = "long: it waits for the timeout of a start"]
fn the_user_is_not_asked_to_fix_a_built_in_adapter_that_is_slow() {
    let Some(example) = Example::of("maelstrom") else { return };
    let python = example.0.path().join("python3");
    fs::write(&python, "#!/bin/sh\ncase $* in *adapter.py*) exec sleep 100 ;; esac\n").unwrap();
    fs::set_permissions(&python, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", example.0.path().display(), std::env::var("PATH").unwrap());

    let done = example.command("cp-agent", "--faults none").env("PATH", path).output().unwrap();
    let printed = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    assert!(printed.contains("may be overloaded") && !printed.contains("flush"), "{printed}");
}

#[test]
fn a_node_gets_no_peer_message_before_it_has_responded_to_init() {
    let Some(example) = Example::of("maelstrom") else { return };
    // n2 takes longer to initialise than the election timeout of the others.
    let slow = "def on_init(self, *args, **fields):
        threading.Timer(3 * (fields['node_id'] == 'n2'), self.init, args, fields).start()

    def init(";
    let example = example.edit("node.py", "def on_init(", slow);
    let example = example.edit(
        "node.py",
        "self.name = node_id",
        "self.postpone_election(); self.name = node_id",
    );
    example.compare("maelstrom:./raft.py", "--faults none --seconds-per-system 8", 0);
}

#[test]
fn a_single_server_holds_through_a_kill_unless_its_data_is_in_memory() {
    let Some(example) = Example::of("my-system") else { return };
    // A conclusive run has to serve every kind of request after its first fault. The pause comes
    // first, so that this does not depend on how long the server takes to restart.
    let flags = "--faults pause,kill --seconds-per-system 12 --rate 100";
    let (printed, _) = example.compare("my-system.toml", flags, 0);
    assert!(printed.contains("Its adapter adds"), "{printed}");
    let (printed, found) =
        example.edit("my-system.toml", "{data}/db", ":memory:").compare("my-system.toml", flags, 1);
    assert_eq!(verdict(&found, "nothing-lost"), "violated", "{printed}");
}

#[test]
#[ignore = "long: two comparisons"]
fn a_server_that_does_not_come_back_hides_no_earlier_loss() {
    for (data, code) in [(":memory:", 1), ("{data}/db", 3)] {
        let Some(example) = Example::of("my-system") else { return };
        let starts_twice = "mkdir first || mkdir second; python3 server.py";
        let example = example.edit("my-system.toml", "python3 server.py", starts_twice);
        let example = example.edit("my-system.toml", "{data}/db", data);
        let (printed, _) = example.compare("my-system.toml", "--faults kill --rate 50", code);
        assert!(printed.contains("the run could not be finished"), "{printed}");
        assert_eq!(printed.starts_with("✗ my-system was missing at least"), code == 1, "{printed}");

        let checked = Command::new(QUORATE).arg("check").arg(example.0.path().join("run")).output();
        assert_eq!(checked.unwrap().status.code(), Some(code));
    }
}

#[test]
#[ignore = "long: it outlasts the usual timeouts"]
fn an_adapter_may_start_slowly_and_a_restart_may_wait_for_a_later_step() {
    let Some(example) = Example::of("my-system") else { return };
    let slow = "mkdir started-{node} && sleep 11; python3 adapter.py";
    let example = example.edit("my-system.toml", "python3 adapter.py", slow);
    // Both adapters use server 1, so node 2 cannot be ready before that server is back.
    let example = example.edit("my-system.toml", "servers = 1", "servers = 2");
    let example = example.edit(
        "my-system.toml",
        "adapter.py {address} {port}",
        "adapter.py $(echo {peers} | tr :, ' ')",
    );
    let steps = r#"["2s kill 1,2", "3s restart 2", "35s restart 1"]"#;
    fs::write(example.0.path().join("late.toml"), format!("servers = 2\nsteps = {steps}")).unwrap();

    let args = "compare --systems my-system.toml --scenario late.toml --rate 50";
    let done =
        Command::new(QUORATE).args(args.split(' ')).current_dir(&example.0).output().unwrap();
    assert!(done.status.success(), "{done:?}");
}

#[test]
fn an_invalid_file_or_response_is_an_error_with_its_line_and_never_a_verdict() {
    let Some(example) = Example::of("my-system") else { return };
    let (printed, _) = example.compare("my-system.toml", "", 64);
    assert!(printed.contains("does not support the fault halves (needs --net netns"), "{printed}");
    let (printed, _) =
        example.edit("my-system.toml", "{data}", "{date}").compare("my-system.toml", "", 64);
    assert!(printed.contains("my-system.toml: line 4: unknown placeholder {date}"), "{printed}");
    for (from, to, parts) in [
        (
            "bool(rows)",
            "len(rows)",
            &["is an invalid response to", "removed: invalid type", "\"removed\": 0"][..],
        ),
        ("{\"owner\": rows", "{\"value\": rows", &["missing field `owner`"]),
        ("\"in_reply_to\"", "\"reply_to\"", &["line 1 of its output does not match any request"]),
        // This bug passes the trial requests, and appears only during the run.
        (
            "[key for key,",
            "[key.replace('room', '') for key,",
            &["calm", "has to begin with the prefix"],
        ),
        ("DELETE FROM", "DELETE", &["\"remove\" has failed", "syntax error"]),
    ] {
        let example = Example::of("my-system").unwrap().edit("adapter.py", from, to);
        // A single failed request would violate this guarantee.
        let example = example.edit("my-system.toml", "linearizable", "available");
        example.assert_error("my-system.toml", "--faults none", parts);
    }
}

#[test]
#[ignore = "long: three comparisons"]
fn an_adapter_that_hangs_makes_the_run_inconclusive_but_a_server_that_hangs_is_a_violation() {
    let hang =
        |text, seconds| format!("'worker-9' in {text} and __import__('time').sleep({seconds})");
    let in_adapter = |seconds| format!("sys.stdin:\n    {}", hang("line.split('\"')", seconds));
    for (file, from, to, code) in [
        ("adapter.py", "sys.stdin:", in_adapter(8), 2),
        ("adapter.py", "sys.stdin:", in_adapter(1_000), 2),
        ("server.py", "*values:", format!("*values: {} or", hang("values", 8)), 1),
    ] {
        let Some(example) = Example::of("my-system") else { return };
        let example = example.edit("my-system.toml", "linearizable", "available");
        let flags = "--faults none --seconds-per-system 12 --rate 50";
        let (printed, found) = example.edit(file, from, &to).compare("my-system.toml", flags, code);
        let blames_adapter = found["doubts"].to_string().contains("an adapter did not respond");
        assert_eq!(blames_adapter, file == "adapter.py", "{printed}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_pause_reaches_a_node_behind_its_scripts_and_nothing_outlives_a_killed_referee() {
    let Some(example) = Example::of("maelstrom") else { return };
    let mut compare = example
        .command("maelstrom-broadcast:sleep 500 & sh -c './gossip.py; :'; :", "--faults pause");
    let mut referee = compare.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    example.wait_for_processes(|states| states.iter().any(|state| state.contains("(python3) T")));
    referee.kill().and_then(|()| referee.wait()).unwrap();
    example.wait_for_processes(|states| states.is_empty());
}

#[test]
fn the_page_prints_the_files_of_the_example_as_they_are() {
    let read = |file: &str| fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    for file in ["my-system.toml", "adapter.py"] {
        assert!(
            read("docs/guides/your-system.md")
                .contains(&read(&format!("examples/my-system/{file}"))),
            "{file}"
        );
    }
}

/// Runs the `console` blocks of a page. The output has to have each line that the page shows, in
/// which `…` stands for anything.
fn run_page(page: &str, least: usize) {
    let dir = temporary();
    let text = fs::read_to_string(Path::new(ROOT).join(page)).unwrap();
    std::os::unix::fs::symlink(Path::new(ROOT).join("examples"), dir.path().join("examples"))
        .unwrap();
    let path = format!(
        "{}:{}",
        Path::new(QUORATE).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let blocks = text.split("```console").skip(1).filter_map(|rest| rest.split("```").next());
    let commands: Vec<&str> = blocks.flat_map(|block| block.split("\n$ ").skip(1)).collect();
    assert!(commands.len() >= least);
    for mut lines in commands.into_iter().map(str::lines) {
        let _turn = TURN.blocking_lock();
        let command = lines.next().unwrap();
        let done = Command::new("sh")
            .args(["-c", command])
            .env("PATH", &path)
            .current_dir(&dir)
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        // A node that an exercise has broken may get any verdict, or crash.
        let shows_violation = lines.clone().any(|shown| shown.starts_with('✗'));
        let has_right_code = done.status.code() == Some(shows_violation.into());
        assert!(has_right_code || printed.contains(": calm"), "{command}: {printed}");
        for shown in lines.filter(|shown| *shown != "…") {
            let fits = |line: &str| {
                shown
                    .split('…')
                    .try_fold(line, |rest, part| Some(rest.split_once(part)?.1))
                    .is_some()
            };
            assert!(printed.lines().any(fits), "{command} lacks {shown}: {printed}");
        }
    }
}

#[test]
#[ignore = "long: a dozen comparisons"]
fn the_pages_for_own_systems_and_the_lab_work_as_printed() {
    run_page("docs/guides/your-system.md", 2);
    run_page("docs/guides/lab.md", 7);
}

#[test]
#[ignore = "long: other people's nodes"]
fn maelstroms_own_nodes_get_their_known_verdicts() {
    let Ok(checkout) = std::env::var("QUORATE_MAELSTROM") else {
        return skipped("set QUORATE_MAELSTROM to a checkout of jepsen-io/maelstrom");
    };
    for (command, node, broken) in [
        ("maelstrom:ruby", "ruby/raft.rb", None),
        ("maelstrom:ruby", "ruby/lin_kv_proxy.rb", None),
        // One follower's response is counted for other followers, so the minority commits.
        ("maelstrom:python3 -B", "python/raft.py", Some("linearizable-registers")),
        ("maelstrom-broadcast:python3 -B", "python/broadcast.py", None),
        ("maelstrom-broadcast:ruby", "ruby/broadcast.rb", Some("nothing-lost")),
    ] {
        let dir = temporary();
        let system = format!("{command} {checkout}/demo/{node}");
        // Under `stress`, raft.rb sometimes loses a write: a delayed append truncates a log.
        let (code, report, printed) = compare_in_child(
            &dir.path().join("run"),
            &["--systems", &system, "--faults", "halves"],
        );
        assert_eq!(code, Some(broken.is_some().into()), "{printed}");
        assert!(
            broken.is_none_or(|guarantee| verdict(&report["systems"][0], guarantee) == "violated"),
            "{printed}"
        );
    }
}

#[test]
fn nodes_without_a_server_are_not_counted_towards_a_majority() {
    let Some(example) = Example::of("my-system") else { return };
    let example = example.edit("my-system.toml", "promises = [", r#"promises = ["majority", "#);
    example.assert_error("my-system.toml", "--faults none --seconds-per-system 8", &["--nodes 1"]);
}

/// A correct node that passes every request on to the referee's service.
const PROXY_NODE: &str = r#"
from node import Node

class Proxy(Node):
    requests = []

    def tick(self):
        pass

    def handle(self, message):
        body = dict(message["body"])
        if body["type"] == "init":
            super().handle(message)
        elif message["src"] == "lin-kv":
            self.reply(self.requests[body.pop("in_reply_to")], body.pop("type"), **body)
        else:
            self.send("lin-kv", body.pop("type"), **{**body, "msg_id": len(self.requests)})
            self.requests.append(message)

Proxy().run()
"#;

#[test]
#[ignore = "long: a whole scenario"]
fn the_service_does_not_count_a_paused_node_towards_a_majority() {
    let Some(example) = Example::of("maelstrom") else { return };
    let steps = r#"["2s cut 1", "3s pause 2", "6s resume 2", "7s heal"]"#;
    fs::write(example.0.path().join("pause.toml"), format!("servers = 3\nsteps = {steps}"))
        .unwrap();
    fs::write(example.0.path().join("proxy.py"), PROXY_NODE).unwrap();

    let args = ["compare", "--scenario", "pause.toml", "--systems", "maelstrom:python3 proxy.py"];
    let done = Command::new(QUORATE).args(args).current_dir(&example.0).output().unwrap();
    assert!(done.status.success(), "{done:?}");
}
