//! The rights of a client, and the reasons why its request can fail (protocol G7).
//!
//! The agent cannot judge an access token itself, so it asks a server. Registrations should keep
//! working during an outage, so there are two ways to have the right to a registration:
//!
//! - The client *owns* it: the registration was made with the same access token, and is not
//!   suspended. This needs no server. A registration is *suspended* while the servers reject its
//!   access token.
//! - A server has confirmed that the client may write the registration's *scope*. That is the name
//!   of the service, or the key `_node/NAME` for a check of the whole machine.
//!
//! A registration that no server has authorised yet is *provisional*, and only its owner sees it.

use quorate_api::{Code, CredentialBody, Group, IdentError};
use quorate_client::{AccessToken, Call, Cause, Client};

use super::registration::LocalRegistration;
use crate::config::Config;

/// The reason why a registration was not changed, or not saved.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RegistrationError {
    #[error("{0}")]
    Forbidden(String),
    #[error(
        "not applied: {0:?} is registered with another access token or name, and no server can \
         confirm the right to change it. Try again when a server is reachable"
    )]
    Unverified(String),
    #[error("unknown service ID {0:?}: register the service with this agent first")]
    UnknownService(String),
    #[error("unknown check ID {0:?}: register the check with this agent first")]
    UnknownCheck(String),
    #[error(
        "the service {0:?} is not listed, because the servers reject the access token that \
         registered it: register it again"
    )]
    Suspended(String),
    #[error(
        "CheckID {0:?} does not have associated TTL: only the status of a TTL check can be set"
    )]
    NotTtl(String),
    #[error(
        "the service {0} does not fit into a member of a group, because {1}. Shorten its tags, \
         metadata or checks. All service ids with one name, address and port share a member, so \
         give each instance its own port"
    )]
    TooLarge(Group, IdentError),
    #[error(
        "not applied: this access token has no room for more registrations. Deregister some, or \
         raise --memory"
    )]
    Full,
    #[error(
        "not applied: too many registrations are waiting for a server. Try again when one is \
         reachable"
    )]
    TooManyProvisional,
    #[error(
        "the service has no address, and the agent has not found its own, for which it has to ask \
         a server. Check --endpoints and --credential-file, or pass --advertise IP"
    )]
    NoAddress,
    #[error("{0}; correct that, or start the agent with another file in --registrations")]
    Unsaved(String),
}

/// The permissions of a credential at this agent.
#[derive(Clone, Debug)]
pub(crate) struct LocalRights {
    credential: CredentialBody,
    /// The key that stands for this machine in permissions. Nothing is stored under it.
    machine_key: String,
}

impl LocalRights {
    pub(super) fn new(credential: CredentialBody, config: &Config) -> Self {
        Self { credential, machine_key: format!("_node/{}", config.node_name) }
    }

    /// Fails unless the credential may write a [`LocalRegistration::scope`].
    fn check_write(&self, scope: &str) -> Result<(), String> {
        let Self { credential, machine_key } = self;
        if credential.may_write(self.key_of(scope)) {
            Ok(())
        } else if scope.is_empty() {
            Err(format!(
                "a check of the whole machine needs an access token from `quorate credential \
                 create NAME --write-exact {machine_key}`"
            ))
        } else {
            Err(format!("this credential may not write {scope:?}"))
        }
    }

    fn may_read(&self, scope: &str) -> bool {
        self.credential.may_read_group(self.key_of(scope))
    }

    /// Returns the key whose permissions apply to a scope. The empty scope is the machine.
    fn key_of<'a>(&'a self, scope: &'a str) -> &'a str {
        if scope.is_empty() { &self.machine_key } else { scope }
    }
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub token: AccessToken,
    /// None if no server was asked, or if none has responded.
    pub rights: Option<LocalRights>,
    /// True for a file in `--config-dir`, which may take an id from any registration.
    pub is_operator: bool,
}

impl Requester {
    /// Returns a client whose rights are not known.
    pub fn unverified(token: &AccessToken) -> Self {
        Self { token: token.clone(), rights: None, is_operator: false }
    }

    /// Asks the servers for the rights of an access token. Fails only if all servers that respond
    /// reject it, or deny that it may write one of the `scopes`. If no server responds, the result
    /// is unverified.
    pub async fn verify(
        client: &Client,
        config: &Config,
        token: &AccessToken,
        scopes: &[String],
    ) -> Result<Self, RegistrationError> {
        let call =
            Call::checked_credential(|credential| check_credential(credential, config, scopes));
        let error = match client.without_retries().call(call.with_access_token(token)).await {
            Ok(credential) => {
                let rights = Some(LocalRights::new(credential, config));
                return Ok(Self { rights, ..Self::unverified(token) });
            }
            Err(error) => error,
        };

        match error.cause() {
            Some(Cause::Rejected { code: Code::Unauthorized | Code::Forbidden, detail }) => {
                Err(RegistrationError::Forbidden(detail.trim_end_matches('.').to_owned()))
            }
            Some(_) | None => Ok(Self::unverified(token)),
        }
    }

    /// Returns whether the client may use a registration without asking a server.
    pub(super) fn owns(&self, registration: &LocalRegistration) -> bool {
        registration.token == self.token && !registration.is_suspended
    }

    /// Returns whether the registration exists as far as this client is concerned.
    pub fn knows(&self, registration: &LocalRegistration) -> bool {
        !registration.is_provisional || self.owns(registration)
    }

    pub fn may_read(&self, registration: &LocalRegistration) -> bool {
        // A check of the machine is part of the health of everybody's services.
        self.may_read_output(registration)
            || (self.knows(registration) && registration.service.is_none())
    }

    /// Returns whether the client may see the output of the checks, which has their URLs.
    pub fn may_read_output(&self, registration: &LocalRegistration) -> bool {
        let is_covered =
            self.rights.as_ref().is_some_and(|rights| rights.may_read(registration.scope()));
        self.owns(registration) || (self.knows(registration) && is_covered)
    }

    /// Fails unless the client owns the registration, or may write its scope.
    pub(super) fn check_change(
        &self,
        registration: &LocalRegistration,
    ) -> Result<(), RegistrationError> {
        if self.owns(registration) || self.is_operator {
            return Ok(());
        }

        match self.check_write(registration) {
            // The usual error names the service, which the client may not be allowed to know.
            Err(RegistrationError::Forbidden(_)) if registration.service.is_some() => {
                let reason = "this service id or check id belongs to a registration that this \
                              credential may not write, so a new one needs another id";
                Err(RegistrationError::Forbidden(reason.to_owned()))
            }
            result => result,
        }
    }

    /// Fails unless a server has confirmed that the client may write the registration's scope.
    pub(super) fn check_write(
        &self,
        registration: &LocalRegistration,
    ) -> Result<(), RegistrationError> {
        let Some(rights) = &self.rights else {
            return Err(RegistrationError::Unverified(registration.label().to_owned()));
        };
        rights.check_write(registration.scope()).map_err(RegistrationError::Forbidden)
    }
}

/// Judges the credential that one server has reported for an access token.
fn check_credential(
    credential: &CredentialBody,
    config: &Config,
    scopes: &[String],
) -> Result<(), String> {
    if credential.name.is_none() && config.has_certificate {
        let reason = "the servers do not require access tokens, so every client would write under \
                      the agent's certificate. Require them with `quorate credential create NAME \
                      --admin`";
        return Err(reason.to_owned());
    }

    let rights = LocalRights::new(credential.clone(), config);
    for scope in scopes {
        rights.check_write(scope)?;
    }
    Ok(())
}
