//! Measures the longest step of the `ap` core with a million names. A step holds the core's lock,
//! so none may take more than 50 ms.
//!
//! Two cores run without a network: one is filled, and the other fetches its state. Then they are
//! partitioned, reconnect, and remove each other. Both produce events for watchers.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use quorate_api::{Action, Condition, LeaseId, Meta, Name, NodeId, Outcome, Page, Query};
use quorate_gossip::{Core, CoreConfig, Effect, Effects, Envelope, HybridClock, Incarnation, Now};

/// The same allocator as the program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const NAMES: u64 = 1_000_000;
/// Half of the names are bound to leases, one name per lease.
const LEASES: u64 = NAMES / 2;
const CONFLICTS: u64 = NAMES / 10;
const TICK_MS: u64 = 50;
const STEP_MAX: Duration = Duration::from_millis(50);

struct Pair {
    nodes: [Core; 2],
    sent: VecDeque<(NodeId, Envelope)>,
    /// Nodes that must tick again immediately.
    unfinished: BTreeSet<NodeId>,
    /// Whether messages arrive.
    is_linked: bool,
    now_ms: u64,
    steps: u64,
    /// The longest step since the last report, and the longest before it.
    longest: Duration,
    longest_of_all: Duration,
}

fn core(node: NodeId, now: Now) -> Core {
    let config = CoreConfig {
        kept_operations: 200_000,
        kept_bytes: 64 << 20,
        seed: 1,
        ..CoreConfig::new(Incarnation { node, bits: node }, vec![3 - node])
    };
    let mut core = Core::new(config, HybridClock::default(), now);
    core.start_events();
    core
}

/// Returns a name that sorts at a pseudorandom position among the leased or the unleased names.
fn name(number: u64) -> Name {
    let kind = if number < LEASES { "leased" } else { "service" };
    format!("{kind}/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).parse().unwrap()
}

impl Pair {
    /// Returns two connected nodes that hold all names. The leases expire within a minute after
    /// `ttl_ms`.
    fn filled(ttl_ms: u64) -> Self {
        let mut pair = Pair {
            nodes: [1, 2].map(|node| core(node, Now::from_ms(0, 0))),
            sent: VecDeque::new(),
            unfinished: BTreeSet::new(),
            is_linked: false,
            now_ms: 0,
            steps: 0,
            longest: Duration::ZERO,
            longest_of_all: Duration::ZERO,
        };
        pair.advance(3_000);
        for number in 0..NAMES {
            let lease = (number < LEASES).then(|| pair.lease(ttl_ms + number % 60_000));
            pair.register(1, number, lease);
        }
        pair.report("registrations");
        pair.link(true);
        pair.advance(2_000);
        pair.report("node 2 fetches the state");
        pair
    }

    fn now(&self) -> Now {
        Now::from_ms(self.now_ms, self.now_ms)
    }

    fn step<T>(&mut self, node: NodeId, work: impl FnOnce(&mut Core, Now, &mut Effects) -> T) -> T {
        let now = self.now();
        let mut effects = Effects::new();
        let core = &mut self.nodes[node as usize - 1];
        let began = Instant::now();
        let result = core.step(now, &mut effects, work);
        core.take_events();
        self.longest = self.longest.max(began.elapsed());
        self.steps += 1;
        for effect in effects {
            match effect {
                Effect::Send { to, message, .. } if self.is_linked => {
                    self.sent.push_back((to, message.straight()))
                }
                Effect::Unfinished => self.unfinished.extend([node]),
                _ => {}
            }
        }
        result
    }

    /// Advances the clock, ticking both nodes and delivering their messages.
    fn advance(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while self.now_ms < until_ms {
            self.now_ms += TICK_MS;
            self.unfinished.extend([1, 2]);
            while let Some(node) = self.unfinished.pop_first() {
                self.step(node, Core::tick);
                while let Some((to, envelope)) = self.sent.pop_front() {
                    self.step(to, |core, now, effects| {
                        core.receive(3 - to, envelope, now, effects)
                    });
                }
            }
        }
    }

    fn link(&mut self, is_linked: bool) {
        self.is_linked = is_linked;
        self.sent.clear();
    }

    fn lease(&mut self, ttl_ms: u64) -> LeaseId {
        let create =
            Action::CreateLease { lease: None, ttl_ms, credential: Some("team".parse().unwrap()) };
        match self.step(1, |core, now, _| core.execute(None, &create, now)).outcome {
            Outcome::LeaseCreated { lease, .. } => lease,
            other => panic!("{other:?}"),
        }
    }

    fn register(&mut self, node: NodeId, number: u64, lease: Option<LeaseId>) {
        let action = Action::Register {
            name: name(number),
            owner: format!("10.0.0.{node}:{number}").parse().unwrap(),
            meta: Meta::empty(),
            lease,
            condition: Condition::Free,
        };
        self.step(node, |core, now, _| core.execute(None, &action, now));
    }

    fn report(&mut self, what: &str) {
        let steps = std::mem::take(&mut self.steps);
        let longest = std::mem::take(&mut self.longest);
        self.longest_of_all = self.longest_of_all.max(longest);
        let names = self.nodes.each_ref().map(|core| core.status(self.now()).names);
        println!(
            "{what:<48} {steps:>9} steps, the longest {longest:>8.1?}; names {} and {}",
            names[0], names[1]
        );
    }
}

fn main() {
    // A real node does the same.
    quorate_server::purge_in_background();
    let longest = partitions().max(departures());
    println!("the longest of all: {longest:.1?}");
    assert!(longest <= STEP_MAX, "a step took longer than {STEP_MAX:?}");
}

/// Lets leases expire and names conflict during partitions. Returns the longest step.
fn partitions() -> Duration {
    let mut pair = Pair::filled(10_000);
    pair.link(false);
    pair.advance(35_000);
    pair.report("node 2 gives up on node 1, and hides its leases");
    pair.link(true);
    pair.advance(2_000);
    pair.report("node 2 reconnects to node 1");
    pair.link(false);
    pair.advance(90_000);
    pair.report("all leases expire");
    for number in NAMES..NAMES + CONFLICTS {
        [1, 2].into_iter().for_each(|node| pair.register(node, number, None));
    }
    pair.link(true);
    pair.advance(60_000);
    pair.report(&format!("{CONFLICTS} conflicts, and garbage collection"));
    assert_eq!(pair.nodes[1].status(pair.now()).conflicts, CONFLICTS);
    for names in [1_000, LEASES] {
        let lease = pair.lease(1_000);
        (0..names).for_each(|number| pair.register(1, number, Some(lease.clone())));
        pair.advance(5_000);
        pair.report(&format!("one lease with {names} names expires"));
    }
    pair.longest_of_all
}

/// Removes names and a cluster member while the leases are alive. Returns the longest step.
fn departures() -> Duration {
    let mut pair = Pair::filled(600_000);
    for (prefix, of) in [("nobody's", None), ("", Some("other".parse().unwrap()))] {
        let query = Query::Leases { page: Page { prefix: prefix.into(), ..Page::default() }, of };
        pair.step(2, |core, now, _| core.query(&query, false, now));
    }
    pair.report("lease listings without a match");
    pair.link(false);
    pair.advance(2_000);
    for number in LEASES..NAMES {
        let action = Action::Unregister { name: name(number), token: None };
        pair.step(1, |core, now, _| core.execute(None, &action, now));
    }
    pair.link(true);
    pair.advance(2_000);
    pair.report("a state lacks half of the receiver's names");
    pair.link(false);
    // Node 2 must clean up the timers of node 1 once they have expired.
    for node in [1, 2] {
        let members = BTreeSet::from([node]);
        let removed = BTreeSet::from([3 - node]);
        pair.step(node, |core, now, effects| core.set_members(&members, &removed, now, effects));
    }
    pair.advance(670_000);
    pair.report("each node removes the other");
    pair.longest_of_all
}
