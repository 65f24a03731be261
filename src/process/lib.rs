//! What Quorate's servers, agents, commands and referee share as processes of the operating system:
//!
//! - `children`: starts children, ties them to their parent, and finds their descendants
//! - `log_queue`: standard error and standard output, for threads that must not wait
//! - [`connection_table`]: which connection to close at the limit of connections

mod children;
pub mod connection_table;
mod log_queue;

pub use crate::children::{
    descendants_of, descendants_without, die_with_parent, shell_word, spawn, tie_to_parent,
};
pub use crate::log_queue::{LogQueue, STDERR, STDOUT};
