//! Compares the verdicts and counterexamples of the engines with brute force.

use std::fmt::Debug;

use quorate_check::{Budget, Call, CheckResult, Counterexample, Engines, Spec, check_with};
use test_support::generated_histories::{self, BUGS, SeededRng, Shape, Toy};

/// Number of histories of each kind.
const ROUNDS: u64 = 1_500;

struct VerdictCounts {
    legal: usize,
    illegal: usize,
}

/// Compares both engines, and the race between them, with brute force on small histories with and
/// without injected bugs. Each reported violation must be real.
pub fn agree_with_brute_force<T: Toy, S: Spec>(
    toy: impl Fn(&mut SeededRng) -> T,
    convert: impl Fn(Vec<Call<T::Op, T::Ret>>) -> Vec<Call<S::Op, S::Ret>>,
    spec: impl Fn(&[&Call<S::Op, S::Ret>]) -> S,
) where
    S::Op: Clone,
    S::Ret: Clone,
{
    let mut counted = VerdictCounts { legal: 0, illegal: 0 };
    for seed in 0..ROUNDS {
        let mut rng = SeededRng::new(seed);
        let bug = rng.percent(70).then(|| (rng.below(7), BUGS[rng.below(BUGS.len())]));
        let shape = Shape {
            calls: 3 + rng.below(6),
            processes: 2 + rng.below(3),
            open_percent: [0, 20, 40][rng.below(3)],
            bug,
        };
        let calls = convert(generated_histories::run(toy(&mut rng), shape, &mut rng));
        if calls.is_empty() {
            continue;
        }
        let spec = spec(&calls.iter().collect::<Vec<_>>());
        if compare_with_brute_force(&spec, &calls, seed) {
            counted.legal += 1;
        } else {
            assert!(bug.is_some(), "seed {seed}: a sound history is called illegal: {calls:#?}");
            counted.illegal += 1;
        }
    }
    assert!(
        counted.legal > 100 && counted.illegal > 50,
        "{} legal, {} illegal",
        counted.legal,
        counted.illegal
    );
}

/// Asserts that every engine agrees with brute force, and returns whether the calls are
/// linearizable.
pub fn compare_with_brute_force<S: Spec>(spec: &S, calls: &[Call<S::Op, S::Ret>], seed: u64) -> bool
where
    S::Op: Clone,
    S::Ret: Clone,
{
    let expected = generated_histories::brute_force(spec, calls);
    // Shortcuts that rely on later calls may only make the search shorter.
    let plain = spec.without_shortcuts().unwrap_or_else(|| spec.clone());
    assert_eq!(
        generated_histories::brute_force(&plain, calls),
        expected,
        "seed {seed}: {calls:#?}"
    );
    let verdicts = [Engines::Race, Engines::DepthFirst, Engines::Frontier]
        .map(|engines| check_with(spec, calls, &Budget::unlimited(), engines));
    for verdict in &verdicts {
        assert_eq!(verdict.is_linearizable(), expected, "seed {seed}: {verdict:?} of {calls:#?}");
        assert_eq!(verdict, &verdicts[0], "seed {seed}");
    }
    match &verdicts[0] {
        CheckResult::NotLinearizable(violation) => {
            assert!(calls_known(calls, violation), "seed {seed}");
            assert_shortest_prefix(&plain, calls, violation.at, seed);
            if !violation.from_any_state {
                let kept: Vec<_> =
                    violation.calls.iter().map(|&index| calls[index].clone()).collect();
                assert!(
                    !generated_histories::brute_force(spec, &kept),
                    "seed {seed}: {violation:?} explains nothing: {calls:#?}"
                );
            }
        }
        CheckResult::Linearizable => {}
        CheckResult::Unknown(reason) => panic!("seed {seed}: {reason}"),
    }
    expected
}

fn calls_known<O: Debug, R: Debug>(calls: &[Call<O, R>], violation: &Counterexample) -> bool {
    violation.calls.contains(&violation.call)
        && violation.calls.is_sorted_by_key(|&index| calls[index].invoke)
        && calls[violation.call].complete == Some(violation.at)
}

/// Checks that no order explains the history up to the violation's event, and that one does without
/// that event.
fn assert_shortest_prefix<S: Spec>(spec: &S, calls: &[Call<S::Op, S::Ret>], at: u64, seed: u64)
where
    S::Op: Clone,
    S::Ret: Clone,
{
    let until = |end: u64| -> Vec<Call<S::Op, S::Ret>> {
        let begun = calls.iter().filter(|call| call.invoke <= at);
        // A call that returns later keeps its result, but has no end time.
        let truncated = begun.map(|call| Call {
            complete: call.complete.filter(|&complete| complete <= end),
            ..call.clone()
        });
        truncated.collect()
    };
    assert!(
        !generated_histories::brute_force(spec, &until(at)),
        "seed {seed}: the event at {at} is explicable"
    );
    assert!(
        generated_histories::brute_force(spec, &until(at - 1)),
        "seed {seed}: an event before {at} is inexplicable already"
    );
}
