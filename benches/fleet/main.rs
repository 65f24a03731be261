//! Runs many real agents in one process. `benches/fleet/run` drives and measures them.

use std::net::Ipv4Addr;

use anyhow::Context;
use clap::Parser;
use quorate_agent::{Agent, CatalogMode, Config};
use quorate_client::{Client, Mode};
use rand::seq::SliceRandom;
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Starts agents with services in ap, and prints the address of each one's Consul port. Their
/// files are in the working directory.
#[derive(Parser)]
struct Args {
    count: usize,
    catalog: CatalogMode,
    endpoints: Vec<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut args = Args::parse();
    let mut agents = JoinSet::new();
    for number in 0..args.count {
        args.endpoints.shuffle(&mut rand::rng());
        let client = Client::builder().endpoints(&args.endpoints).build()?;
        let config = Config {
            // DNS would take two threads for each agent.
            dns: Vec::new(),
            consul: Some((Ipv4Addr::LOCALHOST, 0).into()),
            node_name: format!("machine-{number}"),
            service_mode: Some(Mode::Ap),
            registrations: Some(std::env::current_dir()?.join(format!("agent-{number}.json"))),
            catalog: args.catalog,
            ..Config::default()
        };
        let agent = Agent::bind(client, config).await?;
        println!("{}", agent.consul_address().context("the agent has no Consul port")?);
        agents.spawn(agent.run());
    }
    agents.join_all().await;
    Ok(())
}
