//! The content of a snapshot, and its encoding.
//!
//! A snapshot is a version byte followed by the [`SnapshotContent`] in the postcard format. The
//! table can fill much of the node's memory, so its encoding must not be in memory as a whole. It
//! is cut into *pieces* of 60 KiB, which are stored or sent one at a time:
//!
//! ```text
//! bytes    | version | table ....................................... | removed nodes |
//! pieces   | 60 KiB                  | 60 KiB                  | the rest            |
//! ```
//!
//! The cuts ignore the content, so a name or a number may span two pieces. postcard lets us replace
//! its output and input buffers, and calls such a replacement a *flavor*. [`PieceWriter`] is the
//! flavor that cuts the pieces, and [`PieceReader`] is the one that joins them again.
//!
//! The encoding has no checksum. The snapshot store and the backup file each add their own.

use std::io;

use bytes::Bytes;
use postcard::{de_flavors, ser_flavors};
use serde::{Deserialize, Serialize};

use crate::raft::table::Table;
use crate::raft::types::RemovedNodes;

/// The version of the encoding, which is stored as the first byte. Other versions are rejected.
pub const SNAPSHOT_VERSION: u8 = 6;
/// Maximum length of a piece. Each piece is sent as one frame.
pub const PIECE_LEN_MAX: usize = 60 * 1024;

/// The content of a snapshot. openraft keeps the membership beside it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotContent {
    pub table: Table,
    /// The nodes that have been removed from the cluster.
    pub removed: RemovedNodes,
}

/// Encodes the content in pieces of [`PIECE_LEN_MAX`]. Only the last piece may be shorter.
pub fn encode(
    content: &SnapshotContent,
    sink: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> io::Result<()> {
    let mut sink_error = None;
    let writer = PieceWriter { sink, sink_error: &mut sink_error, current: vec![SNAPSHOT_VERSION] };
    let result = postcard::serialize_with_flavor(content, writer);

    // If the sink has failed, postcard's error is only a stand-in for the real one.
    result.map_err(|e| sink_error.unwrap_or_else(|| io::Error::other(e)))
}

/// Decodes what [`encode`] wrote, regardless of how it is split into pieces.
pub fn decode<Piece: AsRef<[u8]>>(
    pieces: impl Iterator<Item = io::Result<Piece>>,
) -> io::Result<SnapshotContent> {
    let mut reader = PieceReader::new(pieces);

    match reader.take_byte() {
        Ok(SNAPSHOT_VERSION) => {}
        Ok(_) => return Err(io::Error::other("the snapshot has another version")),
        Err(e) => return Err(reader.read_error.unwrap_or_else(|| io::Error::other(e))),
    }

    let mut deserializer = postcard::Deserializer::from_flavor(reader);
    let content = SnapshotContent::deserialize(&mut deserializer);
    let input_end = deserializer.finalize().map_err(io::Error::other)?;

    // Report a failed read first, because postcard sees it only as truncated content.
    match (input_end, content) {
        (InputEnd::ReadFailed(error), _) => Err(error),
        (_, Err(error)) => Err(io::Error::other(error)),
        (InputEnd::TrailingBytes, Ok(_)) => {
            Err(io::Error::other("the snapshot has trailing bytes"))
        }
        (InputEnd::Exhausted, Ok(content)) => Ok(content),
    }
}

/// An output for postcard that passes each piece to a sink as soon as the piece is full.
struct PieceWriter<'s> {
    sink: &'s mut dyn FnMut(Bytes) -> io::Result<()>,
    /// The sink's error, which postcard's error cannot hold.
    sink_error: &'s mut Option<io::Error>,
    /// The unfinished piece, which is shorter than [`PIECE_LEN_MAX`] between two calls.
    current: Vec<u8>,
}

impl PieceWriter<'_> {
    fn finish_piece(&mut self) -> postcard::Result<()> {
        // The snapshot store would read an empty piece back as missing, and rejects a longer one.
        let piece = std::mem::take(&mut self.current);
        debug_assert!((1..=PIECE_LEN_MAX).contains(&piece.len()), "{} bytes", piece.len());

        if let Err(error) = (self.sink)(piece.into()) {
            *self.sink_error = Some(error);
            return Err(postcard::Error::SerializeBufferFull);
        }
        Ok(())
    }
}

impl ser_flavors::Flavor for PieceWriter<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, mut bytes: &[u8]) -> postcard::Result<()> {
        while !bytes.is_empty() {
            let free_len = PIECE_LEN_MAX - self.current.len();
            let (fitting, rest) = bytes.split_at(free_len.min(bytes.len()));
            self.current.extend_from_slice(fitting);
            bytes = rest;

            if self.current.len() == PIECE_LEN_MAX {
                self.finish_piece()?;
            }
        }
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<()> {
        if self.current.is_empty() { Ok(()) } else { self.finish_piece() }
    }
}

/// An input for postcard that holds only one piece in memory at a time.
struct PieceReader<Piece, Pieces> {
    /// The pieces after `current`.
    pieces: Pieces,
    /// The error from reading the pieces, which postcard's error cannot hold.
    read_error: Option<io::Error>,
    /// The piece that is being read. It is `None` before the first piece and after the last one.
    current: Option<Piece>,
    /// The number of bytes of `current` that postcard has taken.
    consumed: usize,
    /// A copy of the last value that spanned several pieces, because postcard needs one slice.
    joined_value: Vec<u8>,
}

/// The state of the input after postcard has stopped reading.
enum InputEnd {
    /// Every byte was consumed.
    Exhausted,
    TrailingBytes,
    ReadFailed(io::Error),
}

impl<Piece: AsRef<[u8]>, Pieces: Iterator<Item = io::Result<Piece>>> PieceReader<Piece, Pieces> {
    fn new(pieces: Pieces) -> Self {
        Self { pieces, read_error: None, current: None, consumed: 0, joined_value: Vec::new() }
    }

    /// Fetches the next piece if the current one is used up, and returns the unread bytes, like
    /// [`io::BufRead::fill_buf`]. An empty slice means the end of the input, or a `read_error`.
    fn fill_buf(&mut self) -> &[u8] {
        while self.unread().is_empty() {
            self.current = None;
            self.consumed = 0;

            match self.pieces.next() {
                Some(Ok(piece)) => self.current = Some(piece),
                Some(Err(error)) => {
                    self.read_error = Some(error);
                    break;
                }
                None => break,
            }
        }
        self.unread()
    }

    /// Returns the bytes of the current piece that have not been consumed.
    fn unread(&self) -> &[u8] {
        &self.current_piece()[self.consumed..]
    }

    /// Returns the whole current piece, or no bytes if there is none.
    fn current_piece(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |piece| piece.as_ref())
    }

    fn take_byte(&mut self) -> postcard::Result<u8> {
        let byte = *self.fill_buf().first().ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        self.consumed += 1;
        Ok(byte)
    }

    /// Takes a value of `len` bytes that continues in later pieces, by copying its parts together.
    fn take_across_pieces(&mut self, len: usize) -> postcard::Result<&[u8]> {
        // Grow the buffer only as bytes arrive, because `len` is untrusted.
        self.joined_value.clear();
        while self.joined_value.len() < len {
            let available = self.fill_buf().len();
            let Some(piece) = &self.current else {
                return Err(postcard::Error::DeserializeUnexpectedEnd);
            };

            let part_len = available.min(len - self.joined_value.len());
            self.joined_value.extend_from_slice(&piece.as_ref()[self.consumed..][..part_len]);
            self.consumed += part_len;
        }
        Ok(&self.joined_value)
    }
}

impl<'de, Piece: AsRef<[u8]> + 'de, Pieces: Iterator<Item = io::Result<Piece>> + 'de>
    de_flavors::Flavor<'de> for PieceReader<Piece, Pieces>
{
    type Remainder = InputEnd;
    type Source = Pieces;

    fn pop(&mut self) -> postcard::Result<u8> {
        self.take_byte()
    }

    /// Fails, because postcard calls this only for values that borrow from the input, and each
    /// piece is dropped after use.
    fn try_take_n(&mut self, _: usize) -> postcard::Result<&'de [u8]> {
        Err(postcard::Error::WontImplement)
    }

    /// Takes `len` bytes that postcard needs only until its next call, for example to copy a
    /// string.
    fn try_take_n_temp<'a>(&'a mut self, len: usize) -> postcard::Result<&'a [u8]>
    where
        'de: 'a,
    {
        let available = self.fill_buf().len();
        if available < len {
            return self.take_across_pieces(len);
        }

        // Most values lie within one piece, and need no copy.
        let start = self.consumed;
        self.consumed += len;
        Ok(&self.current_piece()[start..start + len])
    }

    fn finalize(mut self) -> postcard::Result<InputEnd> {
        // The search for trailing bytes may read another piece, so it can fail too.
        if self.read_error.is_none() {
            self.fill_buf();
        }

        if let Some(error) = self.read_error {
            return Ok(InputEnd::ReadFailed(error));
        }
        Ok(if self.unread().is_empty() { InputEnd::Exhausted } else { InputEnd::TrailingBytes })
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{Action, Command, UnixMillis};

    use super::*;
    use crate::raft::table::Events;

    fn content(names: usize) -> SnapshotContent {
        let mut content = SnapshotContent { removed: [7, 9].into(), ..SnapshotContent::default() };
        for at in 0..names {
            let meta = format!("{{\"m\":\"{}\"}}", "x".repeat(at % 500)).parse().unwrap();
            let name = format!("name-{at}").parse().unwrap();
            let owner = "owner".parse().unwrap();
            let action = Action::register(name, owner, meta, None);
            content
                .table
                .apply(&Command { action, node: 1, at: UnixMillis(0) }, &mut Events::default());
        }
        content
    }

    fn pieces(content: &SnapshotContent) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        encode(content, &mut |piece| {
            pieces.push(piece);
            Ok(())
        })
        .unwrap();
        pieces
    }

    #[test]
    fn content_is_decoded_regardless_of_how_it_is_split() {
        let content = content(1_000);
        let whole = pieces(&content).concat();
        assert!(
            pieces(&content).len() > 3
                && pieces(&content).iter().all(|piece| piece.len() <= PIECE_LEN_MAX)
        );
        assert_eq!(decode(pieces(&content).into_iter().map(Ok)).unwrap(), content);
        for len in [1, 2, 3, 7, 100, 4_096, whole.len()] {
            assert_eq!(decode(whole.chunks(len).map(Ok)).unwrap(), content, "cut into {len}");
        }
    }

    #[test]
    fn truncated_overlong_and_unknown_content_is_rejected() {
        let whole = pieces(&content(10)).concat();
        for len in 0..whole.len() {
            assert!(decode(whole[..len].chunks(5).map(Ok)).is_err(), "cut at {len}");
        }
        let longer = [&whole[..], b"x"].concat();
        assert!(decode(longer.chunks(5).map(Ok)).is_err());
        let other = [&[SNAPSHOT_VERSION + 1], &whole[1..]].concat();
        assert!(
            decode(other.chunks(5).map(Ok)).unwrap_err().to_string().contains("another version")
        );
    }

    #[test]
    fn the_last_piece_is_not_read_again_after_the_end() {
        let pieces = [Ok(b"x")].into_iter();
        let mut reader = PieceReader::new(pieces);
        assert_eq!(reader.take_byte(), Ok(b'x'));
        assert!(reader.take_byte().is_err());
        assert!(reader.take_byte().is_err());
    }

    #[test]
    fn errors_of_reading_and_writing_pieces_are_passed_on() {
        let content = content(1_000);
        let mut taken = 0;
        let full = encode(&content, &mut |_| {
            taken += 1;
            if taken == 3 { Err(io::Error::other("the disk is full")) } else { Ok(()) }
        });
        assert_eq!(full.unwrap_err().to_string(), "the disk is full");
        let torn = pieces(&content)
            .into_iter()
            .take(2)
            .map(Ok)
            .chain([Err(io::Error::other("piece 2 is missing"))]);
        assert_eq!(decode(torn).unwrap_err().to_string(), "piece 2 is missing");
    }
}
