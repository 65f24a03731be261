//! Registers the definitions of `--config-dir`, in a running agent or in a dry run (protocol G9).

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
    ServiceDefinition,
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

    async fn read_files(&self) -> DefinitionFiles {
        let config = self.config.clone();
        let running = self.registrar.read(RegistrationTable::file_services);
        let reading = spawn_blocking(move || DefinitionFiles::read(&config, &running));
        reading.await.expect("reading never panics")
    }

    /// Loads the files now and after each `reload`. Drops `loaded` after the first attempt.
    pub async fn run(self, reload: Arc<Notify>, loaded: oneshot::Sender<()>) {
        let mut loaded = Some(loaded);
        let mut files = self.read_files().await;
        let mut logged = Vec::new();
        loop {
            let verdicts = verify(&self.registrar.client, &self.config, &files).await;
            let (reports, _) = self.registrar.update(|table| apply(table, &mut files, &verdicts));
            self.metrics
                .definition_errors
                .set(reports.iter().filter(|it| is_error(it)).count() as i64);
            reports.iter().filter(|report| !logged.contains(*report)).for_each(log);
            logged = reports;
            drop(loaded.take());

            tokio::select! {
                () = reload.notified() => {
                    files = self.read_files().await;
                    logged.clear();
                }
                () = sleep(RETRY_PAUSE), if !files.definitions.is_empty() => {}
            }
        }
    }
}

/// Reports what an agent would make of [`Config::config_dirs`], sorted by file. It asks the servers
/// about each access token, but registers nothing and runs no check.
pub async fn check_definitions(client: &Client, config: &Config) -> Vec<DefinitionReport> {
    let dry_run = async {
        let mut files = DefinitionFiles::read(config, &BTreeSet::new());
        let verdicts = verify(client, config, &files).await;
        apply(&mut RegistrationTable::new(config.clone(), Vec::new()), &mut files, &verdicts)
    };
    // The table would log that it has registered each service.
    dry_run.with_subscriber(NoSubscriber::new()).await
}

/// Asks the servers for what the definitions need: their rights, and this machine's address.
async fn verify(client: &Client, config: &Config, files: &DefinitionFiles) -> TokenVerdicts {
    let tokens = files.definitions.iter().map(|it| it.token.clone()).collect::<HashSet<_>>();
    if !tokens.is_empty() {
        machine::detect_address(client, config).await;
    }
    let verdicts = tokens.into_iter().map(|token| async move {
        let verdict = Requester::verify(client, config, &token, &[]).await;
        (token, verdict.map(|requester| Requester { is_operator: true, ..requester }))
    });
    join_all(verdicts).await.into_iter().collect()
}

/// Registers the definitions, and leaves those in `files` that have to be tried again. Then removes
/// what the files certainly no longer define.
fn apply(
    table: &mut RegistrationTable,
    files: &mut DefinitionFiles,
    verdicts: &TokenVerdicts,
) -> Vec<DefinitionReport> {
    let mut reports = files.reports.clone();
    files.definitions.retain(|definition| {
        let verdict = match (&verdicts[&definition.token], &definition.body) {
            (Err(_), DefinitionBody::Check(None, _)) => {
                Ok(Requester { is_operator: true, ..Requester::unverified(&definition.token) })
            }
            (verdict, _) => verdict.clone(),
        };
        let result = verdict.and_then(|requester| match definition.body.clone() {
            DefinitionBody::Service(service, checks) => {
                table.register_service(&requester, service, checks, false)
            }
            DefinitionBody::Check(service_id, check) => {
                table.register_check(&requester, service_id.as_deref(), check)
            }
        });
        let report = report(table, definition, &result);
        reports.extend(reports_of_checks(definition, report.verdict));
        reports.push(report);
        result.is_err()
    });

    let has_error = |path: &Path| {
        let mut bad = reports.iter().filter(|it| is_error(it)).map(|it| Path::new(&it.path));
        // Only names are compared, because the directory may have another path after a restart.
        bad.any(|bad| bad.file_name() == path.file_name() || Some(bad) == path.parent())
    };
    table.retain_from_files(|id, path| files.may_define(id) || has_error(Path::new(path)));
    reports.sort_by(|a, b| a.path.cmp(&b.path));
    reports
}

fn report(
    table: &RegistrationTable,
    definition: &FileDefinition,
    result: &Result<(), RegistrationError>,
) -> DefinitionReport {
    let (verdict, detail) = match result {
        Ok(()) => (DefinitionVerdict::Works, describe(table, &definition.body)),
        Err(RegistrationError::Unverified(_)) => (
            DefinitionVerdict::Unverified,
            "valid, but no server has responded to authorise it; check --endpoints".to_owned(),
        ),
        Err(error @ RegistrationError::NoAddress) => {
            (DefinitionVerdict::Unverified, error.to_string())
        }
        Err(RegistrationError::Forbidden(reason)) => {
            let flag = match &definition.body {
                DefinitionBody::Service(service, _) => format!("--write-exact {}", service.name),
                DefinitionBody::Check(..) => "--write-exact SERVICE".to_owned(),
            };
            let reason = definition.token.expose().map_or("it has none", |_| reason);
            let advice = format!("set \"token\" to one from `quorate credential new NAME {flag}`");
            (
                DefinitionVerdict::Fails,
                format!("the servers reject its access token ({reason}); {advice}"),
            )
        }
        Err(error) => (DefinitionVerdict::Fails, error.to_string()),
    };
    DefinitionReport {
        path: definition.path.clone(),
        verdict,
        text: format!("{}: {detail}", definition.id()),
    }
}

/// Reports the checks that are defined apart from their service, and share its verdict.
fn reports_of_checks(
    definition: &FileDefinition,
    verdict: DefinitionVerdict,
) -> Vec<DefinitionReport> {
    let DefinitionBody::Service(_, checks) = &definition.body else { return Vec::new() };
    let report = |check: &LocalCheck| {
        let DefinitionSource::File(path) = &check.definition.source else { return None };
        let text = format!("check {:?}: belongs to the {}", check.id(), definition.id());
        Some(DefinitionReport { path: path.clone(), verdict, text })
    };
    checks.iter().filter_map(report).collect()
}

/// Describes a definition that was just registered.
fn describe(table: &RegistrationTable, body: &DefinitionBody) -> String {
    match body {
        DefinitionBody::Service(ServiceDefinition { id, .. }, checks) => {
            let mut services = table.rows().iter().filter_map(|row| row.service.as_ref());
            let service = services.find(|it| it.id == *id).expect("the service is registered");
            let port = if service.port == 0 {
                "no port".to_owned()
            } else {
                format!("port {}", service.port)
            };
            let checks = Vec::from_iter(checks.iter().map(|check| check.summary(false).kind));
            let checks = if checks.is_empty() { "none".to_owned() } else { checks.join(", ") };
            format!("{} at {}, {port}; checks: {checks}", service.name, service.host)
        }
        DefinitionBody::Check(Some(service_id), _) => {
            format!("applies to the service {service_id:?}")
        }
        DefinitionBody::Check(None, _) => "applies to all services of this machine".to_owned(),
    }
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
