//! The groups of flags that several commands share, and their translation into the API's types.
//!
//! clap checks each flag by itself, but it does not know the mode (`cp` or `ap`), which may come
//! from a server. The methods here reject a flag that belongs to the other mode.

use std::time::Duration;

use clap::Args;
use quorate_api::{
    Condition, ConditionFields, Consistency, Guard, GuardBody, LeaseId, Meta, Mode, Name,
    PAGE_LIMIT_MAX, Page, Query, QueryResult, Reply,
};
use quorate_client::{CallOptions, Client, Error};
use quorate_input::number;

use super::hold::parse_ttl;
use crate::cli::connect::UsageError;

/// How long an entry lasts.
#[derive(Args, Clone, Debug)]
#[group(multiple = false)]
pub(crate) struct UntilArgs {
    /// Bind the entry to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long)]
    pub lease: Option<LeaseId>,
    /// Keep running, and hold the entry until this command exits. If the command is killed, the
    /// entry expires after this time, such as 10s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<Duration>,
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

impl ConditionArgs {
    /// Returns the condition of a registration. The flags correspond to the parameters and headers
    /// of the HTTP API, so the API's own parser checks them.
    pub fn parse(&self, mode: Mode) -> Result<Condition, UsageError> {
        let fields = ConditionFields {
            takeover: self.takeover,
            token: self.token.as_deref(),
            if_match: self.if_match.as_deref().map(Into::into),
            if_none_match: if self.if_absent { Some("*") } else { None },
        };
        Ok(fields.parse(mode)?)
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct GuardArgs {
    /// cp only: write only while this name has this fencing token. The guards may be repeated and
    /// combined
    #[arg(long = "guard", value_name = "NAME=TOKEN", value_parser = split_guard)]
    tokens: Vec<(String, String)>,
    /// cp only: write only if this name has not changed since this revision
    #[arg(long = "guard-revision", value_name = "NAME=REVISION", value_parser = split_guard)]
    revisions: Vec<(String, String)>,
    /// cp only: write only while this name is free
    #[arg(long = "guard-absent", value_name = "NAME")]
    absent: Vec<Name>,
}

/// Splits a guard at its last equals sign, because a name may contain one too.
fn split_guard(text: &str) -> Result<(String, String), &'static str> {
    match text.rsplit_once('=') {
        Some((name, number)) if !number.is_empty() => Ok((name.to_owned(), number.to_owned())),
        _ => Err("expected a name, an equals sign and a number, such as scheduler=7"),
    }
}

impl GuardArgs {
    /// Returns the guards, or `None` if there are none.
    pub fn parse(&self, mode: Mode) -> Result<Option<Vec<Guard>>, UsageError> {
        let about =
            |name: &str| GuardBody { name: Some(name.to_owned().into()), ..GuardBody::default() };
        let mut bodies = Vec::new();
        for (name, token) in &self.tokens {
            bodies.push(GuardBody { token: Some(token.into()), ..about(name) });
        }
        for (name, revision) in &self.revisions {
            bodies.push(GuardBody { revision: Some(revision.into()), ..about(name) });
        }
        for name in &self.absent {
            bodies.push(GuardBody { absent: true, ..about(name.as_str()) });
        }

        if bodies.is_empty() {
            return Ok(None);
        }
        Ok(Some(GuardBody::parse_all(mode, &bodies)?))
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AcksArg {
    /// ap only: wait until this many servers have stored the write. If fewer do, the outcome is
    /// unknown
    #[arg(long = "w", value_name = "SERVERS", value_parser = number::<usize>(1..=u64::MAX))]
    pub acks: Option<usize>,
}

impl AcksArg {
    /// Returns the client's options with `--w` applied.
    pub fn write_options(&self, client: &Client) -> Result<CallOptions, UsageError> {
        if client.mode() == Mode::Cp && self.acks.is_some() {
            return Err("--w is only for ap: a cp write always reaches a majority".into());
        }
        Ok(CallOptions { acks: self.acks, ..client.options().clone() })
    }
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct LargeMetaArg {
    /// cp only: allow a name up to 700 KiB of metadata instead of 16 KiB. Lists and watches omit it
    #[arg(long)]
    large_meta: bool,
}

impl LargeMetaArg {
    /// Returns the options for a write of this metadata.
    pub fn allow<'a>(
        self,
        mode: Mode,
        mut metas: impl Iterator<Item = &'a Meta>,
        options: CallOptions,
    ) -> Result<CallOptions, UsageError> {
        match mode {
            _ if !metas.any(Meta::is_large) => Ok(options),
            Mode::Cp if self.large_meta => Ok(CallOptions { large_meta: Some(true), ..options }),
            Mode::Cp => Err("metadata has at most 16 KiB. For up to 700 KiB, which lists and \
                             watches omit, add --large-meta"
                .into()),
            Mode::Ap => Err("in ap, metadata has at most 16 KiB: shorten it, or use cp".into()),
        }
    }
}

/// Parses metadata, which may be the content of a file with a byte order mark.
pub(crate) fn any_meta(text: &str) -> Result<Meta, String> {
    quorate_input::trim(text).parse::<Meta>().map_err(|error| error.to_string())
}

/// Parses the metadata of a command that has no `--large-meta`.
pub(crate) fn small_meta(text: &str) -> Result<Meta, String> {
    let meta = any_meta(text)?;
    if meta.is_large() { Err("metadata has at most 16 KiB".to_owned()) } else { Ok(meta) }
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

impl ConsistencyArgs {
    /// Returns the client's options with `--consistency` or `--r` applied.
    pub fn read_options(&self, client: &Client) -> Result<CallOptions, UsageError> {
        let consistency = match client.mode() {
            Mode::Cp => match self.consistency.as_deref() {
                Some("linearizable") => Some(Consistency::Linearizable),
                Some(_) => Some(Consistency::Stale),
                None if self.quorum.is_some() => {
                    return Err("--r is only for ap: use --consistency".into());
                }
                None => None,
            },
            Mode::Ap if self.consistency.is_some() => {
                return Err("--consistency is only for cp: use --r".into());
            }
            Mode::Ap => self.quorum.map(Consistency::Quorum),
        };
        Ok(CallOptions { consistency, ..client.options().clone() })
    }
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct HiddenArg {
    /// Include failing members (cp), or entries whose lease is on an unreachable server (ap)
    #[arg(long = "hidden")]
    pub include: bool,
}

// The flag of a list of entries that leaves their metadata out.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct NoMetaArg {
    /// Omit the metadata
    #[arg(long)]
    pub no_meta: bool,
}

// The paging flags of a list that can also be filtered by prefix.
#[derive(Args, Clone, Debug)]
pub(crate) struct PrefixPageArgs {
    /// List only items with this prefix
    #[arg(long, default_value = "", value_parser = crate::cli::connect::prefix)]
    prefix: String,
    #[command(flatten)]
    page: PageArgs,
}

// The paging flags of any list.
#[derive(Args, Clone, Debug)]
pub(crate) struct PageArgs {
    /// List only items after this one, to get the next page
    #[arg(long, allow_hyphen_values = true)]
    pub after: Option<String>,
    /// List only one page of at most this many items [default: list all items]
    #[arg(long, value_parser = number::<usize>(1..=PAGE_LIMIT_MAX as u64))]
    pub limit: Option<usize>,
}

/// The page limit that stands for the whole list. See [`run_query`].
const NO_LIMIT: usize = usize::MAX;

impl From<PrefixPageArgs> for Page {
    fn from(args: PrefixPageArgs) -> Self {
        Self { prefix: args.prefix, ..args.page.into() }
    }
}

impl From<PageArgs> for Page {
    fn from(args: PageArgs) -> Self {
        Self { prefix: String::new(), after: args.after, limit: args.limit.unwrap_or(NO_LIMIT) }
    }
}

/// Runs a query. A list is read whole, unless the user has passed `--limit`.
pub(crate) async fn run_query(
    client: &Client,
    mut query: Query,
) -> Result<Reply<QueryResult>, Error> {
    match query.page_mut() {
        Some(Page { limit: NO_LIMIT, .. }) => client.query_all(query).await,
        Some(_) | None => client.query(&query).await,
    }
}
