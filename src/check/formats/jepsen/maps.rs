//! Reads events that are EDN maps, as in `history.edn`:
//!
//! ```text
//! {:index 0, :process 0, :type :invoke, :f :write, :value 1}
//! {:index 1, :process 0, :type :ok,     :f :write, :value 1}
//! ```
//!
//! The maps follow each other directly, or are enclosed in one vector or list. In both cases they
//! are parsed one at a time, because a whole history would exceed the size limit for one element.

use super::{CallLog, Kind, LogEvent, is_nemesis};
use crate::formats::FormatError;
use crate::formats::edn::{Edn, EdnError, EdnReader};

const NO_HISTORY: &str = "this is not a history. Pass Quorate's history.ndjson, or Jepsen's \
    history.edn, history.txt or jepsen.log";

/// Returns an error unless the text is EDN that is empty or begins with an event.
pub(super) fn recognise(text: &str) -> Result<(), FormatError> {
    let first = first_element(text).map_err(|error| {
        FormatError::at(text, error.at, format!("{}, so {NO_HISTORY}", error.message))
    })?;
    let Some((offset, element)) = first else { return Ok(()) };

    let map = element.untagged();
    if map.get("process").is_none() && map.get("type").is_none() {
        return Err(FormatError::at(text, offset, NO_HISTORY));
    }
    Ok(())
}

/// Returns the element that should be the first event, with its offset.
fn first_element(text: &str) -> Result<Option<(usize, Edn<'_>)>, EdnError> {
    let mut reader = EdnReader::new(text);
    let is_enclosed = reader.open()?;
    if is_enclosed && reader.close()? {
        return Ok(None);
    }
    reader.next_element()
}

/// Adds all events of the text to `log`.
pub(super) fn read<'a>(text: &'a str, log: &mut CallLog<'a>) -> Result<(), FormatError> {
    let syntax_error = |error: EdnError| {
        FormatError::at(text, error.at, format!("{}. Fix or remove this event", error.message))
    };
    let mut reader = EdnReader::new(text);
    let is_enclosed = reader.open().map_err(syntax_error)?;

    // The position and the `:index` of the latest event.
    let mut line = 1;
    let mut last_offset = 0;
    let mut last_index = i64::MIN;
    loop {
        if is_enclosed && reader.close().map_err(syntax_error)? {
            break;
        }
        let Some((offset, element)) = reader.next_element().map_err(syntax_error)? else {
            if is_enclosed {
                let message = "the history is truncated after this event. Close its bracket";
                return Err(FormatError::new(line, message));
            }
            return Ok(());
        };
        line += text[last_offset..offset].matches('\n').count();
        last_offset = offset;

        // The order of the events stands for real time, so it must be the original order.
        if let Some(&Edn::Int(index)) = element.untagged().get("index") {
            if index < last_index {
                let message = "the :index decreases. Check one run, with its events in order";
                return Err(FormatError::new(line, message));
            }
            last_index = index;
        }

        if let Some(event) = parse_event(line, element)? {
            log.push(event)?;
        }
    }

    // Nothing may follow the closing bracket.
    if let Some((offset, _)) = reader.next_element().map_err(syntax_error)? {
        let message = "there is more data after the history. Put each history in its own file";
        return Err(FormatError::at(text, offset, message));
    }
    Ok(())
}

/// Returns the event of a client, or `None` for the nemesis.
fn parse_event(line: usize, element: Edn<'_>) -> Result<Option<LogEvent<'_>>, FormatError> {
    let fields = Fields::of(line, element)?;

    // The nemesis is recognised first, because its other fields can have any shape.
    let process = match fields.process {
        None | Some(Edn::Nil) => return Err(event_error(line, "the :process is missing")),
        Some(process) => process.to_string(),
    };
    if is_nemesis(&process) {
        return Ok(None);
    }

    let kind = if let Some(Edn::Keyword(kind)) = fields.kind { Kind::parse(kind) } else { None };
    let Some(kind) = kind else {
        return Err(event_error(line, "the :type must be :invoke, :ok, :fail or :info"));
    };
    let Some(Edn::Keyword(function)) = fields.function else {
        return Err(event_error(line, "the :f must be a keyword"));
    };

    let value = fields.value.unwrap_or(Edn::Nil);
    Ok(Some(LogEvent { line, process, kind, function, key: fields.key, value }))
}

/// The fields of a map that an event needs.
#[derive(Default)]
struct Fields<'a> {
    process: Option<Edn<'a>>,
    kind: Option<Edn<'a>>,
    function: Option<Edn<'a>>,
    key: Option<Edn<'a>>,
    value: Option<Edn<'a>>,
}

impl<'a> Fields<'a> {
    fn of(line: usize, mut element: Edn<'a>) -> Result<Self, FormatError> {
        // Clojure prints a record as a map with a tag.
        while let Edn::Tagged(_, inner) = element {
            element = *inner;
        }
        let Edn::Map(entries) = element else {
            return Err(event_error(line, "an event must be a map"));
        };

        let mut fields = Self::default();
        for (name, content) in entries {
            let field = match name {
                Edn::Keyword("process") => &mut fields.process,
                Edn::Keyword("type") => &mut fields.kind,
                Edn::Keyword("f") => &mut fields.function,
                Edn::Keyword("key") => &mut fields.key,
                Edn::Keyword("value") => &mut fields.value,
                _ => continue,
            };
            if field.is_some() {
                return Err(event_error(line, &format!("{name} appears twice")));
            }
            *field = Some(content);
        }
        Ok(fields)
    }
}

fn event_error(line: usize, problem: &str) -> FormatError {
    FormatError::new(line, format!("{problem}. Fix or remove this event"))
}
