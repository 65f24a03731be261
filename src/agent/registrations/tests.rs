//! Tests of the table: evictions, addresses, and registrations without a valid access token.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::CredentialBody;
use quorate_client::AccessToken;

use super::check::{CheckDefinition, CheckKind, DefinitionSource, LocalCheck};
use super::permissions::{LocalRights, RegistrationError, Requester};
use super::registration::ServiceDefinition;
use super::table::RegistrationTable;
use crate::catalog::{Host, Weights};
use crate::config::Config;
use crate::health::HealthStatus::{self, Critical, Passing};
use crate::health::{HealthProbe, Thresholds};

const HOUR: Duration = Duration::from_secs(3_600);

fn small_table() -> RegistrationTable {
    RegistrationTable::new(Config { memory: Config::MEMORY_MIN, ..Config::default() }, Vec::new())
}

fn unverified(token: &str) -> Requester {
    Requester::unverified(&AccessToken::new(token).unwrap())
}

/// Returns a client that may write everything, as a server has confirmed.
fn verified(token: &str) -> Requester {
    let credential = CredentialBody {
        name: Some(token.to_owned()),
        admin: false,
        read: vec![String::new()],
        write: vec![String::new()],
        read_exact: Vec::new(),
        write_exact: Vec::new(),
        read_groups: Vec::new(),
        inspect: false,
        backup: false,
        expires_at: None,
    };
    let rights = LocalRights::new(credential, &Config::default());
    Requester { rights: Some(rights), ..unverified(token) }
}

/// Returns the service with an id such as `web-80`, which has its name and its port.
fn service(id: &str) -> ServiceDefinition {
    let (name, port) = id.split_once('-').unwrap();
    ServiceDefinition {
        id: id.to_owned(),
        name: name.parse().unwrap(),
        host: Host::Ip([10, 0, 0, 1].into()),
        has_address: true,
        port: port.parse().unwrap(),
        tags: Vec::new(),
        meta: BTreeMap::new(),
        tagged_addresses: BTreeMap::new(),
        weights: Weights::default(),
        enable_tag_override: false,
        source: DefinitionSource::Request,
    }
}

fn check(id: &str, kind: CheckKind, status: HealthStatus, source: DefinitionSource) -> LocalCheck {
    let definition = CheckDefinition {
        id: id.to_owned(),
        name: String::new(),
        notes: String::new(),
        kind,
        output_len_max: 100,
        deregister_after: None,
        source,
    };
    LocalCheck::new(definition, status)
}

fn probe() -> CheckKind {
    CheckKind::Probe {
        probe: HealthProbe::Tcp("localhost:80".to_owned()),
        interval: HOUR,
        timeout: HOUR,
        thresholds: Thresholds { successes: 1, failures_before_warning: 1, failures: 1 },
    }
}

fn file() -> DefinitionSource {
    DefinitionSource::File("a.json".to_owned())
}

fn published(table: &RegistrationTable) -> Vec<String> {
    table.wanted(|_| true).keys().map(|(group, member)| format!("{group} {member}")).collect()
}

/// Records that the servers reject the access token `team` for a scope.
fn suspend(table: &mut RegistrationTable, scope: &str) {
    let rejection = RegistrationError::Forbidden(String::new());
    table.set_rejection(&unverified("team").token, &[scope.to_owned()], Some(&rejection));
}

/// Fills the quota of the access token `team` with ids whose checks have this source, and lets some
/// of them fail. Returns the ids that a registration of `web-9` then evicts.
fn evictions(failing: &[&str], source: &DefinitionSource, requester: &Requester) -> Vec<String> {
    let mut table = small_table();
    let mut register = |requester: &Requester, id: &str| {
        let large = ServiceDefinition { tags: vec!["x".repeat(10_000)], ..service(id) };
        let checks = vec![check(id, CheckKind::Ttl(HOUR), Passing, source.clone())];
        table.register_service(requester, large, checks, false)
    };
    let team = verified("team");
    let mut ids = Vec::from_iter(["dbs-1", "dbs-2", "log-1", "log-2", "log-3"].map(String::from));
    ids.extend(requester.rights.is_some().then(|| "web-1".to_owned()));
    ids.iter().for_each(|id| register(&team, id).unwrap());
    let fillers = (1..100).map(|port| format!("any-{port}"));
    ids.extend(fillers.take_while(|id| register(&team, id).is_ok()));
    failing.iter().for_each(|id| table.heartbeat(&team, id, Critical, "").unwrap());

    let large = ServiceDefinition { tags: vec!["x".repeat(10_000)], ..service("web-9") };
    let checks = vec![check("web-9", CheckKind::Ttl(HOUR), Passing, source.clone())];
    let result = table.register_service(requester, large, checks, false);
    ids.retain(|id| table.find_service(&team, id).is_err());
    assert_eq!(result.is_ok(), !ids.is_empty(), "{result:?} after evicting {ids:?}");
    ids
}

#[test]
fn g6_a_full_quota_evicts_failing_ids_of_the_own_service_or_of_the_one_with_the_most() {
    for (failing, expected) in [
        (&[][..], &[][..]),
        (&["web-1"], &["web-1"]),
        (&["dbs-1", "log-1"], &[]),
        (&["dbs-2", "dbs-1", "log-1"], &["dbs-2"]),
        (&["dbs-1", "dbs-2", "log-1", "log-2", "log-3"], &["log-1"]),
    ] {
        let evicted = evictions(failing, &DefinitionSource::Request, &verified("team"));
        assert_eq!(evicted, expected, "{failing:?}");
    }
}

#[test]
fn g6_no_id_is_evicted_if_it_has_a_check_from_a_file_or_for_a_provisional_registration() {
    let failing = ["dbs-1", "dbs-2"];
    assert_eq!(evictions(&failing, &file(), &verified("team")), [""; 0]);
    assert_eq!(evictions(&failing, &DefinitionSource::Request, &unverified("team")), [""; 0]);
}

#[test]
fn g6_a_machine_can_be_drained_while_the_quota_is_full() {
    let mut table = small_table();
    for (token, name) in [("team", "web"), ("other", "dbs")] {
        let mut services = (1..).map(|port| service(&format!("{name}-{port}")));
        services.find(|it| {
            table.register_service(&verified(token), it.clone(), vec![], false).is_err()
        });
    }

    let drain = check("drain", CheckKind::Maintenance, Critical, DefinitionSource::Request);
    table.register_check(&verified("team"), None, drain).unwrap();
    assert!(published(&table).is_empty());
}

#[test]
fn g6_only_services_without_an_address_move_with_the_machine() {
    let config = Config::default();
    config.advertise.replace_detected([10, 0, 0, 1].into());
    let mut table = RegistrationTable::new(config.clone(), Vec::new());
    let without_address = ServiceDefinition { has_address: false, ..service("web-80") };
    for service in [service("db-80"), without_address] {
        table.register_service(&verified("team"), service, Vec::new(), false).unwrap();
    }
    table.take_touched();

    config.advertise.replace_detected([10, 0, 0, 2].into());
    table.apply_address();
    assert_eq!(published(&table), ["db 10.0.0.1:80", "web 10.0.0.2:80"]);
    assert!(table.take_touched().is_some(), "the change would not be published");
}

#[test]
fn g7_a_provisional_registration_is_neither_published_nor_visible_to_others() {
    let mut table = small_table();
    let [team, admin] = [unverified("team"), verified("admin")];
    table.register_service(&admin, service("db-80"), Vec::new(), false).unwrap();
    table.register_service(&team, service("web-80"), Vec::new(), false).unwrap();
    let failing = check("disk", probe(), Critical, DefinitionSource::Request);
    table.register_check(&team, None, failing).unwrap();

    assert_eq!(published(&table), ["db 10.0.0.1:80"]);
    assert_eq!((table.readable(&team).count(), table.readable(&admin).count()), (2, 1));
}

#[test]
fn g7_a_suspended_service_keeps_its_id_but_is_neither_published_nor_owned() {
    let mut table = small_table();
    for (token, id) in [("team", "web-80"), ("team", "db-80"), ("other", "web-81")] {
        table.register_service(&verified(token), service(id), Vec::new(), false).unwrap();
    }
    suspend(&mut table, "web");
    assert_eq!(published(&table), ["db 10.0.0.1:80", "web 10.0.0.1:81"]);

    for token in ["team", "made-up"] {
        let result = table.register_service(&unverified(token), service("web-80"), vec![], false);
        assert!(matches!(result, Err(RegistrationError::Unverified(_))), "{token}: {result:?}");
    }

    // The suspended service does not authorise further ones of its name.
    table.register_service(&unverified("team"), service("web-82"), Vec::new(), false).unwrap();
    assert_eq!(table.provisional().count(), 1);
}

#[test]
fn g7_a_suspended_check_of_the_machine_keeps_its_status_and_one_from_a_file_keeps_running() {
    for (status, source, keeps_running) in [
        (Passing, DefinitionSource::Request, false),
        (Critical, DefinitionSource::Request, false),
        (Passing, file(), true),
    ] {
        let mut table = small_table();
        table.register_service(&verified("other"), service("web-80"), Vec::new(), false).unwrap();
        let disk = check("disk", probe(), status, source);
        table.register_check(&verified("team"), None, disk).unwrap();

        suspend(&mut table, "");
        assert_eq!(published(&table).is_empty(), status == Critical);
        assert_eq!(table.active().any(|row| row.check("disk").is_some()), keeps_running);
        assert!(table.deregister_check(&unverified("team"), "disk").is_err());
    }
}
