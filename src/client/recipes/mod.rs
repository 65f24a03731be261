//! Recipes on top of the client's public API. They are compatible with those of the Python and
//! Elixir clients, and `docs/recipes.md` gives the layout of their keys.
//!
//! - [`config`]: a shared value with compare-and-set
//! - [`rank`]: the order of a group's members, on which the next two are built
//! - [`semaphore`]: at most N holders, which are served in order
//! - [`shards`]: names that are divided among a pool of workers
//! - [`error`]: the errors of all three

pub mod config;
pub mod error;
mod rank;
pub mod semaphore;
pub mod shards;

/// Returns 64 random bits. They come from the client so that a simulation can repeat them.
fn random(client: &crate::Client) -> u64 {
    client.env().random()
}
