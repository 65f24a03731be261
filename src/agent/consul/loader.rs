//! Registers the definitions of `--config-dir`, in a running agent or in a dry run (protocol G9).
//!
//! A *definition* is a service or a check in one of Consul's configuration files. Loading has four
//! steps:
//!
//! 1. Read the files.
//! 2. Ask the servers for the rights of each definition's access token.
//! 3. Register the definitions in the *table*, which holds all registrations of this machine.
//! 4. Remove from the table what the files certainly no longer define.
//!
//! A valid definition that cannot be registered, for example because no server responds, is tried
//! again until it succeeds or the files are reloaded. A dry run takes the same steps once, with an
//! empty table of its own.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{AccessToken, Client};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::instrument::WithSubscriber;
use tracing::subscriber::NoSubscriber;

use super::definition_files::{
    DefinitionBody, DefinitionFiles, DefinitionReport, DefinitionVerdict, FileDefinition,
};
use crate::config::Config;
use crate::machine;
use crate::metrics::Metrics;
use crate::registrations::{
    DefinitionSource, LocalCheck, Registrar, RegistrationError, RegistrationTable, Requester,
};

/// The delay before the valid definitions that could not be registered are tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The servers' verdict on each access token.
type TokenVerdicts = HashMap<AccessToken, Result<Requester, RegistrationError>>;

/// The task that keeps the table in line with the files, as they were at the last reload.
pub(crate) struct DefinitionLoader {
    config: Config,
    registrar: Arc<Registrar>,
    metrics: Arc<Metrics>,
}

impl DefinitionLoader {
    pub fn new(config: Config, registrar: Arc<Registrar>, metrics: Arc<Metrics>) -> Self {
        Self { config, registrar, metrics }
    }

    /// Loads the files now and after each `reload`. Drops `loaded` after the first attempt, which
    /// tells the agent that it may start to serve requests.
    pub async fn run(self, reload: Arc<Notify>, loaded: oneshot::Sender<()>) {
        let mut loaded = Some(loaded);
        let mut files = self.read_files().await;
        let mut logged = Vec::new();
        loop {
            let verdicts = verify_tokens(&self.registrar.client, &self.config, &files).await;
            let (reports, _) = self.registrar.update(|table| {
                let reports = apply(table, &mut files, &verdicts);
                if loaded.is_some() {
                    add_stand_ins(table, &files);
                }
                reports
            });

            // Only new reports are logged, so that a retry does not repeat the same warnings.
            let error_count = reports.iter().filter(|report| is_error(report)).count();
            self.metrics.definition_errors.set(error_count as i64);
            for report in &reports {
                if !logged.contains(report) {
                    log(report);
                }
            }
            logged = reports;
            drop(loaded.take());

            let needs_retry = !files.definitions.is_empty();
            tokio::select! {
                () = reload.notified() => {
                    files = self.read_files().await;
                    logged.clear();
                }
                () = sleep(RETRY_PAUSE), if needs_retry => {}
            }
        }
    }

    async fn read_files(&self) -> DefinitionFiles {
        let config = self.config.clone();
        let running = self.registrar.read(RegistrationTable::file_services);
        let reading = spawn_blocking(move || DefinitionFiles::read(&config, &running));
        reading.await.expect("reading never panics")
    }
}

/// Reports what an agent would make of [`Config::config_dirs`], sorted by file. It asks the servers
/// about each access token, but registers nothing and runs no check.
pub async fn check_definitions(client: &Client, config: &Config) -> Vec<DefinitionReport> {
    let dry_run = async {
        let mut files = DefinitionFiles::read(config, &BTreeSet::new());
        let verdicts = verify_tokens(client, config, &files).await;
        let mut table = RegistrationTable::new(config.clone(), Vec::new());
        apply(&mut table, &mut files, &verdicts)
    };

    // Logging is disabled, because the table would log that it has registered each service.
    dry_run.with_subscriber(NoSubscriber::new()).await
}

/// Asks the servers for the rights of each access token in the files. Also detects this machine's
/// address, which a service without an address of its own needs.
async fn verify_tokens(client: &Client, config: &Config, files: &DefinitionFiles) -> TokenVerdicts {
    let tokens: HashSet<_> =
        files.definitions.iter().map(|definition| definition.token.clone()).collect();
    if !tokens.is_empty() {
        machine::detect_address(client, config).await;
    }

    let verifications = tokens.into_iter().map(|token| async move {
        let verdict = Requester::verify(client, config, &token, &[]).await;
        (token, verdict.map(as_operator))
    });
    join_all(verifications).await.into_iter().collect()
}

/// Gives a requester the privilege of a file, which may take an id from any registration.
fn as_operator(requester: Requester) -> Requester {
    Requester { is_operator: true, ..requester }
}

/// Brings the table in line with the files, and returns the reports, sorted by file. Afterwards,
/// `files` contains only the definitions that have to be tried again.
fn apply(
    table: &mut RegistrationTable,
    files: &mut DefinitionFiles,
    verdicts: &TokenVerdicts,
) -> Vec<DefinitionReport> {
    let mut reports = files.reports.clone();
    for definition in std::mem::take(&mut files.definitions) {
        let result = register(table, &definition, verdicts);

        let report = report_result(table, &definition, &result);
        reports.extend(report_attached_checks(&definition, report.verdict));
        reports.push(report);

        if result.is_err() {
            files.definitions.push(definition);
        }
    }

    // A registration stays while its file has an error, because the file may merely be truncated.
    table.retain_from_files(|id, path| {
        files.may_define(id) || files.empty.contains(path) || has_error(Path::new(path), &reports)
    });

    reports.sort_by(|left, right| left.path.cmp(&right.path));
    reports
}

/// Makes the machine critical for each of its checks that is invalid, and has no saved version.
/// This happens only at startup, because a reload must not take running services away.
fn add_stand_ins(table: &mut RegistrationTable, files: &DefinitionFiles) {
    let operator = as_operator(Requester::unverified(&AccessToken::default()));
    for check in &files.stand_ins {
        let mut known = table.rows().iter().flat_map(|row| &row.checks);
        if known.all(|known| known.id() != check.id())
            && table.register_check(&operator, None, check.clone()).is_ok()
        {
            tracing::warn!(
                "all services of this machine are critical until the check {:?} is valid",
                check.id()
            );
        }
    }
}

/// Registers one definition, with the rights of its access token.
fn register(
    table: &mut RegistrationTable,
    definition: &FileDefinition,
    verdicts: &TokenVerdicts,
) -> Result<(), RegistrationError> {
    // A check of the whole machine takes effect even if the servers reject its access token.
    let is_machine_check =
        matches!(definition.body, DefinitionBody::Check { service_id: None, .. });
    let requester = match &verdicts[&definition.token] {
        Ok(requester) => requester.clone(),
        Err(_) if is_machine_check => as_operator(Requester::unverified(&definition.token)),
        Err(error) => return Err(error.clone()),
    };

    match definition.body.clone() {
        DefinitionBody::Service { service, checks } => {
            let replaces_checks = false;
            table.register_service(&requester, service, checks, replaces_checks)
        }
        DefinitionBody::Check { service_id, check } => {
            table.register_check(&requester, service_id.as_deref(), check)
        }
    }
}

/// Returns whether an error is reported for a file or for its directory.
fn has_error(file: &Path, reports: &[DefinitionReport]) -> bool {
    reports.iter().filter(|report| is_error(report)).any(|report| {
        // Files are compared by name, because the directory may have another path after a restart.
        let reported = Path::new(&report.path);
        reported.file_name() == file.file_name() || Some(reported) == file.parent()
    })
}

/// Reports the result of an attempt to register a definition.
fn report_result(
    table: &RegistrationTable,
    definition: &FileDefinition,
    result: &Result<(), RegistrationError>,
) -> DefinitionReport {
    let verdict = match result {
        Ok(()) => DefinitionVerdict::Works,
        Err(RegistrationError::Unverified(_) | RegistrationError::NoAddress) => {
            DefinitionVerdict::Unverified
        }
        Err(_) => DefinitionVerdict::Fails,
    };

    let detail = match result {
        Ok(()) => describe_registered(table, &definition.body),
        Err(RegistrationError::Unverified(_)) => {
            "valid, but no server has responded to authorise it; check --endpoints".to_owned()
        }
        Err(RegistrationError::Forbidden(reason)) => describe_forbidden(definition, reason),
        Err(error) => error.to_string(),
    };

    let text = format!("{}: {detail}", definition.id());
    DefinitionReport { path: definition.path.clone(), verdict, text }
}

/// Reports the checks that are defined apart from their service, and share its verdict.
fn report_attached_checks(
    definition: &FileDefinition,
    verdict: DefinitionVerdict,
) -> Vec<DefinitionReport> {
    let DefinitionBody::Service { checks, .. } = &definition.body else { return Vec::new() };

    let mut reports = Vec::new();
    for check in checks {
        if let DefinitionSource::File(path) = &check.definition.source {
            let text = format!("check {:?}: belongs to the {}", check.id(), definition.id());
            reports.push(DefinitionReport { path: path.clone(), verdict, text });
        }
    }
    reports
}

/// Describes a definition that was just registered.
fn describe_registered(table: &RegistrationTable, body: &DefinitionBody) -> String {
    match body {
        DefinitionBody::Service { service, checks } => describe_service(table, &service.id, checks),
        DefinitionBody::Check { service_id: Some(service_id), .. } => {
            format!("applies to the service {service_id:?}")
        }
        DefinitionBody::Check { service_id: None, .. } => {
            "applies to all services of this machine".to_owned()
        }
    }
}

/// Describes a registered service, such as `web at 10.0.0.5, port 80; checks: http`.
fn describe_service(table: &RegistrationTable, id: &str, checks: &[LocalCheck]) -> String {
    // The service is taken from the table, which fills in the machine's address.
    let mut services = table.rows().iter().filter_map(|row| row.service.as_ref());
    let service = services.find(|service| service.id == id).expect("the service is registered");
    let port = match service.port {
        0 => "no port".to_owned(),
        port => format!("port {port}"),
    };

    let is_of_node = false;
    let kinds: Vec<_> = checks.iter().map(|check| check.summary(is_of_node).kind).collect();
    let kinds = if kinds.is_empty() { "none".to_owned() } else { kinds.join(", ") };
    format!("{} at {}, {port}; checks: {kinds}", service.name, service.host)
}

/// Explains that the servers reject a definition's access token, and how to get a suitable one.
fn describe_forbidden(definition: &FileDefinition, reason: &str) -> String {
    let reason = if definition.token.expose().is_some() { reason } else { "it has none" };
    let flag = match &definition.body {
        DefinitionBody::Service { service, .. } => format!("--write-exact {}", service.name),
        DefinitionBody::Check { .. } => "--write-exact SERVICE".to_owned(),
    };
    let advice = format!("set \"token\" to one from `quorate credential create NAME {flag}`");
    format!("the servers reject its access token ({reason}); {advice}")
}

fn is_error(report: &DefinitionReport) -> bool {
    matches!(report.verdict, DefinitionVerdict::Unverified | DefinitionVerdict::Fails)
}

fn log(report: &DefinitionReport) {
    let DefinitionReport { path, text, .. } = report;
    if is_error(report) {
        tracing::warn!("{path}: {text}. What this file has registered before stays registered");
    } else {
        tracing::info!("{path}: {text}");
    }
}
