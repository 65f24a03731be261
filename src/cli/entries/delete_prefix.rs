//! `quorate unregister --prefix` and `quorate leave --prefix`, which delete many entries.
//!
//! A server deletes one page of entries for each request, and returns a cursor for the next page.
//! The deletion as a whole is therefore not atomic. If a request fails, the earlier pages stay
//! deleted, and the command reports how far it has come.

use clap::Args;
use quorate_api::{DeletePrefixBody, PrefixTarget};
use quorate_client::{Call, Client, Error};
use serde::Serialize;
use serde_json::json;

use crate::cli::Exit;
use crate::cli::connect::{self, Failure};
use crate::cli::output::{Format, UNSURE_NOTE, plural, print_provenance};

/// The flags that select entries by prefix, instead of the positional argument with the id `key`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PrefixArgs {
    /// Delete all names with this prefix (unregister), or all members of the groups with this
    /// prefix (leave)
    #[arg(long, value_parser = parse_prefix, conflicts_with_all = ["key", "token"])]
    prefix: Option<String>,
    /// With --prefix: count the entries, and delete nothing
    #[arg(long, requires = "prefix", conflicts_with = "key")]
    dry_run: bool,
}

impl PrefixArgs {
    /// Returns the request for the first page.
    pub fn request(self, target: PrefixTarget) -> Result<DeletePrefixBody, &'static str> {
        let prefix = self.prefix.ok_or("name one entry, or pass --prefix")?;
        Ok(DeletePrefixBody { target, prefix, after: None, dry_run: self.dry_run })
    }
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("an empty prefix would delete everything; check for an unset variable, and \
                    name each prefix");
    }
    if text.ends_with('*') {
        return Err("a prefix is not a pattern, so remove the star");
    }
    Ok(text.to_owned())
}

/// The sums over the pages that a server has acknowledged. This is also the output of `--json`.
#[derive(Debug, Default, Serialize)]
struct Totals {
    /// The number of entries that were deleted, or that a dry run would delete.
    count: u64,
    /// The number of these entries that were bound to a lease.
    leased: u64,
    dry_run: bool,
    /// True once the last page has been acknowledged.
    complete: bool,
}

impl Totals {
    /// Returns a phrase such as "deleted 3 names".
    fn describe(&self, target: PrefixTarget) -> String {
        let verb = if self.dry_run { "would delete" } else { "deleted" };
        let noun = match target {
            PrefixTarget::Names => "name",
            PrefixTarget::Members => "member",
        };
        format!("{verb} {}", plural(self.count, noun))
    }
}

/// Deletes page after page, and stops at the first failure.
pub(crate) async fn run(client: &Client, mut request: DeletePrefixBody, format: Format) -> Exit {
    let mut totals = Totals { dry_run: request.dry_run, ..Totals::default() };
    let mut was_unsure = false;

    let exit = loop {
        let reply = match client.call(Call::delete_prefix(client.mode(), &request)).await {
            Ok(reply) => reply,
            Err(error) => break report_failure(error, &totals, request.target),
        };
        totals.count += reply.value.count;
        totals.leased += reply.value.leased;
        was_unsure |= reply.provenance.is_sure == Some(false);
        print_provenance(&reply.provenance);

        request.after = reply.value.next;
        if request.after.is_none() {
            totals.complete = true;
            break Exit::Yes;
        }
        eprintln!("{} so far", totals.describe(request.target));
    };

    match format {
        Format::Json => println!("{}", json!(totals).to_string()),
        Format::Text if totals.complete => {
            println!(
                "{} in {}, {} with a lease",
                totals.describe(request.target),
                client.mode(),
                totals.leased
            );
        }
        Format::Text => {}
    }
    if was_unsure {
        eprintln!("{UNSURE_NOTE}");
    }
    exit
}

/// Prints why the request for a page has failed, and returns the exit code.
fn report_failure(error: Error, totals: &Totals, target: PrefixTarget) -> Exit {
    let error = match error {
        // A dry run applies nothing, even if its response is lost.
        Error::Unknown(causes) if totals.dry_run => Error::NoResponse(causes),
        other => other,
    };
    let Failure { message, exit } = connect::explain(&error);

    // If no earlier page has deleted anything, this is an ordinary failure.
    if totals.dry_run || totals.count == 0 {
        eprintln!("quorate: {message}");
        return exit;
    }

    eprintln!("quorate: {}, and the next page is {message}", totals.describe(target));
    eprintln!("run the command again to delete the rest");
    // Scripts take `NotDone` to mean that nothing has changed.
    Exit::Unknown
}
