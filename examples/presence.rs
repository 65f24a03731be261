//! Presence: shows who is in a room. Start it in several terminals, and stop one.
//!
//! ```sh
//! quorate dev &
//! cargo run --example presence -- alice
//! ```

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, Entry, Group};
use tokio::signal::unix::{SignalKind, signal};

type Failure = Box<dyn Error + Send + Sync>;

/// Stays in the room until Ctrl-C, and shows the members whenever they change.
async fn be_there(client: Client, me: String, show: impl Fn(Vec<Entry>)) -> Result<(), Failure> {
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let room = Group::new(&client, "room-7")?;
    let membership = room.join(me.as_str(), r#"{"typing":false}"#, Duration::from_secs(10)).await?;
    let mut members = room.local_copy();
    loop {
        tokio::select! {
            newest = members.changed() => show(newest?.to_vec()),
            _ = ctrl_c.recv() => break,
        }
    }
    membership.leave().await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let me = std::env::args().nth(1).ok_or("usage: cargo run --example presence -- NAME")?;
    let endpoints = std::env::var("QUORATE_ENDPOINTS");
    let endpoints = endpoints.as_deref().unwrap_or("http://127.0.0.1:7401,http://127.0.0.1:7402");
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    be_there(client, me, |here| {
        println!("here: {}", here.iter().map(Entry::holder_text).collect::<Vec<_>>().join(", "));
    })
    .await
}
