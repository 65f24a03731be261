//! Inspects the cluster itself. In reading order:
//!
//! - [`survey`]: asks all servers which cluster they belong to
//! - [`relay`]: asks a member that is not among the client's endpoints
//! - [`can_stop`]: decides whether a server may be stopped
//! - [`backup`]: downloads a backup

pub(crate) mod backup;
pub(crate) mod can_stop;
mod relay;
pub(crate) mod survey;
