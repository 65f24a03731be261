//! Durations in Go's format, which is a sequence of decimal numbers that each have a unit:
//! `15000ms`, `1m30s`, `1.8656642436981201s`.

use std::time::Duration;

use super::response::ApiError;

/// Parses a duration that is not negative. `field` names it in the error.
pub(super) fn parse(field: &str, text: &str) -> Result<Duration, ApiError> {
    sum_terms(text).ok_or_else(|| {
        ApiError::bad(format!(
            "invalid duration {text:?}: {field} has to be a duration such as 500ms, 10s or 1m30s"
        ))
    })
}

/// Adds up the terms of a duration, such as `1m` and `30s`. Returns `None` if the text is invalid.
fn sum_terms(text: &str) -> Option<Duration> {
    let text = text.strip_prefix('+').unwrap_or(text);

    // Zero is the only number that needs no unit.
    if text == "0" {
        return Some(Duration::ZERO);
    }

    let mut rest = text;
    let mut nanos = 0.0;
    loop {
        let number_len = rest.find(|character| !is_numeric(character))?;
        let (number, after_number) = rest.split_at(number_len);
        let unit_len = after_number.find(is_numeric).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_len);

        nanos += number.parse::<f64>().ok()? * nanos_per_unit(unit)?;
        rest = after_unit;
        if rest.is_empty() {
            break;
        }
    }

    // Go stores a duration as a signed 64-bit number of nanoseconds.
    if nanos >= i64::MAX as f64 {
        return None;
    }
    Some(Duration::from_nanos(nanos.round() as u64))
}

fn is_numeric(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

fn nanos_per_unit(unit: &str) -> Option<f64> {
    match unit {
        "ns" => Some(1.0),
        // Go accepts both the micro sign and the Greek letter mu.
        "us" | "µs" | "μs" => Some(1e3),
        "ms" => Some(1e6),
        "s" => Some(1e9),
        "m" => Some(60e9),
        "h" => Some(3_600e9),
        _ => None,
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
            assert_eq!(sum_terms(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "1.2.3s", "1d", "1s2", "99999999999999999999h"] {
            assert_eq!(sum_terms(text), None, "{text}");
        }
    }
}
