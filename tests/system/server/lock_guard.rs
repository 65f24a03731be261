//! The guard of `quorate lock` stops all descendants of a command before the next holder starts.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::nodes::{Nodes, quorate_path, stderr};
use test_support::{temporary, until};

use super::bad_day::{Job, LogPipe, Network};
use super::doc_examples::lacks;
use super::lock::lock;

/// Starts workers that try to escape the guard in different ways. Each appends its name to `beats`,
/// ignores SIGTERM, and exits when the test's directory is deleted.
const WORKERS: &str = r#"
trap '' TERM HUP
echo $PPID > guard
work='while [ -e guard ]; do echo $0 >> beats; sleep 0.05; done'
sh -c "$work" child &
setsid sh -c "$work" session &
(setsid nohup sh -c "$work" orphan > /dev/null 2>&1 &)
sh -c 'echo stopped >> beats; kill -STOP $$; echo woken >> beats' &
echo $! > stopped
"#;

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default()
}

fn pid(dir: &Path, file: &str) -> Pid {
    Pid::from_raw(read(dir, file).trim().parse().unwrap()).unwrap()
}

/// A lock holder whose workers are all running.
struct Holder {
    job: Job,
    network: Network,
    name: String,
    port: u16,
    dir: tempfile::TempDir,
}

impl Holder {
    fn start(port: u16, name: &str, rest: &str, output: impl Fn() -> Stdio) -> Self {
        let dir = temporary();
        let network = Network::to(&[port]);
        let mut command = lock(&network.ports, &[name, "--ttl", "3s"], &format!("{WORKERS}{rest}"));
        let job = Job::start(command.current_dir(&dir).stdout(output()).stderr(output()));
        until("all workers work", || {
            let beats = read(dir.path(), "beats");
            ["child", "session", "orphan", "stopped"].iter().all(|worker| beats.contains(worker))
                && !read(dir.path(), "stopped").is_empty()
        });
        Self { job, network, name: name.to_owned(), port, dir }
    }

    fn guard(&self) -> Pid {
        pid(self.dir.path(), "guard")
    }

    /// Runs the next holder, and sends SIGCONT to the first holder in the meantime.
    fn assert_nothing_overlaps(&self) {
        let script = format!(
            "echo next >> beats; kill -CONT -{} $(cat stopped); sleep 0.5",
            self.job.0.id()
        );
        let next =
            lock(&[self.port], &[&self.name], &script).current_dir(&self.dir).output().unwrap();
        assert_eq!(next.status.code(), Some(0), "{}", stderr(&next));
        let beats = read(self.dir.path(), "beats");
        assert_eq!(
            beats.split_once("next\n").unwrap().1,
            "",
            "{}: these workers overlapped with the next holder",
            self.name
        );
    }
}

/// Runs each case in a thread of its own, against one node.
fn each<T: Sync>(cases: &[(&str, T)], test: impl Fn(u16, &str, &T) + Sync) {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let test = &test;
    std::thread::scope(|scope| {
        for (name, case) in cases {
            scope.spawn(move || test(port, name, case));
        }
    });
}

#[test]
fn all_descendants_end_in_time_when_lock_is_killed_or_stopped() {
    type Case = (fn(&Holder), Option<i32>);
    let cases: [(&str, Case); 7] = [
        ("killed", (|holder| holder.job.signal(Signal::KILL), None)),
        ("group-killed", (|holder| holder.job.signal_group(Signal::KILL), None)),
        ("guard-killed", (|holder| kill_process(holder.guard(), Signal::KILL).unwrap(), Some(3))),
        ("stopped", (|holder| holder.job.signal(Signal::STOP), Some(2))),
        ("group-stopped", (|holder| holder.job.signal_group(Signal::STOP), Some(2))),
        ("suspended", (|holder| holder.job.signal_group(Signal::TSTP), Some(2))),
        (
            "all-stopped",
            (
                |holder| {
                    kill_process(holder.guard(), Signal::STOP).unwrap();
                    holder.job.signal_group(Signal::STOP);
                },
                Some(2),
            ),
        ),
    ];
    each(&cases, |port, name, (fault, code)| {
        let mut holder = Holder::start(port, name, "wait", Stdio::null);
        fault(&holder);
        holder.assert_nothing_overlaps();
        assert_eq!(holder.job.ended().code(), *code, "{name}");
    });
}

#[test]
fn all_descendants_end_in_time_when_lock_is_cut_off_and_cannot_write() {
    let full = LogPipe::stuck();
    let closed = || std::io::pipe().unwrap().1.into();
    let cases: [(&str, &(dyn Fn() -> Stdio + Sync)); 2] =
        [("full", &|| full.stdio()), ("closed", &closed)];
    each(&cases, |port, name, output| {
        let mut holder = Holder::start(port, name, "wait", output);
        holder.network.set_partitioned(true);
        holder.assert_nothing_overlaps();
        assert_eq!(holder.job.ended().code(), Some(2), "{name}");
    });
}

#[test]
fn killing_the_guard_kills_the_command_but_not_processes_started_before_lock() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let bystander =
        "(until [ -e go ] || [ ! -e here ]; do sleep 0.05; done; echo alive > bystander)";
    let script = format!(r#"touch here; {bystander} & exec "$0" lock job -- sh -c "$1""#);
    let killer = "setsid sleep 30 & echo $! > worker; kill -9 $PPID; wait";
    let mut command = Command::new("sh");
    command.args(["-c", &script, quorate_path(), killer]).current_dir(&dir).stderr(Stdio::null());
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.http_port(0)));
    assert_eq!(Job::start(&mut command).ended().code(), Some(3));
    assert!(rustix::process::test_kill_process(pid(dir.path(), "worker")).is_err());
    fs::write(dir.path().join("go"), "").unwrap();
    until("the bystander goes on", || read(dir.path(), "bystander") == "alive\n");
}

#[test]
fn without_a_terminal_the_guard_leads_its_own_process_group_and_session() {
    let nodes = Nodes::start(1, &[]);
    let print_ids = "cut -d ' ' -f 1,5,6 /proc/$PPID/stat";
    let mut command = Command::new("setsid");
    command.args(["--wait", quorate_path(), "lock", "job", "--", "sh", "-c", print_ids]);
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.http_port(0)));

    let output = command.output().unwrap();
    let ids = String::from_utf8_lossy(&output.stdout);
    let ids = Vec::from_iter(ids.split_whitespace());
    assert!(
        matches!(ids[..], [own, group, session] if own == group && own == session),
        "{output:?}"
    );
}

#[test]
fn leftover_processes_are_stopped_before_the_name_is_released() {
    let nodes = Nodes::start(1, &[]);
    let rest = "until [ -e done ]; do sleep 0.05; done; exit 7";
    let mut holder = Holder::start(nodes.http_port(0), "job", rest, Stdio::null);
    fs::write(holder.dir.path().join("done"), "").unwrap();
    holder.assert_nothing_overlaps();
    assert_eq!(holder.job.ended().code(), Some(7));
}

#[test]
fn a_process_that_changes_its_id_all_the_time_is_killed() {
    if lacks("perl") {
        return;
    }
    let nodes = Nodes::start(1, &[]);
    let rest = concat!(
        r#"perl -MPOSIX -e 'while (-e "guard") { open F, ">>beats"; print F "fork\n"; close F; "#,
        r#"exit if fork; setsid }'; wait"#,
    );
    let holder = Holder::start(nodes.http_port(0), "job", rest, Stdio::null);
    until("it forks", || read(holder.dir.path(), "beats").matches("fork").count() > 20);
    holder.job.signal(Signal::KILL);
    holder.assert_nothing_overlaps();
}

#[test]
fn a_descendant_gets_sigterm_and_time_to_exit_cleanly() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let network = Network::to(&[nodes.http_port(0)]);
    let worker =
        "trap 'echo clean > ended; exit' TERM; while echo x > begun; do sleep 0.05 & wait; done";
    let mut command = lock(
        &network.ports,
        &["job", "--ttl", "5s"],
        r#"setsid sh -c "$WORKER"; echo next > line"#,
    );
    let mut job = Job::start(command.env("WORKER", worker).current_dir(&dir));
    until("it works", || dir.path().join("begun").exists());
    network.set_partitioned(true);
    assert_eq!(job.ended().code(), Some(2));
    assert_eq!(
        (read(dir.path(), "ended").as_str(), read(dir.path(), "line").as_str()),
        ("clean\n", "")
    );
}

#[test]
fn process_1_reaps_orphans_and_gets_signals() {
    let unshare = ["--user", "--map-root-user", "--pid", "--fork", "--kill-child"];
    if !Command::new("unshare")
        .args(unshare)
        .args(["--mount-proc", "true"])
        .status()
        .is_ok_and(|it| it.success())
    {
        return test_support::skipped("needs namespaces");
    }
    // `kill -0` succeeds for an exited orphan until it is reaped.
    let script = "for n in 1 2 3; do (true & echo $! >> orphans); done
        for pid in $(cat orphans); do while kill -0 $pid 2> /dev/null; do sleep 0.02; done; done
        setsid sh -c 'trap \"echo clean > ended; exit\" TERM; kill -TERM 1; while :; do sleep 0.05 \
            & wait; done'; true";
    let lock = ["lock", "job"].as_slice();
    let run = ["run", "--group", "web", "--member", "a:1", "--drain", "0s"].as_slice();
    // Unless /proc is remounted, it shows the process ids of the outer namespace.
    let cases = [("--mount-proc", lock), ("--mount-proc", run), ("--mount", lock)];
    each(&cases, |port, flag, args| {
        let dir = temporary();
        let mut command = Command::new("unshare");
        command
            .args(unshare)
            .args([flag, quorate_path()])
            .args(*args)
            .args(["--", "sh", "-c", script]);
        command
            .env("QUORATE_ENDPOINTS", format!("127.0.0.1:{port}"))
            .current_dir(&dir)
            .stderr(Stdio::null());
        assert_eq!(Job::start(&mut command).ended().code(), Some(128 + 15), "{flag} {args:?}");
        assert_eq!(read(dir.path(), "ended"), "clean\n", "{flag} {args:?}");
    });
}

#[test]
fn descendants_that_proc_hides_get_sigterm_and_are_killed() {
    let hide = "mount -t proc -o hidepid=2 proc /proc";
    if !Command::new("unshare")
        .args(["--mount", "sh", "-c", hide])
        .output()
        .is_ok_and(|it| it.status.success())
    {
        return test_support::skipped("needs root and a mount namespace");
    }
    // An unreadable program is not dumpable, so it is hidden like one with a file capability.
    let setup = format!(
        r#"{hide}; chmod 777 .; install -m 111 /bin/sh hidden; touch quorate
        mount --bind "$0" quorate
        exec setpriv --reuid 65534 --regid 65534 --clear-groups ./quorate lock job -- sh -c "$1""#
    );
    // The subshells use up the process ids that the guard tries after a child has ended.
    let worker = r#"trap 'echo $0 >> terminated' TERM
        for n in $(seq 100); do (:); done
        [ $0 = inner ] || ./hidden -c "$WORKER" inner &
        echo $$ > $0
        while [ -e hidden ]; do sleep 0.05 & wait $!; done"#;
    let script = r#"for n in $(seq 100); do (:); done
        ./hidden -c "$WORKER" outer &
        until [ -s outer ] && [ -s inner ]; do sleep 0.05; done
        [ ! -e /proc/$(cat outer)/stat ] && [ ! -e /proc/$(cat inner)/stat ]"#;

    let nodes = Nodes::start(1, &[]);
    // Another user may be unable to reach the build directory.
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", &setup, quorate_path(), script])
        .env("WORKER", worker)
        .current_dir(&dir);
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.http_port(0)));
    let mut job = Job::start(&mut command);
    assert_eq!(job.ended().code(), Some(0), "the workers should have been hidden");

    for worker in ["outer", "inner"] {
        assert!(
            rustix::process::test_kill_process(pid(dir.path(), worker)).is_err(),
            "{worker} has survived"
        );
    }
    assert_eq!(read(dir.path(), "terminated").matches("outer").count(), 1);
}
