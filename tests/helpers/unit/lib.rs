//! The test helpers that need no server and no runtime, so that the tests of `quorate-gossip`
//! build quickly.

pub mod allocations;
pub mod golden;
pub mod view;

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(3)
        .expect("this crate is in tests/helpers/unit")
}

/// Returns the Markdown files in a directory of the repository and in its subdirectories.
pub fn pages(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join(dir)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(pages(path));
        } else if path.extension() == Some("md".as_ref()) {
            found.push(path);
        }
    }
    found
}

/// Returns one labelled value for each variant of an enum. Fails to compile if a variant is
/// missing.
#[macro_export]
macro_rules! variants {
    ($type:ident { $($variant:ident => $value:expr),* $(,)? }) => {{
        let label = |value: &$type| match value {
            $($type::$variant { .. } => concat!(stringify!($type), "::", stringify!($variant))),*
        };
        vec![$({
            let value = $value;
            assert!(
                matches!(value, $type::$variant { .. }),
                "{value:?} is no {}",
                stringify!($variant)
            );
            (label(&value), value)
        }),*]
    }};
}

/// Parses a literal in a test, such as a name or an id. Panics if it is invalid.
pub fn text<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}
