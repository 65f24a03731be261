//! `quorate credential`: creates access tokens.

use clap::Subcommand;
use quorate_api::CredentialName;
use quorate_server::{Rights, create_credential};
use serde_json::json;

use super::Exit;

#[derive(Subcommand, Debug)]
pub(super) enum CredentialCommand {
    /// Creates a token, and the line for the servers' --credentials file that accepts it
    ///
    /// Prints two lines: the token, which is stored nowhere, and the line for the file, which has
    /// only the token's hash.
    New {
        /// A name for the token's owner; leases belong to the name that created them
        name: CredentialName,
        /// Allow reading names and groups that begin with this (repeat for more; '' is all)
        #[arg(long, value_name = "PREFIX")]
        read: Vec<String>,
        /// Allow reading and changing names and groups that begin with this (repeat for more; '' is
        /// all)
        #[arg(long, value_name = "PREFIX")]
        write: Vec<String>,
        /// Allow everything, including the cluster, its faults and the leases of others
        #[arg(long)]
        admin: bool,
        /// Print one JSON object instead
        #[arg(long)]
        json: bool,
    },
}

pub(super) fn run(command: CredentialCommand) -> Exit {
    let CredentialCommand::New { name, read, write, admin, json } = command;
    if !admin && read.is_empty() && write.is_empty() {
        eprintln!(
            "note: this token allows only /metrics and /v1/cluster; for more, add --read, --write \
             or --admin"
        );
    }
    let minted = create_credential(&Rights { name, read, write, admin });
    if json {
        println!("{}", json!({ "token": minted.token, "line": minted.line }));
        return Exit::Yes;
    }
    eprintln!("The token, which is shown only once, and the line for the --credentials file:");
    println!("{}\n{}", minted.token, minted.line);
    Exit::Yes
}
