//! Tests of the checker.

mod built_in_models;
mod comparison;
mod jepsen;
mod user_models;
