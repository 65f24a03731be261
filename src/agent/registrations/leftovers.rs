//! Deletes the members of this machine that the registry has, although the agent is alive and no
//! longer has them (protocol G6).
//!
//! A restored backup brings back the members and leases of its time, and an agent that has lost its
//! file does not know its earlier lease. The catalog would list those members as passing while
//! their lease lives, and then as critical for a day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::{Entry, Group, Query, QueryResult};
use quorate_client::{AccessToken, Client, Error};
use tokio::time::sleep;

use super::registrar::Registrar;
use super::registration::{LocalRegistration, MemberKey};
use crate::catalog::Standing;

/// The least time between two searches of the catalog.
const SEARCH_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of services whose access token is remembered.
const TOKENS_MAX: usize = 1_024;

/// The access token that has last registered each service, which the agent's own may not write.
type ServiceTokens = Mutex<BTreeMap<Group, AccessToken>>;

/// Follows the catalog forever.
pub(crate) async fn delete_leftovers(registrar: Arc<Registrar>) {
    let tokens = ServiceTokens::default();
    tokio::join!(remember_tokens(&registrar, &tokens), search_catalog(&registrar, &tokens));
}

async fn remember_tokens(registrar: &Registrar, tokens: &ServiceTokens) {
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
}

async fn search_catalog(registrar: &Registrar, tokens: &ServiceTokens) {
    let Registrar { catalog, config, .. } = registrar;
    let mut changes = catalog.service_changes();
    let mut handled = BTreeSet::new();
    loop {
        sleep(SEARCH_PAUSE).await;
        changes.mark_unchanged();
        let mut published = catalog.read().published_by(&config.node_name, &config.own_address());
        registrar.read(|table| {
            for key in table.rows().iter().filter_map(LocalRegistration::key) {
                published.remove(&key);
            }
        });
        let leftovers = BTreeSet::from_iter(published);
        handled.retain(|leftover| leftovers.contains(leftover));

        let mut must_retry = false;
        for leftover in &leftovers - &handled {
            let (key, standing) = &leftover;

            // Only a publisher can delete a member of its live lease without racing with a join.
            if *standing != Standing::Lingering {
                registrar.request_anti_entropy();
                handled.insert(leftover);
                continue;
            }

            let client = match tokens.lock().get(&key.0) {
                Some(token) => registrar.client.with_access_token(token),
                None => registrar.client.clone(),
            };
            let result = delete_if_lingering(&client, key).await;
            if result.as_ref().is_err_and(Error::is_transient) {
                must_retry = true;
                break;
            }
            if let Err(error) = result {
                let (group, member) = key;
                tracing::warn!(
                    %error,
                    "{member} is listed as critical, although this agent no longer has it: \
                     remove it with `quorate leave {group} {member}`"
                );
            }
            handled.insert(leftover);
        }
        if !must_retry {
            let _ = changes.changed().await;
        }
    }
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
