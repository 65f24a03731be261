//! The metrics of an agent, for Prometheus.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Counters, which are updated as events occur, and gauges, which are set just before a scrape.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub dns_answers: Family<[(&'static str, &'static str); 1], Counter>,
    pub consul_responses: Family<[(&'static str, u16); 1], Counter>,
    pub blocking_queries: Gauge,
    pub is_complete: Gauge,
    pub is_current: Gauge,
    pub services: Gauge,
    pub instances: Gauge,
    pub registrations: Gauge,
    pub provisional_registrations: Gauge,
    pub unlisted_instances: Gauge,
    pub critical_checks: Gauge,
    pub definition_errors: Gauge,
    pub node_name_conflicts: Gauge,
    registry: Registry,
}

impl Metrics {
    pub fn new() -> Self {
        let mut metrics =
            Self { registry: Registry::with_prefix("quorate_agent"), ..Self::default() };
        let registry = &mut metrics.registry;
        registry.register(
            "dns_answers",
            "DNS responses, by response code",
            metrics.dns_answers.clone(),
        );
        registry.register(
            "consul_answers",
            "Responses on the Consul port, by status",
            metrics.consul_responses.clone(),
        );
        let gauges = [
            ("blocking_queries", "Blocking queries that are waiting", &metrics.blocking_queries),
            ("copy_complete", "1 once the catalog has been fully loaded", &metrics.is_complete),
            (
                "copy_current",
                "1 while the catalog is at most 4 s behind a server that is sure or has a majority",
                &metrics.is_current,
            ),
            ("services", "Groups in the catalog that have an instance", &metrics.services),
            ("instances", "Members in the catalog that are a HOST:PORT", &metrics.instances),
            (
                "registrations",
                "Services and machine checks that are registered here",
                &metrics.registrations,
            ),
            (
                "provisional_registrations",
                "Registrations waiting for a server to authorise them",
                &metrics.provisional_registrations,
            ),
            (
                "unlisted_instances",
                "Healthy local services missing or outdated in the catalog, and suspended ones",
                &metrics.unlisted_instances,
            ),
            (
                "critical_checks",
                "Checks of this machine that are critical, including maintenance",
                &metrics.critical_checks,
            ),
            (
                "definition_errors",
                "Files and definitions in --config-dir that are not in effect",
                &metrics.definition_errors,
            ),
            (
                "node_name_conflicts",
                "Other machines in the catalog that have this agent's node name",
                &metrics.node_name_conflicts,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        metrics
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a String never fails");
        text
    }
}
