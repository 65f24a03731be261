//! The route that looks up several names in one read.
//!
//! It is a `POST` because the names do not fit into a URL, but is a query in every other respect.
//! Each name has the result that a single `GET` would have had, so that a client can combine the
//! lookups of unrelated callers: a forbidden or malformed name fails no other.
//!
//! Its limits are those of a list. The response ends after 1 MiB of metadata, and a long lookup
//! waits in the queue for bulk work (protocol M6).

use quorate_api::{
    Code, Entry, FoundBody, LOOKUP_LEN_MAX, LookupBody, LookupResultBody, LookupResultsBody, Name,
    Problem, ProblemBody, write,
};
use quorate_table::SMALL_COMMAND_BYTES;

use crate::http::bulk::SHORT_LIST_LEN;
use crate::http::params::{ENTRY_OPTIONS, LARGE_META};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::json;
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};

pub fn routes() -> Vec<Route> {
    let route = Route::post("/lookup", look_up)
        .named("names", "whereis_each", "Returns the owners of up to 1,000 names, from one read.")
        .description(
            "Each name has its own result, with the status of a single lookup: 200, 404, 403 or \
             400. The request changes nothing, and is always safe to repeat.",
        )
        .params(ENTRY_OPTIONS)
        .params(&[LARGE_META])
        .body::<LookupBody>()
        .json_response::<LookupResultsBody>(200, "One result for each name, in order.")
        .problems(&[REGISTRY_FAILURES]);
    vec![route]
}

async fn look_up(request: HttpRequest) -> HandlerResult {
    let (options, _) = request.read_query()?;
    let body = request.read_body(options.deadline).await?;

    // Parsing a long body is expensive too, so it queues as bulk work first.
    if body.len() > SMALL_COMMAND_BYTES {
        request.begin_bulk_command(options.deadline).await?;
    }
    let names = read_names(&request, &body)?;

    let readable = Vec::from_iter(names.iter().flatten().cloned());
    let reading = request.service().look_up(request.caller(), request.mode, &readable, &options);
    let result = if names.len() > SHORT_LIST_LEN {
        request.run_as_bulk(options.deadline, reading).await??
    } else {
        reading.await?
    };

    Ok(request.query_response_with(result, |entries, revision| {
        let body =
            LookupResultsBody { results: results(&names, entries), revision: revision.into() };
        json(200, write::bytes(256 * (1 + names.len()), &body))
    }))
}

/// Parses the body. Returns each name, or the reason why the client cannot read it.
fn read_names(
    request: &HttpRequest,
    body: &[u8],
) -> Result<Vec<Result<Name, RequestError>>, RequestError> {
    let LookupBody { names } = parse_json(body)?;
    if names.is_empty() || names.len() > LOOKUP_LEN_MAX {
        let reason = format!("names must contain 1 to {LOOKUP_LEN_MAX} items");
        return Err(RequestError::malformed(reason));
    }

    let read_name = |text: &str| {
        let name = text.parse::<Name>()?;
        if let Err(forbidden) = request.caller().check_read(text) {
            request.service().rejected_clients().add(request.caller());
            return Err(forbidden.into());
        }
        Ok(name)
    };
    Ok(names.iter().map(|text| read_name(text)).collect())
}

/// Returns the result of each name. `entries` belong to the readable names, and may end early.
fn results<'a>(
    names: &'a [Result<Name, RequestError>],
    entries: &'a [Option<Entry>],
) -> Vec<LookupResultBody<'a>> {
    let rejected = |code, detail: Option<&str>| {
        // A detail may quote the request, in which an access token may have been misplaced.
        let detail = detail.map(|text| quorate_input::hide_tokens(text).into());
        let problem = ProblemBody { detail, ..(&Problem::of(code, None)).into() };
        LookupResultBody::Rejected(problem)
    };

    let mut entries = entries.iter();
    let result = |name: &Result<Name, RequestError>| {
        if let Err(error) = name {
            return rejected(error.code, Some(&error.detail));
        }
        match entries.next() {
            Some(Some(entry)) => {
                LookupResultBody::Found(FoundBody { status: 200, entry: entry.into() })
            }
            Some(None) => rejected(Code::NotFound, None),
            None => rejected(
                Code::TooLarge,
                Some("the response has reached 1 MiB of metadata: ask for this name again"),
            ),
        }
    };
    names.iter().map(result).collect()
}
