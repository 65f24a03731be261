//! `quorate usage` and `quorate lease revoke-all`: finding a tenant that leaks, and cleaning up.

use std::time::Duration;

use clap::Args;
use quorate_api::{CredentialName, Mode, RegistryUsage, UsageBody, without_reserve, write};
use quorate_client::{Call, Client};
use quorate_server::number;

use super::status::size;
use crate::cli::Exit;
use crate::cli::connect::{self, Servers, UsageError, report};
use crate::cli::output::{plural, print_json, table};

/// The number of revoked leases between two lines of progress.
const PROGRESS_EVERY: u64 = 10_000;
const ANONYMOUS: &str = "(anonymous)";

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

pub(crate) fn show_usage(args: UsageArgs) -> anyhow::Result<Exit> {
    connect::run(args.servers.client().map(|client| async move {
        match client.call(Call::usage()).await {
            Ok(usage) if args.json => print_json(&write::bytes(1_024, &usage)),
            Ok(usage) => print_usage(&usage),
            Err(error) => return Ok(report(&error)),
        }
        Ok(Exit::Yes)
    }))
}

fn print_usage(usage: &UsageBody) {
    let mut is_full = false;
    let mut sections = Vec::new();
    for (mode, registry) in [(Mode::Cp, usage.cp.as_ref()), (Mode::Ap, Some(&usage.ap))] {
        let Some(registry) = registry else {
            sections.push(format!("{mode}: not started on this server"));
            continue;
        };
        is_full |= registry.used_bytes >= without_reserve(registry.limit_bytes);
        sections.extend(describe_registry(mode, registry));
    }

    let clients = usage.connections.iter().map(|used| {
        let name = used.credential.as_deref().unwrap_or(ANONYMOUS);
        vec![
            name.to_owned(),
            used.connections.to_string(),
            used.streams.to_string(),
            size(used.bytes),
        ]
    });
    sections.push(
        "clients of the server that has responded (choose another with --endpoints):".to_owned(),
    );
    sections.push(table(&["credential", "connections", "streams", "size"], clients));
    if is_full {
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

/// Returns a heading, and the tables by credential and by prefix unless they are empty.
fn describe_registry(mode: Mode, usage: &RegistryUsage) -> Vec<String> {
    let share = |bytes: u64| {
        (bytes * 100).checked_div(usage.limit_bytes).map_or("-".to_owned(), |it| format!("{it} %"))
    };
    let used = size(usage.used_bytes);
    let limit = size(usage.limit_bytes);
    let mut heading = format!("{mode}: {used} of {limit} ({})", share(usage.used_bytes));
    if usage.garbage_bytes > 0 {
        heading += &format!(", and {} of garbage that does not count", size(usage.garbage_bytes));
    }
    let mut sections = vec![heading];

    if usage.used_bytes > 0 {
        let row = |name: &str, leases: String, bytes| {
            vec![name.to_owned(), leases, size(bytes), share(bytes)]
        };
        let leased = usage.credentials.iter().map(|used| {
            row(
                used.credential.as_deref().unwrap_or(ANONYMOUS),
                used.leases.to_string(),
                used.bytes,
            )
        });
        let unleased = row("(no lease)", "-".to_owned(), usage.unleased_bytes);
        sections.push(table(&["credential", "leases", "size", "share"], leased.chain([unleased])));
    }
    if !usage.prefixes.is_empty() {
        let rows = usage.prefixes.iter().map(|used| {
            let prefix = if used.prefix.is_empty() { "(top level)" } else { &used.prefix };
            vec![
                prefix.to_owned(),
                used.names.to_string(),
                used.members.to_string(),
                size(used.bytes),
                share(used.bytes),
            ]
        });
        sections.push(table(&["prefix", "names", "members", "size", "share"], rows));
    }
    sections
}

pub(crate) fn revoke_all(args: RevokeAllArgs) -> anyhow::Result<Exit> {
    connect::run(args.servers.client().map(|client| async move {
        let mut revoked = 0;
        let mut failures = Vec::new();
        // `ap` comes first, because it needs no quorum.
        for mode in [Mode::Ap, Mode::Cp]
            .into_iter()
            .filter(|mode| args.mode.is_none_or(|only| only == *mode))
        {
            let (count, failure) = revoke_in(&client, mode, &args.credential).await;
            revoked += count;
            failures.extend(failure);
        }
        Ok(match failures.into_iter().min() {
            None if revoked == 0 && args.credential.as_str() == ANONYMOUS => {
                eprintln!(
                    "quorate: {ANONYMOUS} is not a credential; find the leases with \
                     `quorate lease list`, and use `quorate lease revoke ID`"
                );
                Exit::Usage
            }
            None if revoked == 0 => {
                eprintln!(
                    "quorate: {} has no leases; `quorate usage` lists the credentials that do",
                    args.credential
                );
                Exit::Yes
            }
            None => Exit::Yes,
            Some(exit) if revoked == 0 => exit,
            Some(_) => {
                eprintln!("quorate: only some of the leases were revoked; run this command again");
                Exit::Unknown
            }
        })
    }))
}

/// Revokes all pages of one registry. Returns the number of leases, and the failure if any.
async fn revoke_in(
    client: &Client,
    mode: Mode,
    credential: &CredentialName,
) -> (u64, Option<Exit>) {
    let mut revoked = 0;
    let mut after: Option<String> = None;
    loop {
        let page =
            match client.call(Call::revoke_leases_of(mode, credential, after.as_deref())).await {
                Ok(page) => page,
                Err(error) => {
                    println!("{mode}: failed after {} of {credential}", plural(revoked, "lease"));
                    return (revoked, Some(report(&error)));
                }
            };
        revoked += page.revoked;
        if page.next.is_none() {
            println!("{mode}: revoked {} of {credential}", plural(revoked, "lease"));
            return (revoked, None);
        }
        if revoked % PROGRESS_EVERY < page.revoked {
            eprintln!("{mode}: {revoked} so far");
        }
        after = page.next;
    }
}
