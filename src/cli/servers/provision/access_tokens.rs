//! The access tokens that `provision` keeps in its directory, and their lines for a server.

use std::path::Path;

use jiff::Timestamp;
use quorate_api::Permissions;
use quorate_server::{
    ClusterCredentials, CredentialsFile, Rights, TokenHash, credential_line, generate_token,
};

use super::files::Files;
use crate::cli::connect::{UsageError, read};

const ADMIN_FILE: &str = "admin.token";
pub const BACKUP_FILE: &str = "backup.token";

/// The access tokens of the script `admin`, and of the scheduled backups.
pub struct AccessTokens {
    admin: Option<String>,
    /// `None` in a directory of release 0.7.0 or earlier.
    pub backup: Option<String>,
}

impl AccessTokens {
    pub fn create(files: &mut Files) -> Self {
        Self { admin: Some(add(files, ADMIN_FILE)), backup: Some(add(files, BACKUP_FILE)) }
    }

    /// Reads the files of an earlier run. Only a restore needs the admin's.
    pub fn read(dir: &Path) -> Result<Self, UsageError> {
        let read = |file| read(&dir.join(file)).map(|text| quorate_input::trim(&text).to_owned());
        let backup = dir.join(BACKUP_FILE).exists().then(|| read(BACKUP_FILE)).transpose()?;
        Ok(Self { admin: read(ADMIN_FILE).ok(), backup })
    }

    pub fn add_missing(&mut self, files: &mut Files) {
        self.backup.get_or_insert_with(|| add(files, BACKUP_FILE));
    }

    /// Returns the lines that make these access tokens and `others` valid in a cluster that begins
    /// with these credentials. Fails rather than bring back one that has been taken away.
    pub fn lines(
        &self,
        dir: &Path,
        cluster: &ClusterCredentials,
        others: CredentialsFile,
    ) -> Result<String, UsageError> {
        let admin = Permissions { admin: true, ..Permissions::default() };
        let backup = Permissions { backup: true, ..Permissions::default() };
        let mut lines = others.tokens;
        for (file, token, name, permissions, flag) in [
            (ADMIN_FILE, self.admin.as_ref(), "admin", admin, "--admin"),
            (BACKUP_FILE, self.backup.as_ref(), "scheduled-backups", backup, "--backup"),
        ] {
            let file = dir.join(file).display().to_string();
            let unusable = |problem| {
                UsageError(format!(
                    "{file} {problem}: put a valid access token there, or move it away and run \
                     `quorate credential new {name} {flag} --output {file}`"
                ))
            };
            let token = token.filter(|token| quorate_input::has_secret(token));
            let hash =
                TokenHash::of(token.ok_or_else(|| unusable("has no access token"))?.as_bytes());
            if cluster.revoked.contains(&hash) {
                return Err(unusable("was revoked before the backup"));
            }

            // A known access token keeps its credential.
            if let Some(issued) = cluster.tokens.get(&hash) {
                let now_ms = Timestamp::now().as_millisecond().unsigned_abs();
                let is_valid = issued.expires_at.is_none_or(|at| at.0 > now_ms);
                let rights = cluster.rights.get(&issued.name).filter(|rights| {
                    rights.permissions.admin || (permissions.backup && rights.permissions.backup)
                });
                match rights {
                    Some(rights) if is_valid => lines.insert(hash, rights.clone()),
                    _ => return Err(unusable("has expired, or lacks its permission")),
                };
                continue;
            }

            let is_taken = cluster
                .rights
                .values()
                .chain(lines.values())
                .any(|other| other.name.as_str() == name && other.permissions != permissions);
            let name = if is_taken { format!("{name}-{}", hash.id()) } else { name.to_owned() };
            lines.entry(hash).or_insert(Rights::new(name.parse()?, permissions).into());
        }

        let mut lines = Vec::from_iter(lines.iter().map(|(hash, it)| credential_line(it, *hash)));
        lines.sort();
        Ok(lines.join("\n") + "\n")
    }

    /// Returns the credential and the id of each other admin's access token.
    pub fn other_admins(&self, cluster: &ClusterCredentials) -> Vec<String> {
        let own = self.admin.as_ref().map(|token| TokenHash::of(token.as_bytes()));
        let others = cluster.tokens.iter().filter(|(hash, token)| {
            Some(**hash) != own
                && cluster.rights.get(&token.name).is_some_and(|it| it.permissions.admin)
        });
        others.map(|(hash, token)| format!("{} {}", token.name, hash.id())).collect()
    }
}

/// Adds a file with a new access token, and returns that.
fn add(files: &mut Files, file: &str) -> String {
    let token = generate_token();
    files.add(file, format!("{token}\n"));
    token
}
