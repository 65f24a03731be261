//! The order of fencing tokens.
//!
//! A history records fencing tokens as text, but they cannot be compared as text: "9" is older than
//! "10", and "ff.1" is older than "100.1".

/// The sort key of a fencing token. A fencing token is either a decimal number, or hexadecimal
/// numbers joined by dots, with the most significant first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenOrder(Vec<u64>);

impl TokenOrder {
    /// Parses a fencing token. Returns `None` if it has no order, and so cannot be used for
    /// fencing.
    pub fn of(token: &str) -> Option<Self> {
        if let Ok(number) = token.parse() {
            return Some(Self(vec![number]));
        }

        // Without a dot, a word such as "face" would pass for a hexadecimal number.
        if !token.contains('.') {
            return None;
        }

        let mut numbers = Vec::new();
        for part in token.split('.') {
            numbers.push(u64::from_str_radix(part, 16).ok()?);
        }
        Some(Self(numbers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_both_modes_are_ordered_as_they_are_issued() {
        assert!(TokenOrder::of("9") < TokenOrder::of("10"));
        assert!(TokenOrder::of("ff.1.aa.2") < TokenOrder::of("100.1.aa.1"));
        assert_eq!(TokenOrder::of("o1"), None);
    }
}
