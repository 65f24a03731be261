//! The baseline that no system can beat: bare axum, plus an append with fdatasync before a `cp`
//! write is acknowledged. One process, no replication.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// An answer as long as those of a real registry.
const ENTRY: &str = r#"{"name":"service-0000000000000000","owner":"10.0.0.5:4000","meta":{},"lease":null,"token":"1","revision":"1","node":1,"registered_at":"2026-12-17T11:17:04.102Z"}"#;

/// Bytes to append, and the caller that waits until they are durable.
type Append = (Vec<u8>, oneshot::Sender<()>);

pub async fn serve(at: SocketAddr) -> anyhow::Result<()> {
    let file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR"))?;
    let (writes, waiting) = channel::<Append>();
    thread::spawn(move || append(file, &waiting));
    let register = async move |Path(name): Path<String>, body: Bytes| {
        let (done, durable) = oneshot::channel();
        let _ = writes.send(([name.as_bytes(), &body].concat(), done));
        durable.await.map_or((StatusCode::INTERNAL_SERVER_ERROR, ""), |()| (StatusCode::CREATED, ENTRY))
    };
    let accept = async |_: Bytes| (StatusCode::CREATED, ENTRY);
    let app = Router::new()
        .route("/v1/cp/names/{name}", get(async || ENTRY).put(register))
        .route("/v1/ap/names/{name}", get(async || ENTRY).put(accept));
    Ok(axum::serve(TcpListener::bind(at).await?, app).await?)
}

/// Group commit: syncs all waiting appends at once.
fn append(mut file: File, waiting: &Receiver<Append>) {
    while let Ok(first) = waiting.recv() {
        let (bytes, done): (Vec<_>, Vec<_>) = [first].into_iter().chain(waiting.try_iter()).unzip();
        file.write_all(&bytes.concat()).and_then(|()| file.sync_data()).expect("the disk takes it");
        for done in done {
            let _ = done.send(());
        }
    }
}
