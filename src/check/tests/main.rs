//! Tests of the checker. Quorate's other tests also use `edn_shorthand` and `generated_histories`.

mod built_in_models;
mod comparison;
mod edn_shorthand;
mod generated_histories;
mod jepsen;
mod user_models;
