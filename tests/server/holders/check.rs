//! Checks that a stale fencing token never follows a newer one in the shared file.

use std::ops::Range;

/// A part of the file in which the docs allow two holders to overlap.
#[derive(Clone, Debug)]
pub struct Allowance {
    pub bytes: Range<usize>,
    /// Maximum number of lines with a stale fencing token in this range.
    pub lines: usize,
}

/// Returns the fencing token and the program name in a line.
pub fn parse(line: &str) -> (u64, &str) {
    let parsed = line
        .trim_end()
        .split_once(' ')
        .and_then(|(token, program)| Some((token.parse().ok()?, program)));
    parsed.unwrap_or_else(|| panic!("not a token and a program: {line:?}"))
}

/// Returns the number of permitted stale fencing tokens, or describes the first violation.
pub fn check(file: &str, mut allowances: Vec<Allowance>) -> Result<usize, String> {
    let mut offset = 0;
    let mut newest = (0, "");
    let mut allowed = 0;
    for line in file.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let (token, program) = parse(line);
        if token > newest.0 {
            newest = (token, program);
        } else if (token, program) != newest {
            let covers = |allowance: &&mut Allowance| {
                allowance.bytes.contains(&offset) && allowance.lines > 0
            };
            // Two programs must never share a fencing token.
            match allowances.iter_mut().find(covers).filter(|_| token < newest.0) {
                Some(allowance) => allowance.lines -= 1,
                None => {
                    return Err(format!(
                        "at byte {offset}, {program} works with token {token} after {newest:?}"
                    ));
                }
            }
            allowed += 1;
        }
        offset += line.len();
    }
    Ok(allowed)
}
