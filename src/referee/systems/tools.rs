//! Helpers for short-lived tools such as `mount` and `ip`.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

/// Runs a program to completion with this input. If it fails, the error contains its standard
/// error.
pub fn run_tool(command: &mut Command, input: &str) -> anyhow::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child =
        quorate_process::spawn(command).with_context(|| format!("cannot start {program}"))?;

    // Dropping the pipe ends the input. If the program exits before it has read everything, its
    // standard error explains more than the failed write.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }

    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Returns advice on installing the first program that is not on the path. Takes pairs of a program
/// and the Debian package that has it.
pub fn missing_program(programs: &[(&str, &str)]) -> Option<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for (program, package) in programs {
        let is_installed = std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
        if !is_installed {
            return Some(format!(
                "the program {program} is not installed: apt-get install {package}"
            ));
        }
    }
    None
}
