//! Helpers for tests that read an inbox of the Rust client.

use std::time::Duration;

use quorate_api::InboxMessage;
use quorate_client::{Client, Inbox, InboxUpdate};
use tokio::time::timeout;

pub const SOON: Duration = Duration::from_secs(30);

pub fn client<'a>(urls: impl IntoIterator<Item = &'a str>) -> Client {
    Client::builder().endpoints(urls).timeout(SOON).build().unwrap()
}

pub async fn next(inbox: &mut Inbox) -> InboxUpdate {
    timeout(SOON, inbox.next()).await.expect("nothing came").unwrap()
}

/// Returns the next message or gap.
pub async fn next_received(inbox: &mut Inbox) -> InboxUpdate {
    loop {
        match next(inbox).await {
            InboxUpdate::Interrupted(_) => {}
            update => return update,
        }
    }
}

pub fn text(update: InboxUpdate) -> String {
    match update {
        InboxUpdate::Message(InboxMessage { text, .. }) => text.to_string(),
        other => panic!("no message: {other:?}"),
    }
}
