//! `ap` nodes that run in the test's own process, and whose registries are called directly.

mod nodes;
mod requests;
mod watches;
