//! `quorate backup` saves the `cp` registry to a file. `quorate restore` bootstraps a new cluster
//! from that file.
//!
//! The server crate defines the format and does the restoring. This file adds two safeguards:
//!
//! - A backup is verified while it is downloaded, and gets its final name only when it is complete
//!   and on disk. A failed attempt therefore never replaces a good backup. Nor does the backup of
//!   another cluster, which may be an empty one that has taken the place of a lost one.
//! - A restore waits before it finishes. Clients of the old cluster may keep acting as the owners
//!   of their names until their leases expire.

use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::Context;
use clap::Args;
use jiff::{SignedDuration, Timestamp};
use quorate_api::{Holder, LeaseStatus, Mode};
use quorate_client::{Call, Cause, Client, Download, Error};
use quorate_input::number;
use quorate_server::{
    BackupCheck, BackupDefect, BackupError, BackupHeader, FIRST_REVISION_MAX, Restored, Source,
    VerifiedBackup, node_name, peer_address, restore, verify_backup,
};

use crate::cli::Exit;
use crate::cli::connect::{self, Servers, UsageError};
use crate::cli::os_signals::stop_signal;
use crate::cli::output::plural;

/// The shortest default wait of a restore. It covers the usual TTLs, also of leases that began
/// after the backup.
const WAIT_MIN: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct BackupArgs {
    /// The file to write [default: standard output]
    file: Option<PathBuf>,
    /// Check that FILE can be restored, instead of writing it. This needs no server. The exit code
    /// is 1 if the file cannot be restored, and 3 if it cannot be read
    #[arg(long, requires = "file")]
    verify: bool,
    #[command(flatten)]
    servers: Servers,
    /// Give up if the backup has not begun after this many milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 30_000,
        value_parser = number::<u64>(1..=30_000)
    )]
    timeout_ms: u64,
}

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// A file written by quorate backup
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
    /// How long to wait for the old cluster's lock holders to stop, such as 0s if they have stopped
    /// already [default: the longest TTL of a leased name, and at least 1m]
    #[arg(long, env = "QUORATE_RESTORE_WAIT", value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,
}

fn parse_wait(text: &str) -> Result<Duration, &'static str> {
    let wait = text.parse::<SignedDuration>().ok().and_then(|wait| wait.try_into().ok());
    wait.ok_or("expected a time such as 0s, 5m or 1h")
}

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("{0}")]
    Download(Cause),
    #[error("the backup is damaged or incomplete: {0}")]
    Damaged(BackupDefect),
    #[error("cannot write {to}: {source}")]
    Write { to: String, source: io::Error },
}

/// The size and the header of a backup that was downloaded completely.
struct CopiedBackup {
    bytes: u64,
    header: BackupHeader,
}

/// Runs `quorate backup`.
pub(crate) fn backup(args: BackupArgs) -> anyhow::Result<Exit> {
    if args.verify
        && let Some(file) = &args.file
    {
        return verify(file);
    }

    crate::cli::keep_files_private();
    let client = if args.file.is_none() && io::stdout().is_terminal() {
        let reason = "a backup is binary: name a FILE for it, or redirect standard output";
        Err(UsageError(reason.to_owned()))
    } else {
        args.servers.client(Mode::Cp, Duration::from_millis(args.timeout_ms))
    };

    // The long timeout allows for a large table. Retries are off so that the user learns
    // immediately if no server is reachable. A signal drops the download, and with it the
    // `PartialFile`, which removes what has been written.
    connect::run(client.map(|client| async move {
        tokio::select! {
            exit = download(client.without_retries(), args.file.as_deref()) => exit,
            () = stop_signal() => anyhow::bail!("no backup: interrupted"),
        }
    }))
}

/// Checks that a file can be restored, and prints what it contains.
fn verify(file: &Path) -> anyhow::Result<Exit> {
    let VerifiedBackup { head, names, members, leases } = match verify_backup(file) {
        Ok(verified) => verified,
        Err(error @ BackupError::Unreadable { .. }) => return Err(error.into()),
        Err(
            error @ (BackupError::NoBackup { .. }
            | BackupError::OtherLayout { .. }
            | BackupError::Damaged { .. }),
        ) => {
            eprintln!("quorate: {error}");
            return Ok(Exit::No);
        }
    };

    let taken_at = format_time(head.taken_at.0);
    println!(
        "{} is a valid backup of cluster {} at revision {}",
        file.display(),
        head.cluster,
        head.revision
    );
    println!(
        "taken at {taken_at} by quorate {}; names: {names}, members: {members}, leases: {leases}",
        head.release
    );
    Ok(Exit::Yes)
}

/// Formats milliseconds since the Unix epoch, to the second.
fn format_time(unix_ms: u64) -> String {
    if let Ok(seconds) = i64::try_from(unix_ms / 1_000)
        && let Ok(time) = Timestamp::from_second(seconds)
    {
        return time.to_string();
    }
    "an unknown time".to_owned()
}

/// Downloads a backup to a file, or else to standard output.
async fn download(client: Client, file: Option<&Path>) -> anyhow::Result<Exit> {
    let download = match client.backup().await {
        Ok(download) => download,
        Err(error @ Error::NoResponse(_)) => return Ok(connect::report(&error)),
        Err(error) => return Err(error.into()),
    };

    let Some(file) = file else {
        if let Err(error) = make_stdout_private() {
            eprintln!("warning: others may be able to read the backup; restrict its file: {error}");
        }
        copy(download, &mut io::stdout(), "standard output").await.context("no backup")?;
        note_entries_of_ap(&client).await;
        return Ok(Exit::Yes);
    };
    let CopiedBackup { bytes, header } = save(download, file).await.context("no backup")?;
    println!(
        "{bytes} bytes in {}: cluster {} at revision {}",
        file.display(),
        header.cluster,
        header.revision
    );
    note_entries_of_ap(&client).await;
    Ok(Exit::Yes)
}

/// Restricts standard output to its owner if it is a file, which the shell has created.
fn make_stdout_private() -> io::Result<()> {
    let file = fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if file.metadata()?.is_file() {
        file.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Says that the backup lacks the entries of `ap`, if there are any.
async fn note_entries_of_ap(client: &Client) {
    let Ok(status) = client.call(Call::cluster()).await else { return };
    let entries = status.ap.names + status.ap.members;
    if entries > 0 {
        eprintln!("note: ap is not stored, so the backup lacks its entries ({entries})");
    }
}

/// Writes a backup to a file, which appears only when the backup is complete and on disk.
async fn save(download: Download, file: &Path) -> Result<CopiedBackup, SaveError> {
    let write_error = |source| SaveError::Write { to: file.display().to_string(), source };

    // Write to FILE.part, which is removed if `partial` is dropped early.
    let mut partial_name = file.file_name().unwrap_or_default().to_owned();
    partial_name.push(".part");
    let mut partial = PartialFile { path: file.with_file_name(partial_name), is_complete: false };

    // Do not reuse a file left by an interrupted backup, because it may not be private.
    let _ = fs::remove_file(&partial.path);
    let mut output = fs::File::create_new(&partial.path).map_err(write_error)?;
    let copied = copy(download, &mut output, &file.display().to_string()).await?;
    output.sync_all().map_err(write_error)?;
    keep_other_cluster(file, &copied.header.cluster).map_err(write_error)?;

    // Sync the directory too, or a power failure could undo the rename after the backup was
    // reported as saved. A directory that is writable but not readable cannot be synced.
    fs::rename(&partial.path, file).map_err(write_error)?;
    if let Ok(directory) = fs::File::open(file.with_file_name(".")) {
        directory.sync_all().map_err(write_error)?;
    }

    partial.is_complete = true;
    Ok(copied)
}

/// Renames a file that is the backup of another cluster than this one.
fn keep_other_cluster(file: &Path, cluster: &str) -> io::Result<()> {
    if !file.is_file() {
        return Ok(());
    }
    let Some(other) = BackupHeader::read_from(fs::File::open(file)?)? else { return Ok(()) };
    if other.cluster == cluster {
        return Ok(());
    }

    // The file is input, so its cluster id must not lead to another directory.
    let id = other.cluster.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    let kept = file.with_added_extension(format!("{id}-{}", other.revision));
    fs::rename(file, &kept)?;
    eprintln!(
        "warning: {} was the backup of another cluster, and is now {}. If that cluster has lost \
         its data, restore that file.",
        file.display(),
        kept.display()
    );
    Ok(())
}

/// A file that is removed when dropped, unless it is complete.
struct PartialFile {
    path: PathBuf,
    is_complete: bool,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_complete {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Copies a backup and checks that it is intact. `output_name` is for error messages.
async fn copy(
    mut download: Download,
    output: &mut dyn Write,
    output_name: &str,
) -> Result<CopiedBackup, SaveError> {
    let write_error = |source| SaveError::Write { to: output_name.to_owned(), source };
    let mut check = BackupCheck::default();
    let mut bytes = 0;
    while let Some(chunk) = download.next().await.map_err(SaveError::Download)? {
        check.push(&chunk).map_err(SaveError::Damaged)?;
        output.write_all(&chunk).map_err(write_error)?;
        bytes += chunk.len() as u64;
    }
    output.flush().map_err(write_error)?;

    let header = check.end().map_err(SaveError::Damaged)?;
    Ok(CopiedBackup { bytes, header })
}

/// Runs `quorate restore`: creates the data directory of a new cluster's first server, and prints
/// the operator's next steps.
pub(crate) fn run_restore(args: RestoreArgs) -> anyhow::Result<Exit> {
    crate::cli::keep_files_private();
    let RestoreArgs { file, from: survivor, data, name, peer, revision_above, wait } = args;
    let source = match (&file, &survivor) {
        (Some(file), _) => Source::Backup(file),
        (None, Some(directory)) => Source::Survivor(directory),
        (None, None) => unreachable!("one of the two is required"),
    };
    let report_and_wait = |restored: &Restored| {
        print_result(restored, &data, survivor.is_some());
        wait_for_holders(&restored.longest_leases, wait);
    };
    let restoring = restore(source, &data, name, &peer, revision_above, &report_and_wait);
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
        0 => {
            println!("the source has no access tokens; to require some, pass --initial-credentials")
        }
        count => println!(
            "the source has {}, including any that you have revoked since: revoke those again",
            plural(count as u64, "access token")
        ),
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
fn wait_for_holders(longest_leases: &[LeaseStatus], chosen: Option<Duration>) {
    let longest_ttl = longest_leases.first().map_or(0, ttl_seconds);
    let wait = chosen.unwrap_or(WAIT_MIN.max(Duration::from_secs(longest_ttl)));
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
        println!("the longest leases with names (the old cluster may have granted more since):");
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
