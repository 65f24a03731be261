//! Asks all servers of a client concurrently which cluster they belong to.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::ClusterStatus;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::Cause;
use crate::transport::call::Call;
use crate::transport::connection::Response;
use crate::transport::options::CallOptions;
use crate::transport::response;
use crate::transport::server_client::ServerClient;

/// The report of one server to [`Client::survey`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerReport {
    /// The URL of the endpoint.
    pub endpoint: String,
    /// The URL, followed by the server's address if the endpoint has several addresses.
    pub server: String,
    /// The id of the server's cluster. A server reports it even if it rejects the request.
    pub cluster_id: Option<String>,
    /// The cluster as this server sees it, or the reason why the request failed.
    pub status: Result<ClusterStatus, Cause>,
}

impl Client {
    /// Requests the cluster's status from every address of every endpoint, once and concurrently.
    /// Returns a report for each server, in the order of the endpoints.
    ///
    /// After the first server has named its cluster, the others have only `grace` left to respond,
    /// so that a server that is down does not cost the client's whole timeout.
    pub async fn survey(&self, grace: Duration) -> Vec<ServerReport> {
        let reports = self.run_survey(grace).await;
        reports.into_iter().map(|(_, report)| report).collect()
    }

    /// Returns the report of each server, together with a client of that very address.
    pub(crate) async fn run_survey(
        &self,
        grace: Duration,
    ) -> Vec<(Option<ServerClient>, ServerReport)> {
        let options = self.options();
        let survey = ClusterSurvey {
            options,
            deadline: Instant::now() + options.timeout,
            grace: grace.min(options.timeout),
            first_response: SetOnce::new(),
        };
        let mut requests = Vec::new();
        for endpoint in self.servers().endpoints() {
            requests.push(survey.ask_endpoint(endpoint));
        }
        join_all(requests).await.into_iter().flatten().collect()
    }
}

/// The settings and time limits that the requests of one survey share.
struct ClusterSurvey<'a> {
    options: &'a CallOptions,
    deadline: Instant,
    grace: Duration,
    first_response: SetOnce<Instant>,
}

impl ClusterSurvey<'_> {
    async fn ask_endpoint(
        &self,
        endpoint: &ServerClient,
    ) -> Vec<(Option<ServerClient>, ServerReport)> {
        let url = endpoint.url();
        let lookup = async {
            endpoint.host().addresses().await.map_err(|error| Cause::Unreachable(error.into()))
        };
        let addresses = match self.limit(lookup).await {
            Ok(addresses) => addresses,
            Err(cause) => {
                let report = ServerReport {
                    endpoint: url.to_owned(),
                    server: url.to_owned(),
                    cluster_id: None,
                    status: Err(cause),
                };
                return vec![(None, report)];
            }
        };

        let mut requests = Vec::new();
        for address in addresses.iter() {
            let server = if addresses.len() == 1 {
                url.to_owned()
            } else {
                format!("{url} at {}", address.ip())
            };
            requests.push(self.ask_server(endpoint.at_address(*address), server));
        }
        join_all(requests).await
    }

    async fn ask_server(
        &self,
        caller: ServerClient,
        server: String,
    ) -> (Option<ServerClient>, ServerReport) {
        let Call { request, read, resend, target, token } = Call::cluster();
        let read = Box::new(move |whole: &Response| Ok((response::cluster_id(whole), read(whole))));
        let asking = caller.call(Call { request, read, resend, target, token }, self.options);
        let result = self.limit(asking).await;
        let (header, status) = result.unwrap_or_else(|cause| (None, Err(cause)));

        // A server that rejects the request still names its cluster in the header.
        let cluster_id = status.as_ref().ok().map(|status| status.cluster.clone()).or(header);
        if cluster_id.is_some() {
            // An error means that another server has responded earlier.
            let _ = self.first_response.set(Instant::now());
        }
        let report = ServerReport { endpoint: caller.url().to_owned(), server, cluster_id, status };
        (Some(caller), report)
    }

    /// Runs a step until the deadline or the end of the grace period, whichever comes first.
    async fn limit<T>(&self, step: impl Future<Output = Result<T, Cause>>) -> Result<T, Cause> {
        let grace_ended =
            async { sleep_until(*self.first_response.wait().await + self.grace).await };
        tokio::select! {
            biased;
            result = step => result,
            () = grace_ended => Err(Cause::TimedOut),
            () = sleep_until(self.deadline) => Err(Cause::TimedOut),
        }
    }
}
