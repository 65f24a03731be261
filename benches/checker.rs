//! Measures the checker's speed. The goals are to check 100,000 operations on 100 names in under
//! 0.3 s, to check as many on one name in under 2 s regardless of the verdict, and to be faster
//! than porcupine. If `QUORATE_PORCUPINE` points to a checkout of porcupine and Go is installed,
//! porcupine checks the same histories.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{Criterion, criterion_group, criterion_main};
use quorate_check::models::{
    KvOp, KvRet, KvSpec, NameCall, NameOp, NameRet, RegisterOp, RegisterRet, RegisterSpec,
    TokenValue, Value, check_names,
};
use quorate_check::{Budget, Call, CheckResult, check, export};
use test_support::generated_histories::{
    self, BUGS, SeededRng, Shape, ToyKv, ToyName, ToyRegister,
};
use test_support::porcupine;

fn shape(calls: usize, processes: usize, open_percent: usize) -> Shape {
    Shape { calls, processes, open_percent, bug: None }
}

/// Generates operations on many names, with the given number of concurrent processes per name.
fn many_names(
    name_count: usize,
    calls: usize,
    processes: usize,
    open_percent: usize,
) -> Vec<NameCall> {
    let mut all = Vec::new();
    for name in 0..name_count {
        let made = generated_histories::run(
            ToyName::new(0),
            shape(calls / name_count, processes, open_percent),
            &mut SeededRng::new(name as u64),
        );
        all.extend(made.into_iter().map(|call| NameCall { name: format!("name-{name}"), call }));
    }
    all
}

/// Appends a violation: a name is unregistered, and a later read still finds it.
fn stale_name(mut calls: Vec<NameCall>) -> Vec<NameCall> {
    let end = calls.iter().filter_map(|call| call.call.complete).max().unwrap();
    let name = calls[0].name.clone();
    let owner = || std::sync::Arc::from("late");
    let token = || Some(TokenValue::Number(1 << 60));
    let mut add = |op, ret, at| {
        let call = Call {
            process: 1 << 40,
            op,
            invoke: end + at,
            complete: Some(end + at + 1),
            result: ret,
        };
        calls.push(NameCall { name: name.clone(), call });
    };
    add(NameOp::Unregister { token: None }, None, 1);
    add(NameOp::Register { owner: owner() }, Some(NameRet::Granted { token: token() }), 3);
    add(NameOp::Unregister { token: token() }, Some(NameRet::EndedNow), 5);
    add(NameOp::Whereis, Some(NameRet::Found { owner: owner(), token: token() }), 7);
    calls
}

/// Appends a violation: a register is written twice, and a later read returns the first value.
fn stale_register(
    mut calls: Vec<Call<RegisterOp, RegisterRet>>,
) -> Vec<Call<RegisterOp, RegisterRet>> {
    let end = calls.iter().filter_map(|call| call.complete).max().unwrap();
    let mut add = |op, ret, at| {
        calls.push(Call {
            process: 1 << 40,
            op,
            invoke: end + at,
            complete: Some(end + at + 1),
            result: Some(ret),
        });
    };
    add(RegisterOp::Write(Value::Int(0)), RegisterRet::Done, 1);
    add(RegisterOp::Write(Value::Int(1)), RegisterRet::Done, 3);
    add(RegisterOp::Read, RegisterRet::Read(Value::Int(0)), 5);
    calls
}

/// Generates histories like those of Jepsen's etcd tests of 2014. Some contain an injected bug.
fn like_etcd(seeds: u64) -> Vec<Vec<Call<RegisterOp, RegisterRet>>> {
    (0..seeds)
        .map(|seed| {
            let mut rng = SeededRng::new(seed);
            let bug = rng.percent(70).then(|| (20 + rng.below(50), BUGS[rng.below(BUGS.len())]));
            let shape = Shape { calls: 90, processes: 5, open_percent: 15, bug };
            generated_histories::run(ToyRegister::new(5, true), shape, &mut rng)
        })
        .collect()
}

fn kv(seeds: u64) -> Vec<Vec<Call<KvOp, KvRet>>> {
    (0..seeds)
        .map(|seed| {
            let mut rng = SeededRng::new(seed);
            let bug = rng.percent(70).then(|| (rng.below(180), BUGS[rng.below(BUGS.len())]));
            generated_histories::run(
                ToyKv::new(100),
                Shape { calls: 200, processes: 12, open_percent: 0, bug },
                &mut rng,
            )
        })
        .collect()
}

fn check_register(calls: &[Call<RegisterOp, RegisterRet>]) -> CheckResult {
    let verdict =
        check(&RegisterSpec::of(&calls.iter().collect::<Vec<_>>()), calls, &Budget::unlimited());
    assert!(!matches!(verdict, CheckResult::Unknown(_)));
    verdict
}

fn check_name_history(calls: &[NameCall]) -> CheckResult {
    let verdict = check_names(calls, &Budget::unlimited());
    assert!(!matches!(verdict, CheckResult::Unknown(_)));
    verdict
}

fn benches(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("checker");
    group
        .sample_size(10)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(3));

    let calls = many_names(100, 100_000, 10, 1);
    group.bench_function("100,000 operations, 100 names, 1 % open", |b| {
        b.iter(|| check_name_history(black_box(&calls)))
    });
    let calls = many_names(1, 100_000, 10, 0);
    group.bench_function("100,000 operations, one name", |b| {
        b.iter(|| check_name_history(black_box(&calls)))
    });
    let calls = stale_name(calls);
    group.bench_function("100,000 operations, one name, a stale read", |b| {
        b.iter(|| check_name_history(black_box(&calls)))
    });
    let calls = generated_histories::run(
        ToyRegister::new(5, true),
        shape(100_000, 10, 0),
        &mut SeededRng::new(0),
    );
    group.bench_function("100,000 operations, one register of 5 values", |b| {
        b.iter(|| check_register(black_box(&calls)))
    });
    let calls = stale_register(calls);
    group.bench_function("100,000 operations, one register of 5 values, a stale read", |b| {
        b.iter(|| check_register(black_box(&calls)));
    });
    let calls = like_etcd(100);
    group.bench_function("100 histories like etcd's of 2014", |b| {
        b.iter(|| calls.iter().for_each(|calls| drop(check_register(black_box(calls)))));
    });
    let calls = kv(10);
    group.bench_function("10 keys of a kv store, 200 operations each, 12 processes", |b| {
        b.iter(|| {
            for calls in &calls {
                let spec = KvSpec::of(&calls.iter().collect::<Vec<_>>());
                drop(black_box(check(&spec, calls, &Budget::unlimited())));
            }
        });
    });
    group.finish();
}

/// Runs both checkers on the same histories. Each runs only once, because porcupine may take
/// minutes.
fn compare_with_porcupine(_: &mut Criterion) {
    let porcupine = match porcupine::Porcupine::build() {
        Ok(porcupine) => porcupine,
        Err(error) => return println!("comparison with porcupine: skipped: {error}"),
    };
    let one_register = generated_histories::run(
        ToyRegister::new(5, true),
        shape(100_000, 10, 0),
        &mut SeededRng::new(0),
    );
    let a_tenth = generated_histories::run(
        ToyRegister::new(5, true),
        shape(10_000, 10, 0),
        &mut SeededRng::new(0),
    );
    let cases = [
        ("100 histories like etcd's of 2014", like_etcd(100)),
        (
            "100,000 operations, 100 names, 1 % open",
            export::registers(&many_names(100, 100_000, 10, 1)).into_values().collect(),
        ),
        ("10,000 operations, one register of 5 values", vec![a_tenth.clone()]),
        (
            "10,000 operations, one register of 5 values, a stale read",
            vec![stale_register(a_tenth)],
        ),
        ("100,000 operations, one register of 5 values", vec![one_register]),
    ];
    for (what, histories) in cases {
        let dir = tempfile::tempdir().unwrap();
        let files = histories.iter().enumerate().map(|(at, history)| {
            let path = dir.path().join(format!("{at}.log"));
            std::fs::write(&path, export::log(history)).unwrap();
            path
        });
        let theirs = porcupine.check(&files.collect::<Vec<_>>());
        let began = Instant::now();
        let ours = histories
            .iter()
            .map(|history| check_register(black_box(history)).is_linearizable())
            .collect::<Vec<_>>();
        let took = began.elapsed();
        let mut finished = 0;
        for (ours, theirs) in
            ours.iter().zip(&theirs).filter(|(_, theirs)| theirs.verdict != "unknown")
        {
            assert_eq!(*ours, theirs.verdict == "linearizable", "{what}");
            finished += 1;
        }
        let their_time: Duration = theirs.iter().map(|checked| checked.took).sum();
        println!(
            "{what}: {took:.2?}; porcupine {their_time:.2?} ({finished} of {} finished), {:.1} \
             times as long",
            theirs.len(),
            their_time.as_secs_f64() / took.as_secs_f64()
        );
    }
}

criterion_group!(checker, benches, compare_with_porcupine);
criterion_main!(checker);
