//! Stores snapshots of the table: builds them, receives them from the leader, reads them back, and
//! deletes old ones. They have a sled database of their own, so that the log's syncs do not wait
//! for them.
//!
//! A snapshot can be as large as the table, so it is written, read and sent in *pieces* of 60 KiB
//! (see [`snapshot`]). A crash while it is written must not destroy the previous snapshot,
//! so each snapshot has its own id, and one small record says which id is current:
//!
//! ```text
//! M:current                the record: snapshot 8, its last log id, membership and checksum
//! S <id> <piece> <row>     one row of up to 4 KiB; a full piece has 15 rows
//! ```
//!
//! A snapshot goes through these states:
//!
//! 1. *Draft*: its pieces are being written, by a local build or as they arrive from the leader.
//! 2. *Current*: it has been *published*, by syncing first its pieces and then the record.
//! 3. *Garbage*: it has been replaced, or abandoned as a draft. It is deleted once nobody reads it.
//!
//! The disk has space for only two snapshots (protocol S4). A node therefore writes one draft at a
//! time, under a [`DraftPermit`], and first deletes all garbage, even if a slow peer is still
//! reading some. That peer then restarts with the current snapshot.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_api::committed;
use quorate_table::{PIECE_LEN_MAX, SnapshotContent, snapshot};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::disk_budget::DiskUsage;
use super::encoding::as_record;
use super::log::durable::{Barrier, RaftStartError, SledDatabase};
use super::log::store::{CloseSignal, LogStore};
use crate::env::Env;
use crate::env::disk::{is_damage, is_disk_full};
use crate::raft::types::{SnapshotMeta, TypeConfig};

/// openraft's pair of a snapshot's metadata and its data.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The key of the current snapshot's [`SnapshotRecord`].
const CURRENT_KEY: &[u8] = b"M:current";
/// The first byte of that record. The snapshot itself begins with a version of its own.
const RECORD_VERSION: u8 = 6;
/// The first byte of every row's key.
const ROW_PREFIX: &[u8] = b"S";
/// A piece is stored in small rows, because sled keeps several thousand rows in memory.
const ROW_LEN: usize = 4 * 1024;
/// The number of rows in a full piece.
const ROWS_MAX: u8 = PIECE_LEN_MAX.div_ceil(ROW_LEN) as u8;
/// The rows of a piece are inserted as empty placeholders this many pieces before they are filled.
///
/// This reduces write amplification. sled splits a leaf of its tree at the seventeenth key, writes
/// both halves again, and later moves them when it compacts its file. Each full row would be
/// written nearly four times. With placeholders, a leaf is split while its rows are empty, and each
/// row is written once.
const PLACEHOLDER_PIECES: u32 = 2;

/// The snapshot storage of one node, with at most one current snapshot. Methods that use the
/// database block the thread, so async callers run them through [`on_disk`](Self::on_disk).
///
/// These invariants always hold:
/// - The current snapshot is complete and durable, because the log may already be purged up to it.
/// - The current snapshot is never replaced by an older one, although a local build may finish
///   after a newer snapshot from the leader has been installed.
/// - No row of a snapshot is deleted while the snapshot is in `current` or `garbage`. A reader can
///   therefore distinguish a deleted snapshot from a damaged disk, which stops the node.
/// - Every draft has a new id, so that it never writes to the rows of another snapshot.
///
/// Locks are taken in the order `db`, `current`, `garbage`.
pub struct SnapshotStore {
    env: Env,
    /// This lock is held across syncs, so it must not be a `std` lock (see
    /// [`crate::env::threads`]).
    db: tokio::sync::Mutex<SledDatabase>,
    path: PathBuf,
    /// Cached in memory, because openraft asks for it on the task that applies entries.
    current: Mutex<Option<Arc<SnapshotRecord>>>,
    /// Id of the next snapshot.
    next_id: AtomicU64,
    /// Replaced or abandoned snapshots, whose pieces are deleted once nobody else holds the record,
    /// or when the next snapshot begins.
    garbage: Mutex<Vec<Arc<SnapshotRecord>>>,
    /// The lock behind [`DraftPermit`].
    draft_permit: Arc<tokio::sync::Mutex<()>>,
    /// Dropped after the database, so that the [`CloseSignal`] fires once the database is closed.
    _close_guard: oneshot::Sender<()>,
    /// That signal, until [`when_closed`](Self::when_closed) takes it.
    when_closed: Mutex<Option<CloseSignal>>,
}

/// The exclusive right to write a snapshot. It is held until the snapshot is published or
/// abandoned.
pub type DraftPermit = OwnedMutexGuard<()>;

/// The description of a snapshot. Only that of the current snapshot is stored on disk.
///
/// In memory it is shared through an `Arc`, whose reference count shows whether anybody is still
/// reading the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    id: u64,
    #[serde(with = "as_record")]
    meta: SnapshotMeta,
    /// The number of pieces.
    pieces: u32,
    /// The checksum of all pieces.
    crc: u32,
}

impl SnapshotStore {
    /// Opens or creates the store. If `must_exist` is true, the store must already exist.
    pub fn open(
        env: &Env,
        path: &Path,
        must_exist: bool,
        barrier: Box<dyn Barrier>,
    ) -> Result<Arc<Self>, RaftStartError> {
        let unreadable = |source| RaftStartError::from_read_error(path, source);

        // sled would silently create an empty database in place of a lost one.
        if must_exist && !env.disk.exists(&path.join("db")).map_err(unreadable)? {
            return Err(unreadable(io::Error::other("the snapshots are missing")));
        }

        let (close_guard, closed) = CloseSignal::new(env);
        let db = SledDatabase::open(&*env.disk, path, barrier)?;
        let current = read_record(&db).map_err(unreadable)?;

        // The list of garbage does not survive a restart, so delete the other snapshots now. Ids
        // begin at 1, so 0 keeps none.
        let current_id = current.as_ref().map_or(0, |record| record.id);
        delete_all_but(&db, current_id).map_err(unreadable)?;

        Ok(Arc::new(Self {
            env: env.clone(),
            db: db.into(),
            path: path.to_owned(),
            current: Mutex::new(current.map(Arc::new)),
            next_id: AtomicU64::new(current_id + 1),
            garbage: Mutex::default(),
            draft_permit: Arc::default(),
            _close_guard: close_guard,
            when_closed: Mutex::new(Some(closed)),
        }))
    }

    /// Runs `work` on a blocking thread. The work starts without the future being polled.
    pub fn on_disk<T, F>(
        self: &Arc<Self>,
        work: F,
    ) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Arc<Self>) -> io::Result<T> + Send + 'static,
    {
        let store = self.clone();
        let done = self.env.spawn_blocking(move || work(&store));
        async { done.await? }
    }

    /// Runs a step of receiving a snapshot, as [`on_disk`](Self::on_disk) does. An invalid
    /// snapshot or a full disk only fails the step. Any other error of the disk stops the node
    /// (protocol S6).
    pub async fn receive<T, F>(self: &Arc<Self>, step: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Arc<Self>) -> io::Result<T> + Send + 'static,
    {
        match self.on_disk(step).await {
            Ok(value) => Ok(value),
            Err(error) if is_damage(&error) || is_disk_full(&error) => Err(error),
            Err(error) => Err(self.stop_node("store the leader's snapshot", error)),
        }
    }

    /// Reports a fatal error, and returns an error for the caller to pass on. `task` completes the
    /// sentence "this server cannot ...".
    fn stop_node(&self, task: &str, cause: io::Error) -> io::Error {
        let error = RaftStartError::from_read_error(&self.path, cause);
        (self.env.fatal)(&format!("this server stops, because it cannot {task}: {error}"));
        io::Error::other(error)
    }

    /// Checks that the log has all entries after the snapshot. openraft would start without the
    /// missing ones (openraft #2222).
    pub fn check_log(&self, log: &LogStore) -> Result<(), RaftStartError> {
        let last_covered = self.current_record().and_then(|record| record.meta.last_log_id);
        let next = last_covered.map_or(0, |last| last.index() + 1);

        if log.is_purged(next) {
            let reason =
                format!("the snapshot ends before entry {next}, and the log begins after it");
            return Err(RaftStartError::Damaged { path: self.path.clone(), reason });
        }
        Ok(())
    }

    /// Takes the signal that fires when the database is closed. Later calls return `None`.
    pub fn when_closed(&self) -> Option<CloseSignal> {
        self.when_closed.lock().expect("no panic while held").take()
    }

    /// Returns the current snapshot.
    pub fn current(self: &Arc<Self>) -> Option<Snapshot> {
        self.current_record().map(|record| self.snapshot_of(record))
    }

    fn snapshot_of(self: &Arc<Self>, record: Arc<SnapshotRecord>) -> Snapshot {
        Snapshot {
            meta: record.meta.clone(),
            snapshot: SnapshotData::Stored(StoredSnapshot { store: self.clone(), record }),
        }
    }

    /// Returns whether a snapshot is being read, for example to send it to a peer.
    pub fn is_being_read(&self) -> bool {
        let is_current_read = self.lock_current().as_ref().is_some_and(has_readers);
        is_current_read || self.lock_garbage().iter().any(has_readers)
    }

    /// Returns the size of the current snapshot in bytes, rounded up to whole pieces.
    pub fn size(&self) -> u64 {
        self.current_record().map_or(0, |record| u64::from(record.pieces) * PIECE_LEN_MAX as u64)
    }

    /// Returns whether the disk has room for a new snapshot of this many bytes.
    pub fn has_room(&self, len: u64) -> bool {
        let snapshot_file = self.env.disk.len(&self.path.join("db")).unwrap_or(0);
        let usage = DiskUsage {
            snapshot_file,
            space: self.env.disk.space(&self.path),
            ..DiskUsage::default()
        };
        usage.fits_snapshot(self.size(), len)
    }

    /// Waits until no other snapshot is being written.
    pub async fn reserve(&self) -> DraftPermit {
        self.draft_permit.clone().lock_owned().await
    }

    /// Returns the permit to write a snapshot, or `None` if another snapshot is being written.
    pub fn try_reserve(&self) -> Option<DraftPermit> {
        self.draft_permit.clone().try_lock_owned().ok()
    }

    /// Deletes replaced and abandoned snapshots that nobody reads.
    pub fn delete_garbage(&self) -> io::Result<()> {
        self.delete_garbage_if(|record| !has_readers(record))
    }

    fn delete_garbage_if(
        &self,
        may_delete: impl Fn(&Arc<SnapshotRecord>) -> bool,
    ) -> io::Result<()> {
        // Take the records off the list first, so that readers notice the deletion.
        let deleted: Vec<_> =
            self.lock_garbage().extract_if(.., |record| may_delete(record)).collect();

        // The database is locked for one row at a time, so that others can use it meanwhile.
        for record in deleted {
            row_keys(record.id, 0..record.pieces)
                .try_for_each(|key| self.lock_db().remove(&key))?;
        }
        Ok(())
    }

    /// Returns whether a snapshot is still intact, meaning that its deletion has not started.
    fn is_intact(&self, record: &SnapshotRecord) -> bool {
        let current = self.lock_current();
        current.iter().chain(self.lock_garbage().iter()).any(|kept| kept.id == record.id)
    }

    /// Deletes all snapshots but the current one, and begins a new one.
    pub fn draft(self: &Arc<Self>) -> io::Result<SnapshotDraft> {
        self.delete_garbage_if(|_| true)?;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        Ok(SnapshotDraft {
            store: self.clone(),
            id,
            pieces: 0,
            crc: 0,
            published: AtomicBool::new(false),
        })
    }

    /// Writes a snapshot and makes it the current one, unless the current one is newer. Returns the
    /// snapshot that is current afterwards.
    pub fn build(
        self: &Arc<Self>,
        meta: &SnapshotMeta,
        content: &SnapshotContent,
    ) -> io::Result<Snapshot> {
        let mut draft = self.draft()?;
        snapshot::encode(content, &mut |piece| draft.push(&piece))?;

        let record = self.publish(meta, &draft)?;
        self.delete_garbage()?;
        Ok(self.snapshot_of(record))
    }

    /// Makes this snapshot the current one unless the current one is newer, and returns the content
    /// of the given snapshot.
    pub fn install(
        self: &Arc<Self>,
        meta: &SnapshotMeta,
        data: &SnapshotData,
    ) -> io::Result<SnapshotContent> {
        match data {
            // The snapshot has been published already. This is how a restart loads it.
            SnapshotData::Stored(StoredSnapshot { store, record }) if Arc::ptr_eq(self, store) => {
                self.load(record.id, record.pieces, record.crc)
            }

            // The leader's snapshot is on disk, and was decoded when its last piece arrived.
            SnapshotData::Received(received) if Arc::ptr_eq(self, &received.draft.store) => {
                self.publish(meta, &received.draft)?;
                Ok(received.content.clone())
            }

            // The snapshot belongs to another store, so its pieces are copied first.
            SnapshotData::Stored(_) | SnapshotData::Received(_) => {
                let mut draft = self.draft()?;
                for number in 0..data.pieces() {
                    draft.push(&data.piece(number)?)?;
                }
                let copy = draft.finish()?;
                self.install(meta, &copy)
            }
        }
    }

    /// Makes a draft the current snapshot, unless the current one is newer. Returns the record that
    /// is current afterwards.
    fn publish(
        &self,
        meta: &SnapshotMeta,
        draft: &SnapshotDraft,
    ) -> io::Result<Arc<SnapshotRecord>> {
        debug_assert!(std::ptr::eq(self, &*draft.store), "draft {} is of another store", draft.id);

        // This lock is held to the end, so that no other snapshot is published after the check.
        let mut db = self.lock_db();
        if let Some(current) = self.current_record()
            && current.meta.last_log_id > meta.last_log_id
        {
            return Ok(current);
        }

        // The pieces become durable before the record that refers to them. After a crash, either
        // the old or the new snapshot is current, and it is complete.
        draft.remove_placeholders(&db)?;
        db.commit()?;

        let record = SnapshotRecord {
            id: draft.id,
            meta: meta.clone(),
            pieces: draft.pieces,
            crc: draft.crc,
        };
        write_record(&db, &record)?;
        db.commit()?;
        draft.published.store(true, Ordering::Relaxed);

        let record = Arc::new(record);
        self.replace_current(&record);
        Ok(record)
    }

    /// Makes this record the current one in memory, and moves the old one to the garbage.
    fn replace_current(&self, record: &Arc<SnapshotRecord>) {
        // Hold both locks, so that a reader always finds the old snapshot in `current` or
        // `garbage`.
        let mut current = self.lock_current();
        let mut garbage = self.lock_garbage();
        let Some(old) = current.replace(record.clone()) else { return };

        let old_end = old.meta.last_log_id;
        let new_end = record.meta.last_log_id;
        debug_assert!(old_end <= new_end, "the snapshot goes back from {old_end:?} to {new_end:?}");

        // If the same draft is published twice, the old record refers to the pieces of the new one,
        // which must not be deleted.
        if old.id != record.id {
            garbage.push(old);
        }
    }

    /// Returns the record of the current snapshot. The caller counts as a reader while it holds it.
    fn current_record(&self) -> Option<Arc<SnapshotRecord>> {
        self.lock_current().clone()
    }

    fn lock_current(&self) -> MutexGuard<'_, Option<Arc<SnapshotRecord>>> {
        self.current.lock().expect("no panic while held")
    }

    fn lock_garbage(&self) -> MutexGuard<'_, Vec<Arc<SnapshotRecord>>> {
        self.garbage.lock().expect("no panic while held")
    }

    fn lock_db(&self) -> tokio::sync::MutexGuard<'_, SledDatabase> {
        self.env.block_on(self.db.lock())
    }

    /// Joins the rows of one piece.
    fn join_rows(&self, id: u64, number: u32) -> io::Result<Bytes> {
        let db = self.lock_db();
        let mut piece = Vec::with_capacity(PIECE_LEN_MAX);
        for row in 0..ROWS_MAX {
            let Some(bytes) = db.get(&row_key(id, number, row))? else { break };
            piece.extend(bytes);
        }

        if piece.is_empty() {
            return Err(io::Error::other(format!("piece {number} of snapshot {id} is missing")));
        }
        Ok(piece.into())
    }

    /// Decodes a snapshot piece by piece, and verifies its checksum.
    fn load(&self, id: u64, count: u32, expected_crc: u32) -> io::Result<SnapshotContent> {
        let mut crc = 0;
        let mut pieces = (0..count).map(|number| {
            let piece = self.join_rows(id, number)?;
            crc = crc32c::crc32c_append(crc, &piece);
            Ok::<_, io::Error>(piece)
        });
        let content = committed::decode(|| snapshot::decode(pieces.by_ref()));

        // Keep reading after a decoding error, because a checksum mismatch is the more useful
        // report.
        for piece in pieces {
            piece?;
        }
        if crc != expected_crc {
            return Err(io::Error::other(format!("snapshot {id} does not match its checksum")));
        }
        content
    }
}

/// A snapshot that is being written. If it is dropped before it becomes the current one, its pieces
/// are deleted.
pub struct SnapshotDraft {
    store: Arc<SnapshotStore>,
    id: u64,
    /// The number of pieces written so far.
    pieces: u32,
    /// The checksum of those pieces.
    crc: u32,
    /// True once the snapshot has become the current one.
    published: AtomicBool,
}

impl SnapshotDraft {
    /// Writes the next piece.
    pub fn push(&mut self, piece: &[u8]) -> io::Result<()> {
        if piece.len() > PIECE_LEN_MAX {
            return Err(io::Error::other(format!(
                "a snapshot piece of {} bytes is too long",
                piece.len()
            )));
        }

        // Insert the placeholders of a later piece. A short piece is the last one, and needs none.
        let db = self.store.lock_db();
        if piece.len() == PIECE_LEN_MAX {
            let ahead = self.pieces + PLACEHOLDER_PIECES;
            for key in row_keys(self.id, ahead..ahead + 1) {
                db.insert(&key, Vec::new())?;
            }
        }

        for (row, bytes) in (0..).zip(piece.chunks(ROW_LEN)) {
            db.insert(&row_key(self.id, self.pieces, row), bytes.to_vec())?;
        }

        self.crc = crc32c::crc32c_append(self.crc, piece);
        self.pieces += 1;
        Ok(())
    }

    /// Removes the placeholders that the last piece has left empty, and those after it.
    fn remove_placeholders(&self, db: &SledDatabase) -> io::Result<()> {
        let last_piece = self.pieces.saturating_sub(1);
        for key in row_keys(self.id, last_piece..self.pieces + PLACEHOLDER_PIECES) {
            if db.get(&key)?.is_some_and(|row| row.is_empty()) {
                db.remove(&key)?;
            }
        }
        Ok(())
    }

    /// Reads all pieces back, and checks the table's invariants, because a peer may have sent any
    /// content.
    pub fn finish(self) -> io::Result<SnapshotData> {
        let content = self.store.load(self.id, self.pieces, self.crc)?;
        content.table.check().map_err(io::Error::other)?;
        Ok(SnapshotData::Received(Arc::new(ReceivedSnapshot { draft: self, content })))
    }
}

impl Drop for SnapshotDraft {
    fn drop(&mut self) {
        if !self.published.load(Ordering::Relaxed) {
            // Only list the draft as garbage, because this thread may not be allowed to block on
            // the database. Its placeholders must be deleted too.
            let pieces = self.pieces + PLACEHOLDER_PIECES;
            let abandoned = SnapshotRecord { id: self.id, pieces, ..SnapshotRecord::default() };
            self.store.lock_garbage().push(Arc::new(abandoned));
        }
    }
}

/// A complete snapshot.
#[derive(Clone)]
pub enum SnapshotData {
    /// A snapshot that is or was the current one.
    Stored(StoredSnapshot),
    /// A snapshot that was received from the leader.
    Received(Arc<ReceivedSnapshot>),
}

/// A complete snapshot that is not the current one yet, and its content as read back from disk.
pub struct ReceivedSnapshot {
    draft: SnapshotDraft,
    content: SnapshotContent,
}

/// A snapshot that is or was the current one. Its pieces are kept while this value exists, unless
/// the snapshot has been replaced and yet another snapshot is started.
#[derive(Clone)]
pub struct StoredSnapshot {
    store: Arc<SnapshotStore>,
    record: Arc<SnapshotRecord>,
}

impl SnapshotData {
    /// Reads one piece on a blocking thread.
    pub async fn read_piece(&self, number: u32) -> io::Result<Bytes> {
        let store = match self {
            SnapshotData::Stored(stored) => &stored.store,
            SnapshotData::Received(received) => &received.draft.store,
        };
        let data = self.clone();
        store.on_disk(move |_| data.piece(number)).await
    }

    /// Returns the number of pieces.
    pub fn pieces(&self) -> u32 {
        match self {
            SnapshotData::Stored(stored) => stored.record.pieces,
            SnapshotData::Received(received) => received.draft.pieces,
        }
    }

    /// Reads one piece, and blocks the thread. Stops the node if a piece of a stored snapshot
    /// should be there but cannot be read, because the peer that needs it would wait forever, and
    /// the next start would fail too.
    pub fn piece(&self, number: u32) -> io::Result<Bytes> {
        match self {
            SnapshotData::Stored(StoredSnapshot { store, record }) => {
                let piece = store.join_rows(record.id, number);

                // Check after the read, because a concurrent deletion may have truncated the piece.
                if !store.is_intact(record) {
                    return Err(io::Error::other("the snapshot has been deleted"));
                }
                piece.map_err(|error| store.stop_node("read its snapshot", error))
            }
            SnapshotData::Received(received) => {
                received.draft.store.join_rows(received.draft.id, number)
            }
        }
    }
}

/// Returns whether anybody but the store holds this record.
fn has_readers(record: &Arc<SnapshotRecord>) -> bool {
    Arc::strong_count(record) > 1
}

/// Returns the key of one row. Keys sort by snapshot id, then by piece, and then by row.
fn row_key(id: u64, piece: u32, row: u8) -> [u8; 14] {
    let mut key = [ROW_PREFIX[0]; 14];
    key[1..9].copy_from_slice(&id.to_be_bytes());
    key[9..13].copy_from_slice(&piece.to_be_bytes());
    key[13] = row;
    key
}

/// Returns the keys of all rows that these pieces may have.
fn row_keys(id: u64, pieces: Range<u32>) -> impl Iterator<Item = [u8; 14]> {
    pieces.flat_map(move |piece| (0..ROWS_MAX).map(move |row| row_key(id, piece, row)))
}

/// Writes the record of the current snapshot: its version, the record, and a checksum of both.
fn write_record(db: &SledDatabase, record: &SnapshotRecord) -> io::Result<()> {
    let mut bytes = postcard::to_extend(record, vec![RECORD_VERSION]).map_err(io::Error::other)?;
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    db.insert(CURRENT_KEY, bytes)
}

/// Reads what [`write_record`] wrote. Returns `None` if no snapshot has been published yet.
fn read_record(db: &SledDatabase) -> io::Result<Option<SnapshotRecord>> {
    let Some(bytes) = db.get(CURRENT_KEY)? else { return Ok(None) };

    let damaged = || io::Error::other("the record of the current snapshot is damaged");
    let (content, crc) = bytes.split_last_chunk::<4>().ok_or_else(damaged)?;
    if crc32c::crc32c(content).to_le_bytes() != *crc {
        return Err(damaged());
    }

    match content.split_first() {
        Some((&RECORD_VERSION, record)) => {
            postcard::from_bytes(record).map(Some).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the current snapshot has another version")),
    }
}

/// Deletes all snapshots except this one, such as incomplete ones from before a restart.
fn delete_all_but(db: &SledDatabase, id: u64) -> io::Result<()> {
    let kept_prefix = [ROW_PREFIX, &id.to_be_bytes()].concat();

    for key in db.keys(ROW_PREFIX) {
        let key = key?;
        if !key.starts_with(ROW_PREFIX) {
            break;
        }
        if !key.starts_with(&kept_prefix) {
            db.remove(&key)?;
        }
    }
    Ok(())
}
