//! Durations in Go's format: `15000ms`, `1m30s`, `1.8656642436981201s`.

use std::time::Duration;

use super::response::ApiError;

/// Parses a duration that is not negative. `field` names it in the error.
pub(super) fn parse(field: &str, text: &str) -> Result<Duration, ApiError> {
    let bad = || {
        ApiError::bad(format!(
            "invalid duration {text:?}: {field} has to be a duration such as 500ms, 10s or 1m30s"
        ))
    };
    sum(text).ok_or_else(bad)
}

fn sum(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text;
    let mut nanos = 0.0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3_600e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * unit;
        if after.is_empty() {
            return (nanos < i64::MAX as f64).then(|| Duration::from_nanos(nanos.round() as u64));
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, ms) in
            [("0", 0), ("15000ms", 15_000), ("1m30s", 90_000), ("0.001s", 1), (".5h", 1_800_000)]
        {
            assert_eq!(sum(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "1.2.3s", "1d", "1s2", "99999999999999999999h"] {
            assert_eq!(sum(text), None, "{text}");
        }
    }
}
