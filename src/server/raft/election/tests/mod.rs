//! Tests of the state machine.

mod ranking;
mod script;
