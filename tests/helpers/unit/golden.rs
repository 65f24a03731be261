//! Files of golden bytes: one line for each case, with its label and its bytes in hexadecimal.
//!
//! A file's name contains the version of its format, and tests never overwrite a file, so an
//! encoding cannot change unless its version is incremented.

use std::fmt::{Debug, Display, Write};
use std::fs;
use std::path::PathBuf;

use data_encoding::HEXLOWER;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::root;

/// A byte that repeats at least this often is written once, with its count: `07*70000`.
const RUN_LEN_MIN: usize = 32;

/// The labels of types and variants that were renamed after their golden files were recorded: the
/// name in the code, and the name in the files.
const FORMER_NAMES: &[(&str, &str)] = &[
    ("MembershipRejection", "ChangeRefusal"),
    ("Rejection", "Refusal"),
    ("HelloReply::Rejected", "HelloReply::Refused"),
    ("Outcome::Rejected", "Outcome::Refused"),
    ("RaftResponse::Rejected", "RaftResponse::Refused"),
    ("SeedResponse", "SeedAnswer"),
    ("DiskCapacity", "DiskRoom"),
    ("RaftResponse::WithCapacity", "RaftResponse::WithRoom"),
    ("LogCommand", "Step"),
    ("DeleteOutcome", "EndTime"),
    ("Purpose::Bootstrap", "Purpose::Founding"),
];

/// Compares the golden bytes of one format with this build's encoding of the same cases.
pub struct Golden {
    path: PathBuf,
    /// The name of the constant that holds the format's version.
    constant: &'static str,
    lines: String,
    /// Cases whose golden bytes were decoded to another value.
    misread: Vec<String>,
}

impl Golden {
    /// Opens the file of a format such as `cp/step`.
    pub fn new(format: &str, constant: &'static str, version: impl Display) -> Self {
        Self::at(root().join(format!("tests/data/golden/{format}-{version}.txt")), constant)
    }

    /// Opens a golden file by its path.
    pub fn at(path: PathBuf, constant: &'static str) -> Self {
        Self { path, constant, lines: String::new(), misread: Vec::new() }
    }

    /// Returns the golden bytes of all cases whose labels begin with this prefix.
    pub fn samples(&self, prefix: &str) -> Vec<Vec<u8>> {
        let golden = fs::read_to_string(&self.path).unwrap();
        let cases = golden.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(": "));
        cases.map(|(_, hex)| from_hex(hex)).collect()
    }

    /// Returns the golden bytes of the case with this label.
    pub fn sample(&self, label: &str) -> Vec<u8> {
        self.find(label).unwrap_or_else(|| panic!("{} lacks {label}", self.path.display()))
    }

    fn find(&self, label: &str) -> Option<Vec<u8>> {
        let prefix = format!("{}: ", recorded_label(label));
        let golden = fs::read_to_string(&self.path).unwrap_or_default();
        golden.lines().find_map(|line| line.strip_prefix(&prefix)).map(from_hex)
    }

    /// Accepts the cases whose labels begin with this prefix, which no release reads any longer.
    pub fn retire(&mut self, prefix: &str) {
        let golden = fs::read_to_string(&self.path).unwrap();
        for line in golden.lines().filter(|line| line.starts_with(prefix)) {
            writeln!(self.lines, "{line}").unwrap();
        }
    }

    /// Records this build's encoding of a case. Returns the golden bytes, for the caller to decode.
    pub fn bytes(&mut self, label: &str, written: &[u8]) -> Vec<u8> {
        let prefix = format!("{}: ", recorded_label(label));
        assert!(
            !self.lines.lines().any(|line| line.starts_with(&prefix)),
            "two cases are called {label}"
        );
        writeln!(self.lines, "{prefix}{}", to_hex(written)).unwrap();
        // `check` fails for a case that the file lacks.
        self.find(label).unwrap_or_else(|| written.to_vec())
    }

    /// Encodes each value, and decodes its golden bytes. Values are compared by their `Debug`
    /// output, because some openraft types do not implement `PartialEq`.
    pub fn values<T: Debug>(
        &mut self,
        cases: impl IntoIterator<Item = (&'static str, T)>,
        encode: impl Fn(&T) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> Option<T>,
    ) {
        for (label, value) in cases {
            let read = decode(&self.bytes(label, &encode(&value)));
            if format!("{read:?}") != format!("{:?}", Some(value)) {
                self.misread.push(format!("{label} is read as {read:?}"));
            }
        }
    }

    /// Adds values in the encoding that they have inside steps, messages and snapshots.
    pub fn parts<T: Debug + Serialize + DeserializeOwned>(
        &mut self,
        cases: Vec<(&'static str, T)>,
    ) {
        self.values(
            cases,
            |value| postcard::to_stdvec(value).unwrap(),
            |bytes| postcard::from_bytes(bytes).ok(),
        );
    }

    /// Compares all cases with the golden file.
    pub fn check(&self) {
        let golden = String::from_utf8(self.file("txt", self.lines.as_bytes())).unwrap();
        let only_in = |one: &str, other: &str, sign: char| {
            let lines = one.lines().filter(|line| !other.lines().any(|known| known == *line));
            lines.map(|line| format!("{sign} {line}\n")).collect::<String>()
        };
        let changes = only_in(&golden, &self.lines, '-') + &only_in(&self.lines, &golden, '+');
        assert!(changes.is_empty(), "{}\n{changes}", self.advice());
        assert!(self.misread.is_empty(), "{}\n{:#?}", self.advice(), self.misread);
    }

    /// Compares `written` with the golden file that has this extension, and returns its path.
    pub fn check_file(&self, extension: &str, written: &[u8]) -> PathBuf {
        assert!(self.file(extension, written) == written, "{}", self.advice());
        self.path.with_extension(extension)
    }

    /// Returns the content of a golden file. With `UPDATE_GOLDENFILES=1`, creates a missing file.
    fn file(&self, extension: &str, written: &[u8]) -> Vec<u8> {
        let path = self.path.with_extension(extension);
        if !path.exists() && std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|set| set == "1") {
            fs::write(&path, written).unwrap();
        }
        fs::read(&path)
            .unwrap_or_else(|e| panic!("{}: {e}; UPDATE_GOLDENFILES=1 writes it", path.display()))
    }

    fn advice(&self) -> String {
        format!(
            "the format of {} has changed. Released formats are frozen: put the change under a new \
             {}, as CONTRIBUTING.md says. If only this test's cases have changed, delete the file, \
             and write it again with UPDATE_GOLDENFILES=1",
            self.path.display(),
            self.constant
        )
    }
}

/// Returns a label such as `Type::Variant` as the golden files spell it.
fn recorded_label(label: &str) -> String {
    let former = |name| FORMER_NAMES.iter().find(|(now, _)| *now == name).map(|(_, then)| *then);
    if let Some(label) = former(label) {
        return label.to_owned();
    }
    match label.split_once("::") {
        Some((kind, variant)) => format!("{}::{variant}", former(kind).unwrap_or(kind)),
        None => label.to_owned(),
    }
}

fn to_hex(bytes: &[u8]) -> String {
    let runs = bytes.chunk_by(|one, next| one == next);
    let runs = runs.map(|run| match run.len() {
        len @ RUN_LEN_MIN.. => format!(" {:02x}*{len} ", run[0]),
        _ => HEXLOWER.encode(run),
    });
    runs.collect::<String>().trim().to_owned()
}

fn from_hex(text: &str) -> Vec<u8> {
    let part = |part: &str| {
        let (hex, count) = part.split_once('*').unwrap_or((part, "1"));
        HEXLOWER.decode(hex.as_bytes()).unwrap().repeat(count.parse().unwrap())
    };
    text.split_whitespace().flat_map(part).collect()
}
