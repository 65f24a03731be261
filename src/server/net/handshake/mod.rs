//! The handshake that begins every connection (protocol T1).
//!
//! Anybody can connect to the peer port, and any process can listen at a peer's old address. So
//! before two nodes exchange data, each finds out who the other is, and whether it may take part.
//! An *incarnation* is one lifetime of a node's process.
//!
//! 1. If the cluster uses TLS, both nodes present their certificates.
//! 2. The dialling node identifies itself with a `Hello`.
//! 3. If the dialling node has restarted, the accepting node asks whether its data directory lists
//!    the previous incarnation (protocol T9).
//! 4. The accepting node identifies itself, or rejects the hello with a reason that both nodes log.
//! 5. The dialling node checks the accepting node in turn.
//!
//! Read in this order:
//!
//! - [`hello`]: the messages
//! - [`common`]: the steps that both sides take
//! - [`dial`]: the dialling side
//! - [`listener`]: the loop that accepts streams, and its limits
//! - [`accept`]: the accepting side
//! - [`succession`]: whether a restarted peer may replace its previous incarnation

mod accept;
mod common;
pub(super) mod dial;
pub mod hello;
pub(super) mod listener;
mod succession;
