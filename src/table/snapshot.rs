//! Encodes and decodes a snapshot.
//!
//! A snapshot is a byte that names one of the [`formats`](crate::formats), followed by the
//! [`SnapshotContent`] in that format. It is written and read in
//! [pieces](crate::formats::pieces). The encoding has no checksum: the snapshot store and the
//! backup file each add their own.

use std::io;

use bytes::Bytes;

use crate::formats::pieces::{PIECE_LEN_MAX, PieceReader, PieceWriter};
use crate::formats::{v3, v4};
use crate::state::SnapshotContent;

/// The first byte of a snapshot that this release writes.
pub const SNAPSHOT_VERSION: u8 = v4::snapshot::FORMAT;

/// Returns whether this release reads snapshots that begin with this byte.
pub fn is_readable(format: u8) -> bool {
    matches!(format, v3::snapshot::FORMAT | v4::snapshot::FORMAT)
}

/// Encodes the content, and passes it to `sink` piece by piece.
pub fn encode(
    content: &SnapshotContent,
    sink: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> io::Result<()> {
    let mut output = PieceWriter::new(sink);
    output.write(|bytes| bytes.push(SNAPSHOT_VERSION))?;
    v4::snapshot::encode(content, &mut output)?;
    output.finish()
}

/// Decodes what [`encode`] wrote, regardless of how it is split into pieces.
pub fn decode(mut pieces: impl Iterator<Item = io::Result<Bytes>>) -> io::Result<SnapshotContent> {
    let mut input = PieceReader::new(&mut pieces);
    let content = match input.read(|bytes| Ok(bytes.first().map(|format| (*format, 1))))? {
        v3::snapshot::FORMAT => v3::snapshot::decode(&mut input)?,
        v4::snapshot::FORMAT => v4::snapshot::decode(&mut input)?,
        _ => return Err(io::Error::other("the snapshot has another version")),
    };
    input.finish()?;
    Ok(content)
}

/// Decodes a snapshot that is in memory as a whole.
pub fn decode_slice(bytes: &[u8]) -> io::Result<SnapshotContent> {
    decode(bytes.chunks(PIECE_LEN_MAX).map(|piece| Ok(Bytes::copy_from_slice(piece))))
}

/// Encodes a snapshot, and joins its pieces.
pub fn encode_to_vec(content: &SnapshotContent) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(content, &mut |piece| io::Write::write_all(&mut bytes, &piece)).unwrap();
    bytes
}

#[cfg(test)]
mod tests {
    use quorate_api::{Action, UnixMillis};

    use super::*;
    use crate::command::Command;
    use crate::state::Events;

    fn content(names: usize) -> SnapshotContent {
        let mut content = SnapshotContent { removed: [7, 9].into(), ..SnapshotContent::default() };
        for at in 0..names {
            let meta = format!("{{\"m\":\"{}\"}}", "x".repeat(at % 500)).parse().unwrap();
            let name = format!("name-{at}").parse().unwrap();
            let owner = "owner".parse().unwrap();
            let action = Action::register(name, owner, meta, None);
            content.table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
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

    fn decode_split(whole: &[u8], len: usize) -> io::Result<SnapshotContent> {
        decode(whole.chunks(len).map(|piece| Ok(Bytes::copy_from_slice(piece))))
    }

    #[test]
    fn content_is_decoded_regardless_of_how_it_is_split() {
        let content = content(1_000);
        let pieces = pieces(&content);
        let whole = pieces.concat();
        assert!(pieces.len() > 3 && pieces.iter().all(|piece| piece.len() <= PIECE_LEN_MAX));
        assert_eq!(decode(pieces.into_iter().map(Ok)).unwrap(), content);
        for len in [1, 2, 3, 7, 100, 4_096, whole.len()] {
            assert_eq!(decode_split(&whole, len).unwrap(), content, "cut into {len}");
        }
    }

    #[test]
    fn truncated_overlong_and_unknown_content_is_rejected() {
        let whole = pieces(&content(10)).concat();
        for len in 0..whole.len() {
            assert!(decode_split(&whole[..len], 5).is_err(), "cut at {len}");
        }
        for len in [5, whole.len()] {
            assert!(decode_split(&[&whole[..], b"x"].concat(), len).is_err());
        }
        let other = [&[SNAPSHOT_VERSION + 1], &whole[1..]].concat();
        assert!(decode_slice(&other).unwrap_err().to_string().contains("another version"));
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

        let first_two = pieces(&content).into_iter().take(2).map(Ok);
        let torn = first_two.chain([Err(io::Error::other("piece 2 is missing"))]);
        assert_eq!(decode(torn).unwrap_err().to_string(), "piece 2 is missing");
    }
}
