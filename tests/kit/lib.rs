//! The test helpers that need no server and no runtime, so that the tests of `quorate-gossip`
//! build quickly.

pub mod allocations;
pub mod golden;
pub mod view;

use std::fmt::Debug;
use std::path::Path;
use std::str::FromStr;

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/kit")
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
