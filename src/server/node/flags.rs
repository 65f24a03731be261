//! Parsers for the values of flags.

use std::ops::RangeInclusive;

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
