//! A node applies a committed entry as soon as its own disk has the entry, and no earlier.

use std::pin::pin;
use std::sync::Arc;

use futures_util::{FutureExt, stream};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::RaftStateMachine;
use tokio::sync::watch;

use super::log_helpers::directory;
use crate::feed::Feed;
use crate::raft::state_machine::StateMachine;
use crate::raft::storage::log::durable::Fdatasync;
use crate::raft::storage::snapshot::SnapshotStore;
use crate::raft::types::{LogEntry, LogId};
use crate::tests::clusters::test_env;

#[tokio::test]
async fn c15_an_entry_waits_for_its_own_sync_but_not_for_that_of_a_later_entry() {
    let data = directory();
    let store = SnapshotStore::open(&test_env(), data.path(), false, Box::new(Fdatasync)).unwrap();
    let durable = watch::Sender::new(0);
    let (mut machine, view) =
        StateMachine::new(store, Some(durable.subscribe()), Feed::new(1, 10), Arc::default());

    // The other nodes have committed four entries, which openraft hands over together.
    let blank = |index| LogEntry::new(LogId::new_term_index(1, index), EntryPayload::Blank);
    let committed = stream::iter((0..4).map(|index| Ok((blank(index), None))));
    let mut applying = pin!(machine.apply(committed));

    for first_missing in [0, 2, 3, 4] {
        durable.send_replace(first_missing);
        let has_finished = applying.as_mut().now_or_never().is_some_and(|result| result.is_ok());
        assert_eq!((view.now().next_index(), has_finished), (first_missing, first_missing == 4));
    }
}
