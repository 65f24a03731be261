//! Simulated watchers under random faults. Each builds a view from its events, which must match the
//! nodes in the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{
    Action, Answer, Change, ChangeSet, Entry, Holder, LeaseId, Mode, NodeId, Outcome, Page, Query, Revision, Token,
    UnixMillis,
};
use quorate_server::internals::gossip::{
    Core, GossipFlaws, Grant, HybridClock, LeaseTimer, Now, OpId, Operation, RankPolicy, Replica, Run, Stamp, TimerEnd,
    VersionVector, Visibility, WatchCursor, watch_cursor,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::simulation::{command, rough};
use super::world::{SimConfig, World, granted, unregister};

/// Each key with its owner or member.
type View = BTreeMap<(bool, String, String), String>;

fn key(entry: &Entry) -> (bool, String, String) {
    match &entry.holder {
        Holder::Owner(name, _) => (true, name.to_string(), String::new()),
        Holder::Member(group, member) => (false, group.to_string(), member.to_string()),
    }
}

/// Returns the entries that a node shows.
fn shown(world: &World, node: NodeId) -> View {
    let page = || Page { limit: 1_000, ..Page::default() };
    let mut view = View::new();
    let mut add = |answer: Answer| {
        let Answer::Entries { entries, next: None } = answer else { panic!("{answer:?}") };
        view.extend(entries.iter().map(|entry| (key(entry), entry.holder_text().to_owned())));
    };
    add(world.query(node, &Query::Names { page: page() }));
    let Answer::Groups { groups, .. } = world.query(node, &Query::Groups { page: page() }) else { panic!() };
    for count in groups {
        add(world.query(node, &Query::Members { group: count.group, page: page(), node: None }));
    }
    view
}

/// A watcher that moves between nodes.
#[derive(Default)]
struct Watcher {
    /// The process whose events it reads.
    at: Option<Run>,
    /// How many of the node's events it has read.
    read: usize,
    /// None: it has seen nothing yet.
    position: Option<Revision>,
    view: View,
    granted: BTreeSet<Token>,
    ended: BTreeSet<Token>,
    losers: BTreeSet<String>,
    /// The last operation of each run that it has received since it came to this node.
    last: BTreeMap<Run, u64>,
    resyncs: u32,
    /// The planted flaw: the watcher does not get the events that it missed.
    skips: bool,
}

impl Watcher {
    fn come_to(&mut self, world: &World, node: NodeId) {
        self.at = None;
        self.last.clear();
        let core = &world.nodes[&node];
        let now = world.events[&node].len();
        let cursor = match self.position.as_ref().map(|position| WatchCursor::parse(position).unwrap()) {
            Some(WatchCursor::Local(run, read)) if core.run() == run => {
                (self.at, self.read) = (Some(run), read as usize);
                return;
            }
            Some(WatchCursor::Local(..)) => None,
            _ if core.has_local_view() => None,
            // A node that lags would wait until it has caught up. This watcher tries another node
            // instead.
            Some(WatchCursor::Version { seen, .. }) if !core.version().covers_all(&seen) => return,
            Some(WatchCursor::Version { complete, .. }) => Some(complete),
            None => Some(VersionVector::default()),
        };
        if cursor.and_then(|cursor| self.take_missed(core, cursor)).is_none() {
            self.view = shown(world, node);
            self.resyncs += 1;
        }
        (self.at, self.read) = (Some(core.run()), now);
        self.set_position(core);
    }

    fn take_missed(&mut self, core: &Core, mut received: VersionVector) -> Option<()> {
        while !self.skips {
            let missed = core.missed(&received, 7)?;
            missed.events.iter().for_each(|event| self.take(event));
            received = missed.version;
            if missed.all {
                assert!(received.covers_all(core.version()));
                break;
            }
        }
        Some(())
    }

    fn set_position(&mut self, core: &Core) {
        self.position = Some(core.position(self.read as u64));
    }

    fn read_on(&mut self, world: &World, position: bool) {
        let Some(run) = self.at else { return };
        // A dead process sends nothing more, and its last events may not have arrived.
        let Some(core) = world.nodes.get(&run.node).filter(|core| core.run() == run) else {
            self.at = None;
            return;
        };
        let present = core.position(world.events[&run.node].len() as u64);
        for event in &world.events[&run.node][self.read..] {
            self.read += 1;
            self.take(event);
            let position = watch_cursor::after_event(self.position.as_ref().unwrap(), &present, event);
            self.position = position.or(Some(watch_cursor::local(run, self.read as u64)));
        }
        // A position comes in its own message, now and then. The next node resends the events after
        // it.
        if position {
            self.set_position(core);
        }
    }

    fn take(&mut self, event: &ChangeSet) {
        if let Ok(Token::Ap(token)) = Token::parse(Mode::Ap, &event.revision.to_string()) {
            let id = OpId::of(&token);
            let last = self.last.insert(id.run, id.number);
            assert!(last.is_none_or(|last| last < id.number), "{id} came after {last:?}");
        }
        for change in &event.changes {
            self.take_change(change);
        }
    }

    fn stands(&mut self, entry: &Entry, current: Option<&Entry>) {
        match current {
            Some(current) => self.view.insert(key(current), current.holder_text().to_owned()),
            None => self.view.remove(&key(entry)),
        };
    }

    fn take_change(&mut self, change: &Change) {
        match change {
            Change::Registered { entry, current, .. } => {
                self.granted.insert(entry.token);
                // A user takes a registration for the owner, unless the event names another one.
                self.stands(entry, current.as_deref().or(Some(entry)));
            }
            Change::Updated { entry, previous, current } => {
                self.granted.insert(entry.token);
                // The same grant with another meta has not ended.
                self.ended
                    .extend(previous.as_ref().map(|previous| previous.token).filter(|token| *token != entry.token));
                self.stands(entry, current.as_deref());
            }
            Change::Ended { entry, current, .. } => {
                self.ended.insert(entry.token);
                self.stands(entry, current.as_deref());
            }
            Change::Joined { entry } => {
                self.granted.insert(entry.token);
                self.stands(entry, Some(entry));
            }
            Change::Left { entry, .. } => {
                self.ended.insert(entry.token);
                self.stands(entry, None);
            }
            Change::Hidden { entry } => self.stands(entry, None),
            Change::Shown { entry } => self.stands(entry, Some(entry)),
            Change::Conflict { record } => {
                self.losers.insert(record.id.to_string());
            }
            Change::LeaseExpired { .. } => {}
        }
    }

    /// Checks that it has received every operation at least once. Entries that began and ended
    /// during a state transfer cannot be checked.
    fn gap(&self, world: &World) -> Option<String> {
        for operation in world.made.values() {
            match operation {
                Operation::Add(grant) if !self.granted.contains(&Token::Ap(grant.token())) => {
                    return Some(format!("it was never notified of {}", grant.id));
                }
                Operation::Add(grant) => {
                    let taken = grant.takes.iter().find(|id| !self.has_ended(world, **id));
                    if let Some(id) = taken {
                        return Some(format!("it was never notified that {id} was taken over"));
                    }
                }
                Operation::Remove { grants, .. }
                | Operation::EndTimers { reason: TimerEnd::Revoked { grants }, .. } => {
                    if let Some(id) = grants.iter().find(|id| !self.has_ended(world, **id)) {
                        return Some(format!("it was never notified that {id} ended"));
                    }
                }
                _ => {}
            }
        }
        None
    }

    fn has_ended(&self, world: &World, id: OpId) -> bool {
        match world.made.get(&id) {
            Some(Operation::Add(grant)) => self.ended.contains(&Token::Ap(grant.token())),
            // A token that was never issued.
            _ => true,
        }
    }
}

/// Runs a storm with one fixed watcher per node and some that move. Returns the errors at the end.
fn watched_storm(seed: u64, config: SimConfig, kills: bool, skips: bool) -> (Vec<String>, u32) {
    let mut rng = StdRng::seed_from_u64(seed);
    let size = rng.random_range(2..=4);
    let operations_only = !kills && config.kept_operations > 1_000;
    let mut whole = 0;
    let mut world = World::new(seed, size, config);
    let mut tokens = Vec::new();
    let mut leases: Vec<LeaseId> = Vec::new();
    let mut roaming = [(); 3].map(|()| Watcher { skips, ..Watcher::default() });
    for _ in 0..rng.random_range(4..8) {
        match rng.random_range(0..4) {
            0 | 1 => {
                let left = rng.random_range(1..(1u64 << size) - 1);
                let (a, b): (Vec<NodeId>, Vec<NodeId>) = (1..=size).partition(|node| left >> (node - 1) & 1 == 1);
                world.cut(&[&a, &b]);
            }
            2 if kills && world.nodes.len() > 1 => world.kill(rng.random_range(1..=size)),
            _ => world.heal(),
        }
        let gone = (1..=size).find(|node| !world.nodes.contains_key(node));
        if let Some(gone) = gone.filter(|_| rng.random_bool(0.7)) {
            world.restart(gone);
        }
        for _ in 0..rng.random_range(5..40) {
            world.run(rng.random_range(1..200));
            let up = world.nodes.keys().copied().filter(|node| world.nodes[node].is_serving()).collect::<Vec<_>>();
            if up.is_empty() {
                continue;
            }
            let node = up[rng.random_range(0..up.len())];
            match rng.random_range(0..4) {
                0 => lease_command(&mut world, node, &mut rng, &mut leases),
                _ => command(&mut world, node, &mut rng, &mut tokens),
            }
            for watcher in &mut roaming {
                watcher.read_on(&world, rng.random_bool(0.3));
                if rng.random_bool(0.1) || watcher.at.is_none() {
                    watcher.come_to(&world, up[rng.random_range(0..up.len())]);
                }
            }
        }
    }
    for node in 1..=size {
        if !world.nodes.contains_key(&node) {
            world.restart(node);
        }
    }
    world.heal();
    world.run(30_000);
    let versions = world.nodes.values().map(|core| core.version()).collect::<Vec<_>>();
    assert!(versions.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}: all have applied the same");
    let mut wrong = Vec::new();
    for node in 1..=size {
        let mut staying = Watcher::default();
        world.events[&node].iter().for_each(|event| staying.take(event));
        if staying.view != shown(&world, node) {
            wrong.push(format!("{node} reported {:?} and shows {:?}", staying.view, shown(&world, node)));
        }
    }
    for watcher in &mut roaming {
        watcher.read_on(&world, true);
        watcher.come_to(&world, 1);
        if watcher.at.is_none() {
            // The operations that its cursor covers died with the process that issued it.
            assert!(kills, "all have caught up");
            continue;
        }
        if watcher.view != shown(&world, 1) {
            wrong.push(format!("a watcher that moved knows {:?}, shown is {:?}", watcher.view, shown(&world, 1)));
        }
        let records = world.losers(1).len();
        if watcher.resyncs == 0 && operations_only {
            whole += 1;
            wrong.extend(watcher.gap(&world));
            if watcher.losers.len() != records {
                wrong.push(format!("it was notified of {} losers of {records}", watcher.losers.len()));
            }
        }
    }
    (wrong.into_iter().map(|wrong| format!("seed {seed}: {wrong}")).collect(), whole)
}

fn lease_command(world: &mut World, node: NodeId, rng: &mut StdRng, leases: &mut Vec<LeaseId>) {
    let picked = (!leases.is_empty()).then(|| leases[rng.random_range(0..leases.len())].clone());
    match (rng.random_range(0..6), picked) {
        (0 | 1, _) | (_, None) => leases.push(world.lease(node, rng.random_range(1_000..6_000))),
        (2, Some(lease)) => {
            world.execute(node, Action::RevokeLease { lease, by: None });
        }
        (3, Some(lease)) => {
            let _ = world.keep(node, &lease);
        }
        (4, Some(lease)) => {
            let (group, member) = ("g0".parse().unwrap(), format!("m{}", rng.random_range(0..3)).parse().unwrap());
            let join = Action::Join { group, member, meta: "{}".parse().unwrap(), lease: Some(lease) };
            world.execute(node, join);
        }
        (_, Some(lease)) => {
            let outcome =
                world.register_with(node, &format!("n{}", rng.random_range(0..5)), &format!("l{node}"), &lease);
            assert!(!matches!(outcome, Outcome::LeaseCreated { .. }));
        }
    }
}

/// Checks many storms. Returns the number of watchers that moved and never had to read the state
/// again.
fn check_storms(seeds: std::ops::Range<u64>, config: impl Fn(u64) -> SimConfig, kills: bool) -> u32 {
    let (mut wrong, mut whole) = (Vec::new(), 0);
    for seed in super::simulation::seeds(seeds.start, seeds.end - seeds.start) {
        let (fresh, more) = watched_storm(seed, config(seed), kills, false);
        wrong.extend(fresh);
        whole += more;
    }
    assert!(wrong.is_empty(), "{} wrong, the first: {}", wrong.len(), wrong[0]);
    whole
}

#[test]
fn a_watcher_misses_nothing_in_a_storm_wherever_it_resumes() {
    let whole = check_storms(
        0..60,
        |seed| SimConfig {
            down_after_ms: if seed % 2 == 0 { 30_000 } else { 3_000 },
            ..rough(if seed % 3 == 0 { RankPolicy::Newest } else { RankPolicy::Oldest }, GossipFlaws::default())
        },
        false,
    );
    assert!(whole > 20, "of {whole} watchers every operation was held against what they received");
}

#[test]
fn a_state_transfer_produces_events_too() {
    let config = |_| SimConfig { kept_operations: 12, ..rough(RankPolicy::Oldest, GossipFlaws::default()) };
    check_storms(1_000..1_040, config, false);
    // In these storms a watcher once ended with a wrong state.
    for seed in [2_998, 8_631] {
        assert_eq!(watched_storm(seed, config(0), false, false).0, [""; 0]);
    }
}

#[test]
fn watchers_converge_with_nodes_that_lose_their_state() {
    check_storms(2_000..2_040, |_| rough(RankPolicy::Oldest, GossipFlaws::default()), true);
}

/// Two operations ended one grant, which the watcher's first node did not know. The watcher passed
/// the first end before it had any effect, and the second end had no effect at its next node.
#[test]
fn a_grant_that_was_ended_twice_is_not_reported_as_live() {
    let mut world =
        World::new(1, 3, SimConfig { loss: 0.0, delay_ms_max: 5, ..rough(RankPolicy::Oldest, GossipFlaws::default()) });
    world.run(1_000);
    let mut watcher = Watcher::default();
    watcher.come_to(&world, 1);
    world.cut_but_for(2, &[&[1], &[3]]);
    let token = granted(world.register(3, "x", "a")).token;
    world.run(15);
    world.execute(2, unregister("x", Some(token)));
    world.run(15);
    assert!(!world.nodes[&1].version().covers_all(world.nodes[&2].version()), "the grant is not known there");
    watcher.read_on(&world, true);
    world.execute(1, unregister("x", Some(token)));
    world.run(15);
    watcher.come_to(&world, 2);
    assert_eq!((watcher.resyncs, watcher.granted.contains(&token)), (0, true));
    assert_eq!((watcher.ended.contains(&token), &watcher.view), (true, &shown(&world, 2)));
}

/// A node that ends an unknown grant by its token may give the end a lower stamp than the grant.
#[test]
fn a_grant_whose_end_has_an_earlier_stamp_is_not_reported_as_live() {
    let mut world =
        World::new(1, 3, SimConfig { loss: 0.0, delay_ms_max: 5, ..rough(RankPolicy::Oldest, GossipFlaws::default()) });
    world.run(1_000);
    let before = world.nodes[&2].version().clone();
    world.cut_but_for(2, &[&[1], &[3]]);
    world.skew(3, 60_000);
    let token = granted(world.register(3, "x", "a")).token;
    world.run(6);
    world.execute(1, unregister("x", Some(token)));
    world.run(15);
    let missed = world.nodes[&2].missed(&before, 100).unwrap();
    let received = missed.events.iter().flat_map(|event| &event.changes).filter_map(|change| match change {
        Change::Registered { entry, .. } if entry.token == token => Some("registered"),
        Change::Ended { entry, .. } if entry.token == token => Some("ended"),
        _ => None,
    });
    assert_eq!(received.collect::<Vec<_>>(), ["ended", "registered", "ended"]);
}

/// Each of two nodes names the other's timer when it ends its own. Which operation ends the lease
/// then depends on the order of arrival.
#[test]
fn a_watcher_from_a_node_where_the_lease_still_lived_is_notified_that_its_entries_ended() {
    let id = |node, number| OpId { run: Run { node, bits: node }, number };
    let stamp = |node, number| Stamp { hlc: number, id: id(node, number) };
    let timer = |id: OpId| {
        let (lease, origin) = ("l".parse().unwrap(), stamp(1, 1));
        Arc::new(LeaseTimer { id, hlc: id.number, lease, ttl_ms: 1_000, credential: None, origin })
    };
    let (first, second) = (timer(id(1, 1)), timer(id(2, 1)));
    let end = |stamp, ended: &Arc<LeaseTimer>, other: &Arc<LeaseTimer>| {
        let reason = TimerEnd::Expired { others: vec![other.clone()] };
        Operation::EndTimers { stamp, timers: vec![ended.id], reason }
    };
    let member = Grant {
        id: id(1, 2),
        hlc: 2,
        lineage: None,
        holder: Holder::Member("g".parse().unwrap(), "m".parse().unwrap()),
        lease: Some("l".parse().unwrap()),
        meta: "{}".parse().unwrap(),
        since: UnixMillis(0),
        takes: Vec::new(),
    };
    let of_one =
        [Operation::StartTimer(first.clone()), Operation::Add(Arc::new(member)), end(stamp(1, 3), &first, &second)];
    let of_two = [Operation::StartTimer(second.clone()), end(stamp(2, 2), &second, &first)];
    let now = Now { ms: 0, wall_ms: 0 };
    let replica = |operations: &[&[Operation]]| {
        let mut replica = Replica::new(Run { node: 9, bits: 9 }, Visibility::default(), 100, HybridClock::default());
        replica.start_events();
        operations.iter().for_each(|operations| {
            replica.apply_all(operations.to_vec(), now);
        });
        replica
    };
    let (left, reached) = (replica(&[&of_one]), replica(&[&of_two, &of_one]));
    let missed = reached.missed(&left.map.version, 100).unwrap();
    let changes = missed.events.iter().flat_map(|event| &event.changes);
    assert!(changes.into_iter().any(|change| matches!(change, Change::Left { .. })), "{:?}", missed.events);
}

#[test]
fn an_entry_that_ends_with_its_lease_has_one_end_event() {
    let mut world = World::new(1, 3, rough(RankPolicy::Oldest, GossipFlaws::default()));
    world.run(1_000);
    let lease = world.lease(1, 1_000);
    let token = granted(world.register_with(1, "x", "a", &lease)).token;
    let id = world.grant(token).id;
    world.run(20_000);
    let removes = |operation: &Operation| matches!(operation, Operation::Remove { grants, .. } if grants.contains(&id));
    assert!(world.made.values().any(removes), "it was removed after its lease had ended");
    for node in 1..=3 {
        let changes = world.events[&node].iter().flat_map(|event| &event.changes);
        let ends = changes.filter(|change| matches!(change, Change::Ended { entry, .. } if entry.token == token));
        assert_eq!(ends.count(), 1, "node {node}");
    }
}

#[test]
fn a_watch_that_skips_missed_events_is_detected() {
    let config = || rough(RankPolicy::Oldest, GossipFlaws::default());
    let convicted = (0..10).filter(|seed| !watched_storm(*seed, config(), false, true).0.is_empty());
    assert!(convicted.count() > 5);
}

/// Returns the losers that a watcher hears of after both sides of a partition registered one name.
fn notified_losers(flaws: GossipFlaws) -> BTreeSet<String> {
    let mut world = World::new(1, 2, SimConfig { loss: 0.0, ..rough(RankPolicy::Oldest, flaws) });
    world.cut(&[&[1], &[2]]);
    world.register(1, "x", "a");
    world.run(100);
    world.register(2, "x", "b");
    world.run(5_000);
    world.heal();
    world.run(10_000);
    assert_eq!(world.owners("x"), vec![Some("a".to_owned()); 2], "it is resolved");
    let mut watcher = Watcher::default();
    world.events[&1].iter().for_each(|event| watcher.take(event));
    watcher.losers
}

#[test]
fn a_withdrawal_without_a_record_is_found_out() {
    assert_eq!(notified_losers(GossipFlaws::default()).len(), 1);
    assert!(notified_losers(GossipFlaws { forget_records: true, ..GossipFlaws::default() }).is_empty());
}

#[test]
fn a_watcher_that_has_missed_a_very_long_lease_reads_the_state_again() {
    let mut world = World::new(1, 1, SimConfig { kept_operations: 100_000, ..SimConfig::default() });
    let lease = world.lease(1, 60_000);
    for at in 0..12_000 {
        granted(world.register_with(1, &format!("n{at}"), "o", &lease));
    }
    assert!(world.nodes[&1].missed(&VersionVector::default(), 1).is_none());
}

#[test]
fn a_removal_that_came_with_a_page_before_its_operation_is_not_left_out() {
    let mut world = World::new(1, 1, SimConfig::default());
    granted(world.register(1, "x", "a"));
    let watcher = world.nodes[&1].version().clone();
    world.execute(1, unregister("x", None));
    let operations = world.made.values().cloned().collect::<Vec<_>>();
    let now = Now { ms: 0, wall_ms: 0 };
    let mut replica = Replica::new(Run { node: 9, bits: 9 }, Visibility::default(), 100, HybridClock::default());
    replica.apply_all(operations[..1].to_vec(), now);
    // The transfer began before the removal, and this page was made after it.
    replica.merge_page(world.nodes[&1].map().page_for(&watcher, None, usize::MAX));
    replica.finish_merge(&watcher, now);
    replica.apply_all(operations, now);
    assert!(replica.missed(&watcher, 100).is_none_or(|missed| !missed.events.is_empty()));
}
