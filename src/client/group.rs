//! A group, and a membership that lasts as long as its process.

use std::future::pending;
use std::time::Duration;

use quorate_api::{EndTime, Entry, Filter, Group as GroupName, Member, Meta};

use super::bindings::{EntryState, MembershipStatus};
use super::client::Client;
use super::entries::{IntoIdent, ident};
use super::error::Error;
use super::lease::{BoundEntry, Lease};
use super::validity::LeaseLoss;
use super::watch::Watch;

/// A group, for its members and for others who want to know them.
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

/// A membership that is kept alive. A dropped membership ends with its lease.
///
/// If the member vanishes from the group while the lease lives, it joins again by itself. If
/// another process joins as the same member, that one has the membership until it leaves.
#[derive(Debug)]
pub struct HeldMembership {
    lease: Lease,
    bound: BoundEntry,
}

impl Group {
    pub fn new(client: &Client, group: impl IntoIdent<GroupName>) -> Result<Self, Error> {
        Ok(Self { client: client.clone(), group: ident(group)? })
    }

    /// Joins the group. If this process fails, the membership ends after `ttl`.
    pub async fn join(
        &self,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
        ttl: Duration,
    ) -> Result<HeldMembership, Error> {
        let (member, meta) = (ident::<Member>(member)?, ident::<Meta>(meta)?);
        let lease = self.client.lease(ttl).await?;
        let join = self.client.join(&self.group, member).meta(meta).lease(lease.id()).action()?;
        match lease.bind(join).await {
            Ok(bound) => Ok(HeldMembership { lease, bound }),
            Err((error, _)) => {
                // The call may have been applied all the same. If this fails too, the membership
                // ends with the lease.
                let _ = lease.close().await;
                Err(error)
            }
        }
    }

    /// Returns the present members.
    pub async fn members(&self) -> Result<Vec<Entry>, Error> {
        self.client.all_members(&self.group).await
    }

    /// Watches the group, beginning with its present members.
    pub fn watch(&self) -> Watch {
        self.client.watch(Filter { groups: vec![self.group.clone()], ..Filter::default() }).with_state()
    }
}

impl HeldMembership {
    /// Returns the entry as it was when the member first joined.
    pub fn entry(&self) -> &Entry {
        &self.bound.granted.entry
    }

    /// Waits until the status is another one than `known`, and returns it. The first is `Joined`.
    pub async fn status_after(&self, known: MembershipStatus) -> MembershipStatus {
        let status = |state: &EntryState| match state {
            EntryState::Held(_) => MembershipStatus::Joined,
            EntryState::Missing | EntryState::Lost(_) => MembershipStatus::Missing,
            EntryState::Twin => MembershipStatus::Twin,
        };
        let mut state = self.bound.state.clone();
        let changed = state.wait_for(|state| status(state) != known).await.map(|state| status(&state));
        match changed {
            Ok(status) => status,
            // The membership was released.
            Err(_) => pending().await,
        }
    }

    /// Returns the lease of the membership. Other entries may be bound to it.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the lease of the membership is lost, or may be. Join again then.
    pub async fn lost(&self) -> LeaseLoss {
        self.lease.lost().await
    }

    /// Leaves the group at once.
    pub async fn leave(self) -> Result<EndTime, Error> {
        self.lease.close().await
    }
}
