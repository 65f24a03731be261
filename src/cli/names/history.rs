//! `quorate history`: shows who has held a name, from when to when, and why that ended.

use clap::Args;
use quorate_api::{
    EndCause, EndKind, HistoryBody, Mode, Name, NameHistory, PastGrant, PastReason, write,
};

use crate::cli::Exit;
use crate::cli::connect::{Connect, Intent, UsageError};
use crate::cli::output::{Format, print_json, print_list};

#[derive(Args, Debug)]
pub(crate) struct HistoryArgs {
    /// The name, such as that of a lock
    name: Name,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(HistoryArgs { name, connect }: HistoryArgs) -> anyhow::Result<Exit> {
    if connect.mode() == Mode::Ap {
        return Ok(UsageError::from("only cp keeps a history: leave out --mode ap").report());
    }
    connect.with_mode(Mode::Cp).call(Intent::Read, async |it| it.history(&name).await, print)
}

fn print(history: &NameHistory, format: Format) -> Exit {
    if format == Format::Json {
        print_json(&write::bytes(0, &HistoryBody::from(history)));
        return Exit::Yes;
    }

    let mut rows = Vec::new();
    for PastGrant { owner, token, since, until, reason, cause } in &history.past {
        let times = [since, until].map(|at| write::time(*at).to_string());
        let grant = [owner.to_string(), token.to_string()];
        rows.push([&grant[..], &times, &[describe_cause(*reason, cause)]].concat());
    }
    let lingering =
        (&history.lingering, "lingering: its lease has ended, but the name is not free");
    for (entry, state) in [(&history.current, "still held"), lingering] {
        let Some(entry) = entry else { continue };
        let grant = [entry.holder_text().to_owned(), entry.token.to_string()];
        let times = [write::time(entry.since).to_string(), "now".to_owned()];
        rows.push([&grant[..], &times, &[state.to_owned()]].concat());
    }
    print_list(&["owner", "token", "from", "to", "end"], rows.into_iter(), None);
    Exit::Yes
}

/// Describes the end of a grant, for example as `intervention by admin: it was deleted`.
pub(crate) fn describe_cause(reason: PastReason, cause: &EndCause) -> String {
    let by = cause.credential.as_ref().map(|name| format!(" by {name}")).unwrap_or_default();
    let how = match (cause.kind, reason) {
        (EndKind::Release, PastReason::Replaced) => return format!("release{by}: handed over"),
        (EndKind::Release, _) => return format!("release{by}"),
        (EndKind::Expiry, PastReason::LeaseExpired) => "its lease was not renewed",
        (EndKind::Expiry, _) => "its holder stopped when it could not renew its lease",

        // The record does not say whether the holder or another client has revoked the lease.
        (EndKind::Intervention, PastReason::LeaseRevoked) => "it yielded, or its lease was revoked",
        (EndKind::Intervention, PastReason::LeaseExpired) => {
            "it had to yield, and its lease expired"
        }
        (EndKind::Intervention, PastReason::Unregistered) => "it was deleted",
        (EndKind::Intervention, PastReason::Replaced) => "it was taken over",
    };
    match cause.kind {
        EndKind::Expiry => format!("expiry: {how}"),
        EndKind::Release | EndKind::Intervention => format!("intervention{by}: {how}"),
    }
}
