//! The rule of permits, with waiters that a server admits beside waiters that follow the recipe
//! themselves, as the clients of 0.7.0 do.

use proptest::collection::vec;
use proptest::proptest;
use quorate_api::{Action, Entry, LeaseId, Meta, Name, Outcome, Owner, UnixMillis};
use test_kit::text;

use crate::command::{ActionOptions, Command};
use crate::state::{DescribedParts, Events, Place, Places, Standing, Table, queue_of};

struct Waiter {
    owner: Owner,
    limit: u64,
    place: Entry,
    /// The lease for the name. Only a waiter that follows the recipe has a second one.
    name_lease: LeaseId,
    is_working: bool,
}

#[derive(Default)]
struct Semaphore {
    table: Table,
    /// Every version of the table, so that a waiter can be judged by a stale one.
    versions: Vec<Table>,
    waiters: Vec<Waiter>,
}

fn name() -> Name {
    text("s")
}

fn meta(limit: u64) -> Meta {
    text(&format!(r#"{{"limit":{limit}}}"#))
}

impl Semaphore {
    fn apply(&mut self, action: Action) -> Outcome {
        let options = ActionOptions { waits: true, ..ActionOptions::default() };
        let write = vec![Command::new(action, 1, UnixMillis(0)).with(options)].into();
        let outcome =
            self.table.apply_log_command(&write, &mut Events::default()).remove(0).outcome;
        self.versions.push(self.table.clone());
        outcome
    }

    fn lease(&mut self) -> LeaseId {
        match self.apply(Action::CreateLease { lease: None, ttl_ms: 1_000, credential: None }) {
            Outcome::LeaseCreated { lease, .. } => lease,
            other => panic!("{other:?}"),
        }
    }

    fn join(&mut self, limit: u64, follows_recipe: bool) {
        let lease = self.lease();
        let owner = text(&format!("w{lease}"));
        let name_lease = if follows_recipe { self.lease() } else { lease.clone() };
        let member = Place::member_id(&owner, &name_lease).unwrap();
        let group = queue_of(&name()).unwrap();
        let join = Action::Join { group, member, meta: meta(limit), lease: Some(lease) };
        let Outcome::Granted { entry: place, .. } = self.apply(join) else { panic!() };
        self.waiters.push(Waiter { owner, limit, place, name_lease, is_working: false });
    }

    /// Lets a waiter look at a table that is up to `lag` commands old, and act on it.
    fn advance(&mut self, index: usize, lag: usize) {
        let Waiter { owner, limit, place, name_lease, .. } = &self.waiters[index];
        let recent = self.versions.iter().rev().take(lag + 1);
        let table = recent.take_while(|it| it.entry_of(&place.holder).is_some()).last().unwrap();
        let places = Places::from_iter(table.places(&queue_of(&name()).unwrap()));

        let is_first = places.keys().next() == Some(&place.token);
        let may_register = match table.standing(&name(), &places, place) {
            Standing::Admitted => return self.waiters[index].is_working = true,
            Standing::NeedsName { .. } => is_first || place.lease.as_ref() == Some(name_lease),
            Standing::Waiting { .. } => false,
            Standing::Rejected(rejection) => panic!("{rejection:?}"),
        };
        if may_register {
            let register =
                Action::register(name(), owner.clone(), meta(*limit), Some(name_lease.clone()));
            self.waiters[index].is_working = !matches!(self.apply(register), Outcome::Rejected(_));
        }
    }

    fn leave(&mut self, index: usize) {
        let Waiter { place, name_lease, .. } = self.waiters.remove(index);
        for lease in [place.lease.unwrap(), name_lease] {
            self.apply(Action::RevokeLease { lease, by: None });
        }
    }

    fn check(&self) {
        let working = Vec::from_iter(self.waiters.iter().filter(|it| it.is_working));
        let parts = DescribedParts { queue: queue_of(&name()).ok(), shards: None, workers: None };
        let described = self.table.describe(&name(), &parts, UnixMillis(0));

        for waiter in &working {
            assert!(working.len() as u64 <= waiter.limit, "a limit is exceeded");
            assert!(waiter.limit == 1 || self.table.name(&name()).is_none(), "a holder would stop");
            let mut holders = described.holders.iter().map(|it| it.owner.split('/').next());
            assert!(holders.any(|it| it == Some(waiter.owner.as_str())), "{described:?}");
        }
        assert_eq!(described.holders.len() + described.waiters.len(), self.waiters.len());
    }
}

proptest! {
    #[test]
    fn h5_no_limit_is_exceeded_and_the_first_waiter_can_always_go_on(
        steps in vec((0..8u8, 0..6usize, 0..5usize), 0..60),
    ) {
        let mut semaphore = Semaphore::default();
        for (kind, which, lag) in steps {
            match (kind, semaphore.waiters.len()) {
                (0 | 1, _) | (_, 0) => semaphore.join([1, 1, 1, 2, 3, 3][which], lag == 0),
                (2, len) => semaphore.leave(which % len),
                (_, len) => semaphore.advance(which % len, lag),
            }
            semaphore.check();
        }

        while !semaphore.waiters.is_empty() {
            semaphore.advance(0, 0);
            assert!(semaphore.waiters[0].is_working, "the first waiter is overtaken or stuck");
            semaphore.leave(0);
        }
    }
}
