//! Keeps a misplaced secret, such as a key in a flag that expects its path, out of the output.
//!
//! Any later error or log line may quote a path or an address. Such a value is therefore rejected
//! here, before a command sees it. clap quotes values too, in its errors and in its help.

use std::any::TypeId;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use quorate_api::{CredentialName, LeaseId};
use quorate_input::{HIDDEN, has_secret, may_be_secret};
use quorate_server::check_not_token;

use super::environment;

/// Rejects a path, a setting or an id that is a secret. Others, such as messages, are free.
pub(super) fn check(command: &Command, matches: &ArgMatches) -> Result<(), String> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let kind = argument.get_value_parser().type_id();
        let is_path = kind == TypeId::of::<PathBuf>();
        let is_id = kind == TypeId::of::<CredentialName>() || kind == TypeId::of::<LeaseId>();
        if !is_path && !is_id && argument.get_env().is_none() {
            continue;
        }
        let Ok(Some(values)) = matches.try_get_raw(id) else { continue };

        // clap has split a list at its commas, even inside a password.
        let value = Vec::from_iter(values.map(|value| value.to_string_lossy())).join(",");
        let name = match (matches.value_source(id), argument.get_env(), argument.get_long()) {
            (Some(ValueSource::EnvVariable), Some(variable), _) => variable.display().to_string(),
            (_, _, Some(flag)) => format!("--{flag}"),
            (_, _, None) => id.to_uppercase(),
        };

        if is_id {
            check_not_token(&value).map_err(|reason| format!("{name}: {reason}"))?;
            continue;
        }

        // A directory or an output need not exist yet, so a mere suspicion must not reject it.
        let path = Path::new(&value);
        let is_file_setting = argument.get_env().is_some()
            && argument.get_value_names().is_some_and(|names| names == ["FILE"]);
        let has_directory = path.parent().is_some_and(|it| it.parent().is_some() && it.exists());
        let is_secret =
            has_secret(&value) || (is_file_setting && !has_directory && may_be_secret(&value));
        if is_path && is_secret && !path.exists() {
            return Err(format!(
                "{name} is not the path of a file, and is not shown because it may be a secret: \
                 save the secret in a file, and pass its path"
            ));
        }
        let has_user = value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
        if !is_path && (is_secret || has_user) {
            return Err(format!(
                "{name} has a secret, a user or a password: remove it, and pass an access token \
                 with --credential-file"
            ));
        }
    }

    match matches.subcommand().and_then(|(name, rest)| Some((command.find_subcommand(name)?, rest)))
    {
        Some((subcommand, matches)) => check(subcommand, matches),
        None => Ok(()),
    }
}

/// Returns the text of an error of clap without the value that it quotes, if that may be a secret.
pub(super) fn redact(error: &clap::Error) -> Option<String> {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) if !text.is_empty() => Some(text.as_str()),
        _ => None,
    };
    let argument = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue)
        .or(context(ContextKind::InvalidSubcommand))
        .or(argument)?;

    // A header may have a password of any form.
    let is_header =
        argument.is_some_and(|flag| flag.starts_with("--check-header") && flag != value);
    if !is_header && !may_be_secret(value) {
        return None;
    }

    // The reason that a parser gives may quote parts of the value.
    let mut text = error.to_string().replace(&format!("{value}'"), &format!("{HIDDEN}'"));
    for part in value.split(['=', ':', '@', ' ', '\r', '\n']).filter(|part| part.len() >= 16) {
        text = text.replace(part, "…");
    }
    Some(text)
}

/// Keeps `--help` from showing the values of the variables, if one of them may be a secret.
pub(super) fn hide_in_help(program: Command) -> Command {
    fn hide(command: Command) -> Command {
        command.mut_args(|argument| argument.hide_env_values(true)).mut_subcommands(hide)
    }

    let is_misplaced =
        |(name, value): &(String, String)| name != "QUORATE_CREDENTIAL" && may_be_secret(value);
    if environment::variables().iter().any(is_misplaced) { hide(program) } else { program }
}
