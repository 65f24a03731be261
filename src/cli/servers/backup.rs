//! `quorate backup` saves the `cp` table to a file. `quorate restore` bootstraps a new cluster from
//! that file.

use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use quorate_api::{Holder, LeaseStatus, Mode};
use quorate_client::{Cause, Client, Download, Error};
use quorate_server::{
    BackupCheck, BackupDefect, BackupError, BackupHeader, RESTORED_REVISION_MAX, Restored, Source,
    VerifiedBackup, node_name, number, peer_address, restore, verify_backup,
};

use crate::cli::Exit;
use crate::cli::connect::{self, Servers, UsageError};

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
    #[arg(long, value_name = "N", value_parser = number::<u64>(0..=RESTORED_REVISION_MAX))]
    revision_above: Option<u64>,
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

pub(crate) fn backup(args: BackupArgs) -> anyhow::Result<Exit> {
    if let (true, Some(file)) = (args.verify, &args.file) {
        return verify(file);
    }
    crate::cli::keep_files_private();
    let client = match &args.file {
        None if io::stdout().is_terminal() => Err(UsageError(
            "a backup is binary: name a FILE for it, or redirect standard output".to_owned(),
        )),
        _ => args.servers.client(Mode::Cp, Duration::from_millis(args.timeout_ms)),
    };
    // The long timeout allows for a large table. Retries are off so that the user learns
    // immediately if no server is reachable.
    connect::run(client.map(|client| async move {
        tokio::select! {
            exit = download(client.without_retries(), args.file.as_deref()) => exit,
            () = super::serve::stop_signal() => anyhow::bail!("no backup: interrupted"),
        }
    }))
}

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
    let taken_at = i64::try_from(head.taken_at.0 / 1_000)
        .ok()
        .and_then(|second| Timestamp::from_second(second).ok());
    let taken_at = taken_at.map_or_else(|| "an unknown time".to_owned(), |time| time.to_string());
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

async fn download(client: Client, file: Option<&Path>) -> anyhow::Result<Exit> {
    let download = match client.backup().await {
        Ok(download) => download,
        Err(error @ Error::NoResponse(_)) => return Ok(connect::report(&error)),
        Err(error) => return Err(error.into()),
    };
    match file {
        Some(file) => {
            let (len, head) = save(download, file).await.context("no backup")?;
            println!(
                "{len} bytes in {}: cluster {} at revision {}",
                file.display(),
                head.cluster,
                head.revision
            );
        }
        None => {
            copy(download, &mut io::stdout(), "standard output").await.context("no backup")?;
        }
    }
    Ok(Exit::Yes)
}

/// Writes a backup to a file, which appears only when the backup is complete and on disk.
async fn save(download: Download, file: &Path) -> Result<(u64, BackupHeader), SaveError> {
    let write_error = |source| SaveError::Write { to: file.display().to_string(), source };
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(".part");
    let mut part = PartialFile { path: file.with_file_name(name), is_complete: false };
    // A file left by an interrupted backup may be readable by other users.
    let _ = fs::remove_file(&part.path);
    let mut new = fs::File::create_new(&part.path).map_err(write_error)?;
    let copied = copy(download, &mut new, &file.display().to_string()).await?;
    new.sync_all().and_then(|()| fs::rename(&part.path, file)).map_err(write_error)?;
    // Otherwise a power failure could undo the rename after the backup was reported as saved. A
    // directory that is writable but not readable cannot be synced.
    if let Ok(directory) = fs::File::open(file.with_file_name(".")) {
        directory.sync_all().map_err(write_error)?;
    }
    part.is_complete = true;
    Ok(copied)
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

/// Copies a backup and checks that it is complete. Returns its length and its head.
async fn copy(
    mut download: Download,
    to: &mut dyn Write,
    name: &str,
) -> Result<(u64, BackupHeader), SaveError> {
    let write_error = |source| SaveError::Write { to: name.to_owned(), source };
    let mut check = BackupCheck::default();
    let mut len = 0;
    while let Some(piece) = download.next().await.map_err(SaveError::Download)? {
        check.push(&piece).map_err(SaveError::Damaged)?;
        to.write_all(&piece).map_err(write_error)?;
        len += piece.len() as u64;
    }
    to.flush().map_err(write_error)?;
    Ok((len, check.end().map_err(SaveError::Damaged)?))
}

pub(crate) fn run_restore(args: RestoreArgs) -> anyhow::Result<Exit> {
    crate::cli::keep_files_private();
    let RestoreArgs { file, from, data, name, peer, revision_above } = args;
    let source = match (&file, &from) {
        (Some(file), _) => Source::Backup(file),
        (None, Some(from)) => Source::Survivor(from),
        (None, None) => unreachable!("one of the two is required"),
    };
    let Restored { cluster, from: (old, old_revision), revision, longest_leases, leases } =
        crate::cli::runtime()?.block_on(restore(source, &data, name, &peer, revision_above))?;
    println!(
        "{} has the data of cluster {old} at revision {old_revision}; it is server 1 of the new \
         cluster {cluster}, whose revisions continue from {revision}",
        data.display(),
    );
    if from.is_some() {
        eprintln!(
            "warning: ap starts empty, and cp writes that this survivor had not received are lost. \
             If there are other survivors, restore from each, and keep the one whose data was at \
             the highest revision."
        );
    }
    let longest = longest_leases
        .first()
        .map(|lease| format!(" ({} s in this table)", lease.info.ttl_ms.div_ceil(1_000)));
    println!(
        "first stop all servers of the old cluster, and wait for the longest TTL of its leases{}: \
         until then, their holders may still be working",
        longest.unwrap_or_default()
    );
    println!(
        "if you start sooner, the new cluster may grant a name while its old holder is still \
         working; you need not wait for a holder that you have stopped"
    );
    if !longest_leases.is_empty() {
        println!(
            "the longest leases ({} of {leases}; the old cluster may have granted more since):",
            longest_leases.len()
        );
        for lease in &longest_leases {
            println!("  {}", describe_lease(lease));
        }
    }
    // A node cannot listen on a host name.
    let port = peer.rsplit(':').next().unwrap_or_default();
    let listen =
        peer.parse::<SocketAddr>().map_or_else(|_| format!("0.0.0.0:{port}"), |at| at.to_string());
    println!(
        "then start it with your flags for TLS and access tokens, and: quorate serve --peer \
         {listen} --data {} --cluster-id {cluster}",
        data.display()
    );
    println!(
        "add others, with empty directories: quorate serve --seeds {peer} --cluster-id {cluster} …"
    );
    Ok(Exit::Yes)
}

/// Returns one line by which an operator can find the holder of a lease.
fn describe_lease(lease: &LeaseStatus) -> String {
    let mut parts = vec![format!("ttl {} s", lease.info.ttl_ms.div_ceil(1_000))];
    parts.extend(lease.info.credential.iter().map(|credential| format!("credential {credential}")));
    parts.extend(lease.entries.iter().map(|entry| match &entry.holder {
        Holder::Owner(name, owner) => format!("name {name} owned by {owner}"),
        Holder::Member(group, member) => format!("member {member} of {group}"),
    }));
    if lease.next.is_some() {
        parts.push("and more".to_owned());
    }
    format!("lease {}: {}", lease.info.lease, parts.join(", "))
}
