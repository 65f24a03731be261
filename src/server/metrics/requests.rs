//! Counters of requests by route, method and response.
//!
//! The cardinality is bounded, because no label contains client input.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_api::{CODE_TABLE, Code, CodeRow, REDIRECT_STATUS};

/// The last one is for all other methods.
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "other"];
/// The statuses of successful responses.
const SUCCESSES: [u16; 3] = [200, 201, 204];
/// The label of requests without a route.
const NO_ROUTE: &str = "none";

/// Counts of completed requests.
#[derive(Debug)]
pub struct RequestCounts {
    /// The first is for requests without a route.
    counts: Vec<(String, [OnceLock<Responses>; METHODS.len()])>,
}

/// Counters of one route and method: [`SUCCESSES`], then three for each row of the table.
type Responses = Box<[AtomicU64]>;

/// The number of requests with the same labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestCount<'r> {
    pub route: &'r str,
    pub method: &'static str,
    pub status: u16,
    /// Empty for successful responses.
    pub code: &'static str,
    pub count: u64,
}

impl RequestCounts {
    /// Prepares counters for these routes.
    pub fn new(routes: impl IntoIterator<Item = String>) -> Self {
        let routes = [NO_ROUTE.to_owned()].into_iter().chain(routes);
        Self { counts: routes.map(|route| (route, Default::default())).collect() }
    }

    /// Counts a response. `route` is its index among those given to [`RequestCounts::new`], and
    /// `code` that of an error.
    pub fn count(&self, route: Option<usize>, method: &str, status: u16, code: Option<Code>) {
        let len = SUCCESSES.len() + 3 * CODE_TABLE.len();
        let (_, methods) = &self.counts[route.map_or(0, |route| route + 1)];
        let method = METHODS.iter().position(|known| *known == method).unwrap_or(METHODS.len() - 1);
        let responses =
            methods[method].get_or_init(|| (0..len).map(|_| AtomicU64::new(0)).collect());
        let among =
            |statuses: [u16; 3]| statuses.iter().position(|known| *known == status).unwrap_or(0);
        let at = match code {
            None => among(SUCCESSES),
            Some(code) => SUCCESSES.len() + 3 * code as usize + among(statuses(code.row())),
        };
        responses[at].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns all counts that are not zero.
    pub fn all(&self) -> impl Iterator<Item = RequestCount<'_>> {
        let successes = SUCCESSES.into_iter().map(|status| (status, ""));
        let labels = successes.chain(
            CODE_TABLE.iter().flat_map(|row| statuses(row).map(|status| (status, row.text))),
        );
        let labels = labels.collect::<Vec<_>>();
        self.counts
            .iter()
            .flat_map(|(route, methods)| {
                METHODS.into_iter().zip(methods).map(move |both| (route, both))
            })
            .flat_map(move |(route, (method, responses))| {
                let counted = responses
                    .get()
                    .into_iter()
                    .flatten()
                    .map(|count| count.load(Ordering::Relaxed));
                let counted = labels.iter().copied().zip(counted).filter(|(_, count)| *count > 0);
                let count = |((status, code), count)| RequestCount {
                    route: route.as_str(),
                    method,
                    status,
                    code,
                    count,
                };
                counted.map(count).collect::<Vec<_>>()
            })
    }
}

/// Returns the three possible statuses of an error: not applied, unknown outcome, and redirect.
fn statuses(row: &CodeRow) -> [u16; 3] {
    [row.status, row.unknown.unwrap_or(row.status), REDIRECT_STATUS]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_by_route_method_and_code() {
        let requests =
            RequestCounts::new(["/v1/cp/names/{name}".to_owned(), "/v1/cp/names".to_owned()]);
        for _ in 0..3 {
            requests.count(Some(0), "PUT", 201, None);
        }
        requests.count(Some(0), "PUT", 409, Some(Code::NameTaken));
        requests.count(Some(0), "PUT", 504, Some(Code::Timeout));
        requests.count(Some(0), "GET", 307, Some(Code::NotLeader));
        requests.count(None, "BREW", 404, Some(Code::NoSuchRoute));
        let found = requests
            .all()
            .map(|c| (c.route, c.method, c.status, c.code, c.count))
            .collect::<Vec<_>>();
        let route = "/v1/cp/names/{name}";
        let expected = [
            ("none", "other", 404, "no_such_route", 1),
            (route, "GET", 307, "not_leader", 1),
            (route, "PUT", 201, "", 3),
            (route, "PUT", 409, "name_taken", 1),
            (route, "PUT", 504, "timeout", 1),
        ];
        assert_eq!(found, expected);
    }
}
