//! `run`, and the commands for messages. `join` and `members` are in [`super::entries`].
//!
//! - [`run`]: keeps a program in a group while it is healthy
//! - [`run_check`]: the health check of `run`
//! - [`messages`]: sending and receiving messages

pub mod messages;
pub mod run;
pub mod run_check;
