//! Servers that are found by their clients for as long as they run.
//!
//! ```sh
//! quorate dev &
//! cargo run --example discovery -- 10.0.0.5:8080    # a server
//! cargo run --example discovery                     # a client
//! ```

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, Group, Mode};
use tokio::time::sleep;

type Failure = Box<dyn Error + Send + Sync>;

/// Is found at this address until the server ends.
pub async fn serve(client: Client, address: String) -> Result<(), Failure> {
    let web = Group::new(&client, "web")?;
    loop {
        match web.join(address.as_str(), "{}", Duration::from_secs(10)).await {
            // A server that was cut off for too long joins again.
            Ok(membership) => println!("left the group: {}", membership.lost().await),
            Err(error) => {
                println!("not in the group: {error}");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Returns the addresses of all servers.
pub async fn find(client: Client) -> Result<Vec<String>, Failure> {
    let members = Group::new(&client, "web")?.members().await?;
    Ok(members.iter().map(|member| member.holder_text().to_owned()).collect())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let endpoints = ["http://127.0.0.1:7401", "http://127.0.0.1:7402"];
    let client = Client::builder().endpoints(endpoints).mode(Mode::Ap).build()?;
    match std::env::args().nth(1) {
        Some(address) => serve(client, address).await,
        None => {
            println!("{}", find(client).await?.join("\n"));
            Ok(())
        }
    }
}
