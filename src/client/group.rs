//! A group, and a membership that lasts as long as its process.

use std::time::Duration;

use quorate_api::{EndTime, Entry, Filter, Group as GroupName, Member, Meta};

use super::client::Client;
use super::entries::{GrantedEntry, IntoIdent, ident};
use super::error::Error;
use super::lease::Lease;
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
#[derive(Debug)]
pub struct HeldMembership {
    lease: Lease,
    granted: GrantedEntry,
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
        match lease.join(self.client.join(&self.group, member).meta(meta)).await {
            Ok(granted) => Ok(HeldMembership { lease, granted }),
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

    /// Watches the group, beginning with its present members.
    pub fn watch(&self) -> Watch {
        self.client.watch(Filter { groups: vec![self.group.clone()], ..Filter::default() }).with_state()
    }
}

impl HeldMembership {
    pub fn entry(&self) -> &Entry {
        &self.granted.entry
    }

    /// Returns the lease of the membership. Other entries may be bound to it.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the membership is lost, or may be. Join again then.
    pub async fn lost(&self) -> LeaseLoss {
        self.lease.lost().await
    }

    /// Leaves the group at once.
    pub async fn leave(self) -> Result<EndTime, Error> {
        self.lease.close().await
    }
}
