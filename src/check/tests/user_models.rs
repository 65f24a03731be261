//! The search assumes nothing that only holds for the built-in models.

use std::collections::VecDeque;

use quorate_check::{Budget, Call, CheckResult, Model, Spec, check, check_keys};
use test_support::generated_histories::{self, SeededRng, Shape, Toy};

use crate::comparison::{agree_with_brute_force, compare_with_brute_force};

const STATES: usize = 4;
const OPS: usize = 3;
const RESULTS: usize = 2;

/// A state machine with arbitrary transitions: an operation may have no, one or several outcomes.
#[derive(Clone)]
struct RandomMachine {
    initial: Vec<usize>,
    transitions: Vec<Transition>,
    declares_reads: bool,
}

#[derive(Clone)]
struct Transition {
    from: usize,
    op: usize,
    ret: usize,
    to: usize,
}

impl RandomMachine {
    fn new(rng: &mut SeededRng) -> Self {
        let mut transitions = Vec::new();
        for _ in 0..10 + rng.below(20) {
            let from = rng.below(STATES);
            let to = if rng.percent(30) { from } else { rng.below(STATES) };
            transitions.push(Transition { from, op: rng.below(OPS), ret: rng.below(RESULTS), to });
        }
        let initial = (0..=rng.below(2)).map(|_| rng.below(STATES)).collect();
        Self { initial, transitions, declares_reads: rng.percent(50) }
    }

    fn matching(&self, op: usize, ret: Option<&usize>) -> impl Iterator<Item = &Transition> {
        self.transitions
            .iter()
            .filter(move |edge| edge.op == op && ret.is_none_or(|ret| edge.ret == *ret))
    }
}

impl Spec for RandomMachine {
    type State = usize;
    type Op = usize;
    type Ret = usize;

    fn initial_states(&self) -> Vec<usize> {
        self.initial.clone()
    }

    fn step(&self, state: &usize, op: &usize, ret: Option<&usize>, next: &mut Vec<usize>) {
        next.extend(self.matching(*op, ret).filter(|edge| edge.from == *state).map(|edge| edge.to));
    }

    fn is_read_only(&self, op: &usize, ret: Option<&usize>) -> bool {
        self.declares_reads && self.matching(*op, ret).all(|edge| edge.from == edge.to)
    }
}

/// Returns a call whose times often equal those of other calls. Its end and its result are missing
/// independently of each other.
fn random_call(rng: &mut SeededRng) -> Call<usize, usize> {
    let invoke = 1 + rng.below(10) as u64;
    Call {
        process: 0,
        op: rng.below(OPS),
        invoke,
        complete: rng.percent(75).then(|| invoke + rng.below(5) as u64),
        result: rng.percent(75).then(|| rng.below(RESULTS)),
    }
}

#[test]
fn random_state_machines_get_the_same_verdicts_as_with_brute_force() {
    const ROUNDS: u64 = 10_000;
    let mut linearizable = 0;
    for seed in 0..ROUNDS {
        let mut rng = SeededRng::new(seed);
        let machine = RandomMachine::new(&mut rng);
        let calls: Vec<_> = (0..=rng.below(8)).map(|_| random_call(&mut rng)).collect();
        linearizable += u64::from(compare_with_brute_force(&machine, &calls, seed));
    }
    assert!((ROUNDS / 5..ROUNDS * 4 / 5).contains(&linearizable), "{linearizable}");
}

/// Unlike a register, a queue has operations that are not idempotent, and states of any size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Queue(VecDeque<usize>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum QueueOp {
    Push(usize),
    Pop,
    Peek,
}

impl Model for Queue {
    type Op = QueueOp;
    type Ret = Option<usize>;

    fn apply(&mut self, op: &QueueOp) -> Option<usize> {
        match op {
            QueueOp::Push(value) => {
                self.0.push_back(*value);
                // This fails before a runaway search has filled the memory.
                assert!(self.0.len() < 2_000, "the search builds longer and longer queues");
                None
            }
            QueueOp::Pop => self.0.pop_front(),
            QueueOp::Peek => self.0.front().copied(),
        }
    }

    fn is_read(op: &QueueOp) -> bool {
        *op == QueueOp::Peek
    }
}

impl Toy for Queue {
    type Op = QueueOp;
    type Ret = Option<usize>;

    fn draw(&self, rng: &mut SeededRng) -> QueueOp {
        match rng.below(10) {
            0..4 => QueueOp::Push(rng.below(3)),
            4..9 => QueueOp::Pop,
            _ => QueueOp::Peek,
        }
    }

    fn take(&mut self, op: &QueueOp) -> Option<Option<usize>> {
        Some(self.apply(op))
    }
}

fn check_queue(calls: &[Call<QueueOp, Option<usize>>]) -> CheckResult {
    check(&Queue::default(), calls, &Budget::unlimited())
}

#[test]
fn queues_get_the_same_verdicts_as_with_brute_force() {
    agree_with_brute_force(|_| Queue::default(), |calls| calls, |_| Queue::default());
}

#[test]
fn a_call_with_an_unknown_outcome_takes_effect_at_most_once_and_not_before_its_start() {
    let push = || Call::unknown(1, 5.., QueueOp::Push(7));
    let pop = |at, result| Call::returned(2, at..=at, QueueOp::Pop, result);
    assert!(check_queue(&[push(), pop(6, None)]).is_linearizable());
    assert!(check_queue(&[push(), pop(6, None), pop(7, Some(7))]).is_linearizable());
    assert!(check_queue(&[push(), push(), pop(6, Some(7)), pop(7, Some(7))]).is_linearizable());
    assert!(check_queue(&[push(), pop(6, Some(7)), pop(7, Some(7))]).violation().is_some());
    assert!(check_queue(&[push(), pop(4, Some(7))]).violation().is_some());
}

#[test]
fn reducing_a_counterexample_does_not_build_huge_states() {
    let shape = Shape { calls: 1_000, processes: 2, open_percent: 0, bug: None };
    let mut calls = generated_histories::run(Queue::default(), shape, &mut SeededRng::new(0));
    calls.push(Call::unknown(8, 100_000.., QueueOp::Push(8)));
    calls.push(Call::returned(9, 100_001..=100_002, QueueOp::Pop, Some(9)));
    assert_eq!(check_queue(&calls).violation().expect("9 was never pushed").call, calls.len() - 1);
}

#[test]
fn the_size_of_a_state_is_estimated_without_help_from_the_model() {
    let queue = Queue((0..1_000).collect());
    let copies = queue.heap_bytes(&queue) / size_of::<[usize; 1_000]>();
    assert!((2..=4).contains(&copies), "{copies}");
}

#[test]
fn a_counterexample_has_the_key_and_indexes_into_the_whole_history() {
    let history = [
        ("a", Call::returned(1, 0..=1, QueueOp::Push(7), None)),
        ("b", Call::returned(1, 2..=3, QueueOp::Pop, Some(7))),
    ];
    let result = check_keys(
        &history,
        |(key, call)| (key, call),
        |_, _| Queue::default(),
        &Budget::unlimited(),
    );
    let found = result.violation().expect("b is empty");
    assert_eq!((found.key.as_deref(), found.call), (Some("b"), 1));
}

#[test]
fn a_history_with_invalid_times_is_unknown() {
    for end in [4, u64::MAX] {
        let result = check_queue(&[Call::returned(1, 5..=end, QueueOp::Pop, Some(7))]);
        assert!(matches!(result, CheckResult::Unknown(_)), "{result:?}");
    }
}

#[test]
#[should_panic(expected = "is_read is true")]
fn a_write_that_is_declared_as_a_read_is_reported() {
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    struct Counter(u64);

    impl Model for Counter {
        type Op = ();
        type Ret = ();

        fn apply(&mut self, _: &()) {
            self.0 += 1;
        }

        fn is_read(_: &()) -> bool {
            true
        }
    }

    check(&Counter(0), &[Call::returned(1, 0..=1, (), ())], &Budget::unlimited());
}
