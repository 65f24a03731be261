//! `quorate credential`: creates access tokens.
//!
//! A *credential* is a named set of permissions with its access token. The command contacts no
//! server: the operator adds the printed line to the servers' `--credentials` file.

use clap::Subcommand;
use quorate_api::{CredentialName, Name};
use quorate_server::{Rights, create_credential};
use serde_json::json;

use crate::cli::Exit;
use crate::cli::connect::prefix;

#[derive(Subcommand, Debug)]
pub(crate) enum CredentialCommand {
    /// Creates an access token, and its line for the servers' --credentials file
    ///
    /// Prints two lines: the access token, which is not stored anywhere, and the line for the file,
    /// which contains only the token's hash.
    New {
        /// The name of the credential; a lease belongs to the credential that created it
        name: CredentialName,
        /// Allow reading names and groups with this prefix (repeat for more; '' matches all)
        #[arg(long, value_name = "PREFIX", value_parser = prefix)]
        read: Vec<String>,
        /// Allow reading and writing names and groups with this prefix (repeat for more; '' matches
        /// all)
        #[arg(long, value_name = "PREFIX", value_parser = prefix)]
        write: Vec<String>,
        /// Allow reading exactly this name and group, such as one service (repeat for more)
        #[arg(long, value_name = "NAME")]
        read_exact: Vec<Name>,
        /// Allow reading and writing exactly this name and group, such as one service (repeat for
        /// more)
        #[arg(long, value_name = "NAME")]
        write_exact: Vec<Name>,
        /// Allow reading only the groups with this prefix, as an agent does (repeat for more; ''
        /// matches all)
        #[arg(long, value_name = "PREFIX", value_parser = prefix)]
        read_groups: Vec<String>,
        /// Allow everything, including cluster changes, fault injection and access to all leases
        #[arg(long)]
        admin: bool,
        /// Print one JSON object instead
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(command: CredentialCommand) -> Exit {
    let CredentialCommand::New {
        name,
        read,
        write,
        read_exact,
        write_exact,
        read_groups,
        admin,
        json,
    } = command;
    let rights = Rights { name, read, write, read_exact, write_exact, read_groups, admin };
    if rights == Rights::none(rights.name.clone()) {
        eprintln!(
            "note: this access token allows only /metrics and /v1/cluster; for more, add --read, \
             --write or --admin"
        );
    }

    let created = create_credential(&rights);
    if json {
        println!("{}", json!({ "token": created.token, "line": created.line }));
        return Exit::Yes;
    }
    eprintln!(
        "The access token, which is shown only once, and the line for the --credentials file:"
    );
    println!("{}\n{}", created.token, created.line);
    Exit::Yes
}
