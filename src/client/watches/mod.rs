//! Follows streams of changes and of messages. In reading order:
//!
//! - [`stream`]: an event stream from one server, or with failover
//! - [`watch`]: a watch that resumes where it was interrupted
//! - [`view`]: the watch's copy of the entries, and [`lag`]: how far that copy is behind
//! - [`local_copy`]: a copy that a background task keeps up to date
//! - [`messages`]: sends messages, and receives them in an inbox

mod lag;
pub(crate) mod local_copy;
pub(crate) mod messages;
pub(crate) mod stream;
mod view;
pub(crate) mod watch;
