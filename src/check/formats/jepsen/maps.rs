//! Reads events that are EDN maps: in one vector or list, or one after the other.

use super::{CallLog, Kind, LogEvent, is_nemesis};
use crate::formats::FormatError;
use crate::formats::edn::{Edn, EdnError, EdnReader};

const NO_HISTORY: &str = "this is not a history. Pass Quorate's history.ndjson, or Jepsen's \
    history.edn, history.txt or jepsen.log";

/// Returns an error unless the text is EDN that is empty or begins with an event.
pub(super) fn recognise(text: &str) -> Result<(), FormatError> {
    let mut reader = EdnReader::new(text);
    let first = reader.open().and_then(|inside| {
        if inside && reader.close()? { Ok(None) } else { reader.next_element() }
    });
    match first {
        Ok(None) => Ok(()),
        Ok(Some((_, first)))
            if ["process", "type"].iter().any(|field| first.untagged().get(field).is_some()) =>
        {
            Ok(())
        }
        Ok(Some((at, _))) => Err(FormatError::at(text, at, NO_HISTORY)),
        Err(error) => {
            Err(FormatError::at(text, error.at, format!("{}, so {NO_HISTORY}", error.message)))
        }
    }
}

pub(super) fn read<'a>(text: &'a str, log: &mut CallLog<'a>) -> Result<(), FormatError> {
    let unreadable = |error: EdnError| {
        FormatError::at(text, error.at, format!("{}. Fix or remove this event", error.message))
    };
    let mut reader = EdnReader::new(text);
    let inside = reader.open().map_err(unreadable)?;
    let mut line = 1;
    let mut counted = 0;
    let mut last_index = None;
    while !(inside && reader.close().map_err(unreadable)?) {
        let Some((at, element)) = reader.next_element().map_err(unreadable)? else {
            let torn = FormatError::new(
                line,
                "the history is truncated after this event. Close its bracket",
            );
            return if inside { Err(torn) } else { Ok(()) };
        };
        line += text[counted..at].matches('\n').count();
        counted = at;
        // The order of the events stands for real time.
        if let Some(&Edn::Int(index)) = element.untagged().get("index")
            && last_index.replace(index).is_some_and(|last| index < last)
        {
            return Err(FormatError::new(
                line,
                "the :index decreases. Check one run, with its events in order",
            ));
        }
        if let Some(event) = event(line, element)? {
            log.push(event)?;
        }
    }
    match reader.next_element().map_err(unreadable)? {
        None => Ok(()),
        Some((at, _)) => Err(FormatError::at(
            text,
            at,
            "there is more data after the history. Put each history in its own file",
        )),
    }
}

/// Returns the event of a client, or `None` for the nemesis.
fn event(line: usize, mut element: Edn<'_>) -> Result<Option<LogEvent<'_>>, FormatError> {
    let error =
        |message: &str| FormatError::new(line, format!("{message}. Fix or remove this event"));
    while let Edn::Tagged(_, inner) = element {
        element = *inner;
    }
    let Edn::Map(entries) = element else { return Err(error("an event must be a map")) };
    let mut process = None;
    let mut kind = None;
    let mut f = None;
    let mut key = None;
    let mut value = None;
    for (name, content) in entries {
        let field = match name {
            Edn::Keyword("process") => &mut process,
            Edn::Keyword("type") => &mut kind,
            Edn::Keyword("f") => &mut f,
            Edn::Keyword("key") => &mut key,
            Edn::Keyword("value") => &mut value,
            _ => continue,
        };
        if field.replace(content).is_some() {
            return Err(error(&format!("{name} appears twice")));
        }
    }
    let process = process
        .filter(|process| *process != Edn::Nil)
        .ok_or_else(|| error("the :process is missing"))?;
    let process = process.to_string();
    if is_nemesis(&process) {
        return Ok(None);
    }
    let kind = if let Some(Edn::Keyword(kind)) = kind { Kind::parse(kind) } else { None };
    let kind = kind.ok_or_else(|| error("the :type must be :invoke, :ok, :fail or :info"))?;
    let Some(Edn::Keyword(f)) = f else { return Err(error("the :f must be a keyword")) };
    Ok(Some(LogEvent { line, process, kind, f, key, value: value.unwrap_or(Edn::Nil) }))
}
