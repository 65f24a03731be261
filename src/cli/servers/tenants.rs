//! `quorate usage` and `quorate lease revoke-all`: finding a tenant that leaks, and cleaning up.
//!
//! A *tenant* is an application that shares the cluster with others, and is recognised by its
//! credential or by the prefix of its names. If one tenant leaks entries, the registry fills up for
//! all. `usage` shows who uses the space, and `revoke-all` revokes every lease of one credential,
//! which deletes the entries of those leases.

use std::time::Duration;

use clap::Args;
use quorate_api::{CredentialName, Mode, RegistryUsage, UsageBody, without_reserve, write};
use quorate_client::{Call, Client};
use quorate_input::number;

use super::status::format_size;
use crate::cli::Exit;
use crate::cli::connect::{self, Servers, UsageError, report};
use crate::cli::output::{duration, plural, print_json, table};

/// The number of revoked leases between two lines of progress.
const PROGRESS_EVERY: u64 = 10_000;
/// The label of the clients that have no credential.
const ANONYMOUS: &str = "(anonymous)";
/// The expected size of a usage report in JSON.
const JSON_BYTES: usize = 1_024;

// Both commands work through many entries, so they have the longest timeout by default.
#[derive(Args, Debug)]
struct SlowRequests {
    #[command(flatten)]
    servers: Servers,
    /// Give up on a request after this many milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 30_000,
        value_parser = number::<u64>(1..=30_000)
    )]
    timeout_ms: u64,
}

impl SlowRequests {
    fn client(&self) -> Result<Client, UsageError> {
        // The mode does not matter: each request covers both registries, or names its own.
        self.servers.client(Mode::Ap, Duration::from_millis(self.timeout_ms))
    }
}

#[derive(Args, Debug)]
pub(crate) struct UsageArgs {
    #[command(flatten)]
    servers: SlowRequests,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct RevokeAllArgs {
    /// The name of the credential, as `quorate usage` shows it. Revoke its access token first,
    /// because its clients create new leases otherwise
    credential: CredentialName,
    /// Revoke only the leases of this registry [default: both]
    #[arg(long)]
    mode: Option<Mode>,
    #[command(flatten)]
    servers: SlowRequests,
}

/// Runs `quorate usage`.
pub(crate) fn show_usage(args: UsageArgs) -> anyhow::Result<Exit> {
    connect::run(args.servers.client().map(|client| async move {
        match client.call(Call::usage()).await {
            Ok(usage) if args.json => print_json(&write::bytes(JSON_BYTES, &usage)),
            Ok(usage) => print_usage(&usage),
            Err(error) => return Ok(report(&error)),
        }
        Ok(Exit::Yes)
    }))
}

/// Prints the usage as a series of headings and tables, with blank lines between them.
fn print_usage(usage: &UsageBody) {
    let mut sections = Vec::new();
    match &usage.cp {
        Some(cp) => sections.extend(describe_registry(Mode::Cp, cp)),
        None => sections.push(format!("{}: not started on this server", Mode::Cp)),
    }
    sections.extend(describe_registry(Mode::Ap, &usage.ap));

    sections.push(
        "clients of the server that has responded (choose another with --endpoints):".to_owned(),
    );
    sections.push(table_of_clients(usage));

    if usage.cp.as_ref().is_some_and(is_nearly_full) || is_nearly_full(&usage.ap) {
        let advice = [
            "Above 80 %, the heaviest writers are rejected. To make room:",
            "  quorate lease revoke-all CREDENTIAL",
            "  quorate unregister --prefix PREFIX --mode MODE --dry-run    (names)",
            "  quorate leave --prefix PREFIX --mode MODE --dry-run         (members)",
        ];
        sections.push(advice.join("\n"));
    }
    println!("{}", sections.join("\n\n"));
}

fn is_nearly_full(registry: &RegistryUsage) -> bool {
    registry.used_bytes >= without_reserve(registry.limit_bytes)
}

/// Returns a heading, and the tables by credential and by prefix unless they are empty.
fn describe_registry(mode: Mode, registry: &RegistryUsage) -> Vec<String> {
    let used = format_size(registry.used_bytes);
    let limit = format_size(registry.limit_bytes);
    let share = share_of_limit(registry.used_bytes, registry);
    let mut heading = format!("{mode}: {used} of {limit} ({share})");
    if registry.garbage_bytes > 0 {
        let garbage = format_size(registry.garbage_bytes);
        heading += &format!(", and {garbage} of garbage that does not count");
    }

    let mut sections = vec![heading];
    if registry.used_bytes > 0 {
        sections.push(table_by_credential(registry));
    }
    if !registry.prefixes.is_empty() {
        sections.push(table_by_prefix(registry));
    }
    sections
}

fn table_by_credential(registry: &RegistryUsage) -> String {
    let leased_rows = registry.credentials.iter().map(|used| {
        vec![
            used.credential.as_deref().unwrap_or(ANONYMOUS).to_owned(),
            used.leases.to_string(),
            format_size(used.bytes),
            share_of_limit(used.bytes, registry),
        ]
    });
    let unleased_row = vec![
        "(no lease)".to_owned(),
        "-".to_owned(),
        format_size(registry.unleased_bytes),
        share_of_limit(registry.unleased_bytes, registry),
    ];
    table(&["credential", "leases", "size", "share"], leased_rows.chain([unleased_row]))
}

fn table_by_prefix(registry: &RegistryUsage) -> String {
    let rows = registry.prefixes.iter().map(|used| {
        let prefix = if used.prefix.is_empty() { "(top level)" } else { &used.prefix };
        vec![
            prefix.to_owned(),
            used.names.to_string(),
            used.members.to_string(),
            format_size(used.bytes),
            share_of_limit(used.bytes, registry),
        ]
    });
    table(&["prefix", "names", "members", "size", "share"], rows)
}

fn table_of_clients(usage: &UsageBody) -> String {
    let rows = usage.connections.iter().map(|used| {
        vec![
            used.credential.as_deref().unwrap_or(ANONYMOUS).to_owned(),
            used.connections.to_string(),
            used.streams.to_string(),
            format_size(used.bytes),
        ]
    });
    table(&["credential", "connections", "streams", "size"], rows)
}

/// Formats a number of bytes as a percentage of the registry's limit, which may be zero.
fn share_of_limit(bytes: u64, registry: &RegistryUsage) -> String {
    match (bytes * 100).checked_div(registry.limit_bytes) {
        Some(percent) => format!("{percent} %"),
        None => "-".to_owned(),
    }
}

/// The result of revoking a credential's leases in one registry.
struct RevokeOutcome {
    /// The number of leases that are known to be revoked, even if a later request failed.
    revoked: u64,
    /// The number of leases that have ended, but linger because they have names.
    lingering: u64,
    /// The exit code of the request that failed, if one did.
    failure: Option<Exit>,
}

/// Runs `quorate lease revoke-all`.
pub(crate) fn revoke_all(args: RevokeAllArgs) -> anyhow::Result<Exit> {
    let modes = match args.mode {
        Some(mode) => vec![mode],
        // `ap` comes first, because it needs no quorum.
        None => vec![Mode::Ap, Mode::Cp],
    };
    connect::run(args.servers.client().map(|client| async move {
        let mut outcomes = Vec::new();
        for mode in modes {
            outcomes.push(revoke_in_registry(&client, mode, &args.credential).await);
        }
        Ok(conclude_revocation(&outcomes, &args.credential))
    }))
}

/// Revokes a credential's leases in one registry. Each request revokes one page of them.
async fn revoke_in_registry(
    client: &Client,
    mode: Mode,
    credential: &CredentialName,
) -> RevokeOutcome {
    let mut revoked = 0;
    let mut lingering = 0;
    let mut lingers_ms = 0;
    let mut cursor: Option<String> = None;
    loop {
        let request = Call::revoke_leases_of(mode, credential, cursor.as_deref());
        let page = match client.call(request).await {
            Ok(page) => page,
            Err(error) => {
                println!("{mode}: failed after {} of {credential}", plural(revoked, "lease"));
                return RevokeOutcome { revoked, lingering, failure: Some(report(&error)) };
            }
        };

        let revoked_before = revoked;
        revoked += page.revoked;
        lingering += page.lingering;
        lingers_ms = page.lingers_ms.max(lingers_ms);
        if page.next.is_none() {
            println!("{mode}: revoked {} of {credential}", plural(revoked, "lease"));
            if lingering > 0 {
                let leases = plural(lingering, "lease");
                let time = duration(lingers_ms);
                println!("{mode}: the names of {leases} still linger, for up to {time}");
            }
            return RevokeOutcome { revoked, lingering, failure: None };
        }

        if revoked / PROGRESS_EVERY > revoked_before / PROGRESS_EVERY {
            eprintln!("{mode}: {revoked} so far");
        }
        cursor = page.next;
    }
}

/// Returns the exit code for all registries together, and prints advice if the user needs any.
fn conclude_revocation(outcomes: &[RevokeOutcome], credential: &CredentialName) -> Exit {
    let has_revoked = outcomes.iter().any(|outcome| outcome.revoked > 0);

    // If both registries failed, the lower code wins: "perhaps applied" outweighs "not done".
    if let Some(failure) = outcomes.iter().filter_map(|outcome| outcome.failure).min() {
        if !has_revoked {
            return failure;
        }
        eprintln!("quorate: only some of the leases were revoked; run this command again");
        return Exit::Unknown;
    }
    if has_revoked || outcomes.iter().any(|outcome| outcome.lingering > 0) {
        return Exit::Yes;
    }

    // Nothing matched. The user may have copied a label from the output of `quorate usage`.
    if credential.as_str() == ANONYMOUS {
        eprintln!(
            "quorate: {ANONYMOUS} is not a credential; find the leases with `quorate lease list`, \
             and use `quorate lease revoke ID`"
        );
        return Exit::Usage;
    }
    eprintln!("quorate: {credential} has no leases; `quorate usage` lists the credentials that do");
    Exit::Yes
}
