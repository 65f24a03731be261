//! `quorate backup` saves the `cp` registry to a file, whose format the server crate defines.
//!
//! A backup is verified while it is downloaded, and gets its final name only when it is complete
//! and on disk. A failed attempt therefore never replaces a good backup. Nor does the backup of
//! another cluster, which may be an empty one that has taken the place of a lost one.

use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use quorate_api::Mode;
use quorate_client::{Call, Cause, Client, Download, Error};
use quorate_input::number;
use quorate_server::{
    BackupCheck, BackupDefect, BackupError, BackupHeader, VerifiedBackup, verify_backup,
};

use super::backup_directory::{self, Retention};
use crate::cli::Exit;
use crate::cli::connect::{self, Servers, UsageError};
use crate::cli::os_signals::stop_signal;
use crate::cli::private_file::{Draft, resolve};

#[derive(Args, Debug)]
pub(crate) struct BackupArgs {
    /// The file to write. A directory gets a new file, which is verified, and loses the cluster's
    /// old ones [default: standard output]
    file: Option<PathBuf>,
    /// Check that FILE can be restored, instead of writing it. This needs no server. The exit code
    /// is 1 if the file cannot be restored, and 3 if it cannot be read
    #[arg(long, requires = "file")]
    verify: bool,
    #[command(flatten)]
    retention: Retention,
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

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("{0}")]
    Download(Cause),
    #[error("the backup is damaged or incomplete: {0}")]
    Damaged(BackupDefect),
    #[error(transparent)]
    Unverified(#[from] BackupError),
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
        return verify(&backup_directory::choose(file).map_err(anyhow::Error::msg)?);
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
    // `Draft`, which removes what has been written.
    connect::run(client.map(|client| async move {
        tokio::select! {
            exit = download(client.without_retries(), &args) => exit,
            () = stop_signal() => anyhow::bail!("no backup: interrupted"),
        }
    }))
}

/// Checks that a file can be restored, and prints what it contains.
fn verify(file: &Path) -> anyhow::Result<Exit> {
    let VerifiedBackup { head, names, members, leases, .. } = match verify_backup(file) {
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
async fn download(client: Client, args: &BackupArgs) -> anyhow::Result<Exit> {
    let download = match client.backup().await {
        Ok(download) => download,
        Err(error @ Error::NoResponse(_)) => return Ok(connect::report(&error)),
        Err(error) => return Err(error.into()),
    };

    let Some(target) = &args.file else {
        if let Err(error) = make_stdout_private() {
            eprintln!("warning: others may be able to read the backup; restrict its file: {error}");
        }
        copy(download, &mut io::stdout(), "standard output").await.context("no backup")?;
        note_entries_of_ap(&client).await;
        return Ok(Exit::Yes);
    };
    let (file, CopiedBackup { bytes, header }) =
        save(download, target).await.context("no backup")?;
    println!(
        "{bytes} bytes in {}: cluster {} at revision {}",
        file.display(),
        header.cluster,
        header.revision
    );
    if target.is_dir() {
        let deleting = args.retention.delete_older(&file);
        deleting.with_context(|| format!("cannot delete old backups in {}", target.display()))?;
    }

    // A server cannot tell by itself whether what it has sent was stored.
    if let Err(error) = client.call(Call::report_backup()).await {
        eprintln!("note: no server has recorded this backup in its metrics: {error}");
    }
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

/// Writes a backup to a file, or to a new one in a directory. Returns that file, which appears only
/// when the backup is complete and on disk.
async fn save(download: Download, target: &Path) -> Result<(PathBuf, CopiedBackup), SaveError> {
    let target_name = target.display().to_string();
    let write_error = |source| SaveError::Write { to: target_name.clone(), source };

    if target.is_dir() {
        let draft = Draft::beside(&target.join("backup")).map_err(write_error)?;
        let copied = copy(download, &mut draft.file(), &target_name).await?;

        // Nobody watches a scheduled backup, and older ones are about to be deleted.
        verify_backup(draft.path())?;
        let file = target.join(backup_directory::file_name(&copied.header));
        draft.replace(&file).map_err(write_error)?;
        return Ok((file, copied));
    }

    let file = resolve(target).map_err(write_error)?;
    let draft = Draft::beside(&file).map_err(write_error)?;
    let copied = copy(download, &mut draft.file(), &target_name).await?;
    draft.file().sync_all().map_err(write_error)?;
    keep_other_cluster(&file, &copied.header.cluster).map_err(write_error)?;
    draft.replace(&file).map_err(write_error)?;
    Ok((target.to_owned(), copied))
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

    let id = backup_directory::cluster_in_file_name(&other);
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
