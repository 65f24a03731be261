//! Nodes of `ap` in the test's own process, whose registries are called directly.

mod calls;
mod nodes;
mod watches;
