//! `/openapi.json`, built from what the routes declare.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use axum::body::Bytes;
use axum::http::Method;
use quorate_api::{
    ChangesBody, Code, EntryBody, FailureOutcome, GapBody, HeartbeatBody, InboxMessageBody,
    MembersBody, NamesBody, PositionBody, ProblemBody, REDIRECT_STATUS, StateBody,
};
use serde_json::{Value, json};
use utoipa::openapi::extensions::Extensions;
use utoipa::openapi::path::{HttpMethod, Operation, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{
    Array, KnownFormat, ObjectBuilder, OneOfBuilder, Schema, SchemaFormat, Type,
};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{Components, InfoBuilder, OpenApiBuilder, Paths, Ref, RefOr, Required};
use utoipa::{PartialSchema, ToSchema};

use super::auth::is_public;
use super::params::{Kind, Param, Place};
use super::request::HttpRequest;
use super::response::typed;
use super::route::{
    HandlerResult, JSON, Route, Schemas, add_schema, reference, response, text_header, text_schema,
};

/// The schemas of the two kinds of [`EntryBody`].
pub const NAME_ENTRY: &str = "NameEntry";
pub const MEMBERSHIP: &str = "Membership";

const BEARER: &str = "bearer";
const MODE: Param = Param::path("mode", Kind::OneOf(&["cp", "ap"]), "The registry to use.");
/// The errors of admission control, which every route can return.
const ADMISSION: &[Code] = &[
    Code::Malformed,
    Code::Unauthorized,
    Code::Forbidden,
    Code::ForeignOrigin,
    Code::UnknownHost,
    Code::WrongCluster,
    Code::Overloaded,
    Code::Internal,
];

/// Serves the description to anybody.
pub async fn show(request: HttpRequest) -> HandlerResult {
    Ok(typed(200, JSON, request.context().description.clone()))
}

/// Builds the OpenAPI document from the per-mode routes and the node's routes.
pub(super) fn describe(of_modes: &[Route], of_node: &[Route]) -> Bytes {
    let mut paths = Paths::new();
    let mut schemas = Vec::new();
    let mut ids = BTreeSet::new();
    for (routes, has_mode) in [(of_modes, true), (of_node, false)] {
        for route in routes {
            assert!(
                ids.insert(&route.operation.operation_id),
                "{} has an id of its own",
                route.path
            );
            let path = if has_mode {
                format!("/v1/{{mode}}{}", route.path)
            } else {
                route.path.to_owned()
            };
            paths.add_path_operation(path, vec![method(&route.method)], operation(route, has_mode));
            schemas.extend(route.schemas.iter().cloned());
        }
    }
    add_schema::<ProblemBody>(&mut schemas);
    let mut components = Components::new();
    components.schemas.extend(schemas);
    split_entries(&mut components.schemas);
    components.add_security_scheme(BEARER, SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let info = InfoBuilder::new().title("Quorate").version(env!("CARGO_PKG_VERSION"));
    let info = info.description(Some(
        "A replicated registry of names and groups in two modes: gossip (ap) and Raft (cp). If you \
         omit the mode from a path under /v1/{mode}, the server uses its default mode. Every \
         response with a status of 400 or above is application/problem+json. Any request may carry \
         the header Quorate-Cluster-Id; a server of another cluster rejects it with 421. A server \
         that was started with --credentials requires a bearer token.",
    ));
    // The empty requirement is for servers without credentials.
    let security = [SecurityRequirement::new(BEARER, [""; 0]), SecurityRequirement::default()];
    let document = OpenApiBuilder::new()
        .info(info)
        .paths(paths)
        .components(Some(components))
        .security(Some(security));
    Bytes::from(
        document.build().to_pretty_json().expect("the description is made of plain data") + "\n",
    )
}

fn method(method: &Method) -> HttpMethod {
    match *method {
        Method::GET => HttpMethod::Get,
        Method::PUT => HttpMethod::Put,
        Method::POST => HttpMethod::Post,
        Method::DELETE => HttpMethod::Delete,
        _ => unreachable!("no route has the method {method}"),
    }
}

/// Completes a route's description with its parameters, errors and common headers.
fn operation(route: &Route, has_mode: bool) -> Operation {
    let mut operation = route.operation.clone();
    let params = has_mode.then_some(&MODE).into_iter().chain(&route.params);
    operation.parameters = Some(params.map(|param| RefOr::T(parameter(param))).collect::<Vec<_>>())
        .filter(|all| !all.is_empty());
    operation.security = is_public(route.path).then(Vec::new);
    // An unknown mode in the path results in `no_such_route`.
    let other_mode: &[Code] = if has_mode { &[Code::NoSuchRoute] } else { &[] };
    for (status, text) in
        by_status(&[ADMISSION, other_mode, &route.problems].concat(), route.may_be_unknown)
    {
        let problem =
            response(&text.join(" "), "application/problem+json", reference::<ProblemBody>());
        operation.responses.responses.insert(status.to_string(), problem.build().into());
    }
    let is_write = route.may_be_unknown;
    for (status, response) in &mut operation.responses.responses {
        let RefOr::T(response) = response else { continue };
        let is_reply = has_mode && status.starts_with('2');
        let headers = [
            (true, "Quorate-Cluster-Id", "The id of the server's cluster."),
            (true, "Quorate-Node", "The id of the responding server."),
            (status == "429" || status == "503", "Retry-After", "In seconds."),
            (status == "307", "Location", "The URL of the same request on the leader."),
            (has_mode, "Quorate-Mode", "The mode that handled the request."),
            (is_reply, "Quorate-Revision", "The revision of the response; a watch has none."),
            (
                is_reply,
                "Quorate-Peers",
                "`ap`: reachable peers out of all known peers, such as `2/3`.",
            ),
            (
                is_reply,
                "Quorate-Sure",
                "`ap`: `false` if the response may be missing live entries, because the server \
                 reaches at most half of the voters, or was partitioned, paused or started in the \
                 last 10 s. Rejections such as 404 also have this header.",
            ),
            (
                is_reply,
                "Quorate-Acks",
                "With `w`: the servers that have the write out of the number requested, such as \
                 `1/2`.",
            ),
            (
                is_reply && is_write,
                "Quorate-Reserved",
                "`ap`, if a name was granted: `false` if its arbiter did not confirm that it was \
                 free, so that another server may have granted it too.",
            ),
            (
                is_reply,
                "Quorate-Staleness-Ms",
                "`ap`: milliseconds since this server heard from all peers. `stale`: since it had \
                 everything that was committed, or 2147483647 if it has not caught up since its \
                 start.",
            ),
        ];
        for (_, name, description) in headers.into_iter().filter(|(has_it, ..)| *has_it) {
            response.headers.insert(name.to_owned(), text_header(description).into());
        }
    }
    operation
}

fn parameter(param: &Param) -> Parameter {
    let of_type = |kind| ObjectBuilder::new().schema_type(kind);
    let schema: RefOr<Schema> = match param.kind {
        Kind::Text => text_schema().into(),
        Kind::Repeated => Array::new(text_schema()).into(),
        Kind::Ident { len_max } => {
            text_schema().min_length(Some(1)).max_length(Some(len_max)).into()
        }
        Kind::Number { max } => {
            let number =
                of_type(Type::Integer).format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)));
            number.minimum(Some(1)).maximum((max < u64::MAX).then_some(max)).into()
        }
        Kind::Flag => of_type(Type::Boolean).into(),
        Kind::OneOf(values) => text_schema().enum_values(Some(values.iter().copied())).into(),
    };
    let (place, required) = match param.place {
        Place::Path => (ParameterIn::Path, Required::True),
        Place::Query => (ParameterIn::Query, Required::False),
        Place::Header => (ParameterIn::Header, Required::False),
    };
    let parameter = ParameterBuilder::new().name(param.name).parameter_in(place).required(required);
    parameter.description(Some(param.description)).schema(Some(schema)).build()
}

/// Returns the statuses that these codes have, each with a sentence for each of its codes.
fn by_status(codes: &[Code], may_be_unknown: bool) -> BTreeMap<u16, Vec<String>> {
    let mut texts = BTreeMap::<u16, Vec<String>>::new();
    for code in codes {
        let mut statuses = match may_be_unknown {
            true => BTreeSet::from([
                code.status(FailureOutcome::NotApplied),
                code.status(FailureOutcome::Unknown),
            ]),
            false => BTreeSet::from([code.query_status()]),
        };
        statuses.extend((*code == Code::NotLeader).then_some(REDIRECT_STATUS));
        for status in statuses {
            texts.entry(status).or_default().push(format!(
                "`{}`: {}",
                code.row().text,
                code.row().title
            ));
        }
    }
    texts
}

/// Describes the two kinds of an [`EntryBody`] as two schemas, so that a generated client knows
/// which fields it gets.
fn split_entries(schemas: &mut BTreeMap<String, RefOr<Schema>>) {
    const OF_NAME: &[&str] = &["name", "owner", "registered_at", "hides"];
    const OF_MEMBER: &[&str] = &["group", "member", "joined_at"];
    let kinds = [
        (
            NAME_ENTRY,
            "A name and its owner.",
            &OF_NAME[..3],
            OF_MEMBER,
            (NamesBody::name(), "names"),
        ),
        (MEMBERSHIP, "A member of a group.", OF_MEMBER, OF_NAME, (MembersBody::name(), "members")),
    ];
    let mut either =
        OneOfBuilder::new().description(Some("A name with its owner, or a group with one member."));
    for (kind, description, required, absent, (page, list)) in kinds {
        let (RefOr::T(Schema::Object(mut entry)), Some(RefOr::T(Schema::Object(page)))) =
            (EntryBody::schema(), schemas.get_mut(&*page))
        else {
            unreachable!("entries and pages are objects");
        };
        page.properties.insert(list.to_owned(), Array::new(Ref::from_schema_name(kind)).into());
        entry.description = Some(description.to_owned());
        entry.properties.retain(|field, _| !absent.contains(&field.as_str()));
        entry.required.splice(0..0, required.iter().map(ToString::to_string));
        schemas.insert(kind.to_owned(), entry.into());
        either = either.item(Ref::from_schema_name(kind));
    }
    schemas.insert(EntryBody::name().into_owned(), either.into());
}

/// The schema of one event of a watch: `text/event-stream` with JSON in its `data`.
pub(super) struct WatchEventSchema;

/// The schema of one event of an inbox.
pub(super) struct InboxEventSchema;

impl PartialSchema for WatchEventSchema {
    fn schema() -> RefOr<Schema> {
        one_of(
            "One event of a watch. Its `id` is the position from which to resume.",
            &[
                event::<StateBody>(&["state"]),
                event::<ChangesBody>(&["change"]),
                event::<PositionBody>(&[
                    "synced", "progress", "stalled", "sure", "unsure", "resync", "overflow",
                ]),
                event::<HeartbeatBody>(&[HeartbeatBody::EVENT]),
            ],
        )
    }
}

impl ToSchema for WatchEventSchema {
    fn name() -> Cow<'static, str> {
        "WatchEvent".into()
    }

    fn schemas(schemas: &mut Schemas) {
        add_schema::<StateBody>(schemas);
        add_schema::<ChangesBody>(schemas);
        add_schema::<PositionBody>(schemas);
        add_schema::<HeartbeatBody>(schemas);
    }
}

impl PartialSchema for InboxEventSchema {
    fn schema() -> RefOr<Schema> {
        one_of(
            "One event of an inbox.",
            &[event::<InboxMessageBody>(&["message"]), event::<GapBody>(&["gap"])],
        )
    }
}

impl ToSchema for InboxEventSchema {
    fn name() -> Cow<'static, str> {
        "InboxEvent".into()
    }

    fn schemas(schemas: &mut Schemas) {
        add_schema::<InboxMessageBody>(schemas);
        add_schema::<GapBody>(schemas);
    }
}

/// Returns a schema of several kinds of events. utoipa has no type for it.
fn one_of(description: &str, events: &[Value]) -> RefOr<Schema> {
    let extensions = Extensions::from_iter([("oneOf", json!(events))]);
    ObjectBuilder::new()
        .schema_type(Type::Object)
        .description(Some(description))
        .extensions(Some(extensions))
        .into()
}

fn event<T: ToSchema>(names: &[&str]) -> Value {
    let data = serde_json::to_value(reference::<T>()).expect("a reference is plain data");
    json!({
        "required": ["event", "data"],
        "properties": {
            "event": { "type": "string", "enum": names },
            "id": { "type": "string" },
            "data": {
                "type": "string",
                "contentMediaType": "application/json",
                "contentSchema": data,
            },
        },
    })
}
