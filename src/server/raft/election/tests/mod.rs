//! Tests of the state machine, and of what its driver assumes about openraft.

mod openraft_assumptions;
mod script;
