//! Whole nodes of `ap` over real links. The tests of the protocol are in `quorate-gossip`.

mod nodes;
