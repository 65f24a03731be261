//! Tests of the state machine.

mod script;
