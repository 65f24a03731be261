//! A stub for PostgreSQL in builds without its client crate.

use async_trait::async_trait;

use crate::run::system::{Abilities, Promises, Running, System};
use crate::systems::TestEnvironment;

struct LeftOut(String);

/// Returns a system that cannot be started.
pub fn system(name: &str, _two_phase: bool, _environment: &TestEnvironment) -> Box<dyn System> {
    Box::new(LeftOut(name.to_owned()))
}

#[async_trait]
impl System for LeftOut {
    fn name(&self) -> &str {
        &self.0
    }

    fn promises(&self) -> Promises {
        Promises::NONE
    }

    fn abilities(&self) -> Abilities {
        Abilities::NAMES
    }

    fn missing(&self) -> Option<String> {
        Some("this build has no client for it: cargo build --release --features rivals".to_owned())
    }

    async fn start(&self, _nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        anyhow::bail!("this build has no client for it")
    }
}
