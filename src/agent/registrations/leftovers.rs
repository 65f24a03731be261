//! Deletes the members of this machine that linger, although the agent is alive and no longer has
//! them (protocol G6).
//!
//! A restored backup brings back the leases of its time, and an agent that has lost its file does
//! not know its earlier lease. The catalog would list their members as critical for a day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Entry, Group, Query, QueryResult};
use quorate_client::{AccessToken, Client, Error};
use tokio::time::sleep;

use super::registrar::Registrar;
use super::registration::{LocalRegistration, MemberKey};

/// The least time between two searches of the catalog.
const SEARCH_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of services whose access token is remembered.
const TOKENS_MAX: usize = 1_024;

/// Follows the catalog forever.
pub(crate) async fn delete_leftovers(registrar: Arc<Registrar>) {
    let Registrar { catalog, config, .. } = &*registrar;
    let tokens = parking_lot::Mutex::new(BTreeMap::<Group, AccessToken>::new());

    // The agent's own access token usually may not write a service.
    let remembering = async {
        let mut changes = registrar.changes();
        loop {
            registrar.read(|table| {
                let mut tokens = tokens.lock();
                if tokens.len() > TOKENS_MAX {
                    tokens.clear();
                }
                let services = table.active().filter_map(|row| Some((row.service.as_ref()?, row)));
                tokens.extend(services.map(|(it, row)| (it.name.clone(), row.token.clone())));
            });
            let _ = changes.changed().await;
        }
    };

    let deleting = async {
        let mut changes = catalog.service_changes();
        let mut handled = BTreeSet::new();
        loop {
            sleep(SEARCH_PAUSE).await;
            changes.mark_unchanged();
            let mut leftovers =
                catalog.read().lingering_on(&config.node_name, &config.own_address());
            handled.retain(|key| leftovers.contains(key));
            registrar.read(|table| {
                for key in table.rows().iter().filter_map(LocalRegistration::key) {
                    leftovers.remove(&key);
                }
            });

            let mut must_retry = false;
            for key in &leftovers - &handled {
                let client = match tokens.lock().get(&key.0) {
                    Some(token) => registrar.client.with_access_token(token),
                    None => registrar.client.clone(),
                };
                let result = delete_if_lingering(&client, &key).await;
                if result.as_ref().is_err_and(Error::is_transient) {
                    must_retry = true;
                    break;
                }
                if let Err(error) = result {
                    let (group, member) = &key;
                    tracing::warn!(
                        %error,
                        "{member} is listed as critical, although this agent no longer has it: \
                         remove it with `quorate leave {group} {member}`"
                    );
                }
                handled.insert(key);
            }
            if !must_retry {
                let _ = changes.changed().await;
            }
        }
    };
    tokio::join!(remembering, deleting);
}

async fn delete_if_lingering(client: &Client, (group, member): &MemberKey) -> Result<(), Error> {
    let query = Query::Membership { group: group.clone(), member: member.clone(), token: None };
    if let QueryResult::Entry(Entry { lingering: true, token, .. }) =
        client.query(&query).await?.value
    {
        client.leave(group, member, token).await?;
    }
    Ok(())
}
