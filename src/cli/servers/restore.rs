//! `quorate restore`: bootstraps a new cluster from a backup, or from a survivor's data directory.
//!
//! The server crate does the restoring. This command then waits before it finishes, because clients
//! of the old cluster may keep acting as the owners of their names until their leases expire.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use clap::Args;
use jiff::SignedDuration;
use quorate_api::{Holder, LeaseStatus};
use quorate_input::number;
use quorate_server::{FIRST_REVISION_MAX, Restored, Source, node_name, peer_address, restore};

use super::backup_directory;
use super::credential::read_credentials;
use crate::cli::Exit;
use crate::cli::output::plural;

/// The shortest default wait of a restore. It covers the usual TTLs, also of leases that began
/// after the backup.
const WAIT_MIN: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// A file written by quorate backup, or a directory of its backups, for the newest one
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    /// Restore from the data directory of a stopped server instead of a backup, when a majority of
    /// the cluster is permanently lost. The directory is not modified. It may lack the latest
    /// writes, so choose the survivor with the highest revision
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    from: Option<PathBuf>,
    /// The new server's data directory, which must be empty or not exist yet
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    data: PathBuf,
    /// The new server's node name [default: the survivor's name, or as in quorate serve]
    #[arg(long, env = "QUORATE_NAME", value_parser = node_name)]
    name: Option<String>,
    /// The address at which other servers will reach the new server
    #[arg(
        long,
        env = "QUORATE_ADVERTISE_PEER",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7501",
        value_parser = peer_address
    )]
    peer: String,
    /// Issue only revisions and fencing tokens above this number, which must exceed all that were
    /// ever issued [default: the current time in microseconds]
    #[arg(long, value_name = "N", value_parser = number::<u64>(0..=FIRST_REVISION_MAX))]
    revision_above: Option<u64>,
    /// Add the access tokens of this file, as `quorate credential import` does
    #[arg(long, value_name = "FILE")]
    import: Option<PathBuf>,
    /// How long to wait for the old cluster's lock holders to stop, such as 0s if they have stopped
    /// already [default: the longest TTL that has recently held a name or a permit, and at
    /// least 1m]
    #[arg(long, env = "QUORATE_RESTORE_WAIT", value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,
}

fn parse_wait(text: &str) -> Result<Duration, &'static str> {
    let wait = text.parse::<SignedDuration>().ok().and_then(|wait| wait.try_into().ok());
    wait.ok_or("expected a time such as 0s, 5m or 1h")
}

/// Runs `quorate restore`: creates the data directory of a new cluster's first server, and prints
/// the operator's next steps.
pub(crate) fn run(args: RestoreArgs) -> anyhow::Result<Exit> {
    crate::cli::keep_files_private();
    let RestoreArgs { file, from: survivor, data, name, peer, revision_above, import, wait } = args;
    let file =
        file.as_deref().map(backup_directory::choose).transpose().map_err(anyhow::Error::msg)?;
    let imported = match import.as_deref().map(read_credentials).transpose() {
        Ok(imported) => imported.unwrap_or_default(),
        Err(error) => return Ok(error.report()),
    };

    let source = match (&file, &survivor) {
        (Some(file), _) => Source::Backup(file),
        (None, Some(directory)) => Source::Survivor(directory),
        (None, None) => unreachable!("one of the two is required"),
    };
    let report_and_wait = |restored: &Restored| {
        print_result(restored, &data, survivor.is_some());
        wait_for_holders(restored, wait);
    };
    let restoring =
        restore(source, &data, name, &peer, revision_above, &imported, &report_and_wait);
    let restored = crate::cli::runtime()?.block_on(restoring)?;

    print_start_commands(&restored.cluster, &data, &peer);
    Ok(Exit::Yes)
}

fn print_result(restored: &Restored, data: &Path, is_from_survivor: bool) {
    let (old_cluster, old_revision) = &restored.from;
    println!(
        "{} gets the data of cluster {old_cluster} at revision {old_revision}; it is server 1 of \
         the new cluster {}, whose revisions continue from {}",
        data.display(),
        restored.cluster,
        restored.revision,
    );
    match restored.access_tokens {
        0 if restored.imported_tokens > 0 => {}
        0 => {
            println!("the source has no access tokens; to require some, pass --initial-credentials")
        }
        count => println!(
            "the source has {}, including any that you have revoked since: revoke those again",
            plural(count as u64, "access token")
        ),
    }
    if restored.imported_tokens > 0 {
        println!("added {}", plural(restored.imported_tokens as u64, "access token"));
    }
    if is_from_survivor {
        eprintln!(
            "warning: ap starts empty, and cp writes that this survivor had not received are lost. \
             If there are other survivors, restore from each, and keep the one whose data was at \
             the highest revision."
        );
    }
}

/// Waits until the holders of the old cluster must have stopped, or for the operator's own time.
fn wait_for_holders(restored: &Restored, chosen: Option<Duration>) {
    let Restored { longest_leases, longest_ttl_ms, .. } = restored;
    let wait = chosen.unwrap_or(WAIT_MIN.max(Duration::from_secs(longest_ttl_ms.div_ceil(1_000))));
    if wait.is_zero() {
        return;
    }

    println!(
        "waiting {} s, because holders work until their leases expire; all servers of the old \
         cluster must be stopped by now",
        wait.as_secs()
    );
    println!("if those holders have stopped, interrupt this command, and repeat it with --wait 0s");
    if !longest_leases.is_empty() {
        println!(
            "the longest leases with names or permits (the old cluster may have had later ones):"
        );
        for lease in longest_leases {
            println!("  {}", describe_lease(lease));
        }
    }
    thread::sleep(wait);
}

fn print_start_commands(cluster: &str, data: &Path, peer: &str) {
    let listen = match peer.parse::<SocketAddr>() {
        Ok(address) => address.to_string(),
        // A server cannot listen on a host name, so suggest all addresses with the same port.
        Err(_) => format!("0.0.0.0:{}", peer.rsplit(':').next().unwrap_or_default()),
    };
    println!(
        "now start it with your flags for TLS and access tokens, and: quorate serve --peer \
         {listen} --data {} --cluster-id {cluster}",
        data.display()
    );
    println!(
        "add others, with empty directories: quorate serve --seeds {peer} --cluster-id {cluster} …"
    );
}

/// Returns one line by which an operator can find the holder of a lease.
fn describe_lease(lease: &LeaseStatus) -> String {
    let mut parts = vec![format!("ttl {} s", ttl_seconds(lease))];
    if let Some(credential) = &lease.info.credential {
        parts.push(format!("credential {credential}"));
    }
    for entry in &lease.entries {
        parts.push(match &entry.holder {
            Holder::Owner(name, owner) => format!("name {name} owned by {owner}"),
            Holder::Member(group, member) => format!("member {member} of {group}"),
        });
    }
    if lease.next.is_some() {
        parts.push("and more".to_owned());
    }
    format!("lease {}: {}", lease.info.lease, parts.join(", "))
}

/// Returns a lease's TTL, rounded up so that a wait is never too short.
fn ttl_seconds(lease: &LeaseStatus) -> u64 {
    lease.info.ttl_ms.div_ceil(1_000)
}
