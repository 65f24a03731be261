//! `quorate credential`: creates, lists, changes, revokes and imports the cluster's credentials.
//!
//! A *credential* is a named set of permissions, with any number of access tokens. A token is made
//! here, and only its hash is sent, so that it is known even if the response gets lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use jiff::{Span, SpanRelativeTo};
use quorate_api::{
    AddTokensBody, Code, CredentialChangeBody, CredentialListBody, CredentialName, Name,
    NewTokenBody, Permissions,
};
use quorate_client::{Call, Client, Error};
use quorate_server::{
    CredentialsFile, Rights, TokenHash, create_credential, generate_token, parse_token_id,
};
use serde::Serialize;
use serde_json::json;

use super::cluster::{print_rejection, report_failure, with_time_for_a_change};
use crate::cli::Exit;
use crate::cli::connect::{self, Connect, UsageError, prefix};
use crate::cli::output::{Format, plural, print_json, table};
use crate::cli::private_file::{Draft, resolve};

/// The number of access tokens in one request of an import.
const IMPORT_CHUNK_LEN: usize = 500;

#[derive(Subcommand, Debug)]
pub(crate) enum CredentialCommand {
    /// Creates an access token that all servers accept, and prints it
    ///
    /// A new name gets the given permissions. For an existing name, leave them out. A cluster
    /// requires access tokens from its first credential on, which must be an admin.
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Create {
        /// The name of the credential; a lease belongs to the credential that created it
        name: CredentialName,
        #[command(flatten)]
        permissions: PermissionArgs,
        /// Write the access token to this file, privately, and only once the cluster has it
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Let the access token expire after this time, such as 12h or 90d
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        ttl: Option<Duration>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Lists the credentials, with the id, the expiry and the last use of each access token
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Replaces all permissions of a credential
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    #[command(mut_group("PermissionArgs", |group| group.required(true)))]
    Update {
        /// The name of the credential
        name: CredentialName,
        #[command(flatten)]
        permissions: PermissionArgs,
        #[command(flatten)]
        connect: Connect,
    },
    /// Revokes one access token, or a credential with all its tokens. The exit code is 2 if a
    /// server has not confirmed that
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Revoke {
        /// The name of the credential
        #[arg(required_unless_present = "token_file")]
        name: Option<CredentialName>,
        /// The id of the access token, from `quorate credential list` [default: all its tokens]
        #[arg(value_parser = parse_token_id)]
        id: Option<String>,
        /// Revoke the access token in this file instead, such as one that has leaked
        #[arg(long, value_name = "FILE", conflicts_with = "name")]
        token_file: Option<PathBuf>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Adds the access tokens of a --credentials file to the cluster. Revoked ones stay revoked
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Import {
        /// The file, with one JSON object per line
        file: PathBuf,
        #[command(flatten)]
        connect: Connect,
    },
    /// Makes an access token for a server's own file, without contacting the cluster
    ///
    /// Prints two lines: the access token, and its line for --initial-credentials or --credentials,
    /// which contains only the token's hash.
    New {
        /// The name of the credential
        name: CredentialName,
        #[command(flatten)]
        permissions: PermissionArgs,
        /// Write the access token to this new file, privately, and print only its line
        #[arg(long, value_name = "FILE", conflicts_with = "json")]
        output: Option<PathBuf>,
        /// Print one JSON object instead
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct PermissionArgs {
    /// Allow reading names and groups with this prefix (repeat for more; '' matches all)
    #[arg(long, value_name = "PREFIX", value_parser = one_prefix)]
    read: Vec<String>,
    /// Allow reading and writing names and groups with this prefix (repeat for more; '' matches
    /// all)
    #[arg(long, value_name = "PREFIX", value_parser = one_prefix)]
    write: Vec<String>,
    /// Allow reading exactly this name and group, such as one service (repeat for more)
    #[arg(long, value_name = "NAME", value_parser = one_name)]
    read_exact: Vec<Name>,
    /// Allow reading and writing exactly this name and group, such as one service (repeat for more)
    #[arg(long, value_name = "NAME", value_parser = one_name)]
    write_exact: Vec<Name>,
    /// Allow reading only the groups with this prefix, as an agent does (repeat for more; ''
    /// matches all)
    #[arg(long, value_name = "PREFIX", value_parser = one_prefix)]
    read_groups: Vec<String>,
    /// Allow reading all names, groups and leases, and the usage, as on-call staff need to
    #[arg(long)]
    inspect: bool,
    /// Allow /metrics and /v1/cluster, as every credential does, for a new one that needs no more
    #[arg(long)]
    metrics: bool,
    /// Allow taking a backup, which has all cp data
    #[arg(long)]
    backup: bool,
    /// Allow everything, including cluster changes, fault injection and access to all leases
    #[arg(long)]
    admin: bool,
}

impl From<PermissionArgs> for Permissions {
    fn from(args: PermissionArgs) -> Self {
        let PermissionArgs {
            read,
            write,
            read_exact,
            write_exact,
            read_groups,
            inspect,
            metrics: _,
            backup,
            admin,
        } = args;
        Self { read, write, read_exact, write_exact, read_groups, inspect, backup, admin }
    }
}

fn one_prefix(text: &str) -> Result<String, &'static str> {
    if text.contains(',') {
        return Err("this flag takes no list, so repeat it. For a key that has a comma, use \
            `quorate credential import`");
    }
    prefix(text)
}

fn one_name(text: &str) -> Result<Name, String> {
    one_prefix(text)?.parse::<Name>().map_err(|error| error.to_string())
}

fn parse_lifetime(text: &str) -> Result<Duration, &'static str> {
    let span =
        text.parse::<Span>().and_then(|it| it.to_duration(SpanRelativeTo::days_are_24_hours()));
    match span.map(Duration::try_from) {
        Ok(Ok(lifetime)) if lifetime >= Duration::from_secs(1) => Ok(lifetime),
        Ok(_) | Err(_) => Err("expected a time from 1s up, such as 30m, 12h or 90d"),
    }
}

pub(crate) fn run(command: CredentialCommand) -> anyhow::Result<Exit> {
    match command {
        CredentialCommand::Create { name, permissions, output, ttl, connect } => {
            let token = NewAccessToken::new(output.as_deref())?;
            let only_metrics = permissions.metrics;
            let permissions = Permissions::from(permissions);
            let is_given = only_metrics || permissions != Permissions::default();
            send(&connect, async |client| {
                let permissions = is_given.then_some(permissions);
                create(&client, &name, permissions, ttl, token, connect.format()).await
            })
        }
        CredentialCommand::List { connect } => send(&connect, async |client| {
            print_list(&client.call(Call::list_credentials()).await?, connect.format());
            Ok(Exit::Yes)
        }),
        CredentialCommand::Update { name, permissions, connect } => {
            send(&connect, async |client| {
                let permissions = permissions.into();
                let change = client.call(Call::update_credential(&name, &permissions)).await?;
                let text = format!("{name} now has: {}", describe(&permissions));
                Ok(print_change(&change, &text, connect.format()))
            })
        }
        CredentialCommand::Revoke { name: Some(name), id, connect, .. } => {
            send(&connect, async |client| {
                revoke(&client, &name, id.as_deref(), connect.format()).await
            })
        }
        CredentialCommand::Revoke { name: None, token_file, connect, .. } => {
            match connect::read(&token_file.expect("one of the two is required")) {
                Ok(text) => {
                    let id = TokenHash::of(quorate_input::trim(&text).as_bytes()).id();
                    send(&connect, async |client| revoke_id(&client, &id, connect.format()).await)
                }
                Err(error) => Ok(error.report()),
            }
        }
        CredentialCommand::Import { file, connect } => match read_credentials(&file) {
            Ok(parsed) => {
                send(&connect, async |client| import(&client, parsed, connect.format()).await)
            }
            Err(error) => Ok(error.report()),
        },
        CredentialCommand::New { name, permissions, output, json } => {
            print_line(&Rights::new(name, permissions.into()), output.as_deref(), json)
        }
    }
}

/// Reads a file of the kind that `--credentials` takes.
pub(super) fn read_credentials(file: &Path) -> Result<CredentialsFile, UsageError> {
    let invalid = |error| UsageError(format!("{}: {error}", file.display()));
    CredentialsFile::parse(&connect::read(file)?).map_err(invalid)
}

/// Connects to the cluster, runs a request, and reports its failure.
fn send(
    connect: &Connect,
    request: impl AsyncFnOnce(Client) -> Result<Exit, Error>,
) -> anyhow::Result<Exit> {
    connect::run(connect.client().map(|client| async move {
        Ok(request(client).await.unwrap_or_else(|error| report_failure(&error, connect.format())))
    }))
}

/// An access token that the cluster does not have yet.
struct NewAccessToken {
    secret: String,
    /// The file of `--output`, and the draft that has the secret.
    output: Option<(PathBuf, Draft)>,
}

impl NewAccessToken {
    /// Writes the draft first, so that no access token is created that cannot be stored.
    fn new(output: Option<&Path>) -> anyhow::Result<Self> {
        let secret = generate_token();
        let output = output.map(|file| {
            let draft =
                resolve(file).and_then(|it| Ok((it.clone(), Draft::of_line(&it, &secret)?)));
            draft.with_context(|| format!("not applied: cannot write {}", file.display()))
        });
        Ok(Self { output: output.transpose()?, secret })
    }
}

async fn create(
    client: &Client,
    name: &CredentialName,
    permissions: Option<Permissions>,
    ttl: Option<Duration>,
    NewAccessToken { secret, output }: NewAccessToken,
    format: Format,
) -> Result<Exit, Error> {
    let hash = TokenHash::of(secret.as_bytes());
    let id = hash.id();
    let tokens = vec![NewTokenBody {
        name: name.clone(),
        permissions,
        sha256: Some(hash.to_hex()),
        ttl_ms: ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
    }];

    let mut change = match client.call(Call::add_access_tokens(&AddTokensBody { tokens })).await {
        Ok(change) => change,
        // This may be the cluster's only admin, whose token must not get lost. It may also be
        // invalid, and so must not replace one that works.
        Err(error @ Error::Unknown(_)) => {
            let saved = output.and_then(|(file, draft)| {
                let beside = file.with_added_extension(&id);
                draft.create(&beside).ok().map(|()| beside)
            });
            match (saved, format) {
                (Some(file), _) => eprintln!("The access token is in {}.", file.display()),
                (None, Format::Text) => println!("{secret}"),
                (None, Format::Json) => print_body(&json!({ "id": id, "token": secret })),
            }
            eprintln!("This access token is valid if `quorate credential list` shows {id}.");
            return Err(error);
        }
        Err(error) => return Err(error),
    };

    let mut exit = Exit::Yes;
    match (output, format) {
        (Some((file, draft)), _) => match (draft.replace(&file), format) {
            (Ok(()), Format::Text) => {
                println!("the access token {id} of {name} is in {}", file.display());
            }
            (Ok(()), Format::Json) => print_body(&change),
            (Err(error), _) => {
                eprintln!(
                    "quorate: cannot write {}: {error}. Run `quorate credential revoke {name} \
                     {id}`, and try again",
                    file.display()
                );
                exit = Exit::OutputFailed;
            }
        },
        (None, Format::Text) => {
            eprintln!("The access token {id} of {name}, which is shown only once:");
            println!("{secret}");
        }
        (None, Format::Json) => {
            change.tokens.iter_mut().for_each(|created| created.token = Some(secret.clone()));
            print_body(&change);
        }
    }
    warn_about(&change.unconfirmed);
    Ok(exit)
}

async fn revoke(
    client: &Client,
    name: &CredentialName,
    id: Option<&str>,
    format: Format,
) -> Result<Exit, Error> {
    let change = client.call(Call::revoke_credential(name, id)).await?;
    let tokens = plural(change.tokens.len() as u64, "access token");
    let text = match id {
        Some(id) => format!("the access token {id} of {name} is revoked"),
        None => format!("{name} is revoked, with {tokens}"),
    };
    Ok(print_change(&change, &text, format))
}

/// Revokes an access token of any credential.
async fn revoke_id(client: &Client, id: &str, format: Format) -> Result<Exit, Error> {
    let list = client.call(Call::list_credentials()).await?;
    let owner = list.credentials.iter().find(|it| it.tokens.iter().any(|token| token.id == id));
    match owner.and_then(|credential| credential.name.parse().ok()) {
        Some(name) => revoke(client, &name, Some(id), format).await,
        None => {
            let detail = format!(
                "the cluster has no access token {id}, or no longer. If a server's --credentials \
                 file has it, import that file first"
            );
            print_rejection(Code::NotFound, &detail, format);
            warn_about(&list.unconfirmed);
            Ok(Exit::No)
        }
    }
}

async fn import(client: &Client, file: CredentialsFile, format: Format) -> Result<Exit, Error> {
    // The cluster's first change must have an admin.
    let mut tokens = Vec::from_iter(file.tokens);
    tokens.sort_by_key(|(_, rights)| !rights.permissions.admin);

    let mut total = CredentialChangeBody::default();
    for chunk in tokens.chunks(IMPORT_CHUNK_LEN) {
        let tokens = Vec::from_iter(chunk.iter().map(|(hash, rights)| NewTokenBody {
            name: rights.name.clone(),
            permissions: Some(rights.permissions.clone()),
            sha256: Some(hash.to_hex()),
            ttl_ms: None,
        }));
        let imported = client.call(Call::add_access_tokens(&AddTokensBody { tokens })).await;
        if imported.is_err() && !total.tokens.is_empty() {
            eprintln!(
                "quorate: {} access tokens were imported; repeat the command for the rest",
                total.tokens.len()
            );
        }

        let change = imported?;
        total.tokens.extend(change.tokens);
        total.unconfirmed = change.unconfirmed;
    }

    let (revoked, valid): (Vec<_>, Vec<_>) = total.tokens.iter().partition(|token| token.revoked);
    let mut text =
        format!("the cluster has {} of this file", plural(valid.len() as u64, "access token"));
    for token in revoked {
        text.push_str(&format!("\nthe access token {} of {} stays revoked", token.id, token.name));
    }
    Ok(print_change(&total, &text, format))
}

/// Prints a change that a quorum has stored. Returns whether all servers have confirmed it.
fn print_change(change: &CredentialChangeBody, text: &str, format: Format) -> Exit {
    match format {
        Format::Text => println!("{text}"),
        Format::Json => print_body(change),
    }
    warn_about(&change.unconfirmed);
    if change.unconfirmed.is_empty() { Exit::Yes } else { Exit::Unknown }
}

fn warn_about(unconfirmed: &[String]) {
    if !unconfirmed.is_empty() {
        eprintln!(
            "warning: not confirmed by {}. A server keeps its earlier credentials until it reaches \
             the others; `quorate credential list` checks again",
            unconfirmed.join(", ")
        );
    }
}

fn print_body(body: &impl Serialize) {
    print_json(&serde_json::to_vec(body).expect("a body is plain data"));
}

fn print_list(list: &CredentialListBody, format: Format) {
    if format == Format::Json {
        return print_body(list);
    }
    if list.credentials.is_empty() {
        return println!(
            "the cluster keeps no credentials: `quorate credential create` adds one, and \
             `quorate credential import` adds those of a server's --credentials file"
        );
    }

    // Fractions of a second would only make the table wider.
    let time = |at: Option<&String>| match at {
        Some(at) => format!("{}Z", at.split(['.', 'Z']).next().unwrap_or(at)),
        None => "-".to_owned(),
    };
    let mut rows = Vec::new();
    for credential in &list.credentials {
        let tokens = credential.tokens.iter().map(Some);
        for token in tokens.chain(credential.tokens.is_empty().then_some(None)) {
            rows.push(vec![
                credential.name.clone(),
                token.map_or("-".to_owned(), |token| token.id.clone()),
                time(token.map(|token| &token.created_at)),
                time(token.and_then(|token| token.expires_at.as_ref())),
                time(token.and_then(|token| token.last_used_at.as_ref())),
                describe(&credential.permissions),
            ]);
        }
    }

    let head = ["name", "id", "created", "expires", "last used", "permissions"];
    println!("{}", table(&head, rows.into_iter()));
    eprintln!(
        "Uses before {}, when a server started, may be missing.",
        time(Some(&list.uses_since))
    );
    warn_about(&list.unconfirmed);
}

/// Returns the flags that give these permissions.
fn describe(permissions: &Permissions) -> String {
    let Permissions { read, write, read_exact, write_exact, read_groups, inspect, backup, admin } =
        permissions;
    let mut flags = Vec::new();
    for (flag, prefixes) in [("read", read), ("write", write), ("read-groups", read_groups)] {
        flags.extend(prefixes.iter().map(|prefix| format!("--{flag} {prefix:?}")));
    }
    for (flag, names) in [("read-exact", read_exact), ("write-exact", write_exact)] {
        flags.extend(names.iter().map(|name| format!("--{flag} {:?}", name.as_str())));
    }
    for (flag, is_set) in [("--inspect", inspect), ("--backup", backup), ("--admin", admin)] {
        flags.extend(is_set.then(|| flag.to_owned()));
    }
    if flags.is_empty() { "none".to_owned() } else { flags.join(" ") }
}

/// Prints a new access token, and its line for a file.
fn print_line(rights: &Rights, output: Option<&Path>, json: bool) -> anyhow::Result<Exit> {
    if rights.permissions == Permissions::default() {
        eprintln!(
            "note: this access token allows only /metrics and /v1/cluster; for more, add --read, \
             --write or --admin"
        );
    }

    let created = create_credential(rights);
    if let Some(output) = output {
        let written =
            resolve(output).and_then(|it| Draft::of_line(&it, &created.token)?.create(&it));
        written.with_context(|| format!("cannot write {}", output.display()))?;
        println!("{}", created.line);
    } else if json {
        println!("{}", json!({ "token": created.token, "line": created.line }));
    } else {
        eprintln!(
            "The access token, which is shown only once, and the line for a credentials file:"
        );
        println!("{}\n{}", created.token, created.line);
    }
    Ok(Exit::Yes)
}
