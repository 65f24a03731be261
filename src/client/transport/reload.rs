//! Access tokens and certificates that follow their files (protocol H8).
//!
//! A client may run for longer than its secrets are valid, so it reads their files again on each
//! use. That costs a few microseconds, and leaves no period in which a replaced secret is still
//! sent. A file may be missing or half written during a rotation. The last valid value then stays
//! in use.

use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use quorate_input::{HIDDEN, Text, may_be_secret};

use crate::error::AccessError;

/// A function that parses a value. It gets the content of each source, in the order of the sources.
type Parse<T> = fn(&[String]) -> Result<T, AccessError>;

/// A value that is either fixed, or read from its files whenever it is used. A value may have
/// several files, such as a certificate and its key.
#[derive(Clone)]
pub(super) enum Reloadable<T> {
    Fixed(T),
    Files(Arc<FileValue<T>>),
}

/// A value with at least one file among its sources.
pub(super) struct FileValue<T> {
    sources: Vec<Source>,
    parse: Parse<T>,
    loaded: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    /// The last valid value.
    value: T,
    /// The result of the last read, valid or not. Only a different result is parsed and logged, so
    /// that a broken file causes one warning, and not one for each request.
    contents: Result<Vec<String>, AccessError>,
}

impl<T: Clone> Reloadable<T> {
    /// Reads a value for the first time, when it has to be valid.
    pub fn load(sources: Vec<Source>, parse: Parse<T>) -> Result<Self, AccessError> {
        let sources: Vec<Source> =
            sources.into_iter().map(Source::make_repeatable).collect::<Result<_, _>>()?;
        let contents = read_all(&sources)?;
        let value = parse(&contents)?;

        if sources.iter().all(|source| matches!(source, Source::Text(_))) {
            return Ok(Self::Fixed(value));
        }
        let loaded = Mutex::new(Loaded { value, contents: Ok(contents) });
        Ok(Self::Files(Arc::new(FileValue { sources, parse, loaded })))
    }

    /// Returns the value that the files have now, or else the last valid one.
    pub fn current(&self) -> T {
        match self {
            Self::Fixed(value) => value.clone(),
            Self::Files(files) => files.reload(),
        }
    }
}

impl<T: Clone> FileValue<T> {
    /// Reads the files, and returns the last valid value.
    fn reload(&self) -> T {
        let mut loaded = self.loaded.lock();
        let contents = read_all(&self.sources);
        if contents == loaded.contents {
            return loaded.value.clone();
        }

        let parsed = match &contents {
            Ok(contents) => (self.parse)(contents),
            Err(error) => Err(error.clone()),
        };
        let paths: Vec<String> = self.sources.iter().filter_map(Source::path).collect();
        let paths = paths.join(" and ");
        match parsed {
            Ok(value) => {
                tracing::info!("reloaded {paths}");
                loaded.value = value;
            }
            Err(error) => tracing::warn!(
                "the previous content of {paths} stays in use until you correct the new \
                 content: {error}"
            ),
        }

        loaded.contents = contents;
        loaded.value.clone()
    }
}

/// Leaves out the value, which may be a secret.
impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reloadable")
    }
}

impl<T: Default> Default for Reloadable<T> {
    fn default() -> Self {
        Self::Fixed(T::default())
    }
}

/// The origin of an access token, a certificate or a key.
#[derive(Clone)]
pub(crate) enum Source {
    Text(String),
    File(PathBuf),
}

impl Source {
    pub fn decode(bytes: &[u8]) -> Self {
        Self::Text(Text::decode(bytes).lossy())
    }

    /// Returns a source that can be read repeatedly. A pipe, such as `/dev/stdin`, is read now.
    fn make_repeatable(self) -> Result<Self, AccessError> {
        let Self::File(path) = self else { return Ok(self) };

        let source = if path.is_file() {
            // The process may change its working directory later.
            path::absolute(&path).map(Self::File)
        } else {
            Text::read(&path).map(|text| Self::Text(text.lossy()))
        };
        source.map_err(|error| {
            // The caller may have passed the content of the file instead of its path.
            let is_hidden = may_be_secret(&path.to_string_lossy()) && !path.exists();
            AccessError::File {
                path: if is_hidden { HIDDEN.into() } else { path },
                error: error.into(),
            }
        })
    }

    fn read(&self) -> Result<String, AccessError> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => read_regular_file(path)
                .map_err(|error| AccessError::File { path: path.clone(), error: error.into() }),
        }
    }

    fn path(&self) -> Option<String> {
        match self {
            Self::Text(_) => None,
            Self::File(path) => Some(path.display().to_string()),
        }
    }
}

fn read_all(sources: &[Source]) -> Result<Vec<String>, AccessError> {
    sources.iter().map(Source::read).collect()
}

/// Reads a file, unless it has been replaced by something like a pipe, which could block forever.
fn read_regular_file(path: &Path) -> io::Result<String> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Text::read(path).map(Text::lossy)
}
