//! Measures how long the `ap` map takes to apply operations, to export its state, and to merge a
//! peer's state.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::sync::Arc;

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use quorate_api::{Action, Condition, Holder, Meta, Query, UnixMillis};
use quorate_server::internals::gossip::{
    Core, CoreConfig, Effects, GossipFlaws, Grant, HybridClock, Now, OpId, Operation, RankPolicy, ReplicatedMap, Run,
    VersionVector,
};

const ENTRIES: u64 = 100_000;

fn add(node: u64, number: u64) -> Operation {
    let id = OpId { run: Run { node, bits: 7 }, number };
    Operation::Add(Arc::new(Grant {
        id,
        hlc: number,
        lineage: None,
        holder: Holder::Owner(
            format!("service/{node}/{:08}", number * 7_919 % ENTRIES).parse().unwrap(),
            format!("10.0.0.{node}:{number}").parse().unwrap(),
        ),
        lease: None,
        meta: Meta::empty(),
        since: UnixMillis(number),
        takes: Vec::new(),
    }))
}

fn filled(node: u64) -> ReplicatedMap {
    let mut map = ReplicatedMap::default();
    for number in 1..=ENTRIES {
        map.apply(&add(node, number));
    }
    map
}

fn merge(c: &mut Criterion) {
    let mut group = c.benchmark_group("map with 100,000 entries");
    group.sample_size(10);
    let (one, two) = (filled(1), filled(2));
    let mut growing = one.clone();
    let mut number = ENTRIES;
    group.bench_function("apply one more", |b| {
        b.iter(|| {
            number += 1;
            black_box(growing.apply(&add(1, number)))
        });
    });
    let operations = (1..=ENTRIES).map(|number| add(1, number)).collect::<Vec<_>>();
    group.bench_function("apply all", |b| {
        b.iter_batched(
            ReplicatedMap::default,
            |mut map| {
                for operation in &operations {
                    map.apply(operation);
                }
                map
            },
            BatchSize::PerIteration,
        );
    });
    group.bench_function("state for a node with nothing", |b| {
        b.iter(|| black_box(one.page_for(&VersionVector::default(), None, usize::MAX)))
    });
    group.bench_function("state for a node with all", |b| {
        b.iter(|| black_box(one.page_for(&one.version, None, usize::MAX)))
    });
    group.bench_function("merge as many others", |b| {
        b.iter_batched(
            || (one.clone(), two.page_for(&one.version, None, usize::MAX)),
            |(mut map, state)| {
                map.merge(state);
                map
            },
            BatchSize::PerIteration,
        );
    });
    group.bench_function("merge nothing new", |b| {
        b.iter_batched(
            || (one.clone(), one.page_for(&one.version, None, usize::MAX)),
            |(mut map, state)| {
                map.merge(state);
                map
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

/// Returns a single node with this many names.
fn node(names: u64) -> Core {
    let config = CoreConfig {
        run: Run { node: 1, bits: 7 },
        peers: Vec::new(),
        removed: BTreeSet::new(),
        is_joining: false,
        is_open_to_clients: true,
        policy: RankPolicy::Oldest,
        kept_operations: 200_000,
        kept_bytes: 64 << 20,
        page_bytes: quorate_server::internals::gossip::BATCH_BYTES_MAX,
        seed: 1,
        flaws: GossipFlaws::default(),
    };
    let now = Now { ms: 0, wall_ms: 0 };
    let mut core = Core::new(config, HybridClock::default(), now);
    for number in 0..names {
        core.step(now, &mut Effects::new(), |core, now, _| core.execute(None, &register(number), now));
    }
    core
}

fn register(number: u64) -> Action {
    Action::Register {
        name: format!("service/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).parse().unwrap(),
        owner: format!("10.0.0.1:{number}").parse().unwrap(),
        meta: Meta::empty(),
        lease: None,
        condition: Condition::Free,
    }
}

fn commands(c: &mut Criterion) {
    let mut group = c.benchmark_group("node");
    group.sample_size(10);
    for names in [1_000, 1_000_000] {
        let mut core = node(names);
        let now = Now { ms: 0, wall_ms: 0 };
        let mut next = names;
        group.bench_function(format!("register one more than {names} names"), |b| {
            b.iter(|| {
                next += 1;
                black_box(core.step(now, &mut Effects::new(), |core, now, _| core.execute(None, &register(next), now)))
            });
        });
        let mut number = 0;
        group.bench_function(format!("whereis among {names} names"), |b| {
            b.iter(|| {
                number = (number + 7_919) % names;
                let Action::Register { name, .. } = register(number) else { unreachable!() };
                black_box(core.query(&Query::Whereis { name, token: None }, false, now))
            });
        });
    }
    group.finish();
}

criterion_group!(benches, merge, commands);
criterion_main!(benches);
