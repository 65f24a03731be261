//! Entries as *rows*, a compact form for long lists, large entries and the state of a watch.
//!
//! A row is one line of values that are separated by tabs. No value can contain a tab or a line
//! break, so nothing is escaped:
//!
//! | column | value |
//! |---|---|
//! | flags | `n` for a name or `m` for a member, then `h` if hidden, and `l` if lingering |
//! | key, holder | the name and its owner, or the group and the member |
//! | token, revision | the revision is empty if it equals the fencing token |
//! | lease | empty if there is none |
//! | node, time | the time is in milliseconds since 1970 |
//! | metadata | JSON, or empty if it is omitted |
//! | created, locks | only for a name that has counters |
//!
//! A reader ignores further flags and columns. A list ends with an empty line, so that a reader
//! notices a list that was cut off, even through a proxy that does not pass the error on.

use super::error::DecodeError;
use crate::model::entry::{Counters, Entry, Holder, UnixMillis};
use crate::model::ident::{Meta, Mode};
use crate::model::token::{Revision, Token};

/// The content type of a list of rows.
pub const CONTENT_TYPE: &str = "text/tab-separated-values; charset=utf-8";
/// The `event:` of a watch's state in rows.
pub(super) const EVENT: &str = "rows";
/// The usual length of a row, for which a buffer is allocated.
const ROW_LEN_USUAL: usize = 96;

/// Writes a part of a list. The last part gets the end mark.
pub fn write(entries: &[Entry], is_last: bool) -> Vec<u8> {
    let len = entries.iter().map(|entry| ROW_LEN_USUAL + entry.meta.size()).sum::<usize>();
    let mut text = String::with_capacity(len + 1);
    for entry in entries {
        write_row(&mut text, entry);
    }
    if is_last {
        text.push('\n');
    }
    text.into()
}

/// Writes a page of a watch's state as a server-sent event. A page without entries has no event.
pub fn event(entries: &[Entry]) -> Vec<u8> {
    if entries.is_empty() {
        return Vec::new();
    }

    let mut text = format!("event: {EVENT}\n");
    text.reserve(ROW_LEN_USUAL * entries.len());
    for entry in entries {
        text.push_str("data: ");
        write_row(&mut text, entry);
    }
    text.push('\n');
    text.into()
}

fn write_row(text: &mut String, entry: &Entry) {
    let (kind, key) = match &entry.holder {
        Holder::Owner(name, _) => ('n', name.as_str()),
        Holder::Member(group, _) => ('m', group.as_str()),
    };
    text.push(kind);
    text.extend(entry.hidden.then_some('h'));
    text.extend(entry.lingering.then_some('l'));

    let mut push = |value: &str| {
        text.push('\t');
        text.push_str(value);
    };
    let mut digits = itoa::Buffer::new();
    push(key);
    push(entry.holder_text());
    match &entry.token {
        Token::Cp(token) => push(digits.format(*token)),
        Token::Ap(token) => push(&token.text()),
    }
    match &entry.revision {
        Revision::Cp(revision) if entry.token == Token::Cp(*revision) => push(""),
        Revision::Cp(revision) => push(digits.format(*revision)),
        Revision::Ap(revision) => push(revision),
    }
    push(entry.lease.as_ref().map_or("", |lease| lease.as_str()));
    push(digits.format(entry.node));
    push(digits.format(entry.since.0));
    push(if entry.meta.is_omitted() { "" } else { entry.meta.as_str() });
    if let Some(counters) = &entry.counters {
        push(digits.format(counters.created));
        push(digits.format(counters.locks));
    }
    text.push('\n');
}

/// Parses one row, without its line break.
pub(super) fn read_row(mode: Mode, row: &str) -> Result<Entry, DecodeError> {
    let mut columns = row.split('\t');
    let mut next = || columns.next().ok_or(DecodeError::Row);

    let flags = next()?;
    let holder = match flags.as_bytes().first() {
        Some(b'n') => Holder::Owner(next()?.parse()?, next()?.parse()?),
        Some(b'm') => Holder::Member(next()?.parse()?, next()?.parse()?),
        _ => return Err(DecodeError::Row),
    };
    let token = next()?;
    let revision = next()?;
    let lease = next()?;
    let node = next()?.parse().or(Err(DecodeError::Row))?;
    let since = next()?.parse().or(Err(DecodeError::Row))?;
    let meta = next()?;
    let mut number = || columns.next()?.parse().ok();
    let counters = number().zip(number()).map(|(created, locks)| Counters { created, locks });

    Ok(Entry {
        holder,
        meta: if meta.is_empty() { Meta::omitted() } else { meta.parse()? },
        lease: if lease.is_empty() { None } else { Some(lease.parse()?) },
        token: Token::parse(mode, token)?,
        revision: Revision::parse(mode, if revision.is_empty() { token } else { revision })?,
        node,
        since: UnixMillis(since),
        hidden: flags.contains('h'),
        lingering: flags.contains('l'),
        counters: counters.map(Box::new),
    })
}

/// A decoder of a list of rows, however its bytes are split into chunks.
#[derive(Debug, Default)]
pub struct RowDecoder {
    /// The beginning of a row whose line break has not arrived yet.
    partial: Vec<u8>,
    has_ended: bool,
}

impl RowDecoder {
    /// Returns the entries whose rows these bytes complete.
    pub fn push(&mut self, mode: Mode, bytes: &[u8]) -> Result<Vec<Entry>, DecodeError> {
        let complete_len = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let (complete, rest) = bytes.split_at(complete_len);

        let mut entries = Vec::new();
        if !complete.is_empty() {
            self.partial.extend_from_slice(complete);
            let text = str::from_utf8(&self.partial).or(Err(DecodeError::Row))?;
            for row in text.split_terminator('\n') {
                self.has_ended = row.is_empty();
                if !self.has_ended {
                    entries.push(read_row(mode, row)?);
                }
            }
            self.partial.clear();
        }
        self.partial.extend_from_slice(rest);
        Ok(entries)
    }

    /// Fails unless the bytes so far are a whole list.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.has_ended && self.partial.is_empty() { Ok(()) } else { Err(DecodeError::CutOff) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "n\t a\u{2028}é\tw 1\t5\t\t\t1\t1700000000000\t{}\n\
        mhl\tweb\tw2\t6\t9\tlease\t2\t7\t{\"a\":\"\\t\\n\"}\n\
        nl\tlarge\tw3\t7\t\t\t3\t8\t\t4\t2\n\n";

    fn decode(chunks: &[&[u8]]) -> Result<Vec<Entry>, DecodeError> {
        let mut decoder = RowDecoder::default();
        let mut entries = Vec::new();
        for chunk in chunks {
            entries.extend(decoder.push(Mode::Cp, chunk)?);
        }
        decoder.finish().map(|()| entries)
    }

    #[test]
    fn a_list_is_read_back_from_any_chunks_and_never_from_a_part() {
        for at in 0..LIST.len() {
            let (first, rest) = LIST.as_bytes().split_at(at);
            let entries = decode(&[first, rest]).unwrap();
            assert_eq!(write(&entries, true), LIST.as_bytes());
            assert!(entries[1].hidden && entries[2].lingering && entries[2].meta.is_omitted());
            assert!(matches!(decode(&[first]), Err(DecodeError::CutOff)), "cut at {at}");
        }
    }

    #[test]
    fn flags_and_columns_of_later_releases_are_ignored() {
        let later = read_row(Mode::Cp, "nx\ta\tw\t5\t\t\t1\t2\t{}\tmore").unwrap();
        assert_eq!(later, read_row(Mode::Cp, "n\ta\tw\t5\t5\t\t1\t2\t{}").unwrap());
    }
}
