//! `quorate lock`: runs a command while a name is held, and no longer.
//!
//! Without keep-alives, the command gets SIGTERM when a fifth of the ttl is left. It gets SIGKILL
//! when the lease can no longer be relied on, before the registry gives the name to anybody else.
//! Both signals also go to the processes that the command has started.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use quorate_api::{Meta, Name, Owner, Refusal};
use quorate_client::{Election, Error, HeldName, HeldNameLoss};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Exit;
use super::connect::{Connect, UsageError, report};
use super::hold::parse_ttl;
use super::program::{self, ChildProgram};

/// The share of the ttl that is left for the command when it gets SIGTERM.
const STOP_SHARE: u32 = 5;

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N ended it). If quorate itself fails, standard error has a \
    line that begins with \"quorate: \": 1 the name is taken (with --no-wait), 2 the name was lost and the command stopped, \
    3 the name could not be registered, 64 usage, 126 the command cannot be run, 127 there is no such command."
)]
pub(super) struct LockArgs {
    name: Name,
    /// The owner to register [default: this host and process]
    #[arg(long)]
    owner: Option<Owner>,
    /// How long the name stays taken if this program is killed or cut off
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: Duration,
    /// Do not wait if the name is taken
    #[arg(long)]
    no_wait: bool,
    /// A JSON object to store with the name
    #[arg(long, value_name = "JSON", default_value = "{}")]
    meta: Meta,
    #[command(flatten)]
    connect: Connect,
    /// The command to run; QUORATE_FENCING_TOKEN is set in its environment
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

pub(super) fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    let client = match args.connect.client() {
        Ok(client) => client,
        Err(UsageError(why)) => return Ok(super::usage(&why).into()),
    };
    super::runtime()?.block_on(async {
        let owner = args.owner.clone().unwrap_or_else(default_owner);
        let election = Election::new(&client, &args.name, &owner)?.ttl(args.ttl).meta(args.meta.clone());
        let mut signals = program::signals()?;
        let held = tokio::select! {
            held = hold(&election, args.no_wait) => held,
            Some(signal) = signals.recv() => return Ok(program::signalled(signal)),
        };
        match held {
            Ok(held) => run_command(held, &args, &mut signals).await,
            Err(error) => {
                if let Some(Refusal::NameTaken { current }) = error.refusal() {
                    eprintln!("quorate: {} is {}'s, token {}", args.name, current.holder_text(), current.token);
                    return Ok(Exit::No.into());
                }
                Ok(report(&error).into())
            }
        }
    })
}

async fn hold(election: &Election, no_wait: bool) -> Result<HeldName, Error> {
    let error = match election.try_now().await {
        Err(error) if !no_wait => error,
        held => return held,
    };
    if let Some(Refusal::NameTaken { current }) = error.refusal() {
        eprintln!("waiting for {}, held by {}", election.name(), current.holder_text());
    }
    election.campaign().await
}

/// Returns the host and process id, which tell others where to find the holder.
fn default_owner() -> Owner {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{host}/{}", std::process::id());
    owner.parse().unwrap_or_else(|_| std::process::id().to_string().parse().expect("digits make an owner"))
}

/// Runs the command to its end, or stops it before somebody else can have the name.
async fn run_command(
    held: HeldName,
    args: &LockArgs,
    signals: &mut mpsc::Receiver<Signal>,
) -> anyhow::Result<ExitCode> {
    let token = ("QUORATE_FENCING_TOKEN", held.token().to_string());
    let mut program = match ChildProgram::start(&args.command, Some(token)) {
        Ok(program) => program,
        Err(code) => {
            // Others need not wait for the name. If this fails, it ends with its lease.
            let _ = held.resign().await;
            return Ok(code);
        }
    };
    let stop_time = held.lease().ttl() / STOP_SHARE;
    let why = loop {
        tokio::select! {
            code = program.ended() => return finish(held, &program, code?).await,
            Some(signal) = signals.recv() => program.signal(signal),
            () = until_left(&held, stop_time) => break None,
            lost = held.lost() => break Some(lost),
        }
    };
    stop(held, &mut program, stop_time, why).await
}

/// Waits until the name can be relied on for no more than this time.
async fn until_left(held: &HeldName, stop_time: Duration) {
    loop {
        let left = held.remaining();
        if left <= stop_time {
            return;
        }
        // In short steps, because timers stand still while the machine sleeps.
        sleep((left - stop_time).min(Duration::from_secs(1))).await;
    }
}

/// Asks the command to end, and kills it when no time is left.
async fn stop(
    held: HeldName,
    program: &mut ChildProgram,
    stop_time: Duration,
    why: Option<HeldNameLoss>,
) -> anyhow::Result<ExitCode> {
    match &why {
        Some(why) => eprintln!("quorate: {why}; the command is stopped"),
        None => {
            eprintln!(
                "quorate: the lease could not be renewed; the command is stopped before somebody else can have the name"
            )
        }
    }
    program.signal(Signal::TERM);
    let time_is_up = async {
        match why {
            // Somebody else has the name already, so the command only needs time to end well.
            Some(HeldNameLoss::Taken(_)) => sleep(stop_time).await,
            Some(HeldNameLoss::Lease(_)) => {}
            // A later keep-alive does not save the command: it already got SIGTERM.
            None => {
                let _ = timeout(stop_time, held.lost()).await;
            }
        }
    };
    tokio::select! {
        _ = program.ended() => {}
        () = time_is_up => {}
    }
    // The first process may have ended before the others of its group.
    program.signal(Signal::KILL);
    program.ended().await?;
    if held.is_held() {
        // Others need not wait for the name. If this fails, it ends with its lease.
        let _ = held.resign().await;
    }
    Ok(Exit::Unknown.into())
}

async fn finish(held: HeldName, program: &ChildProgram, code: ExitCode) -> anyhow::Result<ExitCode> {
    // Processes that the command has left behind must not continue without the name.
    program.signal(Signal::KILL);
    if let Err(error) = held.resign().await {
        eprintln!("quorate: the name was not given up and will end with its lease: {error}");
    }
    Ok(code)
}
