//! `quorate lease`: creates, renews, lists and revokes leases.
//!
//! Entries that are bound to a lease are deleted when the lease expires or is revoked. A script can
//! keep a lease alive by running `lease keepalive` regularly, or by leaving `lease hold` running.

use std::time::Duration;

use clap::Subcommand;
use quorate_api::{
    Action, KEEP_ALIVE_LEN_MAX, KeepAliveReply, LeaseId, Mode, Query, RecordId, Rejection, Token,
    lease,
};
use quorate_client::{Call, Client};
use quorate_input::list_item;

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::entries::flags::{PageArgs, run_query};
use crate::cli::entries::hold::{hold_lease, parse_ttl, reporting_client};
use crate::cli::output::{
    Format, print_json, print_outcome, print_query_result, print_rejection_in,
};
use crate::cli::servers::tenants::{RevokeAllArgs, revoke_all};

#[derive(Subcommand, Debug)]
pub(crate) enum LeaseCommand {
    /// Creates a lease, which expires unless it is kept alive
    Create {
        /// The time to live (TTL), such as 30s, 5m or 1h
        #[arg(long, value_parser = parse_ttl, default_value = "30s")]
        ttl: Duration,
        /// An id that was never used before [default: chosen by the server]
        #[arg(long)]
        id: Option<LeaseId>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Renews leases for another TTL
    Keepalive {
        /// The ids of the leases
        #[arg(required = true, num_args = 1..=KEEP_ALIVE_LEN_MAX)]
        leases: Vec<LeaseId>,
        /// Exit with code 1 unless the lease still holds the entries with these fencing tokens
        #[arg(long, value_name = "TOKEN,…", value_delimiter = ',')]
        #[arg(value_parser = list_item(str::parse::<String>))]
        token: Vec<String>,
        /// The ids of conflict records to acknowledge
        #[arg(long, value_name = "ID,…", value_delimiter = ',')]
        #[arg(value_parser = list_item(str::parse::<RecordId>))]
        seen: Vec<RecordId>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists the leases that are alive or linger
    List {
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        connect: Connect,
    },
    /// Shows a lease, and the names and memberships bound to it
    Get {
        /// The id of the lease
        lease: LeaseId,
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        connect: Connect,
    },
    /// Revokes a lease, and deletes everything bound to it
    Revoke {
        /// The id of the lease
        lease: LeaseId,
        #[command(flatten)]
        connect: Connect,
    },
    /// Revokes all leases of a credential, and everything bound to them (admins only)
    RevokeAll(RevokeAllArgs),
    /// Creates a lease, prints its id and keeps it alive until this command ends
    Hold {
        /// How long the lease lasts if this command is killed
        #[arg(long, value_parser = parse_ttl, default_value = "30s")]
        ttl: Duration,
        #[command(flatten)]
        connect: Connect,
    },
}

pub(crate) fn run(command: LeaseCommand) -> anyhow::Result<Exit> {
    match command {
        LeaseCommand::Create { ttl, id, connect } => {
            let action =
                Action::CreateLease { lease: id, ttl_ms: ttl.as_millis() as u64, credential: None };
            execute(&connect, &action)
        }
        LeaseCommand::Revoke { lease, connect } => {
            execute(&connect, &Action::RevokeLease { lease, by: None })
        }
        LeaseCommand::RevokeAll(args) => revoke_all(args),
        LeaseCommand::List { page, connect } => {
            query(&connect, &Query::Leases { page: page.into(), of: None })
        }
        LeaseCommand::Get { lease, page, connect } => {
            query(&connect, &Query::Lease { lease, page: page.into() })
        }
        LeaseCommand::Keepalive { leases, token, seen, connect } => {
            if token.is_empty() {
                keep_alive_each(&connect, &leases, &seen)
            } else {
                keep_alive_and_check(&connect, &leases, &token, &seen)
            }
        }
        LeaseCommand::Hold { ttl, connect } => hold(&connect, ttl),
    }
}

fn execute(connect: &Connect, action: &Action) -> anyhow::Result<Exit> {
    connect.call(
        Intent::Write,
        async |client| client.execute(action).await,
        |reply, format| print_outcome(action, reply, format),
    )
}

fn query(connect: &Connect, query: &Query) -> anyhow::Result<Exit> {
    connect.call(
        Intent::Read,
        async |client| run_query(&client.with_hidden(), query.clone()).await,
        |reply, format| print_query_result(query, reply, format),
    )
}

fn hold(connect: &Connect, ttl: Duration) -> anyhow::Result<Exit> {
    let client = match reporting_client(connect) {
        Ok(client) => client,
        Err(error) => return Ok(error.report()),
    };

    crate::cli::runtime()?.block_on(async {
        connect.note_holders_mode(&client);
        Ok(hold_lease(client, ttl, connect.format()).await)
    })
}

/// Renews several leases in one request, and acknowledges the conflict records in `seen`.
fn keep_alive_each(
    connect: &Connect,
    leases: &[LeaseId],
    seen: &[RecordId],
) -> anyhow::Result<Exit> {
    connect.call(
        Intent::Write,
        async |client| client.call(Call::keep_alive_each(client.mode(), leases, seen)).await,
        |results, format| print_keep_alives(connect.mode(), leases, results, format),
    )
}

/// Renews a single lease, and checks that it still holds the entries with these fencing tokens.
fn keep_alive_and_check(
    connect: &Connect,
    leases: &[LeaseId],
    tokens: &[String],
    seen: &[RecordId],
) -> anyhow::Result<Exit> {
    let [lease] = leases else {
        return Ok(crate::cli::usage("--token applies to a single lease: pass only one lease id"));
    };

    let execute = async |client: &Client, tokens: Vec<Token>| match client
        .call(Call::keep_alive(client.mode(), lease, &tokens, seen))
        .await
    {
        Ok(result) => print_keep_alive(client.mode(), lease, &result, connect.format()),
        Err(error) => connect::report(&error),
    };
    connect.run(Intent::Write, |client| parse_tokens(client.mode(), tokens), execute)
}

fn parse_tokens(mode: Mode, texts: &[String]) -> Result<Vec<Token>, UsageError> {
    let tokens = texts.iter().map(|text| Token::parse(mode, text)).collect::<Result<_, _>>();
    tokens.map_err(|reason| UsageError(format!("--token: {reason}")))
}

/// Prints the result of each keep-alive. Returns [`Exit::No`] if any failed.
fn print_keep_alives(
    mode: Mode,
    leases: &[LeaseId],
    results: &[Result<KeepAliveReply, Rejection>],
    format: Format,
) -> Exit {
    if format == Format::Json {
        print_json(&lease::kept_alive_each(mode, leases, results));
        return if results.iter().all(Result::is_ok) { Exit::Yes } else { Exit::No };
    }

    let mut worst_exit = Exit::Yes;
    for (lease, result) in leases.iter().zip(results) {
        let exit = print_keep_alive(mode, lease, result, format);
        worst_exit = worst_exit.max(exit);
    }
    worst_exit
}

/// Prints the result of one keep-alive. Returns [`Exit::No`] if the lease or one of the checked
/// entries is gone.
fn print_keep_alive(
    mode: Mode,
    lease: &LeaseId,
    result: &Result<KeepAliveReply, Rejection>,
    format: Format,
) -> Exit {
    let reply = match result {
        Ok(reply) => reply,
        Err(rejection) => return print_rejection_in(mode, rejection, lease.as_str(), format),
    };

    if format == Format::Json {
        print_json(&lease::kept_alive(reply));
    } else {
        println!("lease {lease} is valid for another {} ms", reply.expires_in_ms);
        for token in &reply.ended {
            println!("ended: token {token}");
        }
        for token in &reply.unconfirmed {
            println!("not shown at this server: token {token}");
        }
        for lost in &reply.lost {
            println!("lost: {} to {}, record {}", lost.name, lost.winner.owner, lost.id);
        }
    }

    if reply.holds_all() { Exit::Yes } else { Exit::No }
}
