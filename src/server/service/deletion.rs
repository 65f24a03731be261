//! Deletes all names, or all members of groups, under a prefix.
//!
//! The registries have no command for that. Each request lists one page of entries, deletes them
//! with an ordinary batch, and returns a cursor, with which the client asks for the next page:
//!
//! | target  | cursor                     | the next page begins              |
//! |---------|----------------------------|-----------------------------------|
//! | names   | `web/b`                    | after the name `web/b`            |
//! | members | `web/b`                    | after the whole group `web/b`     |
//! | members | `web/b`, U+001F, `alice`   | in that group, after this member  |
//!
//! A batch that has timed out may still be applied later, when a name has a new owner. Each command
//! therefore carries the fencing token that was listed, and deletes no other grant.

use quorate_api::{
    Action, Consistency, DeleteOutcome, DeletePrefixBody, DeletedPageBody, Entry, FailureReason,
    Group, Holder, Mode, Outcome, Owner, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, PrefixTarget, Query,
    QueryResult, Reply,
};

use super::audit::AuditedRequest;
use super::principal::{Forbidden, Principal};
use super::requests::{WriteOptions, WriteRules};
use super::{Service, by_deadline};
use crate::registry::{CommandFailure, QueryFailure, QueryOptions, Registry};

/// Separates a group from a member in a cursor. Neither can contain a control character.
const SEPARATOR: char = '\u{1f}';

/// One page of entries, and the cursor of the next page.
struct Listed {
    entries: Vec<Entry>,
    next: Option<String>,
}

impl Service {
    /// Deletes one page of the entries under a prefix, or only counts them in a dry run. A dry run
    /// also needs the permission to write the whole prefix, so that it fails if the deletion would.
    /// With a `stem`, only the values that have it are deleted (protocol C27).
    pub async fn delete_prefix(
        &self,
        caller: &Principal,
        mode: Mode,
        request: &DeletePrefixBody,
        stem: Option<Owner>,
        options: WriteOptions,
    ) -> Result<Result<Reply<DeletedPageBody>, CommandFailure>, Forbidden> {
        caller.check_write_prefix(&request.prefix)?;

        let read = QueryOptions {
            forward: options.forward,
            include_hidden: mode == Mode::Cp,
            ..QueryOptions::new(options.deadline, Consistency::default_of(mode))
        };
        let listing = async {
            match request.target {
                PrefixTarget::Names => list_names(self.registry(mode), request, &read).await,
                PrefixTarget::Members => list_members(self.registry(mode), request, &read).await,
            }
        };
        let on_timeout = QueryFailure(FailureReason::Timeout);
        let listed = by_deadline(options.deadline, on_timeout, listing).await;
        let listed = match self.uphold(caller, mode).map_err(QueryFailure).and(listed) {
            Ok(listed) => listed,
            // No command has been proposed yet, so even a timeout leaves no doubt.
            Err(QueryFailure(reason)) => return Ok(Err(CommandFailure::NotApplied(reason))),
        };

        // A dry run lists the same page as a real one, and stops before deleting it.
        let Reply { value: Listed { entries, next }, revision, provenance } = listed;
        let (actions, leased): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .filter(|entry| stem.as_ref().is_none_or(|stem| entry.is_value(stem.as_str())))
            .map(|entry| (delete_command(&entry), entry.lease.is_some()))
            .unzip();
        // With `w`, even an empty batch waits until an earlier attempt has enough copies.
        if request.dry_run || (actions.is_empty() && options.acks <= 1) {
            return Ok(Ok(Reply { value: count_entries(leased, next), revision, provenance }));
        }

        // No lease lingers in `ap`, so a value needs no rules of its own there.
        let mut rules = WriteRules::default();
        rules.action.edits = if mode == Mode::Cp { stem } else { None };

        let audited = AuditedRequest::begin_deletion(caller, mode, request, actions.len());
        let result = self.batch(caller, mode, actions, rules, options).await?.map(|reply| {
            let value = count_deleted(&reply.value, leased, next);
            Reply { value, revision: reply.revision, provenance: reply.provenance }
        });
        audited.end_deletion(result.as_ref().map(|reply| reply.value.count));
        Ok(result)
    }
}

/// Returns the command that deletes an entry only if it still has the listed fencing token.
fn delete_command(entry: &Entry) -> Action {
    let token = Some(entry.token);
    match entry.holder.clone() {
        Holder::Owner(name, _) => Action::Unregister { name, token },
        Holder::Member(group, member) => Action::Leave { group, member, token },
    }
}

/// Builds the response for a page. `leased` has one item for each entry, which is true if the entry
/// has a lease.
fn count_entries(leased: impl IntoIterator<Item = bool>, next: Option<String>) -> DeletedPageBody {
    let mut page = DeletedPageBody { next, ..DeletedPageBody::default() };
    for is_leased in leased {
        page.count += 1;
        if is_leased {
            page.leased += 1;
        }
    }
    page
}

/// Counts the entries that a batch has deleted. It skips entries that somebody else has deleted or
/// replaced since they were listed.
fn count_deleted(outcomes: &[Outcome], leased: Vec<bool>, next: Option<String>) -> DeletedPageBody {
    let deleted = outcomes
        .iter()
        .zip(leased)
        .filter(|(outcome, _)| **outcome == Outcome::Ended(DeleteOutcome::Now));
    count_entries(deleted.map(|(_, is_leased)| is_leased), next)
}

/// Lists one page of the names under the prefix. A cursor is the last name that was listed.
async fn list_names(
    registry: &dyn Registry,
    request: &DeletePrefixBody,
    options: &QueryOptions,
) -> Result<Reply<Listed>, QueryFailure> {
    let page = Page {
        prefix: request.prefix.clone(),
        after: request.after.clone(),
        limit: PAGE_LIMIT_MAX,
    };
    let Reply { value, revision, provenance } =
        registry.query(Query::Names { page }, options).await?;
    let QueryResult::Entries { entries, next } = value else { return Err(not_a_list()) };
    Ok(Reply { value: Listed { entries, next }, revision, provenance })
}

/// Lists the members of consecutive groups. A cursor is the last group that is complete, or a group
/// with the last member that was listed.
async fn list_members(
    registry: &dyn Registry,
    request: &DeletePrefixBody,
    options: &QueryOptions,
) -> Result<Reply<Listed>, QueryFailure> {
    // List the groups that follow the cursor's group.
    let within_group = request.after.as_deref().and_then(|after| after.split_once(SEPARATOR));
    let after = match within_group {
        Some((group, _)) => Some(group.to_owned()),
        None => request.after.clone(),
    };
    let page = Page { prefix: request.prefix.clone(), after, limit: PAGE_LIMIT_MAX };
    let Reply { value, revision, provenance } =
        registry.query(Query::Groups { page }, options).await?;
    let QueryResult::Groups { groups, mut next } = value else { return Err(not_a_list()) };

    // If the previous page ended within a group, the rest of that group comes first. The cursor is
    // the client's input, and must not lead out of the prefix that was authorized.
    let unfinished = if let Some((group, member)) = within_group
        && group.starts_with(&request.prefix)
        && let Ok(group) = group.parse::<Group>()
    {
        Some((group, Some(member.to_owned())))
    } else {
        None
    };
    let following = groups.into_iter().map(|listed| (listed.group, None));

    // The list of groups has brought this node up to date, so the members can be read locally.
    let consistency =
        if registry.mode() == Mode::Cp { Consistency::Stale } else { Consistency::Local };
    let options = QueryOptions { consistency, ..options.clone() };

    let mut entries = Vec::new();
    let mut bytes = 0;
    for (group, after) in unfinished.into_iter().chain(following) {
        let page = Page { prefix: String::new(), after, limit: PAGE_LIMIT_MAX - entries.len() };
        let query = Query::Members { group: group.clone(), page, node: None };
        let reply = registry.query(query, &options).await?;
        let QueryResult::Entries { entries: members, next: last_member } = reply.value else {
            return Err(not_a_list());
        };
        bytes += members.iter().map(|entry| entry.meta.size()).sum::<usize>();
        entries.extend(members);

        // The page is full in the middle of this group.
        if let Some(member) = last_member {
            next = Some(format!("{group}{SEPARATOR}{member}"));
            break;
        }

        // The page is full at the end of this group.
        if entries.len() == PAGE_LIMIT_MAX || bytes >= PAGE_BYTES_MAX {
            next = Some(group.to_string());
            break;
        }
    }
    Ok(Reply { value: Listed { entries, next }, revision, provenance })
}

fn not_a_list() -> QueryFailure {
    QueryFailure(FailureReason::Internal("a query for a list returned something else".to_owned()))
}
