//! Divides the CPU among clients, and leaves enough of it for Raft and gossip (protocol M6).
//!
//! tokio runs its tasks in the order in which they became ready, so a heartbeat could wait behind
//! thousands of connections. At a busy server, a connection therefore has to queue for a *turn*:
//! the permission to be polled once. The time of each turn is measured, so nobody has to predict
//! which requests are expensive. In the simulation, a poll takes no time, and nobody ever waits for
//! a turn.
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
