//! Reads the requests by which a service reports its health, whatever their text is.
//!
//! A program that fails often attaches a stack trace, or the raw output of a command. If the agent
//! rejected such a report, the instance would stay passing until its TTL ended. So the text is
//! shortened while it arrives, and is decoded as far as that is possible.

use serde::Deserialize;

use crate::health::HealthStatus;
use crate::registrations::OUTPUT_LEN_MAX;

/// The parameters whose values are free text.
const TEXT_PARAMETERS: [&str; 2] = ["note", "reason"];
/// Maximum length of such a value in a URL, where a byte can take three.
const ENCODED_LEN_MAX: usize = 3 * OUTPUT_LEN_MAX;
/// The number of bytes that are kept of a long body's end, where its status may be.
pub(super) const TAIL_LEN: usize = 1024;
/// The length of the longest escape in JSON, which is a surrogate pair.
const ESCAPE_LEN_MAX: usize = 12;

/// Returns whether a path is that of a heartbeat or of maintenance mode.
pub(super) fn is_report(path: &str) -> bool {
    let Some(endpoint) = path.strip_prefix("/v1/agent/") else { return false };
    let prefixes = ["check/pass/", "check/warn/", "check/fail/", "check/update/"];
    endpoint == "maintenance"
        || endpoint.starts_with("service/maintenance/")
        || prefixes.iter().any(|prefix| endpoint.starts_with(prefix))
}

/// A filter for the first line of a request, which hyper rejects if it is long or badly encoded.
/// Only the values of [`TEXT_PARAMETERS`] are changed.
#[derive(Debug, Default)]
pub(super) struct RequestLine {
    pub has_ended: bool,
    /// The last bytes outside such a value, which fit `&reason=`.
    recent: [u8; 8],
    /// The length of the current value so far, if it is free text.
    text_len: Option<usize>,
}

impl RequestLine {
    /// Takes the next byte from the client, and appends what hyper should get instead.
    pub fn filter(&mut self, byte: u8, output: &mut Vec<u8>) {
        self.has_ended |= byte == b'\n';
        if self.has_ended || byte == b'&' || byte == b' ' {
            self.text_len = None;
        }

        let Some(len) = &mut self.text_len else {
            output.push(byte);
            self.recent.rotate_left(1);
            self.recent[7] = byte;
            let names = |name: &&str| {
                let before = self.recent[..7].strip_suffix(name.as_bytes());
                before.is_some_and(|before| matches!(before.last(), Some(b'?' | b'&')))
            };
            if byte == b'=' && !self.has_ended && TEXT_PARAMETERS.iter().any(names) {
                self.text_len = Some(0);
            }
            return;
        };

        if *len >= ENCODED_LEN_MAX {
            return;
        }
        if byte.is_ascii_graphic() && !b"\"#<>".contains(&byte) {
            output.push(byte);
            *len += 1;
        } else {
            output.extend(format!("%{byte:02X}").bytes());
            *len += 3;
        }
    }
}

/// Finds the status and the output in a body of `check/update` that is not valid, for example
/// because its middle has been dropped, or its output is not UTF-8.
pub(super) fn salvage(body: &[u8]) -> Option<(HealthStatus, String)> {
    let text = String::from_utf8_lossy(body);
    let lower = text.to_ascii_lowercase();
    let compact = lower.replace(char::is_whitespace, "");
    let status = [HealthStatus::Critical, HealthStatus::Warning, HealthStatus::Passing]
        .into_iter()
        .find(|status| compact.contains(&format!(r#""status":"{}""#, status.as_str())))?;

    let after_name = lower.find(r#""output""#).map_or("", |at| &text[at + r#""output""#.len()..]);
    let (_, encoded) = after_name.split_once('"').unwrap_or_default();
    // A shell script may have inserted the output of a command without escaping it.
    let encoded = encoded.replace('\n', r"\n").replace(char::is_control, " ");

    // The string is closed before the part that may be missing, but not within an escape.
    let len = encoded.len().min(ENCODED_LEN_MAX);
    let decoded = (len.saturating_sub(ESCAPE_LEN_MAX)..=len).rev().find_map(|end| {
        let closed = format!("\"{}\"", encoded.get(..end)?);
        String::deserialize(&mut serde_json::Deserializer::from_str(&closed)).ok()
    });
    Some((status, decoded.unwrap_or(encoded)))
}
