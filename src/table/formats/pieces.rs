//! Writes and reads a snapshot as a stream of small items, such as rows.
//!
//! The table can fill much of the node's memory, so its encoding must not be in memory as a whole.
//! It is cut into *pieces*, which are stored or sent one at a time. The cuts ignore the content, so
//! an item may span several pieces.

use std::io;

use bytes::Bytes;

/// Maximum length of a piece. Each piece is sent as one frame.
pub const PIECE_LEN_MAX: usize = 60 * 1024;
/// Maximum length of an item. Without a limit, a damaged length would buffer the whole snapshot.
const ITEM_LEN_MAX: usize = 4 * 1024 * 1024;

/// An output that passes each piece to a sink as soon as the piece is full.
pub struct PieceWriter<'s> {
    sink: &'s mut dyn FnMut(Bytes) -> io::Result<()>,
    /// The unfinished piece, which is shorter than [`PIECE_LEN_MAX`] between two calls.
    buffer: Vec<u8>,
}

impl<'s> PieceWriter<'s> {
    pub fn new(sink: &'s mut dyn FnMut(Bytes) -> io::Result<()>) -> Self {
        Self { sink, buffer: Vec::new() }
    }

    /// Writes the item that `encode` appends to its argument.
    pub fn write(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        encode(&mut self.buffer);
        while self.buffer.len() >= PIECE_LEN_MAX {
            (self.sink)(Bytes::copy_from_slice(&self.buffer[..PIECE_LEN_MAX]))?;
            self.buffer.drain(..PIECE_LEN_MAX);
        }
        Ok(())
    }

    /// Writes the last piece, unless it is empty, which the snapshot store would read as missing.
    pub fn finish(self) -> io::Result<()> {
        if self.buffer.is_empty() { Ok(()) } else { (self.sink)(self.buffer.into()) }
    }
}

/// An input that holds little more than one piece in memory.
pub struct PieceReader<'p> {
    pieces: &'p mut dyn Iterator<Item = io::Result<Bytes>>,
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that belong to earlier items.
    consumed: usize,
}

impl<'p> PieceReader<'p> {
    pub fn new(pieces: &'p mut dyn Iterator<Item = io::Result<Bytes>>) -> Self {
        Self { pieces, buffer: Vec::new(), consumed: 0 }
    }

    /// Reads one item. `decode` returns the item and its length, or `None` if it needs more bytes,
    /// in which case it is called again.
    pub fn read<T>(
        &mut self,
        mut decode: impl FnMut(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<T> {
        loop {
            if let Some((item, len)) = decode(&self.buffer[self.consumed..])? {
                self.consumed += len;
                return Ok(item);
            }

            self.buffer.drain(..self.consumed);
            self.consumed = 0;
            if self.buffer.len() > ITEM_LEN_MAX {
                return Err(io::Error::other("a row of the snapshot is too long"));
            }
            let Some(piece) = self.pieces.next() else {
                return Err(io::Error::other("the snapshot is truncated"));
            };
            self.buffer.extend_from_slice(&piece?);
        }
    }

    /// Fails unless every byte was read.
    pub fn finish(self) -> io::Result<()> {
        if self.consumed < self.buffer.len() || self.pieces.next().transpose()?.is_some() {
            return Err(io::Error::other("the snapshot has trailing bytes"));
        }
        Ok(())
    }
}
