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
    if let Some(entry) = &history.current {
        let grant = [entry.holder_text().to_owned(), entry.token.to_string()];
        let times = [write::time(entry.since).to_string(), "now".to_owned()];
        rows.push([&grant[..], &times, &["still held".to_owned()]].concat());
    }
    print_list(&["owner", "token", "from", "to", "end"], rows.into_iter(), None);
    Exit::Yes
}

/// Describes the end of a grant, for example as `intervention by admin: its lease was revoked`.
pub(crate) fn describe_cause(reason: PastReason, cause: &EndCause) -> String {
    let by = cause.credential.as_ref().map(|name| format!(" by {name}")).unwrap_or_default();
    let how = match reason {
        PastReason::Unregistered => "it was deleted",
        PastReason::LeaseRevoked => "its lease was revoked",
        PastReason::LeaseExpired => "its lease was not renewed",
        PastReason::Replaced => "it was taken over",
    };
    match cause.kind {
        EndKind::Release if reason == PastReason::Replaced => format!("release{by}: handed over"),
        EndKind::Release => format!("release{by}"),
        EndKind::Expiry => format!("expiry: {how}"),
        EndKind::Intervention => format!("intervention{by}: {how}"),
    }
}
