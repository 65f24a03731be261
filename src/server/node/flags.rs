//! Parsers for the values of flags.

use std::ops::RangeInclusive;

use bytesize::ByteSize;

use crate::budget::BUDGET_MIN;

/// Returns a parser for whole numbers within bounds. Its errors name the bounds in words, unlike
/// those of clap's own parser.
pub fn number<T: TryFrom<u64> + 'static>(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = text.parse().ok().filter(|number| bounds.contains(number));
        number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| match *bounds.end() {
            u64::MAX => format!("expected a whole number from {} up", bounds.start()),
            most => format!("expected a whole number from {} to {most}", bounds.start()),
        })
    }
}

/// Parses a value of `--memory`, and returns its bytes.
pub fn memory_size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().and_then(|ByteSize(bytes)| usize::try_from(bytes).ok());
    let (mebibytes, megabytes) = (BUDGET_MIN >> 20, BUDGET_MIN.div_ceil(1_000_000));
    bytes
        .filter(|bytes| *bytes >= BUDGET_MIN)
        .ok_or_else(|| format!("expected a size from {mebibytes}MiB ({megabytes}MB) up, such as 512MiB or 2GiB"))
}

/// Parses a value of `--allow-host`. `*.example` means the same as `.example`.
pub fn host_pattern(text: &str) -> Result<String, String> {
    let text = text.trim();
    let pattern = text.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(text);
    let is_name = pattern.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    match pattern == "*" || (is_name && !pattern.trim_matches('.').is_empty()) {
        true => Ok(pattern.to_owned()),
        false => Err("expected a name without scheme or port, such as registry.example.com or .example.com".to_owned()),
    }
}
