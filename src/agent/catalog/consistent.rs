//! Reads services directly from the servers, for a query that asks for a consistent result.
//!
//! The result is a temporary copy, so that the query is rendered by the same code as any other.

use quorate_api::{Filter, Group};
use quorate_client::{Call, Client, Error};

use super::demand::Subscription;
use super::scope::Scope;
use super::state::CatalogState;

/// Reads all spellings of one service, or with `None` all services. In `cp` the result includes
/// every change that was acknowledged before the call.
pub(crate) async fn read_groups(
    client: &Client,
    prefixes: &[String],
    service: Option<&str>,
) -> Result<CatalogState, Error> {
    let rights = client.call(Call::credential()).await?;
    let scope = Scope::new(prefixes, rights);
    let mut state =
        CatalogState::new(Subscription { has_all_groups: true, ..Subscription::default() });

    // One read has all groups, so that a transaction cannot move an instance between two reads.
    let filter = match service {
        Some(service) => {
            Filter { groups: spellings(client, &scope, service).await?, ..Filter::default() }
        }
        None => Filter { group_prefixes: scope.watched.clone(), ..Filter::default() },
    };
    let entries = match &filter.groups[..] {
        [] if service.is_some() => Vec::new(),
        // Unlike a state, a short list needs no connection of its own.
        [group] => client.all_members(group).await?.items,
        _ => client.state(filter).await?,
    };
    for entry in &entries {
        state.insert(entry);
    }

    // The copy is complete and current, so it may report a service as absent.
    state.mark_complete(&scope);
    state.set_stale_reason(None);
    Ok(state)
}

/// Returns the watched groups whose names differ from a service's only in case.
async fn spellings(client: &Client, scope: &Scope, service: &str) -> Result<Vec<Group>, Error> {
    let groups = client.all_groups("").await?.into_iter().map(|listed| listed.group);
    let is_spelling = |group: &Group| {
        service.eq_ignore_ascii_case(group.as_str()) && scope.watches_group(group.as_str())
    };
    Ok(groups.filter(is_spelling).collect())
}
