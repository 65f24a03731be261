//! The commands on names (`register`, `whereis`, `unregister` and `names`) and on groups (`join`,
//! `leave`, `members` and `groups`).
//!
//! A command passes through three steps. clap reads the flags into a [`RegistryCommand`]. [`parse`]
//! checks the flags against the mode (`cp` or `ap`), and translates them into an [`Operation`].
//! [`execute`] then sends the requests and prints the response.

use std::time::Duration;

use clap::Subcommand;
use quorate_api::{
    Action, Consistency, DeleteOutcome, DeletePrefixBody, Entry, Group, Guard, Member, Meta, Mode,
    Name, NodeId, Outcome, Owner, PrefixTarget, Query, Reply, Token,
};
use quorate_client::{CallOptions, Cause, Client, Code, Error};
use quorate_process::shell_word;

use super::delete_prefix::{self, PrefixArgs};
use super::flags::{
    AcksArg, ConditionArgs, ConsistencyArgs, GuardArgs, HiddenArg, LargeMetaArg, NoMetaArg,
    PageArgs, PrefixPageArgs, UntilArgs, any_meta, run_query, small_meta,
};
use super::guarded;
use super::hold::{hold_membership, hold_name, reporting_client};
use super::keep_meta;
use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::output::{Format, key_of, print_outcome, print_query_result};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RegistryCommand {
    /// Registers a name for an owner
    Register {
        /// The name to register
        name: Name,
        /// The owner, such as its address or process id
        #[arg(long)]
        owner: Owner,
        /// A JSON object to store with the name [default: this owner's current metadata; with
        /// --ttl, {}]
        #[arg(long, value_name = "JSON", value_parser = any_meta)]
        meta: Option<Meta>,
        #[command(flatten)]
        large: LargeMetaArg,
        #[command(flatten)]
        until: UntilArgs,
        #[command(flatten)]
        condition: ConditionArgs,
        #[command(flatten)]
        guards: GuardArgs,
        #[command(flatten)]
        acks: AcksArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Shows who owns a name
    #[command(aliases = ["lookup", "get"])]
    Whereis {
        /// The name to look up
        name: Name,
        /// Succeed only if this is the name's current fencing token
        #[arg(long)]
        token: Option<String>,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        hidden: HiddenArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Deletes a name, or all names with a prefix
    Unregister {
        /// The name to release
        #[arg(id = "key", value_name = "NAME", required_unless_present = "prefix")]
        name: Option<Name>,
        #[command(flatten)]
        many: PrefixArgs,
        /// Delete only the registration with this fencing token, never a later one
        #[arg(long)]
        token: Option<String>,
        #[command(flatten)]
        guards: GuardArgs,
        #[command(flatten)]
        acks: AcksArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists names
    #[command(aliases = ["ls", "list"])]
    Names {
        #[command(flatten)]
        page: PrefixPageArgs,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        hidden: HiddenArg,
        #[command(flatten)]
        meta: NoMetaArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Adds a member to a group
    Join {
        /// The group to join
        group: Group,
        /// The member's id, such as its address
        member: Member,
        /// A JSON object to store with the membership [default: its current metadata; with --ttl,
        /// {}]
        #[arg(long, value_name = "JSON", value_parser = small_meta)]
        meta: Option<Meta>,
        #[command(flatten)]
        until: UntilArgs,
        #[command(flatten)]
        guards: GuardArgs,
        #[command(flatten)]
        acks: AcksArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Removes a member from a group, or empties all groups under a prefix
    Leave {
        /// The group to leave
        #[arg(id = "key", value_name = "GROUP", required_unless_present = "prefix")]
        group: Option<Group>,
        /// The member to remove
        #[arg(required_unless_present = "prefix")]
        member: Option<Member>,
        #[command(flatten)]
        many: PrefixArgs,
        /// Delete only the membership with this fencing token, never a later one
        #[arg(long)]
        token: Option<String>,
        #[command(flatten)]
        guards: GuardArgs,
        #[command(flatten)]
        acks: AcksArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists the members of a group
    Members {
        /// The group to list
        group: Group,
        /// List only members that joined through the server with this node id
        #[arg(long, value_name = "ID")]
        node: Option<NodeId>,
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        hidden: HiddenArg,
        #[command(flatten)]
        meta: NoMetaArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists groups
    Groups {
        #[command(flatten)]
        page: PrefixPageArgs,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        connect: Connect,
    },
}

impl RegistryCommand {
    fn holds_lease(&self) -> bool {
        match self {
            RegistryCommand::Register { until, .. } | RegistryCommand::Join { until, .. } => {
                until.ttl.is_some()
            }
            _ => false,
        }
    }

    fn intent(&self) -> Intent {
        match self {
            RegistryCommand::Register { .. }
            | RegistryCommand::Join { .. }
            | RegistryCommand::Unregister { .. }
            | RegistryCommand::Leave { .. } => Intent::Write,
            RegistryCommand::Whereis { .. }
            | RegistryCommand::Names { .. }
            | RegistryCommand::Members { .. }
            | RegistryCommand::Groups { .. } => Intent::Read,
        }
    }

    fn connect(&self) -> &Connect {
        match self {
            RegistryCommand::Register { connect, .. }
            | RegistryCommand::Whereis { connect, .. }
            | RegistryCommand::Unregister { connect, .. }
            | RegistryCommand::Names { connect, .. }
            | RegistryCommand::Join { connect, .. }
            | RegistryCommand::Leave { connect, .. }
            | RegistryCommand::Members { connect, .. }
            | RegistryCommand::Groups { connect, .. } => connect,
        }
    }
}

/// A command whose arguments are valid in the client's mode.
struct ParsedCommand {
    operation: Operation,
    options: CallOptions,
}

/// The work that a command asks for.
enum Operation {
    /// A write that is sent as it is.
    Write(Action),
    /// A `register` or `join` without `--meta`, which preserves the entry's current metadata.
    WriteKeepingMeta(Action),
    /// Either kind of write, with guards.
    WriteGuarded {
        action: Action,
        guards: Vec<Guard>,
        keeps_meta: bool,
    },
    Query(Query),
    DeletePrefix(DeletePrefixBody),
    /// A `register --ttl`, which holds the name until this process exits.
    HoldName {
        name: Name,
        owner: Owner,
        meta: Meta,
        ttl: Duration,
    },
    /// A `join --ttl`, which holds the membership until this process exits.
    HoldMembership {
        group: Group,
        member: Member,
        meta: Meta,
        ttl: Duration,
    },
}

pub(crate) fn run(command: RegistryCommand) -> anyhow::Result<Exit> {
    let connect = command.connect();
    if command.holds_lease() {
        return connect::run(prepare_holder(&command));
    }

    connect.run(
        command.intent(),
        |client| parse(client, &command),
        async |client, parsed| execute(client, parsed, connect.format()).await,
    )
}

/// Returns the future that runs a command with `--ttl`. Unlike the other commands, such a command
/// never adopts the server's default mode (see [`Connect::mode`]).
fn prepare_holder(
    command: &RegistryCommand,
) -> Result<impl Future<Output = anyhow::Result<Exit>>, UsageError> {
    let connect = command.connect();
    let client = reporting_client(connect)?;
    let parsed = parse(&client, command)?;

    Ok(async move {
        connect.note_holders_mode(&client);
        Ok(execute(&client, parsed, connect.format()).await)
    })
}

/// Checks a command for the client's mode. Sends no request.
fn parse(client: &Client, command: &RegistryCommand) -> Result<ParsedCommand, UsageError> {
    let mut operation = parse_operation(client.mode(), command.clone())?;

    let mut options = match command {
        RegistryCommand::Register { acks, guards, .. }
        | RegistryCommand::Unregister { acks, guards, .. }
        | RegistryCommand::Join { acks, guards, .. }
        | RegistryCommand::Leave { acks, guards, .. } => {
            if let Some(guards) = guards.parse(client.mode())? {
                operation = add_guards(operation, guards)?;
            }
            acks.write_options(client)?
        }

        RegistryCommand::Whereis { consistency, hidden, .. } => {
            CallOptions { include_hidden: hidden.include, ..consistency.read_options(client)? }
        }
        RegistryCommand::Names { consistency, hidden, meta, .. }
        | RegistryCommand::Members { consistency, hidden, meta, .. } => CallOptions {
            include_hidden: hidden.include,
            omits_meta: meta.no_meta,
            ..consistency.read_options(client)?
        },

        RegistryCommand::Groups { consistency, .. } => consistency.read_options(client)?,
    };
    if let RegistryCommand::Register { meta, large, .. } = command {
        options = large.allow(client.mode(), meta.iter(), options)?;
    }

    Ok(ParsedCommand { operation, options })
}

fn add_guards(operation: Operation, guards: Vec<Guard>) -> Result<Operation, UsageError> {
    let keeps_meta = matches!(operation, Operation::WriteKeepingMeta(_));
    match operation {
        Operation::Write(action) | Operation::WriteKeepingMeta(action) => {
            Ok(Operation::WriteGuarded { action, guards, keeps_meta })
        }
        _ => Err("a guard protects one write: leave out --ttl or --prefix".into()),
    }
}

fn parse_operation(mode: Mode, command: RegistryCommand) -> Result<Operation, UsageError> {
    let operation = match command {
        RegistryCommand::Register { name, owner, meta, until, condition, .. } => {
            let has_meta = meta.is_some();
            let meta = meta.unwrap_or_else(Meta::empty);
            if let Some(ttl) = until.ttl {
                return Ok(Operation::HoldName { name, owner, meta, ttl });
            }

            let condition = condition.parse(mode)?;
            let action = Action::Register { name, owner, meta, lease: until.lease, condition };
            if has_meta { Operation::Write(action) } else { Operation::WriteKeepingMeta(action) }
        }

        RegistryCommand::Join { group, member, meta, until, .. } => {
            let has_meta = meta.is_some();
            let meta = meta.unwrap_or_else(Meta::empty);
            if let Some(ttl) = until.ttl {
                return Ok(Operation::HoldMembership { group, member, meta, ttl });
            }

            let action = Action::Join { group, member, meta, lease: until.lease };
            if has_meta { Operation::Write(action) } else { Operation::WriteKeepingMeta(action) }
        }

        // A deletion names either one entry or a prefix.
        RegistryCommand::Unregister { name: Some(name), token, .. } => {
            Operation::Write(Action::Unregister { name, token: parse_token(mode, token)? })
        }
        RegistryCommand::Unregister { many, .. } => {
            Operation::DeletePrefix(many.request(PrefixTarget::Names)?)
        }
        RegistryCommand::Leave { group: Some(group), member: Some(member), token, .. } => {
            Operation::Write(Action::Leave { group, member, token: parse_token(mode, token)? })
        }
        RegistryCommand::Leave { many, .. } => {
            Operation::DeletePrefix(many.request(PrefixTarget::Members)?)
        }

        RegistryCommand::Whereis { name, token, .. } => {
            Operation::Query(Query::Whereis { name, token: parse_token(mode, token)? })
        }
        RegistryCommand::Names { page, .. } => Operation::Query(Query::Names { page: page.into() }),
        RegistryCommand::Members { group, node, page, .. } => {
            Operation::Query(Query::Members { group, page: page.into(), node })
        }
        RegistryCommand::Groups { page, .. } => {
            Operation::Query(Query::Groups { page: page.into() })
        }
    };
    Ok(operation)
}

/// Parses the fencing token of `--token`, whose syntax depends on the mode.
fn parse_token(mode: Mode, text: Option<String>) -> Result<Option<Token>, UsageError> {
    match text {
        Some(text) => Ok(Some(Token::parse(mode, &text)?)),
        None => Ok(None),
    }
}

async fn execute(client: &Client, command: ParsedCommand, format: Format) -> Exit {
    let client = &client.with_options(command.options);
    match command.operation {
        Operation::Write(action) => {
            let deposed = leased_holder(client, &action).await;
            match client.execute(&action).await {
                Ok(reply) => {
                    let exit = print_outcome(&action, &reply, format);
                    if let (Some(deposed), Outcome::Ended(DeleteOutcome::Now)) =
                        (deposed, reply.value)
                    {
                        suggest_yield(&deposed);
                    }
                    exit
                }
                Err(error) => connect::report(&error),
            }
        }
        Operation::WriteKeepingMeta(action) => match keep_meta::execute(client, &action).await {
            Ok(reply) => print_outcome(&action, &reply, format),
            Err(error) => connect::report(&error),
        },
        Operation::WriteGuarded { action, guards, keeps_meta } => {
            match write_guarded(client, &action, &guards, keeps_meta).await {
                Ok(reply) => print_outcome(&action, &reply, format),
                Err(error) => connect::report(&error),
            }
        }
        Operation::Query(query) => match run_query(client, query.clone()).await {
            Ok(reply) => print_query_result(&query, &reply, format),
            Err(error) => {
                let exit = connect::report_with(&error, suggest_weaker_read(client));
                let is_malformed =
                    matches!(error.cause(), Some(Cause::Rejected { code: Code::Malformed, .. }));
                if is_malformed && client.options().omits_meta {
                    eprintln!(
                        "if the servers do not know meta, upgrade them, or leave out --no-meta"
                    );
                }
                exit
            }
        },
        Operation::DeletePrefix(request) => delete_prefix::run(client, request, format).await,
        Operation::HoldName { name, owner, meta, ttl } => {
            hold_name(client, name, owner, meta, ttl, format).await
        }
        Operation::HoldMembership { group, member, meta, ttl } => {
            hold_membership(client, group, member, meta, ttl, format).await
        }
    }
}

/// Returns the entry that an action is about to unregister in `cp`, if it has a live lease. This is
/// only for a note, so it needs no quorum, and a failure counts as none.
async fn leased_holder(client: &Client, action: &Action) -> Option<Entry> {
    let (Mode::Cp, Action::Unregister { name, .. }) = (client.mode(), action) else { return None };
    let options = CallOptions {
        timeout: client.options().timeout / 4,
        consistency: Some(Consistency::Stale),
        large_meta: Some(false),
        ..client.options().clone()
    };
    let entry = client.with_options(options).without_retries().whereis(name).await.ok()??;
    if entry.lease.is_some() && !entry.lingering { Some(entry) } else { None }
}

fn suggest_yield(deposed: &Entry) {
    eprintln!(
        "note: {} held the name under a lease, and may work alongside the next holder until it \
         notices; `quorate yield {}` lets a holder stop first",
        deposed.holder_text(),
        shell_word(key_of(deposed))
    );
}

async fn write_guarded(
    client: &Client,
    action: &Action,
    guards: &[Guard],
    keeps_meta: bool,
) -> Result<Reply<Outcome>, Error> {
    let actions = std::slice::from_ref(action);
    let Reply { value, revision, provenance } =
        guarded::execute(client, guards, actions, keeps_meta).await?;
    let value = value.map_or_else(Outcome::Rejected, |mut outcomes| outcomes.remove(0));
    Ok(Reply { value, revision, provenance })
}

/// Returns the advice for a query that has failed because too few servers can be reached.
fn suggest_weaker_read(client: &Client) -> &'static str {
    match client.options().consistency {
        Some(Consistency::Quorum(_)) => "ask fewer servers with a smaller --r",
        _ => "read what this server has with --consistency stale",
    }
}
