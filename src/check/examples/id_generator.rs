//! Detects that an ID generator has issued the same ID twice.

use quorate_check::{Budget, Call, Model, check};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LastId(u64);

#[derive(Debug, PartialEq, Eq, Hash)]
struct NextId;

impl Model for LastId {
    type Op = NextId;
    type Ret = u64;

    fn apply(&mut self, _: &NextId) -> u64 {
        self.0 += 1;
        self.0
    }
}

fn main() {
    let mut history = vec![
        Call::returned(1, 0..=10, NextId, 1),
        // This request timed out. It may have consumed ID 2, which explains the gap.
        Call::unknown(2, 5.., NextId),
        Call::returned(1, 20..=30, NextId, 3),
    ];
    assert!(check(&LastId(0), &history, &Budget::unlimited()).is_linearizable());

    history.push(Call::returned(3, 40..=50, NextId, 3));
    let result = check(&LastId(0), &history, &Budget::unlimited());
    println!("{}", result.violation().expect("ID 3 was issued twice"));
}
