//! Rejects environment variables that a command would ignore or misread. With `QUORATE_SEED` for
//! `QUORATE_SEEDS`, for example, each server would bootstrap a cluster of its own.
//!
//! An unknown variable is an error only if it resembles a setting of the command, because users'
//! scripts and Kubernetes also define variables that begin with `QUORATE_`. A service under systemd
//! has an environment file of its own, so there every unknown variable is an error.
//!
//! Both functions take the definition of the command line as a function, because building it takes
//! time, and most commands run without any variable.

use std::collections::BTreeSet;
use std::env;

use clap::Command;
use strsim::osa_distance;

use super::local_cluster::control::PORT_VARIABLE;
use super::servers::systemd;

const PREFIX: &str = "QUORATE_";
/// The variable that `lock` passes to its command, which may be `quorate` again.
const FENCING_TOKEN: &str = "QUORATE_FENCING_TOKEN";

/// Trims the values of all settings. A value from a Kubernetes Secret often ends with a newline,
/// and one from a Windows file with a carriage return. Call this before starting any thread.
#[allow(unsafe_code)]
pub(super) fn trim_values(program: fn() -> Command) {
    for (name, _) in variables() {
        let Ok(value) = env::var(&name) else { continue };
        let trimmed = quorate_input::trim(&value);
        if trimmed != value && settings(&program()).contains(&name) {
            // SAFETY: no other thread exists yet.
            unsafe { env::set_var(name, trimmed) };
        }
    }
}

/// Checks the variables for the command that the first argument names.
pub(super) fn check(program: fn() -> Command) -> Result<(), String> {
    let variables = variables();
    if variables.is_empty() {
        return Ok(());
    }
    let program = program();
    let first_argument = env::args_os().nth(1).unwrap_or_default();
    let Some(command) = program.find_subcommand(first_argument) else { return Ok(()) };

    let own = settings(command);
    let all = settings(&program);
    let command = command.get_name();
    let is_service = systemd::is_supervised() && ["serve", "agent"].contains(&command);
    let advice = format!("correct or remove it (`quorate {command} --help` lists the settings)");

    for (name, value) in variables {
        if own.contains(&name) {
            check_value(&name, &value)?;
            continue;
        }

        let unknown = format!("{name} is not a setting of `quorate {command}`");
        if all.contains(&name) || name == FENCING_TOKEN {
            if !is_service {
                continue;
            }
            // A shell may read the service's file too. But a client's access token there is most
            // likely a typo for `QUORATE_CREDENTIALS`, without which the server admits everybody.
            if name.starts_with("QUORATE_CREDENTIAL")
                && env::var_os("QUORATE_CREDENTIALS").is_none()
                && env::var_os("QUORATE_INITIAL_CREDENTIALS").is_none()
            {
                return Err(format!("{unknown}: {advice}"));
            }
            tracing::warn!("{name} has no effect on `quorate {command}`: {advice}");
            continue;
        }

        let uppercase = name.to_ascii_uppercase();
        let similar = own.iter().filter(|setting| resembles(&uppercase, setting));
        match similar.min_by_key(|setting| osa_distance(&uppercase, setting)) {
            Some(setting) if !is_from_kubernetes(&name) => {
                return Err(format!("{unknown}: did you mean {setting}? If not, rename it"));
            }
            _ if is_service => return Err(format!("{unknown}: {advice}")),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the variables whose first word is ours, in any case and with at most one typo.
pub(super) fn variables() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        let first_word = name.split_inclusive('_').next().unwrap_or_default();
        if osa_distance(&first_word.to_ascii_uppercase(), PREFIX) <= 1 && first_word != name {
            found.push((name, value.to_string_lossy().into_owned()));
        }
    }
    found
}

/// Returns the variables that a command or one of its subcommands reads.
fn settings(command: &Command) -> BTreeSet<String> {
    let declared = command.get_arguments().filter_map(|argument| argument.get_env()?.to_str());
    let mut names = BTreeSet::from_iter(declared.map(str::to_owned));

    // These two have no flag, and every command that takes endpoints reads them.
    if names.contains("QUORATE_ENDPOINTS") {
        names.extend(["QUORATE_CREDENTIAL", PORT_VARIABLE].map(str::to_owned));
    }
    names.extend(command.get_subcommands().flat_map(settings));
    names
}

/// Rejects a value that cannot be meant. The error never quotes the value.
fn check_value(name: &str, value: &str) -> Result<(), String> {
    if ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.ends_with(*quote)) {
        return Err(format!(
            "the value of {name} is in quotes: remove them (`docker --env-file` keeps quotes)"
        ));
    }

    if value.split(char::is_whitespace).skip(1).any(|word| word.starts_with('#')) {
        return Err(format!(
            "the value of {name} has a comment, which systemd and Docker pass on: move it to a \
             line of its own"
        ));
    }

    // The error for a missing file would print the secret.
    if name != "QUORATE_CREDENTIAL" && quorate_input::has_secret(value) {
        return Err(format!("{name} has the content of a file: set it to the path of a file"));
    }
    Ok(())
}

/// Returns whether a name is a setting with a typo, or with a word more or less at either end.
fn resembles(name: &str, setting: &str) -> bool {
    // Two typos would turn many short words into each other, such as HOME and NAME.
    let typos_max = if setting.len() - PREFIX.len() > 5 { 2 } else { 1 };
    if osa_distance(name, setting) <= typos_max {
        return true;
    }

    if name.strip_prefix(setting).is_some_and(|rest| ["DIR", "FILE", "PATH"].contains(&rest)) {
        return true;
    }

    let mut words = [name, setting].map(|name| Vec::from_iter(name.split('_').skip(1)));
    words.sort_by_key(Vec::len);
    let [shorter, longer] = words;
    longer.len() == shorter.len() + 1
        && (longer.starts_with(&shorter) || longer.ends_with(&shorter))
}

/// Returns whether Kubernetes may have set a variable for a Service, such as `quorate-peer`.
fn is_from_kubernetes(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.split('_').any(|word| word == "PORT")
}
