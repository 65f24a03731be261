//! Recipes on top of leases and watches. They are compatible with those of the Python and
//! Elixir clients, and `docs/internals/recipes.md` gives the layout of their keys.
//!
//! - [`election`]: one holder of a name
//! - [`group`]: a membership that lasts as long as its process
//! - [`config`], [`unknown_fields`]: a shared value with compare-and-set
//! - [`semaphore`]: at most N holders, which are served in order
//! - [`shards`]: names that are divided among a pool of workers
//! - [`error`]: the errors of the last three

pub(crate) mod config;
pub(crate) mod election;
pub(crate) mod error;
pub(crate) mod group;
pub(crate) mod semaphore;
pub(crate) mod shards;
mod unknown_fields;

use quorate_api::{Entry, Holder};

use crate::client::Client;

/// Returns the members in the order of their fencing tokens, which is the order of joining.
fn members_in_order(entries: &[Entry]) -> Vec<&Entry> {
    let is_member = |entry: &&Entry| matches!(entry.holder, Holder::Member(..));
    let mut members = Vec::from_iter(entries.iter().filter(is_member));
    members.sort_by_key(|member| member.token);
    members
}

/// Returns 64 random bits. They come from the client so that a simulation can repeat them.
fn random(client: &Client) -> u64 {
    client.env().random()
}
