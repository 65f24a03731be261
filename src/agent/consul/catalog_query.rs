//! The meaning of a request to Consul's `catalog` and `health` endpoints: its parameters, and the
//! part of the agent's copy of the registry that its response depends on.

use std::sync::Arc;

use super::api::ConsulApi;
use super::coalescing::CopyVersion;
use super::request::ConsulRequest;
use super::response::ApiError;
use crate::catalog::{CatalogMember, CatalogState, Need, Uncertain};
use crate::health::HealthStatus;

/// An endpoint, with the service, the node or the state in its path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing<'a> {
    /// `catalog/services`: the names and tags of all services.
    Services,
    /// `catalog/nodes`: all nodes.
    Nodes,
    /// `catalog/node/NODE`: one node with its instances.
    Node(&'a str),
    /// `catalog/service/SERVICE`: the instances of a service.
    Instances(&'a str),
    /// `health/service/SERVICE`: the instances of a service, with their checks.
    Health(&'a str),
    /// `health/checks/SERVICE`: the checks of a service.
    Checks(&'a str),
    /// `health/state/STATE`: all checks that have a status, or `any`.
    ChecksInState(&'a str),
    /// `health/node/NODE`: all checks of another machine.
    NodeChecks(&'a str),
}

/// A listing with its parameters.
#[derive(Debug)]
pub(super) struct CatalogQuery<'a> {
    pub listing: Listing<'a>,
    /// The tags that an instance must have.
    pub tags: Vec<&'a str>,
    /// True if instances with a warning or a critical check are left out.
    pub wants_passing: bool,
    /// The node whose instances come first, from `?near`.
    pub near: Option<&'a str>,
}

impl<'a> CatalogQuery<'a> {
    /// Reads the parameters of a request.
    pub fn parse(
        listing: Listing<'a>,
        request: &'a ConsulRequest,
        api: &'a ConsulApi,
    ) -> Result<Self, ApiError> {
        let own_node = api.config.node_name.as_str();
        listing.check_subject(api)?;
        request.allow(listing.allowed_parameters())?;

        let tags = request.all("tag").filter(|tag| !tag.is_empty()).collect();
        let wants_passing = request.boolean("passing")?.unwrap_or(false);
        let near = match request.get("near") {
            Some("_agent") => Some(own_node),
            other => other,
        };
        Ok(Self { listing, tags, wants_passing, near })
    }

    /// Returns a text that two queries have in common only if they get the same response.
    pub fn coalescing_key(&self, is_pretty: bool) -> String {
        let Self { listing, tags, wants_passing, near } = self;
        format!("{listing:?} {tags:?} {wants_passing} {near:?} {is_pretty}")
    }

    /// Collects the members that the response may show. They are shared, so that the copy's lock
    /// can be released before they are rendered.
    pub fn members(&self, state: &CatalogState) -> Result<Vec<Arc<CatalogMember>>, Uncertain> {
        let members = match self.listing.service() {
            Some(service) if self.wants_passing => state.serving_members(service, &self.tags)?,
            Some(service) => state.members(service, &self.tags)?,
            None => state.all_members()?,
        };
        Ok(members.into_iter().cloned().collect())
    }
}

impl<'a> Listing<'a> {
    /// Returns the service, if the listing is about only one.
    pub fn service(self) -> Option<&'a str> {
        match self {
            Self::Instances(service) | Self::Health(service) | Self::Checks(service) => {
                Some(service)
            }
            Self::Services
            | Self::Nodes
            | Self::Node(_)
            | Self::ChecksInState(_)
            | Self::NodeChecks(_) => None,
        }
    }

    /// Returns the part of the registry that the copy must contain for this listing.
    pub fn need(self) -> Need<'a> {
        match self.service() {
            Some(service) => Need::Service(service),
            None => Need::AllServices,
        }
    }

    pub fn is_of_checks(self) -> bool {
        matches!(self, Self::Checks(_) | Self::ChecksInState(_))
    }

    /// Returns a number that changes whenever the listing may have changed.
    pub fn index(self, api: &ConsulApi, state: &CatalogState) -> u64 {
        let index = match self.service() {
            Some(service) => state.index_of(service),
            None => state.index(),
        };

        // A list of checks also depends on this machine's registrations. Both numbers only
        // increase, so their sum changes whenever one of them does.
        if self.is_of_checks() { index + api.registrar.version() } else { index }
    }

    pub fn version(self, api: &ConsulApi, state: &CatalogState) -> CopyVersion {
        CopyVersion { index: self.index(api, state), is_current: state.is_current() }
    }

    /// Rejects a service, node or state in the path that the agent cannot list.
    fn check_subject(self, api: &ConsulApi) -> Result<(), ApiError> {
        match self {
            Self::Instances("") | Self::Health("") | Self::Checks("") => {
                Err(ApiError::bad("Missing service name"))
            }
            Self::Node("") => Err(ApiError::bad("Missing node name")),
            Self::ChecksInState("critical") | Self::NodeChecks(_)
                if !api.registrar.lists_critical() =>
            {
                Err(ApiError::unknown_failures(&api.config.node_name))
            }
            Self::ChecksInState(state)
                if state != "any" && HealthStatus::parse(state).is_none() =>
            {
                Err(ApiError::bad(format!(
                    "there is no state {state:?}: ask for any, passing, warning or critical"
                )))
            }
            _ => Ok(()),
        }
    }

    fn allowed_parameters(self) -> &'static [&'static str] {
        match self {
            Self::Instances(_) => &["index", "wait", "tag"],
            Self::Health(_) => &["index", "wait", "tag", "passing"],
            _ => &["index", "wait"],
        }
    }
}
