//! A group, and a membership that lasts as long as its process.
//!
//! Each membership has a lease of its own, which rejoins whenever the member disappears. This file
//! adds a background task for the writes that the program does not wait for: changes of the
//! metadata, and a first join while no server is available.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_api::{
    Action, DeleteOutcome, Entry, Filter, Group as GroupName, LeaseId, Member, Meta,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::election::HeldEntry;
use crate::client::Client;
use crate::entries::{IntoIdent, Listing, ident};
use crate::error::Error;
use crate::event::ClientEvent;
use crate::leases::lease::Lease;
use crate::watches::local_copy::LocalCopy;
use crate::watches::watch::Watch;

/// The mean delay after a failed attempt to join in the background.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A handle for joining a group, and for listing or watching its members.
///
/// ```no_run
/// # use quorate_client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use quorate_client::Group;
///
/// let room = Group::new(&client, "room-7")?;
/// let me = room.join("alice", r#"{"typing":false}"#, Duration::from_secs(10)).await?;
/// for member in room.members().await? {
///     println!("{}", member.holder_text());
/// }
/// me.leave().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Group {
    client: Client,
    group: GroupName,
}

/// A membership that is kept alive. A dropped membership expires with its lease.
///
/// In both modes, the member rejoins automatically whenever it disappears from the group, with a
/// new lease if necessary. If another process later joins as the same member, that process holds
/// the membership until it leaves. [`on_event`](crate::ClientBuilder::on_event) reports these
/// events.
#[derive(Debug)]
#[must_use = "a dropped membership is no longer kept alive"]
pub struct HeldMembership {
    publisher: Arc<MemberPublisher>,
    /// The newest metadata, which the task publishes.
    meta: watch::Sender<Meta>,
    /// The task that runs the publisher. Dropping the set cancels the task.
    task: JoinSet<()>,
}

/// Sends a member's first join and its later metadata updates. In between, the lease restores the
/// member.
#[derive(Debug)]
struct MemberPublisher {
    group: Group,
    member: Member,
    ttl: Duration,
    joined: OnceLock<FirstJoin>,
}

/// The result of a member's first successful join.
#[derive(Debug)]
struct FirstJoin {
    lease: Lease,
    entry: Entry,
}

/// The reaction to a first join that no server can apply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnOutage {
    Fail,
    JoinLater,
}

impl Group {
    /// Refers to a group without sending a request. Fails if the group's name is invalid.
    pub fn new(client: &Client, group: impl IntoIdent<GroupName>) -> Result<Self, Error> {
        Ok(Self { client: client.clone(), group: ident(group)? })
    }

    /// Joins the group. If this process fails, the membership expires after `ttl`.
    ///
    /// # Errors
    ///
    /// Fails if a server rejects the request. A service can start while the registry is down: the
    /// member then joins in the background.
    pub async fn join(
        &self,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
        ttl: Duration,
    ) -> Result<HeldMembership, Error> {
        self.start(ident(member)?, ident(meta)?, ttl, OnOutage::JoinLater).await
    }

    /// Joins like [`Group::join`], but fails if no server can apply the request.
    pub async fn try_join(
        &self,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
        ttl: Duration,
    ) -> Result<HeldMembership, Error> {
        self.start(ident(member)?, ident(meta)?, ttl, OnOutage::Fail).await
    }

    /// Joins with a membership that is never restored, so that its fencing token never changes. It
    /// is held and lost by the same rules as the name of an election in `cp`.
    pub async fn join_once(
        &self,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
        ttl: Duration,
    ) -> Result<HeldEntry, Error> {
        let join = self.client.join(&self.group, member).meta(meta).action()?;
        let lease = self.client.single_lease(ttl).await?.without_rejoins();
        HeldEntry::acquire(lease, join).await
    }

    /// Tries to join once, and starts the background task.
    async fn start(
        &self,
        member: Member,
        meta: Meta,
        ttl: Duration,
        on_outage: OnOutage,
    ) -> Result<HeldMembership, Error> {
        let publisher =
            Arc::new(MemberPublisher { group: self.clone(), member, ttl, joined: OnceLock::new() });
        let (sender, mut metas) = watch::channel(meta.clone());

        match publisher.publish(meta).await {
            Ok(()) => {}
            // Metadata that is marked as changed makes the task publish it, and thereby join.
            Err(error) if on_outage == OnOutage::JoinLater && error.is_transient() => {
                metas.mark_changed()
            }
            Err(error) => return Err(error),
        }

        let mut task = JoinSet::new();
        task.spawn(publisher.clone().run(metas));
        Ok(HeldMembership { publisher, meta: sender, task })
    }

    /// Returns the current members. In `ap`, check [`Listing::is_sure`].
    pub async fn members(&self) -> Result<Listing<Entry>, Error> {
        self.client.all_members(&self.group).await
    }

    /// Keeps a copy of the members. A slow reader of the copy gets the newest list.
    pub fn local_copy(&self) -> LocalCopy {
        self.client.local_copy(self.filter())
    }

    /// Watches every change of the group, beginning with its current members. If you need only the
    /// list of members, use [`Group::local_copy`].
    pub fn watch(&self) -> Watch {
        self.client.watch(self.filter()).with_state()
    }

    fn filter(&self) -> Filter {
        Filter { groups: vec![self.group.clone()], ..Filter::default() }
    }
}

impl MemberPublisher {
    /// Publishes the newest metadata whenever it has changed, and retries until that succeeds.
    async fn run(self: Arc<Self>, mut metas: watch::Receiver<Meta>) {
        let client = &self.group.client;
        let mut was_transient = None;
        while metas.changed().await.is_ok() {
            let meta = metas.borrow_and_update().clone();
            let Err(error) = self.publish(meta).await else {
                was_transient = None;
                continue;
            };

            // Report the first failure, and each change between an outage and a rejection.
            if was_transient != Some(error.is_transient()) {
                was_transient = Some(error.is_transient());
                tracing::warn!(
                    group = %self.group.group,
                    member = %self.member,
                    %error,
                    "cannot join yet; retrying"
                );
                client.servers().events().report(ClientEvent::JoinDelayed(error));
            }

            // The retry uses the metadata that is the newest by then.
            sleep(RETRY_PAUSE.mul_f64(client.env().jitter(0.5..1.5))).await;
            metas.mark_changed();
        }
    }

    /// Joins with this metadata. Until the first success, each attempt creates a new lease.
    async fn publish(&self, meta: Meta) -> Result<(), Error> {
        let Group { client, group } = &self.group;
        let join =
            Action::Join { group: group.clone(), member: self.member.clone(), meta, lease: None };
        if let Some(joined) = self.joined.get() {
            joined.lease.bind(join).await?;
            return Ok(());
        }

        let lease = client.membership_lease(self.ttl).await?;
        let (lease, bound) = lease.bind_first(join).await?;
        let joined = FirstJoin { lease, entry: bound.granted.entry };
        self.joined.set(joined).expect("only one attempt runs at a time");
        Ok(())
    }
}

impl HeldMembership {
    /// Returns the entry as it was when the member first joined, or `None` until then.
    pub fn entry(&self) -> Option<&Entry> {
        self.publisher.joined.get().map(|joined| &joined.entry)
    }

    /// Returns the id of the current lease, or `None` until the member has joined.
    pub fn lease_id(&self) -> Option<LeaseId> {
        self.publisher.joined.get().map(|joined| joined.lease.id())
    }

    /// Changes the member's metadata in the background. Of several changes in quick succession,
    /// others may see only the last one.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the metadata is not a JSON object of at most 16 KiB.
    pub fn set_meta(&self, meta: impl IntoIdent<Meta>) -> Result<(), Error> {
        self.meta.send_replace(ident(meta)?);
        Ok(())
    }

    /// Leaves the group immediately.
    pub async fn leave(mut self) -> Result<DeleteOutcome, Error> {
        // Stop the task first, so that it cannot join again.
        self.task.shutdown().await;
        let publisher =
            Arc::into_inner(self.publisher).expect("the task had the only other reference");
        match publisher.joined.into_inner() {
            Some(joined) => joined.lease.close().await,
            None => Ok(DeleteOutcome::Before),
        }
    }
}
