//! Builds `/openapi.json`, the description from which clients in other languages are generated.
//!
//! Each [`Route`] declares only what is special about it. This file turns a route into an OpenAPI
//! *operation*, and adds what all routes share: the mode in the path, the errors of admission
//! control, and the common response headers.
//!
//! Most schemas are derived from the types of the JSON bodies. The end of the file has the two
//! exceptions:
//!
//! - One Rust type, [`EntryBody`], holds either a name or a membership, so many of its fields are
//!   optional. It is described as two schemas, each with the fields that it really has.
//! - The events of watches and inboxes are not JSON documents, so their schemas are written by
//!   hand.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use axum::body::Bytes;
use axum::http::Method;
use quorate_api::{
    ChangesBody, Code, EntryBody, FailureOutcome, GapBody, HeartbeatBody, InboxMessageBody,
    MembersBody, NamesBody, PositionBody, ProblemBody, REDIRECT_STATUS, StateBody,
    WatchNumbersBody,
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
use super::params::{Kind, Location, Param};
use super::request::HttpRequest;
use super::response::typed_response;
use super::route::{
    HandlerResult, JSON, Route, Schemas, add_schema, describe_response, schema_ref, text_header,
    text_schema,
};

/// The name of the schema of an [`EntryBody`] that is a name.
pub const NAME_ENTRY: &str = "NameEntry";

/// The name of the schema of an [`EntryBody`] that is a member of a group.
pub const MEMBERSHIP: &str = "Membership";

const INTRODUCTION: &str = "A replicated registry of names and groups in two modes: gossip (ap) \
    and Raft (cp). If you omit the mode from a path under /v1/{mode}, the server uses its default \
    mode. Every response with a status of 400 or above is application/problem+json. Any request \
    may carry the header Quorate-Cluster-Id; a server of another cluster rejects it with 421. A \
    server with credentials requires a bearer token.";

/// The name of the security scheme.
const BEARER: &str = "bearer";

const MODE: Param = Param::path("mode", Kind::OneOf(&["cp", "ap"]), "The registry to use.");

/// The errors of admission control, which every route can return.
const ADMISSION_PROBLEMS: &[Code] = &[
    Code::Malformed,
    Code::Unauthorized,
    Code::Forbidden,
    Code::ForeignOrigin,
    Code::UnknownHost,
    Code::WrongCluster,
    Code::Overloaded,
    Code::Starting,
    Code::Internal,
];

/// Serves the document, which was built when the node started. It needs no credential.
pub async fn serve_description(request: HttpRequest) -> HandlerResult {
    Ok(typed_response(200, JSON, request.context().description.clone()))
}

/// Builds the OpenAPI document from the per-mode routes and the node's routes.
pub(super) fn describe(mode_routes: &[Route], node_routes: &[Route]) -> Bytes {
    let mut paths = Paths::new();
    let mut schemas = Vec::new();
    let mut ids = BTreeSet::new();
    for (routes, has_mode) in [(mode_routes, true), (node_routes, false)] {
        for route in routes {
            // Client generators turn each id into the name of a function.
            let is_new_id = ids.insert(&route.operation.operation_id);
            assert!(is_new_id, "{} reuses the id of another route", route.path);

            let prefix = if has_mode { "/v1/{mode}" } else { "" };
            let path = format!("{prefix}{}", route.path);
            paths.add_path_operation(
                path,
                vec![openapi_method(&route.method)],
                describe_operation(route, has_mode),
            );
            schemas.extend(route.schemas.iter().cloned());
        }
    }

    let info = InfoBuilder::new()
        .title("Quorate")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(INTRODUCTION));

    // A client has to meet either requirement. The empty one is for servers without credentials.
    let no_scopes: [&str; 0] = [];
    let security = [SecurityRequirement::new(BEARER, no_scopes), SecurityRequirement::default()];
    let document = OpenApiBuilder::new()
        .info(info)
        .paths(paths)
        .components(Some(describe_components(schemas)))
        .security(Some(security))
        .build();

    let text = document.to_pretty_json().expect("the description is made of plain data");
    Bytes::from(text + "\n")
}

/// Returns the definitions that the operations refer to: their schemas, and the security scheme.
fn describe_components(mut schemas: Schemas) -> Components {
    add_schema::<ProblemBody>(&mut schemas);

    let mut components = Components::new();
    components.schemas.extend(schemas);
    split_entries(&mut components.schemas);
    components.add_security_scheme(BEARER, SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    components
}

fn openapi_method(method: &Method) -> HttpMethod {
    match *method {
        Method::GET => HttpMethod::Get,
        Method::PUT => HttpMethod::Put,
        Method::POST => HttpMethod::Post,
        Method::DELETE => HttpMethod::Delete,
        _ => unreachable!("no route has the method {method}"),
    }
}

/// Completes a route's description with its parameters, errors and common headers.
fn describe_operation(route: &Route, has_mode: bool) -> Operation {
    let mut operation = route.operation.clone();

    let mode: &[Param] = if has_mode { &[MODE] } else { &[] };
    let params = mode.iter().chain(&route.params);
    let parameters = params.map(|param| RefOr::T(describe_parameter(param))).collect::<Vec<_>>();
    if !parameters.is_empty() {
        operation.parameters = Some(parameters);
    }

    // An empty list overrides the document's requirement of a bearer token.
    if is_public(route.path) {
        operation.security = Some(Vec::new());
    }

    // An unknown mode in the path results in `no_such_route`.
    let unknown_mode: &[Code] = if has_mode { &[Code::NoSuchRoute] } else { &[] };
    let codes = [ADMISSION_PROBLEMS, unknown_mode, &route.problems].concat();
    for (status, sentences) in problems_by_status(&codes, route.is_command) {
        let description = sentences.join(" ");
        let problem = describe_response(
            &description,
            "application/problem+json",
            schema_ref::<ProblemBody>(),
        );
        operation.responses.responses.insert(status.to_string(), problem.build().into());
    }

    for (status, response) in &mut operation.responses.responses {
        let RefOr::T(response) = response else { continue };
        for (name, description) in common_headers(route, has_mode, status) {
            response.headers.insert(name.to_owned(), text_header(description).into());
        }
    }
    operation
}

/// Returns the name and the description of each header that a response with this status may have.
fn common_headers(
    route: &Route,
    has_mode: bool,
    status: &str,
) -> Vec<(&'static str, &'static str)> {
    let mut headers = vec![
        ("Quorate-Cluster-Id", "The id of the server's cluster."),
        ("Quorate-Node", "The id of the responding server."),
    ];
    match status {
        "429" | "503" => headers.push(("Retry-After", "In seconds.")),
        "307" => headers.push(("Location", "The URL of the same request on the leader.")),
        _ => {}
    }

    if !has_mode {
        return headers;
    }
    headers.push(("Quorate-Mode", "The mode that handled the request."));

    // The remaining headers describe the reply of a registry.
    if !status.starts_with('2') {
        return headers;
    }
    headers.extend([
        ("Quorate-Revision", "The revision of the response; a watch has none."),
        ("Quorate-Peers", "`ap`: reachable voters out of all other voters, such as `2/3`."),
        (
            "Quorate-Sure",
            "`ap`: `false` if the response may be missing live entries, because the server reaches \
             at most half of the voters, or was partitioned, paused or started in the last 10 s. \
             Rejections such as 404 also have this header.",
        ),
        (
            "Quorate-Acks",
            "With `w`: the servers that have the write out of the number requested, such as `2/2`.",
        ),
    ]);

    if route.is_command {
        headers.push((
            "Quorate-Reserved",
            "`ap`, if a name was granted: `false` if its arbiter did not confirm that it was free, \
             so that another server may have granted it too.",
        ));
        headers.push((
            "Quorate-Incarnation",
            "`cp`, if a lease was created or renewed: a number for `Quorate-Epoch`, which tells \
             the lease from a later one with the same id.",
        ));
    }

    headers.push((
        "Quorate-Staleness-Ms",
        "`ap`: milliseconds since this server heard from all peers. `stale`: since it had \
         everything that was committed, or 2147483647 if it has not caught up since its start.",
    ));
    headers
}

/// Translates one of our parameter declarations into utoipa's.
fn describe_parameter(param: &Param) -> Parameter {
    let (location, required) = match param.location {
        Location::Path => (ParameterIn::Path, Required::True),
        Location::Query => (ParameterIn::Query, Required::False),
        Location::Header => (ParameterIn::Header, Required::False),
    };

    ParameterBuilder::new()
        .name(param.name)
        .parameter_in(location)
        .required(required)
        .description(Some(param.description))
        .schema(Some(value_schema(param.kind)))
        .build()
}

/// Returns the schema of the values that a parameter takes.
fn value_schema(kind: Kind) -> RefOr<Schema> {
    match kind {
        Kind::Text => text_schema().into(),
        Kind::Repeated => Array::new(text_schema()).into(),
        Kind::Ident { len_max } => {
            text_schema().min_length(Some(1)).max_length(Some(len_max)).into()
        }
        Kind::Number { max } => {
            let maximum = if max == u64::MAX { None } else { Some(max) };
            ObjectBuilder::new()
                .schema_type(Type::Integer)
                .format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
                .minimum(Some(1))
                .maximum(maximum)
                .into()
        }
        Kind::Flag => ObjectBuilder::new().schema_type(Type::Boolean).into(),
        Kind::OneOf(values) => text_schema().enum_values(Some(values.iter().copied())).into(),
    }
}

/// Groups error codes by their HTTP status, with one sentence that describes each code. A command's
/// code may appear under two statuses: one if the command was certainly not applied, and another if
/// its outcome is unknown.
fn problems_by_status(codes: &[Code], is_command: bool) -> BTreeMap<u16, Vec<String>> {
    let mut sentences = BTreeMap::<u16, Vec<String>>::new();
    for code in codes {
        let mut statuses = BTreeSet::new();
        if is_command {
            statuses.insert(code.status(FailureOutcome::NotApplied));
            statuses.insert(code.status(FailureOutcome::Unknown));
        } else {
            statuses.insert(code.query_status());
        }

        // A server that knows the leader's URL responds with a redirect instead.
        if *code == Code::NotLeader {
            statuses.insert(REDIRECT_STATUS);
        }

        let sentence = format!("`{}`: {}", code.row().text, code.row().title);
        for status in statuses {
            sentences.entry(status).or_default().push(sentence.clone());
        }
    }
    sentences
}

/// The description of one of the two things that an [`EntryBody`] can be: a name, or a membership.
struct EntryKind {
    /// The name of its schema.
    name: &'static str,
    description: &'static str,
    /// The optional fields of an [`EntryBody`] that this kind always has.
    required: &'static [&'static str],
    /// The fields that only the other kind has.
    absent: &'static [&'static str],
    /// The name of the schema of a page of such entries.
    page: Cow<'static, str>,
    /// The field of that page which lists the entries.
    list_field: &'static str,
}

/// Describes the two kinds of an [`EntryBody`] as two schemas, so that a generated client knows
/// which fields it gets.
fn split_entries(schemas: &mut BTreeMap<String, RefOr<Schema>>) {
    let name_entry = EntryKind {
        name: NAME_ENTRY,
        description: "A name and its owner.",
        required: &["name", "owner", "registered_at"],
        absent: &["group", "member", "joined_at"],
        page: NamesBody::name(),
        list_field: "names",
    };
    let membership = EntryKind {
        name: MEMBERSHIP,
        description: "A member of a group.",
        required: &["group", "member", "joined_at"],
        absent: &["name", "owner", "registered_at", "hides"],
        page: MembersBody::name(),
        list_field: "members",
    };
    add_entry_kind(schemas, &name_entry);
    add_entry_kind(schemas, &membership);

    // All other schemas still refer to `EntryBody`, which becomes a choice between the two.
    let either = OneOfBuilder::new()
        .description(Some("A name with its owner, or a group with one member."))
        .item(Ref::from_schema_name(NAME_ENTRY))
        .item(Ref::from_schema_name(MEMBERSHIP));
    schemas.insert(EntryBody::name().into_owned(), either.into());
}

/// Adds the schema of one kind of entry, and makes the schema of its page refer to it.
fn add_entry_kind(schemas: &mut BTreeMap<String, RefOr<Schema>>, kind: &EntryKind) {
    let Some(RefOr::T(Schema::Object(page))) = schemas.get_mut(&*kind.page) else {
        unreachable!("a page is an object");
    };
    let list = Array::new(Ref::from_schema_name(kind.name));
    page.properties.insert(kind.list_field.to_owned(), list.into());

    let RefOr::T(Schema::Object(mut entry)) = EntryBody::schema() else {
        unreachable!("an entry is an object");
    };
    entry.description = Some(kind.description.to_owned());
    entry.properties.retain(|field, _| !kind.absent.contains(&field.as_str()));
    let own_fields = kind.required.iter().map(ToString::to_string);
    entry.required = own_fields.chain(entry.required).collect();
    schemas.insert(kind.name.to_owned(), entry.into());
}

/// The schema of one event of a watch: `text/event-stream` with JSON in its `data`.
pub(super) struct WatchEventSchema;

/// The schema of one event of a shared stream.
pub(super) struct SharedEventSchema;

/// The schema of one event of an inbox.
pub(super) struct InboxEventSchema;

impl PartialSchema for WatchEventSchema {
    fn schema() -> RefOr<Schema> {
        one_of_events(
            "One event of a watch. Its `id` is the position from which to resume.",
            &[
                event_schema::<StateBody>(&["state"]),
                event_schema::<ChangesBody>(&["change"]),
                event_schema::<PositionBody>(&[
                    "synced", "progress", "stalled", "sure", "unsure", "resync", "overflow",
                ]),
                event_schema::<HeartbeatBody>(&[HeartbeatBody::EVENT]),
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

impl PartialSchema for SharedEventSchema {
    fn schema() -> RefOr<Schema> {
        let names = [WatchNumbersBody::RECEIVERS, WatchNumbersBody::ENDED];
        one_of_events(
            "One event of a shared stream.",
            &[event_schema::<WatchNumbersBody>(&names), json!(schema_ref::<WatchEventSchema>())],
        )
    }
}

impl ToSchema for SharedEventSchema {
    fn name() -> Cow<'static, str> {
        "SharedEvent".into()
    }

    fn schemas(schemas: &mut Schemas) {
        add_schema::<WatchNumbersBody>(schemas);
    }
}

impl PartialSchema for InboxEventSchema {
    fn schema() -> RefOr<Schema> {
        one_of_events(
            "One event of an inbox.",
            &[event_schema::<InboxMessageBody>(&["message"]), event_schema::<GapBody>(&["gap"])],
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

/// Returns a schema that matches any one of these events. utoipa's types cannot express an event's
/// schema, so the `oneOf` is inserted as raw JSON.
fn one_of_events(description: &str, events: &[Value]) -> RefOr<Schema> {
    let extensions = Extensions::from_iter([("oneOf", json!(events))]);
    ObjectBuilder::new()
        .schema_type(Type::Object)
        .description(Some(description))
        .extensions(Some(extensions))
        .into()
}

/// Returns the schema of the events with one of these names, whose `data` is a `T` in JSON.
fn event_schema<T: ToSchema>(names: &[&str]) -> Value {
    let data = serde_json::to_value(schema_ref::<T>()).expect("a reference is plain data");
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
