//! Parses EDN (extensible data notation, github.com/edn-format/edn), plus the other forms that
//! Clojure prints. Tags are not interpreted. Strings are borrowed from the input where possible.

use std::borrow::Cow;
use std::fmt;

/// A value in EDN, the notation of Clojure.
#[derive(Clone, PartialEq)]
pub enum Edn<'a> {
    /// `nil`, the absence of a value.
    Nil,
    /// `true` or `false`.
    Bool(bool),
    /// An integer, written with or without the suffix `N`.
    Int(i64),
    /// Number that does not fit an `i64`, as it was written.
    Number(&'a str),
    /// A string, unescaped and without its quotes.
    Text(Cow<'a, str>),
    /// A character as it was written, without its backslash.
    Char(&'a str),
    /// A keyword, without its colon.
    Keyword(&'a str),
    /// A symbol, or a form such as `##Inf` or `#'a/var`.
    Symbol(&'a str),
    /// List or vector.
    Sequence(Vec<Edn<'a>>),
    /// The elements of a set, in input order. Duplicates are kept.
    Set(Vec<Edn<'a>>),
    /// The keys and values of a map, in input order.
    Map(Vec<(Edn<'a>, Edn<'a>)>),
    /// A tag without its `#`, and its element. A regular expression has the empty tag.
    Tagged(&'a str, Box<Edn<'a>>),
}

/// A syntax error, with its offset in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdnError {
    /// The byte offset from the beginning of the text.
    pub at: usize,
    /// A description of the error, without its position.
    pub message: String,
}

/// Maximum nesting depth, so that a file of a million brackets does not overflow the stack.
const DEPTH_MAX: usize = 100;
/// Maximum number of parts in one element. A part takes up to 20 times as much space in memory as
/// in the file.
const PARTS_MAX: usize = 2_000_000;

/// A parser that returns the EDN values of a text one at a time.
pub struct EdnReader<'a> {
    text: &'a str,
    at: usize,
    parts: usize,
}

impl<'a> EdnReader<'a> {
    /// Creates a parser at the beginning of the text.
    pub fn new(text: &'a str) -> Self {
        Self { text, at: 0, parts: 0 }
    }

    /// Returns the next element and the position of its first byte, or `None` at the end.
    pub fn next_element(&mut self) -> Result<Option<(usize, Edn<'a>)>, EdnError> {
        self.skip_space(0)?;
        if self.at == self.text.len() {
            return Ok(None);
        }
        let at = self.at;
        self.parts = 0;
        Ok(Some((at, self.element(0)?)))
    }

    /// Enters a list or vector if one comes next, until [`close`](Self::close).
    pub fn open(&mut self) -> Result<bool, EdnError> {
        self.skip_space(0)?;
        let opens = matches!(self.peek(), Some(b'[' | b'('));
        if opens {
            self.at += 1;
        }
        Ok(opens)
    }

    /// Leaves the list or vector if it ends here.
    pub fn close(&mut self) -> Result<bool, EdnError> {
        self.skip_space(0)?;
        let closes = matches!(self.peek(), Some(b']' | b')'));
        if closes {
            self.at += 1;
        }
        Ok(closes)
    }

    /// Returns the text that has not been read.
    pub fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    /// Creates an error at the current position.
    fn error(&self, message: impl Into<String>) -> EdnError {
        EdnError { at: self.at, message: message.into() }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// Skips white space, commas, comments and discarded elements.
    fn skip_space(&mut self, depth: usize) -> Result<(), EdnError> {
        let mut discards = 0_usize;
        loop {
            match self.peek() {
                Some(b' ' | b'\t' | b'\r' | b'\n' | b',' | 0x0c) => self.at += 1,
                Some(b';') => {
                    let rest = &self.text.as_bytes()[self.at..];
                    self.at += rest.iter().position(|&byte| byte == b'\n').unwrap_or(rest.len());
                }
                Some(b'#') if self.text[self.at..].starts_with("#_") => {
                    self.at += 2;
                    discards += 1;
                }
                _ if discards == 0 => return Ok(()),
                _ => {
                    self.element(depth)?;
                    discards -= 1;
                }
            }
        }
    }

    fn element(&mut self, depth: usize) -> Result<Edn<'a>, EdnError> {
        if depth > DEPTH_MAX {
            return Err(self.error(format!("elements are nested more than {DEPTH_MAX} deep")));
        }
        self.parts += 1;
        if self.parts > PARTS_MAX {
            return Err(self.error(format!("an element has more than {PARTS_MAX} parts")));
        }
        match self.peek() {
            None => Err(self.error("the text ends in the middle of an element")),
            Some(b'[') => Ok(Edn::Sequence(self.until(b']', depth)?)),
            Some(b'(') => Ok(Edn::Sequence(self.until(b')', depth)?)),
            Some(b'{') => self.map(depth),
            Some(b'"') => self.string(),
            Some(b'#') => self.dispatch(depth),
            Some(b'\\') => {
                self.at += 1;
                Ok(Edn::Char(self.word(1)))
            }
            Some(b')' | b']' | b'}') => Err(self.error("a bracket is closed that was not opened")),
            Some(_) => self.atom(),
        }
    }

    fn until(&mut self, end: u8, depth: usize) -> Result<Vec<Edn<'a>>, EdnError> {
        let start = self.at;
        self.at += 1;
        let mut elements = Vec::new();
        loop {
            self.skip_space(depth + 1)?;
            match self.peek() {
                None => {
                    return Err(EdnError {
                        at: start,
                        message: "a bracket is opened and never closed".to_owned(),
                    });
                }
                Some(byte) if byte == end => {
                    self.at += 1;
                    return Ok(elements);
                }
                Some(_) => elements.push(self.element(depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        let elements = self.until(b'}', depth)?;
        if elements.len() % 2 != 0 {
            return Err(EdnError {
                at: start,
                message: "a map has a key without a value".to_owned(),
            });
        }
        let mut entries = Vec::with_capacity(elements.len() / 2);
        let mut elements = elements.into_iter();
        while let (Some(key), Some(value)) = (elements.next(), elements.next()) {
            entries.push((key, value));
        }
        Ok(Edn::Map(entries))
    }

    fn dispatch(&mut self, depth: usize) -> Result<Edn<'a>, EdnError> {
        self.at += 1;
        let start = self.at - 1;
        match self.peek() {
            Some(b'{') => return Ok(Edn::Set(self.until(b'}', depth)?)),
            // A regular expression.
            Some(b'"') => return Ok(Edn::Tagged("", Box::new(self.string()?))),
            Some(b'<') => return self.old_object(start),
            _ => {}
        }
        let tag = self.word(0);
        if tag.is_empty() {
            return Err(self.error("nothing follows a #"));
        }
        // ##Inf, ##NaN, #'a/var
        if tag.starts_with(['#', '\'']) {
            return Ok(Edn::Symbol(&self.text[start..self.at]));
        }
        self.skip_space(depth + 1)?;
        Ok(Edn::Tagged(tag, Box::new(self.element(depth + 1)?)))
    }

    /// Reads `#<Class text>`, as Clojure printed objects before version 1.7.
    fn old_object(&mut self, start: usize) -> Result<Edn<'a>, EdnError> {
        let mut open = 0;
        let end = self.rest().bytes().take_while(|&byte| byte != b'\n').position(|byte| {
            open += i64::from(byte == b'<') - i64::from(byte == b'>');
            open == 0
        });
        self.at += 1 + end.ok_or_else(|| self.error("a #< is never closed"))?;
        Ok(Edn::Tagged("object", Box::new(Edn::Symbol(&self.text[start..self.at]))))
    }

    fn string(&mut self) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        self.at += 1;
        let from = self.at;
        let bytes = self.text.as_bytes();
        let mut escaped = false;
        loop {
            match bytes.get(self.at) {
                None => {
                    return Err(EdnError {
                        at: start,
                        message: "a string is opened and never closed".to_owned(),
                    });
                }
                Some(b'"') => break,
                Some(b'\\') => {
                    escaped = true;
                    self.at += 1;
                    // The escaped character may be longer than a byte.
                    self.at += self
                        .text
                        .get(self.at..)
                        .and_then(|rest| rest.chars().next())
                        .map_or(0, char::len_utf8);
                }
                Some(_) => self.at += 1,
            }
        }
        let raw = &self.text[from..self.at];
        self.at += 1;
        Ok(Edn::Text(if escaped { Cow::Owned(unescape(raw)) } else { Cow::Borrowed(raw) }))
    }

    /// Returns the characters up to the next delimiter, at least `least` of them.
    fn word(&mut self, least: usize) -> &'a str {
        let rest = &self.text[self.at..];
        let end = rest
            .char_indices()
            .enumerate()
            .find(|&(count, (_, char))| {
                count >= least
                    && (char.is_whitespace()
                        || matches!(char, ',' | '"' | ';' | '(' | ')' | '[' | ']' | '{' | '}'))
            })
            .map_or(rest.len(), |(_, (index, _))| index);
        self.at += end;
        &rest[..end]
    }

    fn atom(&mut self) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        let word = self.word(0);
        if let Some(keyword) = word.strip_prefix(':') {
            if keyword.is_empty() {
                return Err(EdnError { at: start, message: "nothing follows a colon".to_owned() });
            }
            return Ok(Edn::Keyword(keyword));
        }
        let digits = word.strip_prefix(['+', '-']).unwrap_or(word);
        if digits.starts_with(|first: char| first.is_ascii_digit()) {
            let number = word.strip_suffix('N').unwrap_or(word);
            return Ok(number.parse().map_or(Edn::Number(number), Edn::Int));
        }
        Ok(match word {
            "nil" => Edn::Nil,
            "true" => Edn::Bool(true),
            "false" => Edn::Bool(false),
            "" => {
                return Err(EdnError { at: start, message: "unexpected character".to_owned() });
            }
            symbol => Edn::Symbol(symbol),
        })
    }
}

/// Unescapes a string. Invalid escapes are kept verbatim.
fn unescape(mut raw: &str) -> String {
    let mut text = String::with_capacity(raw.len());
    while let Some((before, after)) = raw.split_once('\\') {
        let code = after.get(1..5).and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let (char, len) = match (after.bytes().next(), code.and_then(char::from_u32)) {
            (Some(b'n'), _) => ('\n', 1),
            (Some(b't'), _) => ('\t', 1),
            (Some(b'r'), _) => ('\r', 1),
            (Some(b'b'), _) => ('\u{8}', 1),
            (Some(b'f'), _) => ('\u{c}', 1),
            (Some(byte @ (b'"' | b'\\')), _) => (char::from(byte), 1),
            (Some(b'u'), Some(char)) => (char, 5),
            (_, _) => ('\\', 0),
        };
        text.push_str(before);
        text.push(char);
        raw = &after[len..];
    }
    text + raw
}

impl<'a> Edn<'a> {
    /// Returns the element without its tags: the map of a record, for example.
    pub fn untagged(&self) -> &Edn<'a> {
        match self {
            Edn::Tagged(_, element) => element.untagged(),
            element => element,
        }
    }

    /// Returns whether the printed form does not identify the value, because it contains an
    /// object's address, an elided part or invalid UTF-8.
    pub fn is_opaque(&self) -> bool {
        match self {
            Edn::Nil | Edn::Bool(_) | Edn::Int(_) => false,
            Edn::Symbol("...") | Edn::Tagged("object", _) => true,
            Edn::Text(text) => text.contains(char::REPLACEMENT_CHARACTER),
            Edn::Number(word) | Edn::Char(word) | Edn::Keyword(word) | Edn::Symbol(word) => {
                word.contains(char::REPLACEMENT_CHARACTER)
            }
            Edn::Sequence(elements) | Edn::Set(elements) => elements.iter().any(Edn::is_opaque),
            Edn::Map(entries) => {
                entries.iter().any(|(key, value)| key.is_opaque() || value.is_opaque())
            }
            Edn::Tagged(_, element) => element.is_opaque(),
        }
    }

    /// Returns the value of a keyword, if this is a map that has it.
    pub fn get(&self, keyword: &str) -> Option<&Edn<'a>> {
        match self {
            Edn::Map(entries) => entries
                .iter()
                .find(|(key, _)| *key == Edn::Keyword(keyword))
                .map(|(_, value)| value),
            _ => None,
        }
    }
}

impl fmt::Display for Edn<'_> {
    /// Writes canonical EDN, so that equal elements produce equal strings.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn sorted(texts: impl Iterator<Item = String>, separator: &str) -> String {
            let mut texts: Vec<String> = texts.collect();
            texts.sort_unstable();
            texts.join(separator)
        }
        match self {
            Edn::Nil => f.write_str("nil"),
            Edn::Bool(bool) => write!(f, "{bool}"),
            Edn::Int(number) => write!(f, "{number}"),
            Edn::Number(word) | Edn::Symbol(word) => f.write_str(word),
            Edn::Text(text) => write!(f, "{text:?}"),
            Edn::Char(word) => write!(f, "\\{word}"),
            Edn::Keyword(word) => write!(f, ":{word}"),
            Edn::Sequence(elements) => {
                f.write_str("[")?;
                for (index, element) in elements.iter().enumerate() {
                    write!(f, "{}{element}", if index == 0 { "" } else { " " })?;
                }
                f.write_str("]")
            }
            Edn::Set(elements) => {
                write!(f, "#{{{}}}", sorted(elements.iter().map(Edn::to_string), " "))
            }
            Edn::Map(entries) => {
                write!(
                    f,
                    "{{{}}}",
                    sorted(entries.iter().map(|(key, value)| format!("{key} {value}")), ", ")
                )
            }
            Edn::Tagged(tag, element) => write!(f, "#{tag} {element}"),
        }
    }
}

impl fmt::Debug for Edn<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, EdnError> {
        EdnReader::new(text).next_element().map(|element| element.unwrap().1.to_string())
    }

    #[test]
    fn the_forms_that_clojure_prints_have_one_canonical_text() {
        for (text, canonical) in [
            ("(1N, +2 #_ #_ 3 [4] true) ; rest", "[1 2 true]"),
            ("{:b #{2 1} :a nil}", "{:a nil, :b #{1 2}}"),
            (r"[\] \newline ##Inf #'a/var]", r"[\] \newline ##Inf #'a/var]"),
            (r#""\u00e9\t\"\\\é""#, r#""é\t\"\\\\é""#),
            ("[#<A <b>> #inst \"1\"]", "[#object #<A <b>> #inst \"1\"]"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(canonical));
        }
    }

    #[test]
    fn a_syntax_error_has_its_position() {
        for (text, at, message) in [
            ("[1 }", 3, "was not opened"),
            ("[{:a 1 :b}]", 1, "key without a value"),
            ("[# a]", 2, "nothing follows a #"),
            ("[1 \"a\\", 3, "never closed"),
            ("[\u{a0}]", 1, "unexpected character"),
            ("#_", 2, "ends in the middle"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.at == at && error.message.contains(message), "{text}: {error:?}");
        }
    }
}
