//! The services and checks that are registered on this machine (protocol G6 and G7).
//!
//! A program registers its service with the agent once. The agent saves the registration, runs its
//! health checks, and keeps the service in its group for as long as no check is critical.
//!
//! - [`check`], [`registration`]: a check, and a service with its checks
//! - [`permissions`]: the rights of an access token, as reported by the servers
//! - [`room`]: the limits on registrations, and the ids that a new one may evict
//! - [`table`]: all registrations, and the rules for changing them. It does no I/O
//! - [`mod@file`]: the table on disk
//! - [`publisher`]: the memberships of one access token, under one lease
//! - [`leftovers`]: the memberships that an earlier lease of this machine has left behind
//! - [`registrar`]: the shared table, and its background tasks

mod check;
mod file;
mod leftovers;
mod permissions;
mod publisher;
mod registrar;
mod registration;
mod room;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use self::check::{
    CheckDefinition, CheckKind, DefinitionSource, LocalCheck, OUTPUT_LEN_MAX,
};
pub(crate) use self::file::{RegistrationFile, SavedRegistrations, default_path};
pub(crate) use self::leftovers::delete_leftovers;
pub(crate) use self::permissions::{RegistrationError, Requester};
pub(crate) use self::registrar::Registrar;
pub(crate) use self::registration::{LocalRegistration, ServiceDefinition};
pub(crate) use self::table::{DefinitionId, RegistrationTable};
