//! Elections: golden scripts for the state machine ([`script`]), and the choice of a better leader
//! ([`ranking`]).

mod ranking;
mod script;
