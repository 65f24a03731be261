//! Routes with which an operator explains a lock of `cp`, and moves it on.
//!
//! ```text
//! GET  /names/billing/description   who holds it, who waits, and who has held it
//! GET  /names/billing/history       only the last of these
//! POST /names/billing/yield         asks the holder to stop and release
//! ```

use axum::http::Method;
use quorate_api::{Code, DescriptionBody, HistoryBody, Mode, Name, write};

use crate::http::openapi::NAME_ENTRY;
use crate::http::params::{FORWARD, Kind, LIST_OPTIONS, NAME, Param, TIMEOUT, TOKEN};
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, json, ok_json};
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};
use crate::service::NotAsked;

const FORCE: Param = Param::query(
    "force",
    Kind::Flag,
    "Ask even if the holder's lease has other names, which it gives up too.",
);

pub fn routes() -> Vec<Route> {
    vec![history_route(), describe_route(), yield_route()]
}

fn history_route() -> Route {
    Route::get("/names/{name}/history", history)
        .named("names", "history", "`cp`: returns who has held a name, and why that ended.")
        .description("Only grants that had a lease are recorded.")
        .params(&[NAME])
        .params(LIST_OPTIONS)
        .json_response::<HistoryBody>(200, "The past grants, and the current one.")
        .problems(&[REGISTRY_FAILURES])
}

async fn history(request: HttpRequest) -> HandlerResult {
    let (options, _) = request.read_query()?;
    let name = request.path_param::<Name>(&NAME)?;
    request.caller().check_read(name.as_str())?;

    if request.mode == Mode::Ap {
        return Err(RequestError::malformed(
            "only cp keeps a history, because ap has no order of grants: watch the name instead",
        ));
    }

    let result = request.service().history(request.caller(), &name, &options).await?;
    Ok(request.query_response_with(result, |history, _| ok_json(&HistoryBody::from(history))))
}

fn describe_route() -> Route {
    Route::get("/names/{name}/description", describe)
        .named(
            "names",
            "describe",
            "`cp`: returns the holders, waiters and history of a lock, a semaphore or a pool.",
        )
        .params(&[NAME])
        .params(LIST_OPTIONS)
        .json_response::<DescriptionBody>(200, "The description. Its lists may all be empty.")
        .problems(&[REGISTRY_FAILURES])
}

async fn describe(request: HttpRequest) -> HandlerResult {
    let (options, _) = request.read_query()?;
    let name = request.path_param::<Name>(&NAME)?;
    request.caller().check_read(name.as_str())?;

    if request.mode == Mode::Ap {
        return Err(RequestError::malformed(
            "only cp has queues and a history to describe: look the name up instead",
        ));
    }

    let describing = request.service().describe(request.caller(), &name, &options);
    let result = request.run_as_bulk(options.deadline, describing).await??;
    Ok(request.query_response_with(result, |description, _| ok_json(description)))
}

fn yield_route() -> Route {
    Route::post("/names/{name}/yield", ask_to_yield)
        .named(
            "names",
            "ask_to_yield",
            "`cp`: asks the holder of a name or a permit to give it up.",
        )
        .description(
            "Nothing renews the holder's lease again. The holder keeps its entries until it has \
             stopped and revoked the lease, or for at most one TTL. You must be allowed to write \
             all entries of that lease.",
        )
        .params(&[
            NAME,
            TOKEN.with_description("Only the name or the permit that has this fencing token."),
            FORCE,
            TIMEOUT,
            FORWARD,
        ])
        .entry_response(202, NAME_ENTRY, "The holder that was asked: a name, or a permit's member.")
        .command_problems(&[REGISTRY_FAILURES, &[Code::NotFound, Code::CannotYield, Code::Full]])
}

async fn ask_to_yield(request: HttpRequest) -> HandlerResult {
    let (options, mut params, _) = request.read_command().await?;
    let name = request.path_param::<Name>(&NAME)?;
    request.caller().check_write(name.as_str())?;
    let token = params.token()?;
    let is_confirmed = params.flag(&FORCE)?;

    if request.mode == Mode::Ap {
        return Err(RequestError::malformed(
            "only cp can ask a holder to yield, because ap has no exclusive holders: unregister \
             the name instead",
        ));
    }

    // Without a fencing token, a repetition could ask the successor.
    let retry = if token.is_some() { Retry::Safe } else { Retry::Unsafe };
    let service = request.service();
    match service.ask_to_yield(request.caller(), &name, token, is_confirmed, options).await? {
        Ok(result) => Ok(request
            .command_response_with(result, retry, |entry, _| json(202, write::entry(entry, None)))),
        Err(reason) => {
            let code =
                if let NotAsked::NoHolder = reason { Code::NotFound } else { Code::CannotYield };
            Ok(RequestError { code, detail: reason.to_string().into() }.respond(&Method::POST))
        }
    }
}
