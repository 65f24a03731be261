//! The requests about a lock of `cp` beyond its writes: describing it, asking its holder to yield
//! (protocol C26), and waiting for it (protocol C21 and H5).

use quorate_api::{
    Action, Consistency, DeleteOutcome, DescriptionBody, Entry, FailureReason, Group, Holder, Mode,
    Name, Outcome, PAGE_LIMIT_MAX, Page, ParticipantBody, Query, QueryResult, Reply, Revision,
    Token,
};
use quorate_table::{ActionOptions, Author, DescribedParts, Turn, Yield, queue_of};

use super::audit::AuditedRequest;
use super::principal::{Forbidden, Principal};
use super::requests::{CommandResult, NO_RESPONSE, WriteOptions, WriteRules};
use super::{Service, by_deadline};
use crate::registry::{
    CommandFailure, CommandOptions, QueryFailure, QueryOptions, QueuedName, Registry, WatchedPlace,
};

/// The reason why nobody was asked to yield.
#[derive(Debug, thiserror::Error)]
pub enum NotAsked {
    #[error("nobody holds the name or one of its permits, or not with that fencing token")]
    NoHolder,
    #[error("the semaphore has {0} holders: choose one by its fencing token")]
    SeveralHolders(usize),
    #[error("the name has no lease, so it has no holder that could respond: unregister it instead")]
    NoLease,
    #[error("the holder's lease has already ended, and the name is free when it stops lingering")]
    Lingers,
    #[error(
        "the holder's lease also has {example} ({count} other names in all), and it would give up \
         all of them: confirm that with force"
    )]
    SharedLease { example: Name, count: usize },
}

/// The ways in which a yield ends without having asked anybody.
enum Stop {
    Forbidden(Forbidden),
    NotAsked(NotAsked),
    Failed(CommandFailure),
}

impl From<QueryFailure> for Stop {
    fn from(QueryFailure(reason): QueryFailure) -> Self {
        Self::Failed(CommandFailure::NotApplied(reason))
    }
}

impl Service {
    /// Describes a lock, a semaphore or a pool, as far as the client may read it.
    pub async fn describe(
        &self,
        caller: &Principal,
        name: &Name,
        options: &QueryOptions,
    ) -> Result<Result<Reply<DescriptionBody>, QueryFailure>, Forbidden> {
        caller.check_read(name.as_str())?;

        let mut unreadable = Vec::new();
        let mut is_readable = |key: &str, may_read: bool| {
            unreadable.extend((!may_read).then(|| key.to_owned()));
            may_read
        };
        let mut if_readable = |group: Option<Group>| {
            group.filter(|group| is_readable(group.as_str(), caller.may_read_group(group.as_str())))
        };
        let queue = if_readable(queue_of(name).ok());
        let workers = if_readable(format!("{name}/workers").parse().ok());
        let shards = Some(format!("{name}/shards/"))
            .filter(|prefix| is_readable(prefix, caller.may_read_prefix(prefix)));

        let parts = DescribedParts { queue, shards, workers };
        let reading = self.registry(Mode::Cp).describe(name, &parts, options);
        let mut result = self.read(caller, Mode::Cp, options.deadline, reading).await;

        if let Ok(Reply { value, .. }) = &mut result {
            value.unreadable = unreadable;

            // As in the status of a lease, a client sees only its own.
            let own = caller.name().map(String::from);
            for it in value.holders.iter_mut().chain(&mut value.waiters).chain(&mut value.workers) {
                it.lease_details.take_if(|lease| !caller.may_inspect() && lease.credential != own);
            }
        }
        Ok(result)
    }

    /// Asks the holder of a name or of one of its permits to yield, and returns its entry.
    /// `is_confirmed` allows that the holder's lease has other names.
    pub async fn ask_to_yield(
        &self,
        caller: &Principal,
        name: &Name,
        token: Option<Token>,
        is_confirmed: bool,
        options: WriteOptions,
    ) -> Result<Result<CommandResult<Entry>, NotAsked>, Forbidden> {
        caller.check_write(name.as_str())?;
        let options = options.on_behalf_of(caller, WriteRules::default())?;
        let registry = self.registry(Mode::Cp);
        let read = QueryOptions::new(options.deadline, Consistency::Linearizable);
        let read = QueryOptions { forward: options.forward, include_hidden: true, ..read };

        // An entry that the lease gains after these checks is no worse off than one that it had
        // asked for just after the yield.
        let checking = async {
            let holder = find_holder(registry, caller, name, token, &read).await?;
            self.uphold(caller, Mode::Cp).map_err(QueryFailure)?;
            check_lease(registry, caller, &holder, is_confirmed, &read.at_one_version()).await?;
            Ok(holder)
        };
        let on_timeout = QueryFailure(FailureReason::Timeout).into();
        let holder = match by_deadline(options.deadline, on_timeout, checking).await {
            Ok(holder) => holder,
            Err(Stop::Forbidden(forbidden)) => return Err(forbidden),
            Err(Stop::NotAsked(reason)) => return Ok(Err(reason)),
            Err(Stop::Failed(failure)) => return Ok(Ok(Err(failure))),
        };
        let (Some(lease), Token::Cp(token)) = (holder.lease.clone(), holder.token) else {
            unreachable!("it has a lease in cp")
        };

        let target = format!("cp name {name}, lease {lease}");
        let audited = AuditedRequest::begin_admin(caller, "yield", target);
        let yields = Some(Yield { token, asker: Author { credential: caller.name() } });
        let options = CommandOptions {
            action: ActionOptions { yields, ..ActionOptions::default() },
            ..options
        };
        let asking = registry.execute(Action::RevokeLease { lease, by: None }, &options);
        let result = by_deadline(options.deadline, NO_RESPONSE, asking).await;
        audited.end_command(result.as_ref().map(|reply| &reply.value));

        Ok(match result {
            Ok(Reply { value: Outcome::Ended(DeleteOutcome::Now), revision, provenance }) => {
                Ok(Ok(Reply { value: holder, revision, provenance }))
            }
            Ok(_) => Err(NotAsked::NoHolder),
            Err(failure) => Ok(Err(failure)),
        })
    }

    /// Returns the wait for the outcome of a registration that was queued at this revision.
    pub fn wait_for_turn<'a>(
        &'a self,
        caller: &Principal,
        waiter: &'a QueuedName,
        queued_at: Revision,
    ) -> Result<impl Future<Output = CommandResult<Outcome>> + use<'a>, Forbidden> {
        caller.check_write(waiter.name.as_str())?;
        Ok(self.registry(Mode::Cp).wait_for_turn(waiter, queued_at))
    }

    /// Returns whether this node's copy shows a waiter in its queue.
    pub fn is_queued(&self, caller: &Principal, waiter: &QueuedName) -> Result<bool, Forbidden> {
        let QueuedName { name, owner, lease } = waiter;
        caller.check_write(name.as_str())?;
        let turn = self.registry(Mode::Cp).local_table().map(|it| it.turn(name, owner, lease));
        Ok(matches!(turn, Some(Turn::Queued { .. })))
    }

    /// Begins to follow a place in the queue of the semaphore `name`.
    pub async fn watch_place(
        &self,
        caller: &Principal,
        name: &Name,
        place: &Entry,
    ) -> Result<Result<Box<dyn WatchedPlace>, FailureReason>, Forbidden> {
        caller.check_read(name.as_str())?;
        Ok(self.registry(Mode::Cp).watch_place(name.clone(), place.clone()).await)
    }

    /// Returns once this node would no longer learn of a waiter's turn.
    pub async fn cut_off(&self) {
        self.registry(Mode::Cp).cut_off().await;
    }

    /// Returns the number of waiters in the queues of all names, for the metrics.
    pub fn waiters_len(&self) -> u64 {
        self.registry(Mode::Cp).local_table().map_or(0, |table| table.waiters_len())
    }
}

/// Returns the entry of the name or permit that has this fencing token, or else of the only holder.
async fn find_holder(
    registry: &dyn Registry,
    caller: &Principal,
    name: &Name,
    token: Option<Token>,
    read: &QueryOptions,
) -> Result<Entry, Stop> {
    let queue = queue_of(name).ok().filter(|queue| caller.may_read_group(queue.as_str()));
    let parts = DescribedParts { queue: queue.clone(), shards: None, workers: None };
    let mut holders = registry.describe(name, &parts, read).await?.value.holders;
    if let Some(token) = token {
        holders.retain(|holder| holder.token == Some(token.to_string()));
    }

    let ParticipantBody { group, owner, token, .. } = match &holders[..] {
        [] => return Err(Stop::NotAsked(NotAsked::NoHolder)),
        [only] => only,
        several => return Err(Stop::NotAsked(NotAsked::SeveralHolders(several.len()))),
    };
    let lookup = match (group.as_ref().and(queue), owner.parse()) {
        (Some(group), Ok(member)) => Query::Membership { group, member, token: None },
        _ => Query::Whereis { name: name.clone(), token: None },
    };

    let read = QueryOptions { large_meta: Some(false), ..read.clone() };
    match registry.query(lookup, &read).await?.value {
        QueryResult::Entry(entry) if Some(entry.token.to_string()) == *token => Ok(entry),
        _ => Err(Stop::NotAsked(NotAsked::NoHolder)),
    }
}

/// Checks that a client may make a holder give up everything under its lease.
async fn check_lease(
    registry: &dyn Registry,
    caller: &Principal,
    holder: &Entry,
    is_confirmed: bool,
    read: &QueryOptions,
) -> Result<(), Stop> {
    let Some(lease) = &holder.lease else { return Err(Stop::NotAsked(NotAsked::NoLease)) };
    if holder.lingering {
        return Err(Stop::NotAsked(NotAsked::Lingers));
    }

    let mut example = None;
    let mut count = 0;
    let mut after = None;
    loop {
        let page = Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() };
        let reply = registry.query(Query::Lease { lease: lease.clone(), page }, read).await?;
        let QueryResult::Lease(status) = reply.value else {
            return Err(Stop::NotAsked(NotAsked::NoHolder));
        };

        for entry in status.entries {
            let key = match &entry.holder {
                Holder::Owner(name, _) => name.as_str(),
                Holder::Member(group, _) => group.as_str(),
            };
            // This error does not name the key, which the client may not be allowed to read.
            if caller.check_write(key).is_err() {
                let action = "write all the entries that the holder's lease would give up";
                caller.check_admin(action).map_err(Stop::Forbidden)?;
            }

            if let (Holder::Owner(name, _), false) = (entry.holder, entry.token == holder.token) {
                example.get_or_insert(name);
                count += 1;
            }
        }

        after = status.next;
        if after.is_none() {
            break;
        }
        tokio::task::yield_now().await;
    }

    match example {
        Some(example) if !is_confirmed => {
            Err(Stop::NotAsked(NotAsked::SharedLease { example, count }))
        }
        _ => Ok(()),
    }
}
