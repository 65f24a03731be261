//! Parses EDN (extensible data notation, github.com/edn-format/edn), in which Jepsen writes its
//! histories: `{:process 0, :type :ok, :f :cas, :value [1 2]}`.
//!
//! The parser is recursive descent: the first byte of an *element* (a value) decides which function
//! reads it. Histories contain whatever Clojure prints, such as exceptions and records, so the
//! parser also accepts those forms. Tags are kept but not interpreted, and strings are borrowed
//! from the input where possible.
//!
//! Printing an [`Edn`] gives a canonical text, by which the checker compares values.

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

impl EdnError {
    fn new(at: usize, message: impl Into<String>) -> Self {
        Self { at, message: message.into() }
    }
}

const FORM_FEED: u8 = 0x0c;
/// Maximum nesting depth, so that a file of a million brackets does not overflow the stack.
const DEPTH_MAX: usize = 100;
/// Maximum number of parts in one element. A part takes up to 20 times as much space in memory as
/// in the file.
const PARTS_MAX: usize = 2_000_000;

/// A parser that returns the EDN values of a text one at a time.
pub struct EdnReader<'a> {
    text: &'a str,
    /// The offset of the next byte, which is a character boundary except while a string is read.
    at: usize,
    /// The number of elements read since the current top-level element began.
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
        EdnError::new(self.at, message)
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// Skips white space, commas, comments and discarded elements. Each `#_` discards one of the
    /// elements that follow, so `#_ #_ 1 2 3` is 3.
    fn skip_space(&mut self, depth: usize) -> Result<(), EdnError> {
        let mut discards = 0_usize;
        loop {
            match self.peek() {
                Some(b' ' | b'\t' | b'\r' | b'\n' | b',' | FORM_FEED) => self.at += 1,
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

    /// Reads the element that begins here. `depth` is the number of elements around it.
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
            Some(b'[') => Ok(Edn::Sequence(self.collection(b']', depth)?)),
            Some(b'(') => Ok(Edn::Sequence(self.collection(b')', depth)?)),
            Some(b'{') => self.map(depth),
            Some(b'"') => self.string(),
            Some(b'#') => self.dispatch(depth),
            Some(b'\\') => Ok(self.character()),
            Some(b')' | b']' | b'}') => Err(self.error("a bracket is closed that was not opened")),
            Some(_) => self.atom(),
        }
    }

    /// Reads the elements between the opening bracket, which is the next byte, and `closing`.
    fn collection(&mut self, closing: u8, depth: usize) -> Result<Vec<Edn<'a>>, EdnError> {
        let start = self.at;
        self.at += 1;

        let mut elements = Vec::new();
        loop {
            self.skip_space(depth + 1)?;
            match self.peek() {
                None => return Err(EdnError::new(start, "a bracket is opened and never closed")),
                Some(byte) if byte == closing => {
                    self.at += 1;
                    return Ok(elements);
                }
                Some(_) => elements.push(self.element(depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        let elements = self.collection(b'}', depth)?;
        if elements.len() % 2 != 0 {
            return Err(EdnError::new(start, "a map has a key without a value"));
        }

        let mut entries = Vec::with_capacity(elements.len() / 2);
        let mut elements = elements.into_iter();
        while let (Some(key), Some(value)) = (elements.next(), elements.next()) {
            entries.push((key, value));
        }
        Ok(Edn::Map(entries))
    }

    /// Reads an element that begins with `#`, which EDN calls the dispatch character.
    fn dispatch(&mut self, depth: usize) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        self.at += 1;
        match self.peek() {
            Some(b'{') => return Ok(Edn::Set(self.collection(b'}', depth)?)),
            // A regular expression.
            Some(b'"') => return Ok(Edn::Tagged("", Box::new(self.string()?))),
            Some(b'<') => return self.old_object(start),
            _ => {}
        }

        let tag = self.word();
        if tag.is_empty() {
            return Err(self.error("nothing follows a #"));
        }

        // `##Inf`, `##NaN` and `#'a/var` are complete, while any other tag precedes an element.
        if tag.starts_with(['#', '\'']) {
            return Ok(Edn::Symbol(&self.text[start..self.at]));
        }
        self.skip_space(depth + 1)?;
        Ok(Edn::Tagged(tag, Box::new(self.element(depth + 1)?)))
    }

    /// Reads `#<Class text>`, as Clojure printed objects before version 1.7. The text may contain
    /// further objects, but no line break. `start` is the offset of the `#`.
    fn old_object(&mut self, start: usize) -> Result<Edn<'a>, EdnError> {
        debug_assert_eq!(self.peek(), Some(b'<'), "an object begins with #<");
        let mut unclosed = 0_usize;
        for (offset, byte) in self.rest().bytes().enumerate() {
            match byte {
                b'<' => unclosed += 1,
                b'>' => unclosed -= 1,
                b'\n' => break,
                _ => {}
            }
            if unclosed == 0 {
                self.at += offset + 1;
                let object = Edn::Symbol(&self.text[start..self.at]);
                return Ok(Edn::Tagged("object", Box::new(object)));
            }
        }
        Err(self.error("a #< is never closed"))
    }

    /// Reads a string, whose opening quote is the next byte.
    fn string(&mut self) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        self.at += 1;

        let mut has_escapes = false;
        loop {
            match self.peek() {
                None => return Err(EdnError::new(start, "a string is opened and never closed")),
                Some(b'"') => break,
                Some(b'\\') => {
                    has_escapes = true;
                    self.at += 1;
                    self.skip_char();
                }
                Some(_) => self.at += 1,
            }
        }

        let raw = &self.text[start + 1..self.at];
        self.at += 1;
        Ok(Edn::Text(if has_escapes { Cow::Owned(unescape(raw)) } else { Cow::Borrowed(raw) }))
    }

    /// Reads a character such as `\a` or `\newline`, whose backslash is the next byte.
    fn character(&mut self) -> Edn<'a> {
        self.at += 1;
        let start = self.at;

        // The first character counts even if it is a delimiter, as in `\]`.
        self.skip_char();
        self.word();
        Edn::Char(&self.text[start..self.at])
    }

    /// Reads a keyword, a number, a symbol, `nil`, `true` or `false`.
    fn atom(&mut self) -> Result<Edn<'a>, EdnError> {
        let start = self.at;
        let word = self.word();

        if let Some(keyword) = word.strip_prefix(':') {
            if keyword.is_empty() {
                return Err(EdnError::new(start, "nothing follows a colon"));
            }
            return Ok(Edn::Keyword(keyword));
        }

        let unsigned = word.strip_prefix(['+', '-']).unwrap_or(word);
        if unsigned.starts_with(|first: char| first.is_ascii_digit()) {
            let number = word.strip_suffix('N').unwrap_or(word);
            return match number.parse() {
                Ok(integer) => Ok(Edn::Int(integer)),
                Err(_) => Ok(Edn::Number(number)),
            };
        }

        match word {
            "nil" => Ok(Edn::Nil),
            "true" => Ok(Edn::Bool(true)),
            "false" => Ok(Edn::Bool(false)),
            "" => Err(EdnError::new(start, "unexpected character")),
            symbol => Ok(Edn::Symbol(symbol)),
        }
    }

    /// Reads the characters up to the next delimiter.
    fn word(&mut self) -> &'a str {
        let rest = self.rest();
        let len = rest.find(is_delimiter).unwrap_or(rest.len());
        self.at += len;
        &rest[..len]
    }

    /// Skips one character, which may be longer than a byte.
    fn skip_char(&mut self) {
        if let Some(char) = self.rest().chars().next() {
            self.at += char.len_utf8();
        }
    }
}

fn is_delimiter(char: char) -> bool {
    char.is_whitespace() || matches!(char, ',' | '"' | ';' | '(' | ')' | '[' | ']' | '{' | '}')
}

/// Unescapes a string. Invalid escapes are kept verbatim.
fn unescape(mut raw: &str) -> String {
    let mut text = String::with_capacity(raw.len());
    while let Some((before, after)) = raw.split_once('\\') {
        let (char, rest) = split_escape(after).unwrap_or(('\\', after));
        text.push_str(before);
        text.push(char);
        raw = rest;
    }
    text + raw
}

/// Decodes the escape at the start of a text that follows a backslash. Returns the character and
/// the rest of the text, or `None` if the escape is invalid.
fn split_escape(text: &str) -> Option<(char, &str)> {
    let (character, rest) = text.split_at_checked(1)?;
    match character {
        "n" => Some(('\n', rest)),
        "t" => Some(('\t', rest)),
        "r" => Some(('\r', rest)),
        "b" => Some(('\u{8}', rest)),
        "f" => Some(('\u{c}', rest)),
        "\"" => Some(('"', rest)),
        "\\" => Some(('\\', rest)),
        "u" => {
            let (digits, rest) = rest.split_at_checked(4)?;
            let code = u32::from_str_radix(digits, 16).ok()?;
            Some((char::from_u32(code)?, rest))
        }
        _ => None,
    }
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
        let Edn::Map(entries) = self else { return None };
        let (_, value) = entries.iter().find(|(key, _)| *key == Edn::Keyword(keyword))?;
        Some(value)
    }
}

impl fmt::Display for Edn<'_> {
    /// Writes canonical EDN, so that equal elements produce equal strings.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edn::Nil => f.write_str("nil"),
            Edn::Bool(bool) => write!(f, "{bool}"),
            Edn::Int(number) => write!(f, "{number}"),
            Edn::Number(word) | Edn::Symbol(word) => f.write_str(word),
            Edn::Text(text) => write!(f, "{text:?}"),
            Edn::Char(word) => write!(f, "\\{word}"),
            Edn::Keyword(word) => write!(f, ":{word}"),
            Edn::Tagged(tag, element) => write!(f, "#{tag} {element}"),
            Edn::Sequence(elements) => {
                f.write_str("[")?;
                for (index, element) in elements.iter().enumerate() {
                    let separator = if index == 0 { "" } else { " " };
                    write!(f, "{separator}{element}")?;
                }
                f.write_str("]")
            }

            // The order within a set or a map has no meaning, so it must not affect the text.
            Edn::Set(elements) => {
                let elements = elements.iter().map(Edn::to_string);
                write!(f, "#{{{}}}", join_sorted(elements, " "))
            }
            Edn::Map(entries) => {
                let entries = entries.iter().map(|(key, value)| format!("{key} {value}"));
                write!(f, "{{{}}}", join_sorted(entries, ", "))
            }
        }
    }
}

fn join_sorted(texts: impl Iterator<Item = String>, separator: &str) -> String {
    let mut texts: Vec<String> = texts.collect();
    texts.sort_unstable();
    texts.join(separator)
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
