//! Names and memberships: registering, joining, looking up, listing and deleting.
//!
//! Each method parses its arguments, sends one command or query through [`Client::execute`] or
//! [`Client::query`], and narrows the general reply to the type that this request can have. A
//! rejection by the registry becomes [`Error::Rejected`] on the way.
//!
//! `register` and `join` have optional settings, so they return a builder. An invalid argument is
//! kept in the builder, and reported by `send`.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::Relaxed;

use quorate_api::{
    Action, Code, Condition, DeleteOutcome, DescriptionBody, Entry, Group, GroupCount, Guard,
    HiddenOwner, LeaseId, Member, Meta, Name, NameHistory, Outcome, Owner, Page, Provenance, Query,
    QueryResult, RecordId, Rejection, Reply, Revision, Token,
};

use crate::client::Client;
use crate::error::{Cause, Causes, Error};
use crate::transport::call::Call;

/// Names.
impl Client {
    /// Registers a name for an owner, unless it has another owner. The returned request can be
    /// configured before it is sent.
    pub fn register(
        &self,
        name: impl IntoIdent<Name>,
        owner: impl IntoIdent<Owner>,
    ) -> RegisterRequest<'_> {
        let key = ident_pair(name, owner);
        RegisterRequest {
            client: self,
            key,
            meta: Ok(Meta::empty()),
            lease: None,
            condition: Condition::Free,
        }
    }

    /// Returns the entry of a name, or `None` if the name is free.
    pub async fn whereis(&self, name: impl IntoIdent<Name>) -> Result<Option<Entry>, Error> {
        let query = Query::Whereis { name: ident(name)?, token: None };
        optional_entry(self.query(&query).await?)
    }

    /// Returns whether this was the name's current fencing token when the server checked it. The
    /// name can change owners immediately afterwards, so this does not replace a fence in the
    /// storage.
    pub async fn is_current(
        &self,
        name: impl IntoIdent<Name>,
        token: Token,
    ) -> Result<bool, Error> {
        let query = Query::Whereis { name: ident(name)?, token: Some(token) };
        match self.query(&query).await?.value {
            QueryResult::Entry(_) => Ok(true),
            QueryResult::Rejected(Rejection::NotFound | Rejection::TokenStale { .. }) => Ok(false),
            other => Err(unexpected_result(other)),
        }
    }

    /// `cp`: returns who has held a name under a lease, from when to when, and why that ended.
    pub async fn history(&self, name: impl IntoIdent<Name>) -> Result<NameHistory, Error> {
        self.call(Call::history(self.mode(), &ident(name)?)).await
    }

    /// `cp`: returns the holders, waiters and history of a lock, a semaphore or a pool of shards.
    pub async fn describe(&self, name: impl IntoIdent<Name>) -> Result<DescriptionBody, Error> {
        self.call(Call::describe(self.mode(), &ident(name)?)).await
    }

    /// `cp`: asks the holder of a name or of a permit to stop and release, and returns its entry
    /// without waiting for that. The holder keeps the entry for at most one TTL. Returns `None` if
    /// there is no holder, or none with this fencing token.
    ///
    /// # Errors
    ///
    /// Fails with [`Code::CannotYield`] if the holder has no live lease, if a semaphore has several
    /// holders and there is no `token`, or if the lease has other names and `force` is false.
    pub async fn ask_to_yield(
        &self,
        name: impl IntoIdent<Name>,
        token: impl Into<Option<Token>>,
        force: bool,
    ) -> Result<Option<Entry>, Error> {
        self.call(Call::ask_to_yield(self.mode(), &ident(name)?, token.into(), force)).await
    }

    /// Deletes a registration. With a fencing token, only that grant is deleted, never a later one.
    /// [`DeleteOutcome::Before`] means that the grant was already gone.
    pub async fn unregister(
        &self,
        name: impl IntoIdent<Name>,
        token: impl Into<Option<Token>>,
    ) -> Result<DeleteOutcome, Error> {
        let action = Action::Unregister { name: ident(name)?, token: token.into() };
        ended(self.execute(&action).await?)
    }

    /// Acknowledges a conflict record, so that its loser is no longer notified. This is idempotent.
    pub async fn acknowledge_conflict(&self, id: &RecordId) -> Result<(), Error> {
        let Err(error) = self.call(Call::acknowledge_conflict(id.as_str())).await else {
            return Ok(());
        };

        match error.cause() {
            Some(Cause::Rejected { code: Code::NotFound, .. }) => {
                Err(Error::rejected(Rejection::NotFound))
            }
            _ => Err(error),
        }
    }

    /// Lists a page of names, in byte order.
    pub async fn names(&self, page: Page) -> Result<ListPage<Entry>, Error> {
        page_of_entries(self.query(&Query::Names { page }).await?)
    }

    /// Lists all names that begin with a prefix, in byte order. In `cp`, they show one revision.
    pub async fn all_names(&self, prefix: &str) -> Result<Listing<Entry>, Error> {
        let page = Page { prefix: prefix.to_owned(), ..Page::default() };
        let ListPage { items, is_sure, .. } =
            page_of_entries(self.query_all(Query::Names { page }).await?)?;
        Ok(Listing { items, is_sure })
    }
}

/// Groups.
impl Client {
    /// Adds a member to a group. The returned request can be changed before it is sent.
    pub fn join(
        &self,
        group: impl IntoIdent<Group>,
        member: impl IntoIdent<Member>,
    ) -> JoinRequest<'_> {
        let key = ident_pair(group, member);
        JoinRequest { client: self, key, meta: Ok(Meta::empty()), lease: None }
    }

    /// Returns the entry of a member, if it is in the group.
    pub async fn membership(
        &self,
        group: impl IntoIdent<Group>,
        member: impl IntoIdent<Member>,
    ) -> Result<Option<Entry>, Error> {
        let query = Query::Membership { group: ident(group)?, member: ident(member)?, token: None };
        optional_entry(self.query(&query).await?)
    }

    /// Deletes a membership. With a fencing token, only that grant is deleted, never a later one.
    pub async fn leave(
        &self,
        group: impl IntoIdent<Group>,
        member: impl IntoIdent<Member>,
        token: impl Into<Option<Token>>,
    ) -> Result<DeleteOutcome, Error> {
        let group = ident(group)?;
        let member = ident(member)?;
        ended(self.execute(&Action::Leave { group, member, token: token.into() }).await?)
    }

    /// Lists a page of a group's members, in byte order. A group without members gives an empty
    /// page.
    pub async fn members(
        &self,
        group: impl IntoIdent<Group>,
        page: Page,
    ) -> Result<ListPage<Entry>, Error> {
        let query = Query::Members { group: ident(group)?, page, node: None };
        page_of_entries(self.query(&query).await?)
    }

    /// Lists all members of a group. In `cp`, they show one revision.
    pub async fn all_members(&self, group: impl IntoIdent<Group>) -> Result<Listing<Entry>, Error> {
        let group = ident(group)?;
        let query = Query::Members { group: group.clone(), page: Page::default(), node: None };
        let ListPage { items, is_sure, .. } = page_of_entries(self.query_all(query).await?)?;

        // Warn only about the first unsure list in a row, because the caller may be polling.
        let was_sure = self.servers().was_list_sure.swap(is_sure, Relaxed);
        if was_sure && !is_sure {
            tracing::warn!(%group, "members may be missing, because the server is unsure");
        }
        Ok(Listing { items, is_sure })
    }

    /// Lists a page of the groups that have members, with the number of members.
    pub async fn groups(&self, page: Page) -> Result<ListPage<GroupCount>, Error> {
        page_of_groups(self.query(&Query::Groups { page }).await?)
    }

    /// Lists all groups that have members and begin with a prefix. In `cp`, they show one revision.
    pub async fn all_groups(&self, prefix: &str) -> Result<Listing<GroupCount>, Error> {
        let page = Page { prefix: prefix.to_owned(), ..Page::default() };
        let ListPage { items, is_sure, .. } =
            page_of_groups(self.query_all(Query::Groups { page }).await?)?;
        Ok(Listing { items, is_sure })
    }
}

/// A registration that has not been sent yet.
#[derive(Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct RegisterRequest<'c> {
    client: &'c Client,
    key: Result<(Name, Owner), Error>,
    meta: Result<Meta, Error>,
    lease: Option<LeaseId>,
    condition: Condition,
}

impl RegisterRequest<'_> {
    /// Stores a JSON object with the name.
    pub fn meta(mut self, meta: impl IntoIdent<Meta>) -> Self {
        self.meta = ident(meta);
        self
    }

    /// Binds the registration to a lease, so that it is deleted when the lease expires or is
    /// revoked.
    pub fn lease(mut self, lease: &LeaseId) -> Self {
        self.lease = Some(lease.clone());
        self
    }

    /// Takes the name away from its current owner.
    pub fn takeover(self) -> Self {
        self.only_if(Condition::Takeover)
    }

    /// Registers only if this is still the current fencing token. With a different owner or lease,
    /// this hands the name over.
    pub fn only_if_current(self, token: Token) -> Self {
        self.only_if(Condition::Token(token))
    }

    /// Registers only if the entry has not changed since this revision.
    pub fn only_if_unchanged(self, revision: Revision) -> Self {
        self.only_if(Condition::Unchanged(revision))
    }

    /// Registers only if the name is free. Fails even if this owner already holds it.
    pub fn only_if_absent(self) -> Self {
        self.only_if(Condition::Absent)
    }

    fn only_if(mut self, condition: Condition) -> Self {
        self.condition = condition;
        self
    }

    /// Registers the name. Fails with [`Error::Rejected`] if, for example, the name is taken.
    pub async fn send(self) -> Result<GrantedEntry, Error> {
        let client = self.client;
        granted(client.execute(&self.action()?).await?)
    }

    /// Registers the name in `cp`, but only if all guards hold. Otherwise fails with
    /// [`Rejection::GuardFailed`].
    pub async fn send_if(self, guards: &[Guard]) -> Result<GrantedEntry, Error> {
        grant_if(self.client, guards, self.action()?).await
    }

    /// Returns the command, without sending it.
    pub fn action(self) -> Result<Action, Error> {
        let (name, owner) = self.key?;
        Ok(Action::register(name, owner, self.meta?, self.lease).with_condition(self.condition))
    }
}

/// A request to join a group that has not been sent yet.
#[derive(Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct JoinRequest<'c> {
    client: &'c Client,
    key: Result<(Group, Member), Error>,
    meta: Result<Meta, Error>,
    lease: Option<LeaseId>,
}

impl JoinRequest<'_> {
    /// Stores a JSON object with the membership.
    pub fn meta(mut self, meta: impl IntoIdent<Meta>) -> Self {
        self.meta = ident(meta);
        self
    }

    /// Binds the membership to a lease, so that it is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease: &LeaseId) -> Self {
        self.lease = Some(lease.clone());
        self
    }

    /// Joins the group. Fails with [`Error::Rejected`] if, for example, the lease has expired.
    pub async fn send(self) -> Result<GrantedEntry, Error> {
        let client = self.client;
        granted(client.execute(&self.action()?).await?)
    }

    /// Joins the group in `cp`, but only if all guards hold. Otherwise fails with
    /// [`Rejection::GuardFailed`].
    pub async fn send_if(self, guards: &[Guard]) -> Result<GrantedEntry, Error> {
        grant_if(self.client, guards, self.action()?).await
    }

    /// Returns the command, without sending it.
    pub fn action(self) -> Result<Action, Error> {
        let (group, member) = self.key?;
        Ok(Action::Join { group, member, meta: self.meta?, lease: self.lease })
    }
}

/// A name or membership that was granted to the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GrantedEntry {
    /// The entry after the request, including its fencing token.
    pub entry: Entry,
    /// True if this request created the grant, and false if the caller already held it.
    pub new: bool,
    /// `ap`: the owner on the other side of a partition. One of the two owners loses the name when
    /// the partition heals.
    pub hides: Option<HiddenOwner>,
    /// The revision that the responding server had applied.
    pub revision: Revision,
    /// The responding server's report of how current it was, and how far the write has spread.
    pub provenance: Provenance,
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListPage<T> {
    /// The items of this page. A page before the last one may be short or empty.
    pub items: Vec<T>,
    /// The `after` of the next page, or `None` at the end.
    pub next: Option<String>,
    /// The revision of the list. A watch that begins after this revision misses nothing.
    pub revision: Revision,
    /// False if the page comes from an unsure `ap` server, and may lack live entries.
    pub is_sure: bool,
}

impl<T> ListPage<T> {
    pub(crate) fn new(
        items: Vec<T>,
        next: Option<String>,
        revision: Revision,
        provenance: Provenance,
    ) -> Self {
        Self { items, next, revision, is_sure: provenance.is_sure != Some(false) }
    }
}

/// A whole list. It dereferences to its items.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing<T> {
    /// The items, in order.
    pub items: Vec<T>,
    /// False if the list comes from an `ap` server that has just started or is partitioned. You can
    /// use the items, but do not conclude that other entries are gone.
    pub is_sure: bool,
}

impl<T> Deref for Listing<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.items
    }
}

impl<T> DerefMut for Listing<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.items
    }
}

impl<T> IntoIterator for Listing<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.into_iter()
    }
}

/// A name, owner, id or metadata value, or a string that is parsed as one.
pub trait IntoIdent<T>: TryInto<T, Error: Into<Error>> {}

impl<T, I: TryInto<T, Error: Into<Error>>> IntoIdent<T> for I {}

/// Parses an argument. Fails with [`Error::Invalid`] if it is not valid.
pub(crate) fn ident<T>(from: impl IntoIdent<T>) -> Result<T, Error> {
    from.try_into().map_err(Into::into)
}

/// Parses the two arguments that identify a registration or a membership.
fn ident_pair<A, B>(first: impl IntoIdent<A>, second: impl IntoIdent<B>) -> Result<(A, B), Error> {
    Ok((ident(first)?, ident(second)?))
}

async fn grant_if(
    client: &Client,
    guards: &[Guard],
    action: Action,
) -> Result<GrantedEntry, Error> {
    let Reply { mut value, revision, provenance } = client.execute_if(guards, &[action]).await?;
    granted(Reply { value: value.remove(0), revision, provenance })
}

/// Narrows the reply to a registration or a join.
pub(crate) fn granted(reply: Reply<Outcome>) -> Result<GrantedEntry, Error> {
    let Reply { value, revision, provenance } = reply;
    match value {
        Outcome::Granted { entry, hides } => {
            Ok(GrantedEntry { entry, new: true, hides, revision, provenance })
        }
        Outcome::Held { entry } => {
            Ok(GrantedEntry { entry, new: false, hides: None, revision, provenance })
        }
        other => Err(unexpected_outcome(other)),
    }
}

/// Narrows the reply to a deletion.
pub(crate) fn ended(reply: Reply<Outcome>) -> Result<DeleteOutcome, Error> {
    match reply.value {
        Outcome::Ended(end) => Ok(end),
        other => Err(unexpected_outcome(other)),
    }
}

/// Narrows the reply to a lookup. A missing entry is not an error.
fn optional_entry(reply: Reply<QueryResult>) -> Result<Option<Entry>, Error> {
    match reply.value {
        QueryResult::Entry(entry) => Ok(Some(entry)),
        QueryResult::Rejected(Rejection::NotFound) => Ok(None),
        other => Err(unexpected_result(other)),
    }
}

/// Narrows the reply to a list of names or members.
fn page_of_entries(reply: Reply<QueryResult>) -> Result<ListPage<Entry>, Error> {
    match reply.value {
        QueryResult::Entries { entries, next } => {
            Ok(ListPage::new(entries, next, reply.revision, reply.provenance))
        }
        other => Err(unexpected_result(other)),
    }
}

/// Narrows the reply to a list of groups.
fn page_of_groups(reply: Reply<QueryResult>) -> Result<ListPage<GroupCount>, Error> {
    match reply.value {
        QueryResult::Groups { groups, next } => {
            Ok(ListPage::new(groups, next, reply.revision, reply.provenance))
        }
        other => Err(unexpected_result(other)),
    }
}

/// Returns the error for a rejection, or for a result that does not match the query.
pub(crate) fn unexpected_result(result: QueryResult) -> Error {
    match result {
        QueryResult::Rejected(rejection) => Error::rejected(rejection),
        other => {
            Error::NoResponse(invalid_response(format!("it does not match the query: {other:?}")))
        }
    }
}

/// Returns the error for a rejection, or for an outcome that does not match the command. A
/// mismatched outcome does not prove that nothing was applied.
pub(crate) fn unexpected_outcome(outcome: Outcome) -> Error {
    match outcome {
        Outcome::Rejected(rejection) => Error::rejected(rejection),
        other => {
            Error::Unknown(invalid_response(format!("it does not match the command: {other:?}")))
        }
    }
}

fn invalid_response(reason: String) -> Causes {
    Causes::of("the server", Cause::InvalidResponse(reason))
}
