//! `quorate unregister --prefix` and `quorate leave --prefix`.

use clap::Args;
use quorate_api::{DeletePrefixBody, PrefixTarget};
use quorate_client::{Call, Client, Error};
use serde::Serialize;
use serde_json::json;

use crate::cli::output::{Format, UNSURE_NOTE, plural, print_provenance};
use crate::cli::{Exit, connect};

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
    match text {
        "" => {
            Err("an empty prefix would delete everything; check for an unset variable, and name \
                each prefix")
        }
        _ => Ok(text.to_owned()),
    }
}

/// The sums over the pages that a server has acknowledged.
#[derive(Debug, Default, Serialize)]
struct Totals {
    count: u64,
    leased: u64,
    dry_run: bool,
    /// True once the last page has been acknowledged.
    complete: bool,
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

impl Totals {
    fn describe(&self, target: PrefixTarget) -> String {
        let verb = if self.dry_run { "would delete" } else { "deleted" };
        let noun = match target {
            PrefixTarget::Names => "name",
            PrefixTarget::Members => "member",
        };
        format!("{verb} {}", plural(self.count, noun))
    }
}

fn report_failure(error: Error, totals: &Totals, target: PrefixTarget) -> Exit {
    let error = match error {
        // A dry run applies nothing, even if its response is lost.
        Error::Unknown(causes) if totals.dry_run => Error::NoResponse(causes),
        other => other,
    };
    let (text, exit) = connect::explain(&error, "");
    if totals.dry_run || totals.count == 0 {
        eprintln!("quorate: {text}");
        return exit;
    }

    eprintln!("quorate: {}, and the next page is {text}", totals.describe(target));
    eprintln!("run the command again to delete the rest");
    // Scripts take `NotDone` to mean that nothing has changed.
    Exit::Unknown
}
