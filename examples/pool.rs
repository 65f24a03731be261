//! A pool of workers that share 12 shards, a semaphore and a counter. Start it in
//! several terminals, and stop one.
//!
//! ```sh
//! quorate dev &
//! cargo run --example pool -- worker-1
//! ```

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, Semaphore, Shard, Shards, SharedConfig};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

type Failure = Box<dyn Error + Send + Sync>;

/// Works on this worker's share of the shards until `shutdown` completes.
async fn work(client: Client, me: &str, shutdown: impl Future) -> Result<(), Failure> {
    let deliver = async |shard: Shard| {
        while shard.is_active() {
            println!("shard {}, fencing token {}", shard.index(), shard.token());
            sleep(Duration::from_secs(1)).await;
        }
    };
    Shards::new(&client, "mail", me, 12)?.run(deliver, shutdown).await?;
    Ok(())
}

/// Does a heavy step, which at most two workers may do at a time.
async fn warm_up(client: Client, me: &str) -> Result<(), Failure> {
    let permit = Semaphore::new(&client, "imports", me, 2)?.acquire().await?;
    tokio::select! {
        () = import() => permit.release().await?,
        reason = permit.lost() => eprintln!("the import was cancelled: {reason}"),
    }
    Ok(())
}

async fn import() {
    sleep(Duration::from_millis(100)).await;
}

/// Counts the start of a worker, and returns the number of starts so far.
async fn count_start(client: Client) -> Result<u64, Failure> {
    #[derive(Default, Serialize, Deserialize)]
    struct Stats {
        starts: u64,
    }

    let stats = SharedConfig::<Stats>::new(&client, "stats")?;
    let increment = |old: Option<Stats>| Stats { starts: old.unwrap_or_default().starts + 1 };
    stats.update(increment).await?;

    let copy = stats.watch().await?;
    let starts = copy.get()?.unwrap_or_default().starts; // sends no request
    Ok(starts)
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let me = std::env::args().nth(1).ok_or("usage: cargo run --example pool -- NAME")?;
    let endpoints = std::env::var("QUORATE_ENDPOINTS");
    let endpoints = endpoints.as_deref().unwrap_or("http://127.0.0.1:7401,http://127.0.0.1:7402");
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    println!("this is start number {}", count_start(client.clone()).await?);
    warm_up(client.clone(), &me).await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    };
    work(client, &me, shutdown).await
}
