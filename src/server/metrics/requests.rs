//! Counts completed HTTP requests by route, method, status and error code.
//!
//! Every request is counted, so counting has to be cheap. All possible labels are known in advance,
//! so the counters are in arrays, and are found by position instead of by a hash under a lock. Each
//! route and method has one array:
//!
//! ```text
//! | 200 | 201 | 204 | first error code: 3 statuses | second error code: 3 statuses | ...
//! ```
//!
//! A route's label is its template, such as `/v1/cp/names/{name}`. No label contains client input,
//! so a client cannot create new series.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_api::{CODE_TABLE, Code, CodeRow, REDIRECT_STATUS};

/// The labels of methods. The last one is for all methods that are not listed.
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "other"];
const OTHER_METHOD: usize = METHODS.len() - 1;
/// The statuses of successful responses.
const SUCCESSES: [u16; 3] = [200, 201, 204];
/// The number of statuses that one error code can have. See [`statuses`].
const STATUSES_PER_CODE: usize = 3;
/// The label of requests without a route.
const NO_ROUTE: &str = "none";

/// The counters of all routes.
#[derive(Debug)]
pub struct RequestCounts {
    /// The first element is for requests without a route.
    routes: Vec<RouteCounts>,
}

#[derive(Debug)]
struct RouteCounts {
    route: String,
    /// The counters of each of the [`METHODS`]. They are allocated by the first request with that
    /// method, because most routes have only one or two methods.
    by_method: [OnceLock<ResponseCounters>; METHODS.len()],
}

/// The counters of one route and method, in the order of [`response_labels`].
type ResponseCounters = Box<[AtomicU64]>;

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
        let routes = [NO_ROUTE.to_owned()]
            .into_iter()
            .chain(routes)
            .map(|route| RouteCounts { route, by_method: Default::default() })
            .collect();
        Self { routes }
    }

    /// Counts a response. `route` is an index into the routes that [`RequestCounts::new`] got, and
    /// `code` is the error code, if the request has failed.
    pub fn count(&self, route: Option<usize>, method: &str, status: u16, code: Option<Code>) {
        let route = match route {
            Some(index) => &self.routes[index + 1],
            None => &self.routes[0], // `NO_ROUTE`
        };
        let method = METHODS.iter().position(|known| *known == method).unwrap_or(OTHER_METHOD);
        let responses = route.by_method[method].get_or_init(new_response_counters);
        responses[response_index(status, code)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns all counts that are not zero.
    pub fn all(&self) -> impl Iterator<Item = RequestCount<'_>> {
        let mut counts = Vec::new();
        for RouteCounts { route, by_method } in &self.routes {
            for (method, responses) in METHODS.into_iter().zip(by_method) {
                let Some(responses) = responses.get() else { continue };

                for ((status, code), counter) in response_labels().zip(responses) {
                    let count = counter.load(Ordering::Relaxed);
                    if count > 0 {
                        counts.push(RequestCount { route, method, status, code, count });
                    }
                }
            }
        }
        counts.into_iter()
    }
}

fn new_response_counters() -> ResponseCounters {
    let len = SUCCESSES.len() + STATUSES_PER_CODE * CODE_TABLE.len();
    (0..len).map(|_| AtomicU64::new(0)).collect()
}

/// Returns the status and the error code of each counter: first the successes, and then the
/// statuses of each error code.
fn response_labels() -> impl Iterator<Item = (u16, &'static str)> {
    let successes = SUCCESSES.into_iter().map(|status| (status, ""));
    let errors = CODE_TABLE.iter().flat_map(|row| statuses(row).map(|status| (status, row.text)));
    successes.chain(errors)
}

/// Returns the position of a response in [`response_labels`]. An unexpected status is counted as
/// 200, or as the usual status of its error code.
fn response_index(status: u16, code: Option<Code>) -> usize {
    let Some(code) = code else {
        return SUCCESSES.iter().position(|known| *known == status).unwrap_or(0);
    };

    let first = SUCCESSES.len() + STATUSES_PER_CODE * code as usize;
    let offset = statuses(code.row()).iter().position(|known| *known == status).unwrap_or(0);
    first + offset
}

/// Returns the statuses that an error code can have: if the request was not applied, if its outcome
/// is unknown, and if it is redirected.
fn statuses(row: &CodeRow) -> [u16; STATUSES_PER_CODE] {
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
