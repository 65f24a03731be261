//! A directory of scheduled backups, each of which is called `CLUSTER-TIME.backup`.
//!
//! Several machines may share the directory. A cluster deletes only its own backups, so that an
//! empty one that has taken the place of a lost one does not push that one's backups out.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Args;
use jiff::Timestamp;
use jiff::civil::DateTime;
use quorate_input::number;
use quorate_server::BackupHeader;

/// The time in a file's name, in UTC.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const EXTENSION: &str = ".backup";

// The backups that a directory keeps. (clap would show a doc comment to the user.)
#[derive(Args, Debug)]
pub(super) struct Retention {
    /// In a directory, keep the last backup of each of the last N hours that have one
    #[arg(long, env = "QUORATE_KEEP_HOURLY", value_name = "N", default_value_t = 24)]
    #[arg(value_parser = number::<usize>(1..=u64::MAX))]
    keep_hourly: usize,
    /// In a directory, keep the last backup of each of the last N days that have one
    #[arg(long, env = "QUORATE_KEEP_DAILY", value_name = "N", default_value_t = 7)]
    #[arg(value_parser = number::<usize>(0..=u64::MAX))]
    keep_daily: usize,
}

impl Retention {
    /// Deletes the backups that are no longer kept, of the cluster and directory of the file `new`.
    pub fn delete_older(&self, new: &Path) -> io::Result<()> {
        let Some((cluster, new_time)) = parse_name(new) else { return Ok(()) };
        let mut backups = list(&new.with_file_name("."))?.remove(&cluster).unwrap_or_default();

        // A later file is another machine's, or that of a wrong clock, and takes no place.
        backups.retain(|time, _| *time <= new_time);
        let mut hours = Vec::from_iter(backups.keys().rev().copied());
        hours.dedup_by_key(|time| (time.date(), time.hour()));
        let mut days = hours.clone();
        days.dedup_by_key(|time| time.date());
        for kept in hours.iter().take(self.keep_hourly).chain(days.iter().take(self.keep_daily)) {
            backups.remove(kept);
        }

        backups.values().try_for_each(|file| match fs::remove_file(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        })
    }
}

pub(super) fn file_name(header: &BackupHeader) -> String {
    let taken_at = i64::try_from(header.taken_at.0).ok().map(Timestamp::from_millisecond);
    let taken_at = taken_at.and_then(Result::ok).unwrap_or_default().strftime(TIME_FORMAT);
    format!("{}-{taken_at}{EXTENSION}", cluster_in_file_name(header))
}

/// Returns a backup's cluster id. It is input, and so must not lead to another directory.
pub(super) fn cluster_in_file_name(header: &BackupHeader) -> String {
    header.cluster.replace(|character: char| !character.is_ascii_alphanumeric(), "_")
}

/// Returns the newest backup in a directory. Any other path is returned as it is.
pub(super) fn choose(path: &Path) -> Result<PathBuf, String> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }

    let directory = path.display();
    let clusters = list(path).map_err(|error| format!("cannot read {directory}: {error}"))?;
    let newest = Vec::from_iter(clusters.values().filter_map(|files| files.values().last()));
    match newest[..] {
        [file] => Ok(file.clone()),
        [] => Err(format!("the directory {directory} has no scheduled backup: name a file")),
        _ => {
            let files = Vec::from_iter(newest.iter().map(|file| file.display().to_string()));
            Err(format!(
                "{directory} has the backups of several clusters: name one of {}",
                files.join(", ")
            ))
        }
    }
}

/// Returns the backups in a directory, by their clusters and times.
fn list(directory: &Path) -> io::Result<BTreeMap<String, BTreeMap<DateTime, PathBuf>>> {
    let mut clusters = BTreeMap::<_, BTreeMap<_, _>>::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        if let Some((cluster, time)) = parse_name(&file) {
            clusters.entry(cluster).or_default().insert(time, file);
        }
    }
    Ok(clusters)
}

fn parse_name(file: &Path) -> Option<(String, DateTime)> {
    let (cluster, time) = file.file_name()?.to_str()?.strip_suffix(EXTENSION)?.split_once('-')?;
    Some((cluster.to_owned(), DateTime::strptime(TIME_FORMAT, time).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clusters_own_older_backups_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let files = [
            ("a-20270107T230000Z.backup", false),
            ("a-20270108T120000Z.backup", false),
            ("a-20270108T230000Z.backup", true),
            ("a-20270109T080000Z.backup", false),
            ("a-20270109T090000Z.backup", true),
            ("a-20270109T100000Z.backup", false),
            ("a-20270109T100030Z.backup", true),
            ("a-20990101T000000Z.backup", true),
            ("a-by-hand.backup", true),
            ("b-20200101T000000Z.backup", true),
        ]
        .map(|(name, is_kept)| (directory.path().join(name), is_kept));
        files.iter().for_each(|(file, _)| fs::write(file, "").unwrap());

        Retention { keep_hourly: 2, keep_daily: 2 }.delete_older(&files[6].0).unwrap();
        for (file, is_kept) in &files {
            assert_eq!(file.exists(), *is_kept, "{}", file.display());
        }

        assert!(choose(directory.path()).unwrap_err().contains("several clusters"));
        fs::remove_file(&files[9].0).unwrap();
        assert_eq!(choose(directory.path()).unwrap(), files[7].0);
    }
}
