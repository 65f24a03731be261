//! Random log commands with every input of the table.
//!
//! The keys and leases come from small sets, and most fencing tokens and revisions are read from
//! the table, so that the commands meet each other. No literal here has `..`, so a new field does
//! not compile until it is drawn.

use std::sync::LazyLock;

use quorate_api::{
    Action, Condition, CredentialName, DIGEST_LEN, Entry, Guard, LeaseEpoch, LeaseId, LeaseTerms,
    META_LEN_MAX, Meta, Name, Owner, Revision, Token, UnixMillis,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_kit::text;

use crate::command::{ActionOptions, Author, Command, LogCommand, Write, Yield};
use crate::credentials::CredentialEdit;
use crate::state::{Events, Table};

pub const KEYS: [&str; 3] = ["a", "b", "c"];
pub const LEASES: [&str; 3] = ["l", "m", "n"];
/// The stem of values, which is also an heir.
const STEM: &str = "a";
/// A revision as a cluster that counts from the clock has them.
const FIRST_REVISION: u64 = 1_800_000_000_000_000;

/// Metadata that is empty, short, shared, of the ordinary maximum, and large.
static METAS: LazyLock<[Meta; 5]> = LazyLock::new(|| {
    [0, 20, 2_000, META_LEN_MAX, 4 * META_LEN_MAX].map(|len| match len {
        0 => Meta::empty(),
        len => meta_of_len(len),
    })
});

pub fn meta_of_len(len: usize) -> Meta {
    Meta::committed(&format!(r#"{{"x":"{}"}}"#, "x".repeat(len - 8)))
}

/// Returns a log of this length, which is the same for the same seed.
pub fn random_log(seed: u64, len: usize) -> Vec<LogCommand> {
    let mut inputs = Inputs { random: StdRng::seed_from_u64(seed), table: Table::default() };
    let draw = |_| {
        let log_command = inputs.log_command();
        inputs.table.apply_log_command(&log_command, &mut Events::default());
        log_command
    };
    (0..len).map(draw).collect()
}

struct Inputs {
    random: StdRng,
    /// The table after the log so far.
    table: Table,
}

impl Inputs {
    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    fn maybe<T>(&mut self, one_in: u32, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.one_in(one_in).then(|| draw(self))
    }

    fn several<T>(&mut self, lengths: &[usize], draw: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.pick(lengths)).map(|_| draw(self)).collect()
    }

    fn log_command(&mut self) -> LogCommand {
        // Only version 3 has no time.
        let at = if self.one_in(8) { None } else { Some(self.time()) };
        match self.random.random_range(0..24) {
            0 | 1 => LogCommand::Expire { leases: self.several(&[1, 1, 2], Self::timer), at },
            2 => {
                LogCommand::Release { lease: self.timer(), entries_max: self.pick(&[0, 1, 9]), at }
            }
            3 | 4 => LogCommand::Tick,
            5 if self.one_in(4) => LogCommand::Credentials(vec![CredentialEdit::Generation(7)]),
            _ => {
                let has_version_5 = !self.one_in(4);
                LogCommand::Writes(self.several(&[1, 1, 1, 1, 3], |it| it.write(has_version_5)))
            }
        }
    }

    fn time(&mut self) -> UnixMillis {
        UnixMillis(1_800_000_000_000 + self.random.random_range(0..1_000))
    }

    /// Returns the number of a timer, which may be late, or that of a lease that is ending.
    fn timer(&mut self) -> u64 {
        let mut timers = Vec::from_iter(self.table.leases().map(|lease| lease.number));
        timers.extend(self.table.ending().first());
        timers.push(self.past_revision());
        self.pick(&timers) ^ (u64::from(self.one_in(10)) << 63)
    }

    fn past_revision(&mut self) -> u64 {
        (self.table.revision() + 2).saturating_sub(self.random.random_range(0..10))
    }

    fn write(&mut self, has_version_5: bool) -> Write {
        let is_batch = self.one_in(4);
        let edits = has_version_5 && self.one_in(3);
        let actions = match (is_batch, edits) {
            (true, true) => self.several(&[2, 3, 6], Self::edit),
            (true, false) => self.several(&[2, 3, 6], Self::entry_action),
            (false, true) => vec![self.edit()],
            (false, false) => vec![self.action()],
        };
        let yields = match &actions[..] {
            [Action::RevokeLease { lease, .. }] if has_version_5 && self.one_in(2) => {
                Some(self.yield_of(lease))
            }
            _ => None,
        };
        let options = ActionOptions {
            keeps_metadata: self.one_in(4),
            waits: !is_batch && self.one_in(2),
            edits: edits.then(|| text(STEM)),
            hides_member: self.one_in(3),
            terms: self.maybe(2, Self::terms),
            defers_release: self.one_in(3),
            yields,
            ends_lingering: has_version_5 && self.one_in(3),
            is_late: has_version_5 && self.one_in(4),
            records_time: has_version_5,
            detaches_member: self.one_in(20),
        };
        let command =
            |action| Command { action, options: options.clone(), node: 2, at: self.time() };
        Write {
            commands: actions.into_iter().map(command).collect(),
            guards: self.maybe(5, |it| it.several(&[0, 1, 1, 2], |it| it.guard(has_version_5))),
            by: self.maybe(6, Self::credential),
            author: self.maybe(2, |it| Author { credential: it.maybe(2, Self::credential) }),
            epoch: self.maybe(8, |it| LeaseEpoch {
                lease: it.lease(),
                incarnation: it.past_revision(),
                epoch: it.pick(&[0, 1, 2]),
            }),
            first_revision: (!self.one_in(4)).then_some(FIRST_REVISION),
        }
    }

    /// Returns the request to yield a grant, which usually belongs to this lease.
    fn yield_of(&mut self, lease: &LeaseId) -> Yield {
        let mut entries = KEYS.iter().filter_map(|key| self.table.name(&text(key)));
        let held = entries.find(|entry| entry.lease.as_ref() == Some(lease));
        let Token::Cp(token) = self.token(&held) else { unreachable!() };
        Yield { token, asker: Author { credential: self.maybe(2, Self::credential) } }
    }

    fn terms(&mut self) -> LeaseTerms {
        let heir = self.pick(&[None, Some("a".to_owned()), Some("h".repeat(128))]);
        LeaseTerms { linger_ms: self.pick(&[0, 1_500, 60_000]), heir: heir.map(|it| text(&it)) }
    }

    fn credential(&mut self) -> CredentialName {
        text(self.pick(&["team", "team", "team", "other"]))
    }

    fn lease(&mut self) -> LeaseId {
        text(self.pick(&LEASES))
    }

    fn name(&mut self) -> Name {
        text(self.pick(&KEYS))
    }

    fn action(&mut self) -> Action {
        match self.random.random_range(0..13) {
            0..3 => Action::CreateLease {
                lease: if self.one_in(40) { None } else { Some(self.lease()) },
                ttl_ms: if self.one_in(10) { 2_000 } else { 1_000 },
                credential: if self.one_in(10) { None } else { Some(self.credential()) },
            },
            3 | 4 => {
                Action::RevokeLease { lease: self.lease(), by: self.maybe(4, Self::credential) }
            }
            _ => self.entry_action(),
        }
    }

    fn entry_action(&mut self) -> Action {
        let name = self.name();
        let group = text(self.pick(&KEYS[..2]));
        let member = text(self.pick(&KEYS));
        let lease = if self.one_in(4) { None } else { Some(self.lease()) };
        let current = self.table.name(&name);

        match self.random.random_range(0..10) {
            0..6 => Action::Register {
                owner: self.owner(&current),
                meta: self.pick(&*METAS),
                lease: match &current {
                    Some(entry) if self.one_in(4) => entry.lease.clone(),
                    _ => lease,
                },
                condition: self.condition(&current),
                name,
            },
            6 => Action::Unregister { name, token: self.maybe(2, |it| it.token(&current)) },
            7 | 8 => Action::Join { meta: self.pick(&METAS[..4]), group, member, lease },
            _ => {
                let current = self.table.member(&group, &member);
                Action::Leave { group, member, token: self.maybe(2, |it| it.token(&current)) }
            }
        }
    }

    /// Returns an action that usually sets, locks, unlocks or deletes a value.
    fn edit(&mut self) -> Action {
        let mut action = self.entry_action();
        if let Action::Register { owner, lease, .. } = &mut action
            && !self.one_in(20)
        {
            let digest = self.pick(&["0", "f"]).repeat(DIGEST_LEN);
            lease.take_if(|_| self.one_in(4));
            let writer = lease.as_ref().filter(|_| !self.one_in(3)).map_or(STEM, LeaseId::as_str);
            *owner = text(&format!("{writer}:{digest}"));
        } else if self.one_in(2) {
            action = Action::Unregister { name: self.name(), token: None };
        }
        action
    }

    /// Returns an owner, which may begin with the id of a lease, and be too long to get an heir's.
    fn owner(&mut self, current: &Option<Entry>) -> Owner {
        match current {
            Some(entry) if self.one_in(2) => text(entry.holder_text()),
            _ => text(&self.pick(&["a".to_owned(), "l:80".to_owned(), "m".repeat(500)])),
        }
    }

    fn token(&mut self, current: &Option<Entry>) -> Token {
        match current {
            Some(entry) if !self.one_in(3) => entry.token,
            _ => Token::Cp(self.past_revision()),
        }
    }

    fn revision(&mut self, current: &Option<Entry>) -> Revision {
        match current {
            Some(entry) if !self.one_in(3) => entry.revision.clone(),
            _ => Revision::Cp(self.past_revision()),
        }
    }

    fn condition(&mut self, current: &Option<Entry>) -> Condition {
        match self.random.random_range(0..12) {
            0 | 1 => Condition::Takeover,
            2 => Condition::Token(self.token(current)),
            3 | 4 => Condition::Unchanged(self.revision(current)),
            5 => self.pick(&[Condition::Present, Condition::Absent]),
            _ => Condition::Free,
        }
    }

    fn guard(&mut self, has_version_5: bool) -> Guard {
        let name = self.name();
        let current = self.table.name(&name);
        match self.random.random_range(0..3 + u8::from(has_version_5)) {
            0 => Guard::Token(name, self.token(&current)),
            1 => Guard::Revision(name, self.revision(&current)),
            2 => Guard::Absent(name),
            _ => Guard::Prefix {
                prefix: self.pick(&[String::new(), name.to_string()]),
                count: self.pick(&[0, 1, self.table.names_len()]),
                revision: Revision::Cp(self.past_revision()),
            },
        }
    }
}
