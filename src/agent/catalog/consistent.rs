//! Reads services directly from the servers, for a query that asks for a consistent result.
//!
//! The result is a temporary copy, so that the query is rendered by the same code as any other.

use quorate_api::{PAGE_LIMIT_MAX, Page};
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

    // Even one service needs the whole list of groups, because their names may differ in case.
    let mut page = Page { limit: PAGE_LIMIT_MAX, ..Page::default() };
    loop {
        let groups = client.groups(page.clone()).await?;
        for listed in groups.items {
            let name = listed.group.as_str();
            let is_queried = service.is_none_or(|service| service.eq_ignore_ascii_case(name));
            if is_queried && scope.watches_group(name) {
                for entry in client.all_members(listed.group).await? {
                    state.insert(&entry);
                }
            }
        }

        let Some(next) = groups.next else { break };
        page.after = Some(next);
    }

    // The copy is complete and current, so it may report a service as absent.
    state.mark_complete(&scope);
    state.set_stale_reason(None);
    Ok(state)
}
