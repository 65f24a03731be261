//! Access tokens and certificates that follow their files (protocol H8).

use std::path::{self, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, fs, io};

use crate::error::AccessError;

/// The origin of an access token, a certificate or a key.
#[derive(Clone)]
pub(crate) enum Source {
    Bytes(Vec<u8>),
    File(PathBuf),
}

impl Source {
    /// Returns a source that can be read repeatedly. A pipe, such as `/dev/stdin`, is read now.
    fn pin(self) -> Result<Self, AccessError> {
        let Self::File(path) = self else { return Ok(self) };
        let pinned = match path.is_file() {
            // The process may change its working directory later.
            true => path::absolute(&path).map(Self::File),
            false => fs::read(&path).map(Self::Bytes),
        };
        pinned.map_err(|error| AccessError::File { path, error: error.into() })
    }

    fn read(&self) -> Result<Vec<u8>, AccessError> {
        let path = match self {
            Self::Bytes(bytes) => return Ok(bytes.clone()),
            Self::File(path) => path,
        };
        // Opening a pipe could block forever.
        let read = fs::metadata(path).and_then(|metadata| match metadata.is_file() {
            true => fs::read(path),
            false => Err(io::Error::other("it is not a regular file")),
        });
        read.map_err(|error| AccessError::File { path: path.clone(), error: error.into() })
    }

    fn path(&self) -> Option<String> {
        match self {
            Self::Bytes(_) => None,
            Self::File(path) => Some(path.display().to_string()),
        }
    }
}

/// Parses the contents of some sources, which are in the order of the sources.
type Parse<T> = fn(&[Vec<u8>]) -> Result<T, AccessError>;

/// A value that is either fixed, or read from its files whenever it is used. Reading each time
/// costs a few microseconds, and leaves no period in which a replaced secret is still sent.
#[derive(Clone)]
pub(crate) enum Reloadable<T> {
    Fixed(T),
    Files(Arc<FileValue<T>>),
}

pub(crate) struct FileValue<T> {
    sources: Vec<Source>,
    parse: Parse<T>,
    loaded: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    /// The last valid value.
    value: T,
    /// The result of the last read, valid or not. Only a different result is parsed and reported.
    contents: Result<Vec<Vec<u8>>, AccessError>,
}

impl<T: Clone> Reloadable<T> {
    /// Reads a value for the first time, when it has to be valid.
    pub fn load(sources: Vec<Source>, parse: Parse<T>) -> Result<Self, AccessError> {
        let sources = sources.into_iter().map(Source::pin).collect::<Result<Vec<_>, _>>()?;
        let contents = read_all(&sources)?;
        let value = parse(&contents)?;
        if sources.iter().all(|source| matches!(source, Source::Bytes(_))) {
            return Ok(Self::Fixed(value));
        }
        let loaded = Mutex::new(Loaded { value, contents: Ok(contents) });
        Ok(Self::Files(Arc::new(FileValue { sources, parse, loaded })))
    }

    /// Returns the value that the files have now, or else the last valid one.
    pub fn current(&self) -> T {
        let files = match self {
            Self::Fixed(value) => return value.clone(),
            Self::Files(files) => files,
        };
        let mut loaded = files.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = read_all(&files.sources);
        if contents != loaded.contents {
            let paths = files.sources.iter().filter_map(Source::path).collect::<Vec<_>>();
            let paths = paths.join(" and ");
            match contents.as_deref().map_err(Clone::clone).and_then(files.parse) {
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
        }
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

fn read_all(sources: &[Source]) -> Result<Vec<Vec<u8>>, AccessError> {
    sources.iter().map(Source::read).collect()
}
