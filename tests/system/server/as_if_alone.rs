//! Signals, the terminal and file descriptors behave the same for a command under `lock` or `run`
//! as for a command that is run directly.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};

use test_support::nodes::{Nodes, quorate_path};
use test_support::{temporary, until};

use super::bad_day::{Job, LogPipe};
use super::doc_examples::lacks;

const WRAPPERS: [&str; 2] =
    ["quorate lock job --", "quorate run --group web --member a:1 --drain 0s --"];

/// Prints the number of each signal that it receives, even for signals in quick succession.
const COUNTER: &str = "
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
print('ready', os.getpid(), flush=True)
while True:
    print(int(signal.sigwait(signal.valid_signals())), flush=True)
";

/// Returns a command with `quorate` on its path and the node as its endpoint.
fn program(name: &str, nodes: &Nodes) -> Command {
    let path = format!(
        "{}:{}",
        Path::new(quorate_path()).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut command = Command::new(name);
    command.env("PATH", path).env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.http_port(0)));
    command.env_remove("QUORATE_MODE").stdin(Stdio::null()).stderr(Stdio::null());
    command
}

fn shell(nodes: &Nodes, script: &str) -> Command {
    let mut command = program("sh", nodes);
    command.args(["-c", script]);
    command
}

fn printed(mut command: Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

fn kill(number: i32, to: &str) {
    assert!(
        Command::new("sh")
            .args(["-c", &format!("kill -{number} {to}")])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn each_signal_arrives_once_whether_it_goes_to_the_process_or_to_its_group() {
    if lacks("python3") {
        return;
    }
    let nodes = Nodes::start(1, &[]);
    // `setsid` moves the command out of the group.
    for wrapper in [WRAPPERS[0], WRAPPERS[1], "quorate lock other -- setsid"] {
        let output = LogPipe::open();
        let mut command = shell(&nodes, &format!("exec {wrapper} python3 -c \"$COUNTER\""));
        let job = Job::start(command.env("COUNTER", COUNTER).stdout(output.stdio()));
        until("it is ready", || output.text().ends_with('\n'));
        let mut expected = output.text();
        let pid = job.0.id();
        let numbers = [
            libc::SIGHUP,
            libc::SIGUSR1,
            libc::SIGUSR2,
            libc::SIGWINCH,
            libc::SIGALRM,
            libc::SIGPIPE,
        ];
        let numbers = numbers.into_iter().chain([
            libc::SIGINT,
            libc::SIGTERM,
            libc::SIGTSTP,
            libc::SIGRTMIN() + 3,
        ]);
        for number in numbers {
            // Signals are forwarded in order, so a duplicate would arrive before the last signal.
            let last = libc::SIGRTMAX();
            for (number, to) in
                [(number, format!("-{pid}")), (last, pid.to_string()), (number, pid.to_string())]
            {
                kill(number, &to);
                expected += &format!("{number}\n");
                until("the signal has arrived", || output.text().len() >= expected.len());
                assert_eq!(output.text(), expected, "{wrapper}");
            }
        }
    }
}

#[test]
fn a_command_inherits_signal_settings_and_descriptors_but_no_secrets() {
    let nodes = Nodes::start(1, &[]);
    for wrapper in WRAPPERS {
        for before in ["", "trap '' HUP INT PIPE;"] {
            for look in
                ["grep -E 'SigIgn|SigBlk' /proc/self/status", "ls /proc/self/fd 7< /dev/null"]
            {
                let alone = printed(shell(&nodes, &format!("{before} exec {look}")));
                assert_eq!(
                    printed(shell(&nodes, &format!("{before} exec {wrapper} {look}"))),
                    alone,
                    "{wrapper}"
                );
            }
        }
        let variables =
            printed(shell(&nodes, &format!("QUORATE_CREDENTIAL=hunter2 {wrapper} env")));
        assert!(
            variables.contains("QUORATE_ENDPOINTS=") && !variables.contains("hunter2"),
            "{wrapper}"
        );

        // The reader of a pipe sees EOF as soon as the command closes the pipe.
        let script = format!("exec {wrapper} sh -c 'echo ready >&3; exec sleep 30 >&- 3>&-' 3>&1");
        let mut job = Job::start(shell(&nodes, &script).stdout(Stdio::piped()));
        let mut text = String::new();
        job.0.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "ready\n");
        kill(libc::SIGTERM, &job.0.id().to_string());
        assert_eq!(job.ended().signal(), Some(libc::SIGTERM), "{wrapper}");
    }
}

#[test]
fn a_signal_terminates_a_waiting_lock_unless_the_signal_is_ignored() {
    let nodes = Nodes::start(1, &[]);
    assert!(shell(&nodes, "quorate register job --owner me").output().unwrap().status.success());
    let errors = LogPipe::open();
    let mut job =
        Job::start(shell(&nodes, "exec nohup quorate lock job -- true").stderr(errors.stdio()));
    until("it waits", || errors.text().contains("waiting for job"));
    for number in [libc::SIGHUP, libc::SIGWINCH, libc::SIGRTMIN()] {
        kill(number, &job.0.id().to_string());
    }
    assert_eq!(job.ended().signal(), Some(libc::SIGRTMIN()));
}

/// An interactive shell on a terminal of its own.
struct Terminal {
    job: Job,
    screen: LogPipe,
    /// The length of the output that has been matched so far.
    seen: usize,
}

impl Terminal {
    fn open(nodes: &Nodes, dir: &Path) -> Self {
        fs::write(dir.join("echo"), "echo listening; while read line; do echo \"got $line\"; done")
            .unwrap();
        let mut command = program("script", nodes);
        command.args([
            "-qc",
            "PS1='prompt> ' exec bash --norc --noediting +o history -ib",
            "/dev/null",
        ]);
        let screen = LogPipe::open();
        let job = Job::start(command.current_dir(dir).stdin(Stdio::piped()).stdout(screen.stdio()));
        let mut terminal = Self { job, screen, seen: 0 };
        terminal.expect("", "prompt> ");
        terminal
    }

    /// Types keys, and waits for a text. A typed line is echoed, so it must not contain the text.
    fn expect(&mut self, keys: &str, text: &str) {
        self.job.0.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
        until(&format!("{keys:?} gives {text:?}"), || {
            self.screen.text()[self.seen..].contains(text)
        });
        self.seen += self.screen.text()[self.seen..].find(text).unwrap() + text.len();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        println!("{}", self.screen.text());
    }
}

#[test]
fn the_terminal_and_job_control_work_as_without_quorate() {
    if lacks("script") || lacks("bash") {
        return;
    }
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    for wrapper in WRAPPERS {
        let mut terminal = Terminal::open(&nodes, dir.path());
        // A script can read the terminal afterwards, even if the command took it and was killed.
        terminal.expect(&format!("sh -c '{wrapper} true; . ./echo'\n"), "listening");
        terminal.expect("one\n", "got one");
        terminal.expect("\x04", "prompt> ");
        terminal.expect(
            &format!("sh -c '{wrapper} bash --norc -ic \"kill -9 \\$$\"; . ./echo'\n"),
            "listening",
        );
        terminal.expect("two\n", "got two");
        terminal.expect("\x04", "prompt> ");
        // The other end of a pipeline reads the terminal, as a pager does.
        terminal.expect(
            &format!("{wrapper} sh -c 'echo; sleep 100' | (read begun; sh echo < /dev/tty)\n"),
            "listening",
        );
        terminal.expect("three\n", "got three");
        terminal.expect("\x03", "prompt> ");
        // Ctrl-Z, bg and fg. Ctrl-C also ends the loop.
        terminal.expect(&format!("{wrapper} sh echo\n"), "listening");
        terminal.expect("\x1a", "Stopped");
        terminal.expect("bg\n", "Stopped");
        terminal.expect("fg\nfour\n", "got four");
        terminal.expect("\x03", "prompt> ");
        terminal.expect(&format!("bash -c 'while :; do {wrapper} sh echo; done'\n"), "listening");
        terminal.expect("\x03", "prompt> ");
        terminal.expect("echo code $?\n", "code 130");
    }
}

#[test]
fn a_command_that_makes_its_own_process_group_keeps_the_terminal() {
    if lacks("script") || lacks("bash") || lacks("perl") {
        return;
    }
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    for wrapper in WRAPPERS {
        let mut terminal = Terminal::open(&nodes, dir.path());
        // The reader is a child of the command, or the command itself.
        for leader in ["timeout 60", "perl -e 'setpgrp; exec @ARGV'"] {
            terminal.expect(&format!("{wrapper} {leader} sh echo\n"), "listening");
            terminal.expect("one\n", "got one");
            terminal.expect("\x1a", "Stopped");
            terminal.expect("fg\ntwo\n", "got two");
            terminal.expect("\x03", "prompt> ");
        }
        // A pager keeps the terminal, and Ctrl-Z still stops the whole job.
        let pipeline =
            "timeout 60 sh -c 'sleep 0.3; echo; exec sleep 60' | (read begun; sh echo < /dev/tty)";
        terminal.expect(&format!("{wrapper} {pipeline}\n"), "listening");
        terminal.expect("three\n", "got three");
        terminal.expect("\x1a", "Stopped");
        terminal.expect("fg\nfour\n", "got four");
        terminal.expect("\x03", "prompt> ");
    }
}
