//! The metrics of an agent, for Prometheus.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The agent's counters and gauges. The help texts below describe each of them.
///
/// Counters are updated as events occur, whereas most gauges are set just before a scrape. A clone
/// of a metric shares its value, so the registry sees every update of these fields.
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
        metrics.register_counters();
        metrics.register_gauges();
        metrics
    }

    fn register_counters(&mut self) {
        self.registry.register(
            "dns_answers",
            "DNS responses, by response code",
            self.dns_answers.clone(),
        );
        self.registry.register(
            "consul_answers",
            "Responses on the Consul port, by status",
            self.consul_responses.clone(),
        );
    }

    fn register_gauges(&mut self) {
        let mut register =
            |name, help, gauge: &Gauge| self.registry.register(name, help, gauge.clone());
        register("blocking_queries", "Blocking queries that are waiting", &self.blocking_queries);

        register("copy_complete", "1 once the catalog has been fully loaded", &self.is_complete);
        register(
            "copy_current",
            "1 while the catalog is at most 4 s behind a server that is sure or has a majority",
            &self.is_current,
        );
        register("services", "Groups in the catalog that have an instance", &self.services);
        register("instances", "Members in the catalog that are a HOST:PORT", &self.instances);

        register(
            "registrations",
            "Services and machine checks that are registered here",
            &self.registrations,
        );
        register(
            "provisional_registrations",
            "Registrations waiting for a server to authorise them",
            &self.provisional_registrations,
        );
        register(
            "unlisted_instances",
            "Healthy local services missing or outdated in the catalog, and suspended ones",
            &self.unlisted_instances,
        );
        register(
            "critical_checks",
            "Checks of this machine that are critical, including maintenance",
            &self.critical_checks,
        );

        register(
            "definition_errors",
            "Files and definitions in --config-dir that are not in effect",
            &self.definition_errors,
        );
        register(
            "node_name_conflicts",
            "Other machines in the catalog that have this agent's node name",
            &self.node_name_conflicts,
        );
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a String never fails");
        text
    }
}
