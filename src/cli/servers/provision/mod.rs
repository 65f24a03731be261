//! `quorate provision`: writes the secrets of a secure cluster, and a directory for each machine.
//!
//! - this file: decides which files a run writes
//! - [`machine`]: a machine's address, certificate names and settings
//! - [`authority`]: the certificate authority (CA)
//! - [`access_tokens`]: those of the admin and of the scheduled backups
//! - [`files`]: writes the files
//! - `install.sh`, `admin.sh`: the scripts among those files
//!
//! The first run creates the directory with the shared secrets. A later run only reads them, and
//! writes the directories of the machines that it names. That adds a machine, renews its
//! certificate, or restores a backup. The command contacts no server.
//!
//! The cluster keeps its own credentials. Only a server that may have to create the cluster gets
//! the first admin, because that access token may have been revoked by the time of a later run.

mod access_tokens;
mod authority;
mod files;
mod machine;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_api::SERVERS_MAX;
use quorate_server::{
    ClusterCredentials, CredentialsFile, VerifiedBackup, node_name, verify_backup,
};

use self::access_tokens::{AccessTokens, BACKUP_FILE};
use self::authority::Authority;
use self::files::Files;
use self::machine::{Machine, Origin};
use super::backup_directory;
use super::credential::read_credentials;
use crate::cli::Exit;
use crate::cli::connect::{UsageError, read};

/// The file that lists the machines of all runs, with a line `NAME=HOST` for each.
const SERVERS: &str = "servers";
/// The file with the lines of the first access tokens, for `quorate serve --initial-credentials`.
const INITIAL_CREDENTIALS: &str = "initial-credentials";
/// The content of that file for a server that only joins.
const NO_CREDENTIALS: &str = "# This server gets the credentials from its cluster.\n";
/// The file that release 0.6.0 wrote instead, of which each server had to keep a current copy.
const UNIMPORTED_CREDENTIALS: &str = "credentials";
/// The directory for the Secret of `deploy/kubernetes`.
const PODS: &str = "pods";
/// The size of the smallest cluster that survives the failure of a server.
const TOLERANT_SERVERS_MIN: usize = 3;

#[derive(Args, Debug)]
pub(crate) struct ProvisionArgs {
    /// The directory to create. If an earlier run has created it, its CA and cluster key are used
    /// again, to add machines, to renew their certificates or to restore a backup
    dir: PathBuf,
    /// Each server's node name, and the IP address or host name at which clients and other servers
    /// reach it, such as db1=10.0.0.1
    #[arg(value_name = "NAME=HOST", required_unless_present_any = ["kubernetes", "renew"])]
    machines: Vec<Machine>,
    /// The id that `quorate cluster` shows. A later run for a running cluster needs it, so that its
    /// machines never bootstrap a second cluster
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: Option<String>,
    /// Make these machines a new cluster with the data of this backup, or of the newest one in this
    /// directory, in place of all earlier machines. The first one restores the backup, and the
    /// others join it. The cluster also gets the access tokens in DIR
    #[arg(long, value_name = "FILE", conflicts_with = "cluster_id")]
    restore: Option<PathBuf>,
    /// Only write a new certificate for each machine of the earlier runs
    #[arg(long, conflicts_with_all = ["machines", "cluster_id", "restore", "kubernetes"])]
    renew: bool,
    /// Instead of directories for machines, write DIR/pods, with the files of the Secret that
    /// deploy/kubernetes needs in this namespace
    #[arg(
        long,
        value_name = "NAMESPACE",
        value_parser = node_name,
        conflicts_with_all = ["machines", "cluster_id", "restore"]
    )]
    kubernetes: Option<String>,
    /// In the first run, use this CA certificate (PEM) instead of creating a CA
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// The private key of the CA (PEM, PKCS #8), which is not copied [default: DIR/ca.key]
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
}

/// The secrets that all servers of a cluster share.
struct Secrets {
    authority: Authority,
    cluster_key: String,
    /// The content of [`INITIAL_CREDENTIALS`], for a server that may create the cluster.
    initial_credentials: String,
    tokens: AccessTokens,
}

pub(crate) fn run(args: &ProvisionArgs) -> anyhow::Result<Exit> {
    let is_first_run = is_missing_or_empty(&args.dir);
    let (files, notes) = match plan(args, is_first_run) {
        Ok(planned) => planned,
        Err(error) => return Ok(error.report()),
    };

    files.write(&args.dir, is_first_run)?;
    print_summary(args, is_first_run);
    notes.iter().for_each(|note| println!("{note}"));
    Ok(Exit::Yes)
}

fn is_missing_or_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Checks all input, and returns the files to write, and notes for the operator.
fn plan(args: &ProvisionArgs, is_first_run: bool) -> Result<(Files, Vec<String>), UsageError> {
    if let Some(text) = args.dir.to_str()
        && text.parse::<Machine>().is_ok()
    {
        return Err(UsageError(format!(
            "{text} looks like a machine: name a directory first, as in `quorate provision \
             secrets {text}`"
        )));
    }

    let mut files = Files::default();
    let mut notes = Vec::new();
    let mut secrets =
        if is_first_run { create_secrets(args, &mut files)? } else { read_secrets(args)? };

    if args.renew {
        for machine in read_servers(args)? {
            secrets.add_certificate(
                &mut files,
                &machine.name,
                "node",
                machine.certificate_names(),
            )?;
        }
        return Ok((files, notes));
    }
    if secrets.tokens.backup.is_none() && args.restore.is_none() {
        let dir = args.dir.display();
        notes.push(format!(
            "These servers take no backups. Run `quorate credential create scheduled-backups \
             --backup --output {dir}/{BACKUP_FILE}` as an admin, and repeat this command."
        ));
    }

    if let Some(namespace) = &args.kubernetes {
        secrets.add_to(&mut files, PODS, "tls", pod_names(namespace))?;
        files.add(format!("{PODS}/{INITIAL_CREDENTIALS}"), secrets.initial_credentials);
        return Ok((files, notes));
    }

    let (origin, earlier) = match (&args.restore, &args.cluster_id) {
        (Some(backup), _) => {
            let backup = backup_directory::choose(backup)?;
            let VerifiedBackup { head, credentials, .. } = check_backup(&backup)?;
            files.add_copy(format!("{}/table.backup", args.machines[0].name), &backup);
            notes.push(format!("The backup is {}.", backup.display()));

            secrets.prepare_restore(&args.dir, &credentials, &mut files)?;
            notes.extend(secrets.tokens.other_admins(&credentials).iter().map(|token| {
                format!(
                    "The backup has another admin's access token. Unless you still trust it, run \
                     `{}/admin credential revoke {token}` after the restore.",
                    args.dir.display()
                )
            }));
            (Origin::Restore(head.cluster), Vec::new())
        }
        (None, Some(id)) => (Origin::Join(id.clone()), read_servers(args)?),
        (None, None) if is_first_run => (Origin::Bootstrap, Vec::new()),
        // Seeds alone would not do: new machines at the addresses of all seeds would bootstrap.
        (None, None) => {
            return Err(UsageError(format!(
                "{} already has the secrets of a cluster: add --cluster-id with the id that \
                 `quorate cluster` shows, or --restore with a backup of a lost cluster. For new \
                 certificates, pass only --renew, and for a new cluster a new directory",
                args.dir.display()
            )));
        }
    };
    let servers = merge_servers(earlier, args)?;
    let lines = servers.iter().map(|server| format!("{server}\n"));
    files.add(SERVERS, lines.collect::<String>());

    let endpoints = servers.iter().map(Machine::url).collect::<Vec<_>>().join(",");
    files.add_script("admin", include_str!("admin.sh").replace("@ENDPOINTS@", &endpoints));

    for (index, machine) in args.machines.iter().enumerate() {
        let name = &machine.name;
        let restores = index == 0 && args.restore.is_some();
        secrets.add_to(&mut files, name, "node", machine.certificate_names())?;
        files.add(format!("{name}/quorate.env"), machine.settings(&servers, &origin));
        files.add_script(format!("{name}/install"), machine.script(&origin, restores));

        let may_create = restores || matches!(origin, Origin::Bootstrap);
        let credentials = if may_create { &secrets.initial_credentials } else { NO_CREDENTIALS };
        files.add(format!("{name}/{INITIAL_CREDENTIALS}"), credentials);
    }
    Ok((files, notes))
}

fn check_backup(file: &Path) -> Result<VerifiedBackup, UsageError> {
    let verified = verify_backup(file).map_err(|error| error.to_string())?;

    // The file is read a second time, which a pipe does not allow. The id becomes part of a script.
    match parse_cluster_id(&verified.head.cluster) {
        Ok(_) if file.is_file() => Ok(verified),
        Ok(_) => Err("--restore needs a regular file: save the backup first".into()),
        Err(_) => Err("the backup's cluster id is malformed: pass another backup".into()),
    }
}

/// Creates the secrets of a new cluster, and adds them to `files`.
fn create_secrets(args: &ProvisionArgs, files: &mut Files) -> Result<Secrets, UsageError> {
    if args.cluster_id.is_some() || args.renew {
        return Err(UsageError(format!(
            "{} has no secrets, and an existing cluster would reject new ones: pass the directory \
             of the first run or, for a new cluster, only its machines",
            args.dir.display()
        )));
    }

    let authority = match (&args.ca_cert, &args.ca_key) {
        (Some(certificate), Some(key)) => Authority::read(certificate, key)?,
        (None, Some(_)) => return Err("in the first run, --ca-key needs --ca-cert, too".into()),
        (_, None) => {
            let authority = Authority::create()?;
            files.add("ca.key", authority.key_pem());
            authority
        }
    };
    files.add("ca.crt", authority.roots_pem());

    let digits = rand::random::<[u8; 32]>().map(|byte| format!("{byte:02x}"));
    let cluster_key = format!("{}\n", digits.concat());
    files.add("cluster.key", cluster_key.clone());

    let tokens = AccessTokens::create(files);
    let initial_credentials =
        tokens.lines(&args.dir, &ClusterCredentials::default(), CredentialsFile::default())?;
    files.add(INITIAL_CREDENTIALS, initial_credentials.clone());

    Ok(Secrets { authority, cluster_key, initial_credentials, tokens })
}

/// Reads the secrets of an earlier run. A missing one is never created again, because the servers
/// would not accept it.
fn read_secrets(args: &ProvisionArgs) -> Result<Secrets, UsageError> {
    let dir = &args.dir;
    // The operator may append to the copies on the machines.
    let read = |file: &Path| read(file).map(|text| format!("{}\n", text.trim_end()));
    let cluster_key = read(&dir.join("cluster.key")).map_err(|UsageError(reason)| {
        format!("{reason}: pass a new directory, or one that this command has created")
    })?;
    // The running servers may have revoked some of the unimported access tokens.
    let initial_credentials = if has_unimported_credentials(dir) {
        NO_CREDENTIALS.to_owned()
    } else {
        read(&dir.join(INITIAL_CREDENTIALS))?
    };

    if args.ca_cert.is_some() {
        return Err(UsageError(format!("{} has a CA already: leave --ca-cert out", dir.display())));
    }
    let ca_key = args.ca_key.clone().unwrap_or_else(|| dir.join("ca.key"));
    let authority = Authority::read(&dir.join("ca.crt"), &ca_key)?;

    Ok(Secrets { authority, cluster_key, initial_credentials, tokens: AccessTokens::read(dir)? })
}

fn has_unimported_credentials(dir: &Path) -> bool {
    dir.join(UNIMPORTED_CREDENTIALS).exists()
}

/// Reads the machines of earlier runs.
fn read_servers(args: &ProvisionArgs) -> Result<Vec<Machine>, UsageError> {
    let file = args.dir.join(SERVERS);
    let invalid = |reason: String| {
        let file = file.display();
        UsageError(format!("{file} must have a line NAME=HOST for each server: {reason}"))
    };
    let text = read(&file).map_err(|UsageError(reason)| invalid(reason))?;
    let parse =
        |line: &str| line.parse::<Machine>().map_err(|reason| invalid(format!("{line}: {reason}")));
    text.split_whitespace().map(parse).collect()
}

/// Adds the machines of this run to those of earlier runs. A known name gets its new host.
fn merge_servers(
    mut servers: Vec<Machine>,
    args: &ProvisionArgs,
) -> Result<Vec<Machine>, UsageError> {
    servers.retain(|server| args.machines.iter().all(|machine| machine.name != server.name));
    let earlier_count = servers.len();

    for machine in &args.machines {
        let clashes = |other: &Machine| other.name == machine.name || other.host == machine.host;
        if let Some(index) = servers.iter().position(clashes) {
            let advice = if index < earlier_count {
                let file = args.dir.join(SERVERS);
                format!("if that server is gone, delete its line in {}", file.display())
            } else {
                "give each machine a name and a host of its own".to_owned()
            };
            return Err(UsageError(format!("{machine} clashes with {}: {advice}", servers[index])));
        }
        servers.push(machine.clone());
    }

    if servers.len() > SERVERS_MAX.into() {
        return Err(UsageError(format!(
            "a cluster has at most {SERVERS_MAX} servers: name fewer machines, or delete the lines \
             of removed ones in {}",
            args.dir.join(SERVERS).display()
        )));
    }
    Ok(servers)
}

impl Secrets {
    /// Makes the initial credentials those that a restore adds to the backup's own.
    fn prepare_restore(
        &mut self,
        dir: &Path,
        in_backup: &ClusterCredentials,
        files: &mut Files,
    ) -> Result<(), UsageError> {
        let unimported = if in_backup.generation == 0 && has_unimported_credentials(dir) {
            read_credentials(&dir.join(UNIMPORTED_CREDENTIALS))?
        } else {
            CredentialsFile::default()
        };
        self.tokens.add_missing(files);
        self.initial_credentials = self.tokens.lines(dir, in_backup, unimported)?;
        Ok(())
    }

    /// Adds a server's secrets to `files`, below `dir`, with a new certificate for `names`.
    fn add_to(
        &self,
        files: &mut Files,
        dir: &str,
        stem: &str,
        names: Vec<String>,
    ) -> Result<(), UsageError> {
        files.add(format!("{dir}/ca.crt"), self.authority.roots_pem());
        files.add(format!("{dir}/cluster.key"), self.cluster_key.clone());
        if let Some(token) = &self.tokens.backup {
            files.add(format!("{dir}/{BACKUP_FILE}"), format!("{token}\n"));
        }
        self.add_certificate(files, dir, stem, names)
    }

    /// Adds a new certificate for `names`, as `STEM.crt` and `STEM.key` below `dir`.
    fn add_certificate(
        &self,
        files: &mut Files,
        dir: &str,
        stem: &str,
        names: Vec<String>,
    ) -> Result<(), UsageError> {
        let issued = self.authority.issue(dir, names)?;
        files.add(format!("{dir}/{stem}.crt"), self.authority.chain_pem(&issued.cert));
        files.add(format!("{dir}/{stem}.key"), issued.signing_key.serialize_pem());
        Ok(())
    }
}

/// Returns the names in the certificate that all pods of `deploy/kubernetes` share.
fn pod_names(namespace: &str) -> Vec<String> {
    // Peers verify NAME.quorate. The other names are for clients.
    let mut names = Vec::from(["localhost", "quorate-cp", "quorate-ap"].map(str::to_owned));
    names.extend((1..=SERVERS_MAX).map(|number| format!("quorate-{number}.quorate")));

    for domain in ["", ".svc", ".svc.cluster.local"] {
        let services = ["quorate-cp", "quorate-ap", "*.quorate"];
        names.extend(services.map(|service| format!("{service}.{namespace}{domain}")));
    }
    names
}

/// Parses `--cluster-id`. An empty id would let a server bootstrap.
fn parse_cluster_id(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err("expected the id in the first line of `quorate cluster`");
    }
    Ok(text.to_owned())
}

fn print_summary(args: &ProvisionArgs, is_first_run: bool) {
    let dir = args.dir.display();
    if args.kubernetes.is_some() {
        println!("wrote {}, for the Secret quorate", args.dir.join(PODS).display());
    }
    if args.renew {
        println!("wrote node.crt and node.key for each machine: install them in its /etc/quorate");
    }
    for Machine { name, host } in &args.machines {
        println!("wrote {}, for {host}", args.dir.join(name).display());
    }

    if !args.machines.is_empty() {
        print_next_steps(args, is_first_run);
    }
    if args.restore.is_none() && has_unimported_credentials(&args.dir) {
        println!(
            "{dir}/{UNIMPORTED_CREDENTIALS} is from release 0.6.0. A new server gets no such file, \
             so import the servers' access tokens into the cluster before you add one: see \
             \"Access tokens of 0.6.0\" in docs/operations/upgrades.md."
        );
    }
    println!(
        "Keep the directory {dir} safe: it gives full access, and you need it to renew \
         certificates, which last a year."
    );
}

fn print_next_steps(args: &ProvisionArgs, is_first_run: bool) {
    let dir = args.dir.display();
    if args.cluster_id.is_some() {
        println!(
            "To add a server, copy its directory to it, and run the script `install` there as \
             root. If you have rotated the cluster key, first copy the current one to \
             {dir}/cluster.key, and repeat this command."
        );
        return;
    }

    if args.restore.is_some() {
        let first = &args.machines[0].name;
        println!("{first} will restore the backup. First stop all servers of the old cluster.");
        if is_first_run {
            println!("The CA is new, so clients need {dir}/ca.crt.");
        }
    }
    if args.machines.len() < TOLERANT_SERVERS_MIN {
        println!("With fewer than {TOLERANT_SERVERS_MIN} servers, cp stops if any of them fails.");
    }
    println!("Copy each directory to its machine, and run its script `install` there as root.");
    println!("Mount storage that outlives the machines at /var/backups/quorate, for the backups.");
}
