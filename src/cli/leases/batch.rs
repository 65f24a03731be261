//! `quorate batch`: sends many commands in one request.
//!
//! The input is parsed in two steps. It is first split into commands, once, because standard input
//! cannot be read twice. Each command is then parsed for the mode (`cp` or `ap`), which may not be
//! known until a server has responded.

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_api::batch::{read_command, results};
use quorate_api::{
    Action, BATCH_LEN_MAX, BatchBody, Guard, GuardBody, Holder, Mode, Outcome, Problem, Reply,
};
use quorate_client::{Call, Client, Error};
use quorate_input::Text;
use serde_json::value::RawValue;

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::entries::flags::{AcksArg, GuardArgs, LargeMetaArg};
use crate::cli::entries::guarded;
use crate::cli::output::{
    Format, print_json, print_outcome_text, print_provenance, print_rejection,
};

#[derive(Args, Debug)]
#[command(after_help = "The commands are JSON, as in the HTTP API, for example \
    {\"commands\":[{\"register\":{\"name\":\"billing\",\"owner\":\"worker-1\"}},\
    {\"leave\":{\"group\":\"cameras\",\"member\":\"cam-17\"}}]}. \
    Exit code 1: at least one command was rejected. With guards, none is applied then.")]
pub(crate) struct BatchArgs {
    /// The file with the commands; - is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    large: LargeMetaArg,
    #[command(flatten)]
    guards: GuardArgs,
    #[command(flatten)]
    acks: AcksArg,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(args: BatchArgs) -> anyhow::Result<Exit> {
    let text = match read_input(&args.file) {
        Ok(text) => text,
        Err(error) => return Ok(error.report()),
    };
    let batch = match split_batch(&text) {
        Ok(batch) => batch,
        Err(error) => return Ok(error.report()),
    };

    let parse = |client: &Client| {
        let mut guards = args.guards.parse(client.mode())?;
        if let Some(bodies) = &batch.guards {
            guards.get_or_insert_default().extend(GuardBody::parse_all(client.mode(), bodies)?);
        }
        let actions = parse_commands(client.mode(), &batch.commands)?;
        let metas = actions.iter().filter_map(Action::meta);
        let options = args.large.allow(client.mode(), metas, args.acks.write_options(client)?)?;
        Ok((options, actions, guards))
    };
    args.connect.run(Intent::Write, parse, async |client, (options, actions, guards)| {
        let client = client.with_options(options);
        execute(&client, &actions, guards.as_deref(), args.connect.format()).await
    })
}

/// Splits the input into the JSON of each command, and the guards.
fn split_batch(text: &str) -> Result<BatchBody<'_>, UsageError> {
    // A bare array of commands is accepted too.
    let batch = match text.trim_start().chars().next() {
        Some('[') => {
            serde_json::from_str(text).map(|commands| BatchBody { commands, guards: None })
        }
        _ => serde_json::from_str::<BatchBody>(text),
    };
    let batch =
        batch.map_err(|error| UsageError(format!("expected {{\"commands\":[…]}}: {error}")))?;

    if batch.commands.is_empty() || batch.commands.len() > BATCH_LEN_MAX {
        return Err(UsageError(format!("a batch holds 1 to {BATCH_LEN_MAX} commands")));
    }
    Ok(batch)
}

fn read_input(file: &Path) -> Result<String, UsageError> {
    if file.as_os_str() == "-" {
        let mut bytes = Vec::new();
        std::io::stdin().lock().read_to_end(&mut bytes)?;
        return Ok(Text::decode(&bytes).strict()?);
    }
    connect::read(file)
}

fn parse_commands(mode: Mode, commands: &[&RawValue]) -> Result<Vec<Action>, UsageError> {
    let mut actions = Vec::new();
    for (index, command) in commands.iter().enumerate() {
        match read_command(mode, command) {
            Ok(action) => actions.push(action),
            Err(error) => return Err(UsageError(format!("command {}: {error}", index + 1))),
        }
    }
    Ok(actions)
}

async fn execute(
    client: &Client,
    actions: &[Action],
    guards: Option<&[Guard]>,
    format: Format,
) -> Exit {
    let result = match guards {
        Some(guards) => guarded::execute(client, guards, actions, false).await.and_then(|reply| {
            let Reply { value, revision, provenance } = reply;
            Ok(Reply {
                value: value.map_err(|it| Error::Rejected(it.into()))?,
                revision,
                provenance,
            })
        }),
        None => client.call(Call::batch(client.mode(), actions)).await,
    };
    match result {
        Ok(reply) => print_outcomes(actions, &reply, format),
        Err(Error::Rejected(rejection)) => {
            let subject = match Problem::rejected(&rejection, None).current.map(|it| &it.holder) {
                Some(Holder::Owner(name, _)) => name.as_str(),
                Some(Holder::Member(..)) | None => "an entry of the batch",
            };
            print_rejection(&rejection, subject, format)
        }
        Err(error) => connect::report(&error),
    }
}

/// Prints the outcome of each command. Returns [`Exit::No`] if any command was rejected.
fn print_outcomes(actions: &[Action], reply: &Reply<Vec<Outcome>>, format: Format) -> Exit {
    if format == Format::Json {
        print_json(&results(&reply.value, &reply.revision));
        let rejected = reply.value.iter().any(|outcome| matches!(outcome, Outcome::Rejected(_)));
        return if rejected { Exit::No } else { Exit::Yes };
    }

    let mut worst_exit = Exit::Yes;
    for (action, outcome) in actions.iter().zip(&reply.value) {
        let exit = print_outcome_text(action, outcome, reply.revision.mode());
        worst_exit = worst_exit.max(exit);
    }
    print_provenance(&reply.provenance);
    worst_exit
}
