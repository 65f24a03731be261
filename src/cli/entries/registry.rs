//! `quorate register`, `whereis`, `unregister` and `names`; `join`, `leave`, `members` and
//! `groups`.

use std::pin::Pin;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_api::{
    Action, ConditionFields, Consistency, DeletePrefixBody, Group, LeaseId, Member, Meta, Mode,
    Name, NodeId, Owner, PAGE_LIMIT_MAX, Page, PrefixTarget, Query, QueryResult, Reply, Token,
};
use quorate_client::{CallOptions, Client, Election, Error};
use quorate_server::number;

use super::delete_prefix::{self, PrefixArgs};
use super::hold::{hold_membership, hold_name, parse_ttl, reporting_client};
use super::keep_meta;
use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::output::{Format, print_outcome, print_query_result};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RegistryCommand {
    /// Registers a name for an owner
    Register {
        /// The name to register
        name: Name,
        /// The owner, such as its address or process id
        #[arg(long)]
        owner: Owner,
        /// A JSON object to store with the name [default: this owner's current metadata, or {}]
        #[arg(long, value_name = "JSON")]
        meta: Option<Meta>,
        #[command(flatten)]
        until: UntilArgs,
        #[command(flatten)]
        condition: ConditionArgs,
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
        acks: AcksArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists names
    #[command(aliases = ["ls", "list"])]
    Names {
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        hidden: HiddenArg,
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
        #[arg(long, value_name = "JSON")]
        meta: Option<Meta>,
        #[command(flatten)]
        until: UntilArgs,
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
        page: PartArgs,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        hidden: HiddenArg,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists groups
    Groups {
        #[command(flatten)]
        page: PageArgs,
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

/// How long an entry lasts.
#[derive(Args, Clone, Debug)]
#[group(multiple = false)]
pub(crate) struct UntilArgs {
    /// Bind the entry to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long)]
    lease: Option<LeaseId>,
    /// Keep running, and hold the entry until this command exits. If the command is killed, the
    /// entry expires after this time, such as 10s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
}

#[derive(Args, Clone, Debug)]
#[group(multiple = false, conflicts_with = "ttl")]
pub(crate) struct ConditionArgs {
    /// Take the name from its current owner
    #[arg(long)]
    takeover: bool,
    /// Register only if this is still the current fencing token; with a different --owner, this
    /// hands the name over
    #[arg(long)]
    token: Option<String>,
    /// Register only if the entry has not changed since this revision (*: only if it exists)
    #[arg(long, value_name = "REVISION")]
    if_match: Option<String>,
    /// Register only if the name is free; fail even if this owner already holds it
    #[arg(long)]
    if_absent: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AcksArg {
    /// ap only: wait until this many servers have stored the write
    #[arg(long = "w", value_name = "SERVERS", value_parser = number::<usize>(1..=u64::MAX))]
    pub acks: Option<usize>,
}

#[derive(Args, Clone, Debug)]
#[group(multiple = false)]
pub(crate) struct ConsistencyArgs {
    /// cp only: linearizable or stale
    #[arg(long, value_name = "LEVEL", value_parser = ["linearizable", "stale"])]
    consistency: Option<String>,
    /// ap only: merge the responses of this many servers
    #[arg(long = "r", value_name = "SERVERS", value_parser = number::<usize>(1..=u64::MAX))]
    quorum: Option<usize>,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct HiddenArg {
    /// ap only: include entries whose lease is kept alive on an unreachable server
    #[arg(long = "hidden")]
    include: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PageArgs {
    /// List only items with this prefix
    #[arg(long, default_value = "")]
    prefix: String,
    #[command(flatten)]
    part: PartArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PartArgs {
    /// List only items after this one, to get the next page
    #[arg(long)]
    pub after: Option<String>,
    /// List only one page of at most this many items [default: list all items]
    #[arg(long, value_parser = number::<usize>(1..=PAGE_LIMIT_MAX as u64))]
    pub limit: Option<usize>,
}

/// The limit of a page that stands for the whole list.
const NO_LIMIT: usize = usize::MAX;

/// Runs a query. A list is read to its end, unless the user has passed `--limit`.
pub(crate) async fn run_query(
    client: &Client,
    mut query: Query,
) -> Result<Reply<QueryResult>, Error> {
    match query.page_mut() {
        Some(Page { limit: NO_LIMIT, .. }) => client.query_all(query).await,
        Some(_) | None => client.query(&query).await,
    }
}

impl From<PageArgs> for Page {
    fn from(args: PageArgs) -> Self {
        Self { prefix: args.prefix, ..args.part.into() }
    }
}

impl From<PartArgs> for Page {
    fn from(args: PartArgs) -> Self {
        Self { prefix: String::new(), after: args.after, limit: args.limit.unwrap_or(NO_LIMIT) }
    }
}

/// A command whose arguments are valid.
enum ParsedCommand {
    Command(Action, CallOptions),
    /// A registration or a join without `--meta`.
    KeepMeta(Action, CallOptions),
    Query(Query, CallOptions),
    DeletePrefix(DeletePrefixBody, CallOptions),
    /// An entry that lasts until this command ends.
    Hold(Pin<Box<dyn Future<Output = Exit>>>),
}

pub(crate) fn run(command: RegistryCommand) -> anyhow::Result<Exit> {
    let connect = command.connect().clone();
    let format = connect.format();
    if command.holds_lease() {
        return connect::run(reporting_client(&connect).and_then(|client| {
            let command = parse(&connect, &client, command)?;
            Ok(async move {
                connect.note_holders_mode(&client);
                Ok(execute(&client, command, format).await)
            })
        }));
    }
    connect.run(
        command.intent(),
        |client| parse(&connect, client, command.clone()),
        async |client, command| execute(client, command, format).await,
    )
}

async fn execute(client: &Client, command: ParsedCommand, format: Format) -> Exit {
    match command {
        ParsedCommand::Command(action, options) => {
            match client.with_options(options).execute(&action).await {
                Ok(reply) => print_outcome(&action, &reply, format),
                Err(error) => connect::report(&error),
            }
        }
        ParsedCommand::KeepMeta(action, options) => {
            match keep_meta::execute(&client.with_options(options), &action).await {
                Ok(reply) => print_outcome(&action, &reply, format),
                Err(error) => connect::report(&error),
            }
        }
        ParsedCommand::DeletePrefix(request, options) => {
            delete_prefix::run(&client.with_options(options), request, format).await
        }
        ParsedCommand::Hold(hold) => hold.await,
        ParsedCommand::Query(query, options) => {
            let without_majority = match options.consistency {
                Some(Consistency::Quorum(_)) => "ask fewer servers with a smaller --r",
                _ => "read what this server has with --consistency stale",
            };
            match run_query(&client.with_options(options), query.clone()).await {
                Ok(reply) => print_query_result(&query, &reply, format),
                Err(error) => connect::report_with(&error, without_majority),
            }
        }
    }
}

fn parse(
    connect: &Connect,
    client: &Client,
    command: RegistryCommand,
) -> Result<ParsedCommand, UsageError> {
    let options = client.options();
    let mode = client.mode();
    let token = |text: Option<String>| text.map(|text| Token::parse(mode, &text)).transpose();
    let write = |acks: AcksArg| match (mode, acks.acks) {
        (Mode::Cp, Some(_)) => {
            Err(UsageError("--w is only for ap: a cp write always reaches a majority".to_owned()))
        }
        (_, acks) => Ok(CallOptions { acks, ..options.clone() }),
    };
    let read = |args: ConsistencyArgs| -> Result<CallOptions, UsageError> {
        let consistency = match (mode, args.consistency.as_deref(), args.quorum) {
            (_, None, None) => None,
            (Mode::Cp, Some("linearizable"), _) => Some(Consistency::Linearizable),
            (Mode::Cp, Some(_), _) => Some(Consistency::Stale),
            (Mode::Cp, None, Some(_)) => {
                return Err(UsageError("--r is only for ap: use --consistency".to_owned()));
            }
            (Mode::Ap, Some(_), _) => {
                return Err(UsageError("--consistency is only for cp: use --r".to_owned()));
            }
            (Mode::Ap, None, Some(nodes)) => Some(Consistency::Quorum(nodes)),
        };
        Ok(CallOptions { consistency, ..options.clone() })
    };
    let read_entries = |args: ConsistencyArgs, hidden: HiddenArg| match (mode, hidden.include) {
        (Mode::Cp, true) => Err(UsageError("--hidden is only for ap: cp hides nothing".to_owned())),
        (_, include_hidden) => Ok(CallOptions { include_hidden, ..read(args)? }),
    };
    Ok(match command {
        RegistryCommand::Register {
            name,
            owner,
            meta,
            until: UntilArgs { ttl: Some(ttl), .. },
            acks,
            ..
        } => {
            let meta = meta.unwrap_or_else(Meta::empty);
            let election =
                Election::new(&client.with_options(write(acks)?), name, owner)?.ttl(ttl).meta(meta);
            ParsedCommand::Hold(Box::pin(hold_name(election, connect.format())))
        }
        RegistryCommand::Join {
            group,
            member,
            meta,
            until: UntilArgs { ttl: Some(ttl), .. },
            acks,
            ..
        } => {
            let meta = meta.unwrap_or_else(Meta::empty);
            let group = quorate_client::Group::new(&client.with_options(write(acks)?), group)?;
            ParsedCommand::Hold(Box::pin(hold_membership(
                group,
                member,
                meta,
                ttl,
                connect.format(),
            )))
        }
        RegistryCommand::Register {
            name,
            owner,
            meta,
            until: UntilArgs { lease, .. },
            condition,
            acks,
            ..
        } => {
            let fields = ConditionFields {
                takeover: condition.takeover,
                token: condition.token.as_deref(),
                if_match: condition.if_match.as_deref().map(Into::into),
                if_none_match: condition.if_absent.then_some("*"),
            };
            let condition = fields.parse(mode)?;
            put_entry(meta, write(acks)?, |meta| Action::Register {
                name,
                owner,
                meta,
                lease,
                condition,
            })
        }
        RegistryCommand::Unregister { name: Some(name), token: text, acks, .. } => {
            ParsedCommand::Command(Action::Unregister { name, token: token(text)? }, write(acks)?)
        }
        RegistryCommand::Join {
            group, member, meta, until: UntilArgs { lease, .. }, acks, ..
        } => put_entry(meta, write(acks)?, |meta| Action::Join { group, member, meta, lease }),
        RegistryCommand::Leave {
            group: Some(group),
            member: Some(member),
            token: text,
            acks,
            ..
        } => ParsedCommand::Command(
            Action::Leave { group, member, token: token(text)? },
            write(acks)?,
        ),
        RegistryCommand::Unregister { many, acks, .. } => {
            ParsedCommand::DeletePrefix(many.request(PrefixTarget::Names)?, write(acks)?)
        }
        RegistryCommand::Leave { many, acks, .. } => {
            ParsedCommand::DeletePrefix(many.request(PrefixTarget::Members)?, write(acks)?)
        }
        RegistryCommand::Whereis { name, token: text, consistency, hidden, .. } => {
            ParsedCommand::Query(
                Query::Whereis { name, token: token(text)? },
                read_entries(consistency, hidden)?,
            )
        }
        RegistryCommand::Names { page, consistency, hidden, .. } => ParsedCommand::Query(
            Query::Names { page: page.into() },
            read_entries(consistency, hidden)?,
        ),
        RegistryCommand::Members { group, node, page, consistency, hidden, .. } => {
            ParsedCommand::Query(
                Query::Members { group, page: page.into(), node },
                read_entries(consistency, hidden)?,
            )
        }
        RegistryCommand::Groups { page, consistency, .. } => {
            ParsedCommand::Query(Query::Groups { page: page.into() }, read(consistency)?)
        }
    })
}

fn put_entry(
    meta: Option<Meta>,
    options: CallOptions,
    action: impl FnOnce(Meta) -> Action,
) -> ParsedCommand {
    match meta {
        Some(meta) => ParsedCommand::Command(action(meta), options),
        None => ParsedCommand::KeepMeta(action(Meta::empty()), options),
    }
}
