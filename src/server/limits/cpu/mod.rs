//! Divides the CPU among clients, and leaves enough of it for Raft and gossip (protocol M6).
//!
//! tokio runs its tasks in the order in which they became ready, so a heartbeat would wait behind
//! thousands of connections. A connection therefore needs a *turn* each time that it is polled.
//! Turns are measured, so that no list of expensive requests has to be complete. In the simulation,
//! a poll takes no time, and nobody ever waits for a turn.
//!
//! - [`queue`]: who gets the next turn
//! - [`scheduler`]: when connections have to queue, and when they continue
//! - [`turns`]: how a connection and its handlers wait for their turns

mod queue;
mod scheduler;
mod turns;

pub use self::queue::WorkClass;
pub use self::scheduler::CpuScheduler;
pub use self::turns::{ConnectionTurns, CpuJob};
