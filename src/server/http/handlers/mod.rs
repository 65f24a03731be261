//! The handlers of all routes. Each file lists its routes in `routes()`, and declares each route
//! above its handler.
//!
//! - For both modes: [`names`], [`groups`], [`leases`], [`batch`], [`lookup`], [`watch`],
//!   [`shared_streams`], [`messages`]
//! - For `cp`: [`locks`], [`waiting`], [`semaphores`]
//! - For the node: [`cluster`], [`nodes`], [`credentials`], [`relay`], [`health`], [`page`]

pub mod batch;
pub mod cluster;
pub mod credentials;
pub mod groups;
pub mod health;
pub mod leases;
pub mod locks;
pub mod lookup;
pub mod messages;
pub mod names;
pub mod nodes;
pub mod page;
pub mod relay;
pub mod semaphores;
pub mod shared_streams;
pub mod waiting;
pub mod watch;
