//! One of many workers works, and the others wait. Start it in several terminals, and end one.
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

/// Works for as long as this worker leads.
pub async fn lead(client: Client, me: String) -> Result<(), Failure> {
    let leader = Election::new(&client, "scheduler", me.as_str())?.campaign().await?;
    while leader.is_held() {
        println!("{me} works, with token {}", leader.token());
        sleep(Duration::from_secs(1)).await;
    }
    Err(leader.lost().await.into())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let me = std::env::args().nth(1).ok_or("who are you? cargo run --example election -- NAME")?;
    lead(
        Client::builder().endpoints(["http://127.0.0.1:7401", "http://127.0.0.1:7402"]).build()?,
        me,
    )
    .await
}
