//! `quorate batch`: sends many commands in one request.

use std::io::Read;
use std::path::PathBuf;

use clap::Args;
use quorate_api::batch::{read_command, results};
use quorate_api::{Action, BATCH_LEN_MAX, BatchBody, Mode, Outcome, Reply};
use quorate_client::{Call, Client};
use serde_json::value::RawValue;

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::entries::registry::AcksArg;
use crate::cli::output::{Format, print_json, print_outcome_text, print_provenance};

#[derive(Args, Debug)]
#[command(after_help = "The commands are JSON, as in the HTTP API, for example \
    {\"commands\":[{\"register\":{\"name\":\"billing\",\"owner\":\"worker-1\"}},\
    {\"leave\":{\"group\":\"cameras\",\"member\":\"cam-17\"}}]}. \
    Exit code 1: at least one command was rejected.")]
pub(crate) struct BatchArgs {
    /// The file with the commands; - is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    acks: AcksArg,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(args: BatchArgs) -> anyhow::Result<Exit> {
    let commands = match read_commands(&args) {
        Ok(commands) => commands,
        Err(UsageError(reason)) => return Ok(crate::cli::usage(&reason)),
    };
    let execute = async |client: &Client, actions: Vec<Action>| {
        let client = args.acks.acks.map_or_else(|| client.clone(), |nodes| client.with_acks(nodes));
        match client.call(Call::batch(client.mode(), &actions)).await {
            Ok(reply) => print_outcomes(&actions, &reply, args.connect.format()),
            Err(error) => connect::report(&error),
        }
    };
    args.connect.run(Intent::Write, |client| parse(client.mode(), &commands), execute)
}

/// Prints the outcome of each command. Returns [`Exit::No`] if any command was rejected.
fn print_outcomes(actions: &[Action], reply: &Reply<Vec<Outcome>>, format: Format) -> Exit {
    if format == Format::Json {
        print_json(&results(&reply.value, &reply.revision));
        let rejected = reply.value.iter().any(|outcome| matches!(outcome, Outcome::Rejected(_)));
        return if rejected { Exit::No } else { Exit::Yes };
    }
    let mode = reply.revision.mode();
    let exits = actions
        .iter()
        .zip(&reply.value)
        .map(|(action, outcome)| print_outcome_text(action, outcome, mode));
    let exit = exits.max().unwrap_or(Exit::Yes);
    print_provenance(&reply.provenance);
    exit
}

fn read_commands(args: &BatchArgs) -> Result<Vec<Box<RawValue>>, UsageError> {
    let mut text = Vec::new();
    if args.file.as_os_str() == "-" {
        std::io::stdin().lock().read_to_end(&mut text)?;
    } else {
        text = std::fs::read(&args.file)
            .map_err(|error| UsageError(format!("{}: {error}", args.file.display())))?;
    }
    // A bare array of commands is accepted too.
    let commands = match text.trim_ascii_start().first() {
        Some(b'[') => serde_json::from_slice::<Vec<&RawValue>>(&text),
        _ => serde_json::from_slice::<BatchBody>(&text).map(|body| body.commands),
    };
    let commands =
        commands.map_err(|error| UsageError(format!("expected {{\"commands\":[…]}}: {error}")))?;
    if commands.is_empty() || commands.len() > BATCH_LEN_MAX {
        return Err(UsageError(format!("a batch holds 1 to {BATCH_LEN_MAX} commands")));
    }
    Ok(commands.into_iter().map(RawValue::to_owned).collect())
}

fn parse(mode: Mode, commands: &[Box<RawValue>]) -> Result<Vec<Action>, UsageError> {
    let actions = commands.iter().enumerate().map(|(at, raw)| {
        read_command(mode, raw).map_err(|error| UsageError(format!("command {}: {error}", at + 1)))
    });
    actions.collect()
}
