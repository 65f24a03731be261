//! Service discovery: each web server registers its address for as long as it runs.
//!
//! ```sh
//! quorate dev &
//! cargo run --example discovery -- 10.0.0.5:8080    # a server
//! cargo run --example discovery                     # a client
//! ```

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, Group};

type Failure = Box<dyn Error + Send + Sync>;

/// Registers this address until Ctrl-C.
async fn serve(client: Client, address: String) -> Result<(), Failure> {
    // The client rejoins automatically if the membership is lost.
    let membership =
        Group::new(&client, "web")?.join(address.as_str(), "{}", Duration::from_secs(10)).await?;
    tokio::signal::ctrl_c().await?;
    membership.leave().await?;
    Ok(())
}

/// Returns the addresses of all servers.
async fn find(client: Client) -> Result<Vec<String>, Failure> {
    let members = Group::new(&client, "web")?.members().await?;
    if !members.is_sure {
        eprintln!("the list may be incomplete");
    }
    Ok(members.iter().map(|member| member.holder_text().to_owned()).collect())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let endpoints = std::env::var("QUORATE_ENDPOINTS");
    let endpoints = endpoints.as_deref().unwrap_or("http://127.0.0.1:7401,http://127.0.0.1:7402");
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    match std::env::args().nth(1) {
        Some(address) => serve(client, address).await,
        None => {
            println!("{}", find(client).await?.join("\n"));
            Ok(())
        }
    }
}
