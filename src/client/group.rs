//! A group, and a membership that lasts as long as its process.

use std::time::Duration;

use quorate_api::{EndTime, Entry, Filter, Group as GroupName, LeaseId, Member, Meta};

use super::client::Client;
use super::entries::{IntoIdent, ident};
use super::error::Error;
use super::lease::Lease;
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
/// In both modes the member joins again by itself whenever it has vanished from the group, with a
/// new lease if need be. If another process joins later as the same member, that one has the
/// membership until it leaves. [`ClientBuilder::on_event`](crate::ClientBuilder::on_event) reports all this.
#[derive(Debug)]
#[must_use = "a dropped membership is no longer kept alive"]
pub struct HeldMembership {
    lease: Lease,
    entry: Entry,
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
        let join = self.client.join(&self.group, member).meta(meta).action()?;
        let lease = self.client.membership_lease(ttl).await?;
        match lease.bind(join).await {
            Ok(bound) => Ok(HeldMembership { lease, entry: bound.granted.entry }),
            Err(error) => {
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

    /// Watches the group, beginning with its present members. [`Watch::entries`] has them all the
    /// time, also through faults of the registry.
    pub fn watch(&self) -> Watch {
        self.client.watch(Filter { groups: vec![self.group.clone()], ..Filter::default() }).with_state()
    }
}

impl HeldMembership {
    /// Returns the entry as it was when the member first joined.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Returns the id of the present lease.
    pub fn lease_id(&self) -> LeaseId {
        self.lease.id()
    }

    /// Leaves the group at once.
    pub async fn leave(self) -> Result<EndTime, Error> {
        self.lease.close().await
    }
}
