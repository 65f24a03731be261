//! The settings that only these seeds draw.

use quorate_api::NodeId;
use rand::RngExt;

use crate::machines::Random;
use crate::scenario::pick;
use crate::scenarios::nodes::Nodes;
use crate::settings::Settings;

pub const MIB: usize = 1 << 20;

/// The properties of a cluster that stay the same during a run.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// The memory budget of each voter, in bytes.
    pub budgets: Vec<usize>,
    pub round_trip_ms: u64,
    pub bytes_per_ms: Option<u64>,
    pub uses_host_names: bool,
    /// The number of `ap` names that are written at the beginning.
    pub ap_names: usize,
    /// True if clients write large values all the time, which exposes a wrong MTU early.
    pub has_large_values: bool,
    /// True if `cp` gets more data than the smallest possible budget holds.
    pub has_much_data: bool,
}

impl Deployment {
    pub fn draw(random: &mut Random) -> Self {
        let voters = pick(random, &[3, 3, 3, 5]);
        let round_trip_ms = pick(random, &[2, 20, 150, 250, 400]);
        Self {
            budgets: (0..voters).map(|_| pick(random, &[256 * MIB, 1_024 * MIB])).collect(),
            round_trip_ms,
            bytes_per_ms: pick(random, &[None, Some(1_000), Some(10_000)]),
            uses_host_names: random.random_ratio(2, 3),
            ap_names: pick(random, &[0, 200, 900]),
            has_large_values: random.random_ratio(1, 3),
            has_much_data: round_trip_ms <= 20 && random.random(),
        }
    }

    /// Draws the common settings, and changes those that this deployment could not work with.
    pub fn draw_settings(&self, random: &mut Random) -> Settings {
        let mut settings = Settings::draw(random);
        settings.fit_pages_to(self.round_trip_ms / 2);
        if self.has_much_data {
            settings.thresholds = None;
            settings.disk_size = None;
        }
        settings
    }

    pub fn voters(&self) -> impl Iterator<Item = NodeId> + Clone + use<> {
        1..=self.budgets.len() as NodeId
    }

    /// Sets the distance between each two servers, which is at least half of the longest.
    pub fn connect(&self, nodes: &Nodes, random: &mut Random) {
        for one in nodes.nodes.keys() {
            for other in nodes.nodes.keys().filter(|other| *other > one) {
                let delay_ms = self.round_trip_ms / pick(random, &[2, 2, 4]);
                for (from, to) in [(*one, *other), (*other, *one)] {
                    nodes.simulation.change_route(
                        nodes.machine(from),
                        nodes.machine(to),
                        |route| {
                            // The network adds a millisecond of its own.
                            route.delay_ms = delay_ms.saturating_sub(1);
                            route.bytes_per_ms = self.bytes_per_ms;
                        },
                    );
                }
            }
        }
    }
}
