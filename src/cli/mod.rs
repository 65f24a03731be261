//! The command line, in reading order:
//!
//! - this file: all commands, their help and exit codes
//! - [`connect`], [`output`], [`logging`]: sending requests, and printing responses and logs
//! - [`environment`]: rejects environment variables that would be ignored or misread
//! - [`secrets`]: keeps a secret in the wrong flag out of errors and logs
//! - [`private_file`]: writes a secret or a backup, privately and atomically
//! - [`os_signals`]: the signals that stop a command, and those that a server ignores
//! - [`entries`], [`names`], [`groups`], [`leases`], [`local_cluster`], [`servers`]: the commands,
//!   by the sections of `--help`
//! - [`program`]: supervises the child process of `lock` and `run`
//! - `referee`: `compare` and the other commands of the referee, which a build may leave out
//! - `reference_tests`: generate the manual's lists of commands and settings

#[macro_use]
mod stdout;

mod connect;
mod entries;
mod environment;
mod groups;
mod leases;
mod local_cluster;
mod logging;
mod names;
mod os_signals;
mod output;
mod private_file;
mod program;
#[cfg(feature = "referee")]
mod referee;
#[cfg(all(test, feature = "referee"))]
mod reference_tests;
mod secrets;
mod servers;

use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_process::{LogQueue, STDERR, STDOUT};
use quorate_server::{RELEASE, Versions};

use self::entries::registry;
use self::groups::{messages, run};
use self::leases::{batch, lease, watch};
use self::local_cluster::{dev, faults};
use self::names::{conflicts, describe, history, lock, yielding};
use self::servers::{
    agent, backup, cluster, completions, credential, health, process_limits, provision, restore,
    serve, tenants,
};

/// The exit codes of all commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    /// Done, found, all guarantees hold, or linearizable.
    Yes = 0,
    /// Rejected, not found, a guarantee is violated, or not linearizable.
    No = 1,
    /// The request may have been applied, or the check was inconclusive.
    Unknown = 2,
    /// Certainly not done, no server reached, or the referee failed.
    NotDone = 3,
    /// The node was removed from its cluster, so it should not be restarted.
    Removed = 4,
    /// The arguments are wrong (`EX_USAGE` in sysexits.h).
    Usage = 64,
    /// The output could not be written. The request may have been applied.
    OutputFailed = 74,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}

/// Returns the text of `--version`.
fn version() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| format!("{RELEASE} (protocol {})", Versions::default()));
    &TEXT
}

/// A replicated registry of names and groups, with two modes: cp (Raft) and ap (gossip).
#[derive(Parser)]
#[command(
    version = version(),
    max_term_width = 110,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Local(faults::LocalCommand),
    #[command(flatten)]
    Registry(registry::RegistryCommand),
    /// Shows who has held a name in cp, and why that ended
    History(history::HistoryArgs),
    /// Shows who holds a lock, a semaphore or the shards of a pool in cp, and who waits
    Describe(describe::DescribeArgs),
    /// Asks the holder of a name or permit in cp to stop and release it, and waits for that
    Yield(yielding::YieldArgs),
    /// Lists ap names that had two owners, and which owner lost
    Conflicts(conflicts::ConflictsArgs),
    /// Sends a message to the owner of a name
    Send(messages::SendArgs),
    /// Sends a message to every member of a group
    Publish(messages::PublishArgs),
    /// Prints the messages for an owner or member as they arrive
    Inbox(messages::InboxArgs),
    /// Runs a command while holding a name, so that only one machine runs it at a time
    Lock(lock::LockArgs),
    /// Runs a program, and keeps it in a group while it is healthy
    Run(run::RunArgs),
    /// Manages leases; names and memberships expire with their lease
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Prints changes as they happen
    Watch(watch::WatchArgs),
    /// Sends many commands in one request
    Batch(batch::BatchArgs),
    /// Runs a local cluster to try things out
    Dev(dev::DevArgs),
    /// Writes the certificates, secrets and settings for the machines of a secure cluster
    Provision(provision::ProvisionArgs),
    /// Runs one server
    Serve(Box<serve::ServeCommand>),
    /// Serves DNS and a part of Consul's API to the programs on this machine
    Agent(agent::AgentArgs),
    /// Checks whether the server on this machine is alive, or ready
    Health(health::HealthArgs),
    /// Shows the cluster's status, or changes its members
    #[command(alias = "status")]
    Cluster(cluster::ClusterArgs),
    /// Shows who uses the registries, by credential and by prefix
    Usage(tenants::UsageArgs),
    /// Saves the whole cp table in a file, or verifies such a file
    Backup(backup::BackupArgs),
    /// Creates the first server of a new cluster from a backup, offline
    Restore(restore::RestoreArgs),
    /// Creates, lists and revokes access tokens
    #[command(subcommand)]
    Credential(credential::CredentialCommand),
    /// Prints completions for your shell
    Completions(completions::CompletionsArgs),
    #[cfg(feature = "referee")]
    #[command(flatten)]
    Referee(referee::RefereeCommand),
}

/// The groups in which `--help` lists the commands.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Names",
        &[
            "register",
            "whereis",
            "unregister",
            "names",
            "history",
            "describe",
            "yield",
            "conflicts",
            "lock",
        ],
    ),
    (
        "Groups and messages",
        &["join", "leave", "members", "groups", "run", "send", "publish", "inbox"],
    ),
    ("Leases and changes", &["lease", "watch", "batch"]),
    ("Local cluster", &["dev", "cut", "heal", "kill", "pause", "resume", "restart"]),
    (
        "Servers",
        &[
            "provision",
            "serve",
            "agent",
            "health",
            "cluster",
            "usage",
            "backup",
            "restore",
            "credential",
            "completions",
        ],
    ),
    #[cfg(feature = "referee")]
    ("Referee", &["compare", "check", "export", "clean"]),
];

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // `lock` and `run` start this executable again, under other names, to watch their child.
    if let Some(code) = program::run_helper() {
        return code;
    }

    // Do this before parsing, which takes long enough for a SIGHUP to arrive.
    if std::env::args_os().nth(1).is_some_and(|command| command == "serve" || command == "agent") {
        os_signals::ignore_signals();
    }
    environment::trim_values(Cli::command);
    let command = match parse_arguments() {
        Ok(command) => command,
        Err(exit) => return exit.into(),
    };

    // By default, anstream strips control characters from piped output, which would alter
    // metadata. clap has printed its help by now, and nothing else uses colours.
    anstream::ColorChoice::AlwaysAnsi.write_global();

    // Print this error directly, because the queue of the log would need a thread.
    if let Err(reason) = check_process_limits(&command) {
        eprintln!("quorate: {reason}");
        return Exit::NotDone.into();
    }

    // This configures the allocator, which must happen before the log starts a thread.
    if let Command::Serve(_) = command {
        quorate_server::purge_in_background();
    }
    start_logging(&command);

    let code = match run_command(command) {
        Ok(code) => code,
        Err(error) => {
            STDERR.last_line(&format!("quorate: {}", in_one_line(&error)));
            Exit::NotDone.into()
        }
    };
    finish_output(code)
}

/// Parses the arguments. If they select no command to run, prints the reason or the requested help,
/// and returns the exit code.
fn parse_arguments() -> Result<Command, Exit> {
    let mut program = secrets::hide_in_help(command_line());
    let matches = program.try_get_matches_from_mut(std::env::args_os());
    if let Ok(matches) = &matches
        && let Err(reason) = secrets::check(&program, matches)
    {
        eprintln!("quorate: {reason}");
        return Err(Exit::Usage);
    }

    match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => Ok(cli.command),
        Err(error) => {
            // A mistake in the environment may be the cause.
            if error.use_stderr()
                && let Err(reason) = environment::check(Cli::command)
            {
                eprintln!("quorate: {reason}");
                return Err(Exit::Usage);
            }

            if let Some(text) = secrets::redact(&error) {
                eprintln!("{}", text.trim_end());
                return Err(Exit::Usage);
            }

            // clap returns `--help` and `--version` as errors too, but prints them to stdout.
            let _ = error.print();
            Err(if error.use_stderr() { Exit::Usage } else { Exit::Yes })
        }
    }
}

/// Returns the command line definition, with a help template that groups the commands, because clap
/// cannot group them.
fn command_line() -> clap::Command {
    let cli = Cli::command();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{heading}:\n");
        for command in cli.get_subcommands().filter(|command| names.contains(&command.get_name())) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            list += &format!("  {:<12} {about}\n", command.get_name());
        }
    }

    cli.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{list}\nOptions:\n{{options}}"
    ))
}

fn check_process_limits(command: &Command) -> Result<(), String> {
    let processes = match command {
        Command::Serve(_) | Command::Agent(_) => 1,
        Command::Dev(args) => args.processes(),
        _ => return Ok(()),
    };
    process_limits::check(processes)
}

fn start_logging(command: &Command) {
    match command {
        Command::Serve(args) => logging::start_for_node(args.node.log_format),
        Command::Agent(args) => logging::start_for_node(args.log_format),
        #[cfg(feature = "referee")]
        Command::Referee(_) => logging::start_for_command(logging::REFEREE_FILTER),
        _ => logging::start_for_command(logging::COMMAND_FILTER),
    }
}

fn run_command(command: Command) -> anyhow::Result<ExitCode> {
    if let Err(reason) = environment::check(Cli::command) {
        return Ok(usage(&reason).into());
    }

    let result = match command {
        Command::Provision(args) => provision::run(&args),
        Command::Serve(args) => serve::run(*args),
        Command::Agent(args) => agent::run(args),
        Command::Health(args) => health::run(args),
        Command::Dev(args) => dev::run(args),
        Command::Local(command) => faults::run(command),
        Command::Registry(command) => registry::run(command),
        Command::Lease(command) => lease::run(command),
        Command::Watch(args) => watch::run(args),
        Command::Send(args) => messages::send(args),
        Command::Publish(args) => messages::publish(args),
        Command::Inbox(args) => messages::inbox(args),
        Command::Batch(args) => batch::run(args),
        Command::History(args) => history::run(args),
        Command::Describe(args) => describe::run(args),
        Command::Yield(args) => yielding::run(args),
        Command::Conflicts(args) => conflicts::run(args),
        Command::Cluster(args) => cluster::run(args),
        Command::Usage(args) => tenants::show_usage(args),
        Command::Completions(args) => Ok(completions::run(&args, Cli::command())),
        // These two pass on the exit code of their child, which need not be an `Exit`.
        Command::Lock(args) => return lock::run(args),
        Command::Run(args) => return run::run(args),
        Command::Credential(command) => credential::run(command),
        Command::Backup(args) => backup::backup(args),
        Command::Restore(args) => restore::run(args),
        #[cfg(feature = "referee")]
        Command::Referee(command) => referee::run(command),
    };
    result.map(ExitCode::from)
}

/// Flushes the output, and returns the exit code: `code`, unless the output could not be written.
fn finish_output(mut code: ExitCode) -> ExitCode {
    if let Some(error) = stdout::write_error() {
        STDERR.last_line(&format!(
            "quorate: cannot write to standard output: {error}; the output is incomplete, and \
             the command's changes were not undone"
        ));
        code = Exit::OutputFailed.into();
    }

    // The flushes time out, because a script or supervisor waits for this process to exit even if
    // the reader of its output is stuck.
    STDOUT.flush(LogQueue::EXIT_TIMEOUT);
    STDERR.flush(LogQueue::EXIT_TIMEOUT);
    code
}

/// Joins an error and its causes, without causes that the error itself repeats.
fn in_one_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if line.is_empty() {
            line = cause;
        } else if !line.contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    line
}

/// Prints what is wrong with the arguments.
fn usage(reason: &str) -> Exit {
    STDERR.last_line(&format!("quorate: {reason}"));
    Exit::Usage
}

/// Sets the umask so that new files and directories are private to this user. sled creates its own
/// files, and has no option for their permissions.
fn keep_files_private() {
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_command_once() {
        Cli::command().debug_assert();
        let mut listed =
            GROUPS.iter().flat_map(|(_, commands)| commands.iter().copied()).collect::<Vec<_>>();
        let cli = Cli::command();
        let mut commands = cli.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>();
        listed.sort_unstable();
        commands.sort_unstable();
        assert_eq!(listed, commands);
    }
}
