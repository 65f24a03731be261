//! Tells the requests that wait for a permit when their turn has come (protocol H5).
//!
//! The table sorts a group by member id, and a semaphore needs the order of the fencing tokens. A
//! node therefore keeps the sorted places of each semaphore for which it has a request, and the
//! state machine updates them with each change.
//!
//! A waiter's turn never comes before that of an earlier waiter. So a change wakes only the first
//! request of its semaphore at this node, which wakes the next one when it leaves.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use quorate_api::{
    Change, Entry, Group, Holder, Name, PAGE_LIMIT_MAX, Provenance, Reply, Revision, Token,
};
use quorate_table::{Events, Place, Places, Standing, Table, limit_of, semaphore_of};
use tokio::sync::Notify;

use crate::registry::WatchedPlace;

/// The semaphores that have requests at this node, by name. Clones share them.
///
/// The state machine holds the lock from before it applies entries until it has published the
/// table. Whoever has the lock therefore sees the places and the table at the same revision.
#[derive(Clone, Default)]
pub struct Semaphores(Arc<Mutex<BTreeMap<Name, Semaphore>>>);

#[derive(Default)]
struct Semaphore {
    /// The number of [`Request`]s. The semaphore is listed only while there is one.
    requests: usize,
    /// `None` until a request has read them from the table.
    places: Option<Places>,
    /// The changes that follow the table which a request is reading. `None` deletes a place.
    missed: Vec<(Token, Option<Place>)>,
    /// The number of times that the places were forgotten, which invalidates a read in progress.
    generation: u64,
    /// The requests that wait, by their place. Several requests can have the same.
    waiting: BTreeMap<Token, Vec<Arc<Notify>>>,
}

impl Semaphore {
    fn set(&mut self, token: Token, place: Option<Place>) {
        match (&mut self.places, place) {
            (None, place) => self.missed.push((token, place)),
            (Some(places), Some(place)) => _ = places.insert(token, place),
            (Some(places), None) => _ = places.remove(&token),
        }
    }

    fn wake_first(&self) {
        self.waiting.values().take(1).flatten().for_each(|request| request.notify_one());
    }

    fn wake_all(&self) {
        self.waiting.values().flatten().for_each(|request| request.notify_one());
    }
}

/// The state machine's hold on the semaphores, while it changes the table.
pub struct SemaphoreUpdate<'a>(MutexGuard<'a, BTreeMap<Name, Semaphore>>);

impl Semaphores {
    pub fn begin_update(&self) -> SemaphoreUpdate<'_> {
        SemaphoreUpdate(self.0.lock())
    }

    /// Begins to follow a place. The published `table` must already include its last change.
    pub fn follow(
        &self,
        name: Name,
        place: Entry,
        table: impl Fn() -> Table + Send + Sync + 'static,
    ) -> Request {
        let Holder::Member(queue, _) = place.holder.clone() else {
            unreachable!("a place is a member")
        };
        self.0.lock().entry(name.clone()).or_default().requests += 1;
        Request { semaphores: self.clone(), table: Box::new(table), name, queue, place }
    }
}

impl SemaphoreUpdate<'_> {
    /// Applies the changes of one step, and takes its new waiters for names.
    pub fn follow(&mut self, events: &mut Events) {
        for name in events.new_waits.drain(..) {
            self.0.get(&name).into_iter().for_each(Semaphore::wake_first);
        }
        if self.0.is_empty() {
            return;
        }

        for change in events.change_sets.iter().flat_map(|set| &set.changes) {
            let Some(entry) = change.entry() else { continue };
            let name = match &entry.holder {
                Holder::Owner(name, _) => Some(name.as_str()),
                Holder::Member(group, _) => semaphore_of(group),
            };
            let Some(semaphore) = name.and_then(|name| self.0.get_mut(name)) else { continue };

            match (&entry.holder, change) {
                (Holder::Member(_, member), _) => {
                    let is_gone = entry.hidden || matches!(change, Change::Left { .. });
                    let place = || Place::new(member.clone(), &entry.meta, entry.lease.clone());
                    semaphore.set(entry.token, (!is_gone).then(place));

                    let own = semaphore.waiting.get(&entry.token).into_iter().flatten();
                    own.for_each(|request| request.notify_one());
                }
                // A plain lock concerns every waiter with a limit above 1.
                (_, Change::Registered { .. }) if limit_of(&entry.meta) != Some(1) => {
                    semaphore.wake_all();
                }
                _ => {}
            }
            semaphore.wake_first();
        }
    }

    /// Makes the requests read their places again, because the table has changed without events.
    pub fn forget_places(&mut self) {
        for semaphore in self.0.values_mut() {
            semaphore.places = None;
            semaphore.missed.clear();
            semaphore.generation += 1;
            semaphore.wake_all();
        }
    }
}

/// One request for a permit. The places of its semaphore stay in memory while it exists.
pub struct Request {
    semaphores: Semaphores,
    /// Returns the table that the state machine has published last.
    table: Box<dyn Fn() -> Table + Send + Sync>,
    name: Name,
    queue: Group,
    place: Entry,
}

impl Request {
    fn with_semaphore<T>(&self, work: impl FnOnce(&mut Semaphore) -> T) -> T {
        work(self.semaphores.0.lock().get_mut(&self.name).expect("it has a request"))
    }

    /// Reads the places from the table. That can take long, so the state machine goes on meanwhile.
    async fn load_places(&self) {
        let (generation, table) =
            self.with_semaphore(|semaphore| (semaphore.generation, (self.table)()));

        let mut places = Places::new();
        for (token, place) in table.places(&self.queue) {
            places.insert(token, place);
            if places.len().is_multiple_of(PAGE_LIMIT_MAX) {
                tokio::task::yield_now().await;
            }
        }

        // A missed change that the table already had is harmless, because the later ones follow it.
        self.with_semaphore(|semaphore| {
            if semaphore.places.is_none() && semaphore.generation == generation {
                semaphore.places = Some(places);
                for (token, place) in std::mem::take(&mut semaphore.missed) {
                    semaphore.set(token, place);
                }
            }
        });
    }
}

#[async_trait]
impl WatchedPlace for Request {
    async fn standing(&self) -> Reply<Standing> {
        loop {
            let reply = self.with_semaphore(|semaphore| {
                let table = (self.table)();
                let value = table.standing(&self.name, semaphore.places.as_ref()?, &self.place);
                let revision = Revision::Cp(table.revision());
                Some(Reply { value, revision, provenance: Provenance::default() })
            });
            match reply {
                Some(reply) => return reply,
                None => self.load_places().await,
            }
        }
    }

    async fn turn(&self) -> Reply<Standing> {
        let waiting = Waiting::new(self);
        loop {
            let reply = self.standing().await;
            if !matches!(reply.value, Standing::Waiting { .. }) {
                return reply;
            }
            waiting.woken.notified().await;
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let mut semaphores = self.semaphores.0.lock();
        let semaphore = semaphores.get_mut(&self.name).expect("it has a request");
        semaphore.requests -= 1;
        if semaphore.requests == 0 {
            semaphores.remove(&self.name);
        }
    }
}

/// A request's row in [`Semaphore::waiting`].
struct Waiting<'a> {
    request: &'a Request,
    woken: Arc<Notify>,
}

impl<'a> Waiting<'a> {
    fn new(request: &'a Request) -> Self {
        let woken = Arc::new(Notify::new());
        request.with_semaphore(|semaphore| {
            semaphore.waiting.entry(request.place.token).or_default().push(woken.clone());
        });
        Self { request, woken }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let token = self.request.place.token;
        self.request.with_semaphore(|semaphore| {
            let own = semaphore.waiting.entry(token).or_default();
            own.retain(|other| !Arc::ptr_eq(other, &self.woken));
            if own.is_empty() {
                semaphore.waiting.remove(&token);
            }

            // The change that has admitted this waiter may have admitted the next one too.
            semaphore.wake_first();
        });
    }
}
