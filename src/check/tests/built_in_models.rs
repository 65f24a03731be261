//! Compares the checker with brute force and its engines with each other, and checks that it
//! detects injected bugs.

use quorate_check::models::{
    GroupSpec, KvSpec, MultiRegisterSpec, MutexSpec, NameCall, NameOp, NameRet, NameSpec,
    RegisterOp, RegisterRet, RegisterSpec, TokenValue, Value, check_names,
};
use quorate_check::{Budget, Call, CheckResult, check};
use test_support::generated_histories::{
    self, SeededRng, Shape, ToyGroup, ToyKv, ToyMutex, ToyName, ToyRegister, ToyRegisters,
};

use crate::comparison::agree_with_brute_force;

#[test]
fn registers_get_the_same_verdicts_as_with_brute_force() {
    agree_with_brute_force(
        |rng| ToyRegister::new(1 + rng.below(4), true),
        |calls| calls,
        RegisterSpec::of,
    );
}

#[test]
fn mutexes_get_the_same_verdicts_as_with_brute_force() {
    agree_with_brute_force(|_| ToyMutex::default(), |calls| calls, |_| MutexSpec);
}

#[test]
fn kv_stores_get_the_same_verdicts_as_with_brute_force() {
    agree_with_brute_force(|_| ToyKv::new(100), |calls| calls, KvSpec::of);
}

#[test]
fn transactions_get_the_same_verdicts_as_with_brute_force() {
    agree_with_brute_force(
        |_| ToyRegisters::default(),
        generated_histories::as_txns,
        |_| MultiRegisterSpec::beginning_with(Value::Int(0)),
    );
}

#[test]
fn names_get_the_same_verdicts_as_with_brute_force() {
    let toy = |rng: &mut SeededRng| ToyName::new(2 + rng.below(3));
    agree_with_brute_force(toy, |calls| calls, NameSpec::of);
}

#[test]
fn groups_get_the_same_verdicts_as_with_brute_force() {
    let toy = |rng: &mut SeededRng| ToyGroup::new(rng.percent(60));
    agree_with_brute_force(toy, |calls| calls, GroupSpec::of);
}

/// Checks linearizable histories that are too long for brute force. Every specification must accept
/// its toy's history.
#[test]
fn long_correct_histories_are_linearizable() {
    for seed in 0..20 {
        let mut rng = SeededRng::new(seed);
        let shape =
            Shape { calls: 3_000, processes: 6, open_percent: (seed % 2) as usize, bug: None };
        let budget = Budget::unlimited();
        let register = generated_histories::run(ToyRegister::new(5, true), shape, &mut rng);
        assert_eq!(
            check(&RegisterSpec::of(&register.iter().collect::<Vec<_>>()), &register, &budget),
            CheckResult::Linearizable,
            "seed {seed}"
        );
        let kv = generated_histories::run(ToyKv::new(100), shape, &mut rng);
        let spec = KvSpec::of(&kv.iter().collect::<Vec<_>>());
        assert_eq!(check(&spec, &kv, &budget), CheckResult::Linearizable, "seed {seed}");
        let name = generated_histories::run(ToyName::new(4), shape, &mut rng);
        let spec = NameSpec::of(&name.iter().collect::<Vec<_>>());
        assert_eq!(check(&spec, &name, &budget), CheckResult::Linearizable, "seed {seed}");
        let group = generated_histories::run(ToyGroup::new(seed % 3 != 0), shape, &mut rng);
        let spec = GroupSpec::of(&group.iter().collect::<Vec<_>>());
        assert_eq!(check(&spec, &group, &budget), CheckResult::Linearizable, "seed {seed}");
    }
}

/// Reads an overwritten value late in a long history.
#[test]
fn a_stale_read_in_a_long_history_gets_a_short_counterexample() {
    for seed in 0..5 {
        let shape = Shape { calls: 2_000, processes: 5, open_percent: 0, bug: None };
        let mut calls =
            generated_histories::run(ToyRegister::new(0, false), shape, &mut SeededRng::new(seed));
        let end = calls.iter().filter_map(|call| call.complete).max().unwrap();
        let call = |op, ret, invoke| Call {
            process: 9,
            op,
            invoke,
            complete: Some(invoke + 1),
            result: Some(ret),
        };
        calls.push(call(RegisterOp::Write(Value::Int(-1)), RegisterRet::Done, end + 1));
        calls.push(call(RegisterOp::Write(Value::Int(-2)), RegisterRet::Done, end + 3));
        calls.push(call(RegisterOp::Read, RegisterRet::Read(Value::Int(-1)), end + 5));
        let verdict = check(
            &RegisterSpec::of(&calls.iter().collect::<Vec<_>>()),
            &calls,
            &Budget::unlimited(),
        );
        let violation = verdict.violation().expect("it is illegal");
        let count = calls.len();
        assert_eq!(violation.call, count - 1);
        assert_eq!(violation.states_before, ["a value that was never read"]);
        assert_eq!(violation.calls, [count - 2, count - 1], "{violation:?}");
        assert!(violation.from_any_state);
    }
}

fn name_call(
    process: u64,
    op: NameOp,
    invoke: u64,
    complete: Option<u64>,
    result: Option<NameRet>,
) -> NameCall {
    NameCall { name: "billing".to_owned(), call: Call { process, op, invoke, complete, result } }
}

fn token(number: u64) -> Option<TokenValue> {
    Some(TokenValue::Number(number))
}

fn names(calls: &[NameCall]) -> CheckResult {
    check_names(calls, &Budget::unlimited())
}

#[test]
fn a_token_that_nobody_saw_may_have_ended_with_the_lease_of_any_unseen_owner() {
    // The only explanation is that Bob got the name with token 5, and that his lease then ended.
    let unregister = NameOp::Unregister { token: token(5) };
    let calls = [
        name_call(1, NameOp::Register { owner: "alice".into() }, 0, None, None),
        name_call(2, NameOp::Register { owner: "bob".into() }, 1, None, None),
        name_call(3, NameOp::LeaseEnds { owner: "bob".into() }, 2, None, None),
        name_call(4, unregister, 3, Some(4), Some(NameRet::EndedBefore)),
    ];
    let result = names(&calls);
    assert!(result.is_linearizable(), "{result:?}");
}

#[test]
fn two_simultaneous_owners_of_a_name_are_a_violation() {
    let register = |process, owner: &str, invoke, number| {
        let op = NameOp::Register { owner: owner.into() };
        name_call(
            process,
            op,
            invoke,
            Some(invoke + 1),
            Some(NameRet::Granted { token: token(number) }),
        )
    };
    let calls = [register(1, "a", 0, 5), register(2, "b", 2, 6)];
    let verdict = names(&calls);
    let violation = verdict.violation().expect("two owners at once");
    assert_eq!(
        (violation.key.as_deref(), violation.call, &violation.calls[..]),
        (Some("billing"), 1, &[0, 1][..])
    );
    assert_eq!(violation.states_before, ["a (token 5)"]);
}

#[test]
fn a_fencing_token_that_does_not_increase_is_a_violation() {
    let calls = |second| {
        let granted = |number| Some(NameRet::Granted { token: token(number) });
        let register = || NameOp::Register { owner: "a".into() };
        [
            name_call(1, register(), 0, Some(1), granted(5)),
            name_call(
                1,
                NameOp::Unregister { token: token(5) },
                2,
                Some(3),
                Some(NameRet::EndedNow),
            ),
            name_call(1, register(), 4, Some(5), granted(second)),
        ]
    };
    assert_eq!(names(&calls(6)), CheckResult::Linearizable);
    assert!(names(&calls(5)).violation().is_some());
    assert!(names(&calls(4)).violation().is_some());
}

#[test]
fn an_open_registration_explains_at_most_one_fencing_token() {
    let open = || name_call(1, NameOp::Register { owner: "a".into() }, 0, None, None);
    let found = |invoke, number| {
        let ret = NameRet::Found { owner: "a".into(), token: token(number) };
        name_call(2, NameOp::Whereis, invoke, Some(invoke + 1), Some(ret))
    };
    let nobody =
        |invoke| name_call(2, NameOp::Whereis, invoke, Some(invoke + 1), Some(NameRet::Nobody));
    assert_eq!(names(&[open(), nobody(1), found(3, 7), found(5, 7)]), CheckResult::Linearizable);
    assert!(names(&[open(), found(1, 7), found(3, 8)]).violation().is_some());
    assert!(names(&[open(), found(1, 7), nobody(3)]).violation().is_some());
    assert!(names(&[found(1, 7)]).violation().is_some(), "nobody registered");
}

#[test]
fn a_fencing_token_first_seen_in_its_deletion_counts_as_issued() {
    let end = |invoke, ret| {
        name_call(2, NameOp::Unregister { token: token(7) }, invoke, Some(invoke + 1), Some(ret))
    };
    let found = NameRet::Found { owner: "a".into(), token: token(7) };
    let calls = [
        name_call(1, NameOp::Register { owner: "a".into() }, 0, None, None),
        name_call(2, NameOp::Whereis, 1, Some(2), Some(found)),
        end(3, NameRet::EndedNow),
        end(5, NameRet::EndedBefore),
    ];
    assert_eq!(names(&calls), CheckResult::Linearizable);
    assert!(names(&calls[3..]).violation().is_some(), "that token was never issued");
}

#[test]
fn a_history_without_calls_is_unknown() {
    assert!(matches!(names(&[]), CheckResult::Unknown(_)));
    assert!(matches!(
        check(&RegisterSpec::of(&[]), &[], &Budget::unlimited()),
        CheckResult::Unknown(_)
    ));
}

#[test]
fn an_exhausted_budget_gives_an_unknown_result() {
    // Many overlapping writes of few values, and a read of a value that nobody wrote. Only a
    // complete search can decide.
    let op = |value| RegisterOp::Write(Value::Int(value));
    let mut calls: Vec<Call<RegisterOp, RegisterRet>> = (0..40)
        .map(|n| Call {
            process: n,
            op: op(n as i64),
            invoke: n,
            complete: Some(1_000 + n),
            result: Some(RegisterRet::Done),
        })
        .collect();
    for n in 0..20 {
        let ret = Some(RegisterRet::Read(Value::Int((n * 7 % 40) as i64)));
        calls.push(Call {
            process: 50,
            op: RegisterOp::Read,
            invoke: 100 + 2 * n,
            complete: Some(101 + 2 * n),
            result: ret,
        });
    }
    let ret = Some(RegisterRet::Read(Value::Int(99)));
    calls.push(Call {
        process: 50,
        op: RegisterOp::Read,
        invoke: 2_000,
        complete: Some(2_001),
        result: ret,
    });
    assert!(matches!(
        check(&RegisterSpec::of(&calls.iter().collect::<Vec<_>>()), &calls, &Budget::steps(20_000)),
        CheckResult::Unknown(_)
    ));
    assert!(matches!(
        check(
            &RegisterSpec::of(&calls.iter().collect::<Vec<_>>()),
            &calls,
            &Budget::until(&|| true)
        ),
        CheckResult::Unknown(_)
    ));
}
