//! Leader election: one worker is active, and the others wait. Start it in several terminals, and
//! stop the leader.
//!
//! ```sh
//! quorate dev &
//! cargo run --example election -- worker-1
//! ```

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, Election};
use tokio::time::sleep;

type Failure = Box<dyn Error + Send + Sync>;

/// Campaigns, and then works for as long as this worker is the leader.
async fn lead(client: Client, me: String) -> Result<(), Failure> {
    let leader = Election::new(&client, "scheduler", me.as_str())?.campaign().await?;
    while leader.is_held() {
        println!("{me} is the leader, fencing token {}", leader.token());
        sleep(Duration::from_secs(1)).await;
    }
    Err(leader.lost().await.into())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let me = std::env::args().nth(1).ok_or("usage: cargo run --example election -- NAME")?;
    let endpoints = std::env::var("QUORATE_ENDPOINTS");
    let endpoints = endpoints.as_deref().unwrap_or("http://127.0.0.1:7401,http://127.0.0.1:7402");
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    lead(client, me).await
}
