//! `/openapi.json`, built from what the handlers declare: the document, then the parameters, events
//! and problems that many handlers share.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;

use axum::body::{Body, Bytes};
use axum::http;
use serde_json::{Value, json};
use utoipa::openapi::extensions::Extensions;
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn, PathItem, Paths};
use utoipa::openapi::response::{Response, ResponseBuilder};
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::openapi::{Components, ContentBuilder, InfoBuilder, OpenApi, OpenApiBuilder, Ref, RefOr, Required};
use utoipa::{IntoResponses, PartialSchema, ToSchema};

pub(super) use self::parameters::*;
use quorate_api::{
    Certainty, ChangesBody, Code, GapBody, InboxMessageBody, PositionBody, ProblemBody, REDIRECT_STATUS, StateBody,
};

use super::ApiContext;
use super::response::typed;

/// Serves the description to anybody.
pub fn show(context: &ApiContext) -> http::Response<Body> {
    typed(200, "application/json", context.description.clone())
}

/// The description of the API while it is built.
pub(super) struct Document(OpenApi);

/// Schemas by their names.
pub(super) type Schemas = Vec<(String, RefOr<Schema>)>;

impl Document {
    pub fn new() -> Self {
        let info = InfoBuilder::new()
            .title("Quorate")
            .version(env!("CARGO_PKG_VERSION"))
            .description(Some(
                "A replicated registry of names and groups in two modes: gossip (ap) and Raft (cp). \
                 The paths under /v1/{mode} answer without the mode too, for the server's default one. \
                 Every answer of 400 and above is application/problem+json.",
            ))
            .build();
        let (mut components, mut schemas) = (Components::new(), Vec::new());
        add_schema::<ProblemBody>(&mut schemas);
        components.schemas.extend(schemas);
        Self(OpenApiBuilder::new().info(info).components(Some(components)).build())
    }

    /// Adds routes of the node.
    pub fn add(&mut self, schemas: Schemas, paths: Paths) {
        for (path, mut item) in paths.paths {
            add_header(&mut item, "Quorate-Node", "The node that answers.", |_| true);
            add_header(&mut item, "Retry-After", "In seconds.", |status| matches!(status, "429" | "503"));
            add_header(&mut item, "Location", "The same call at the leader.", |status| status == "307");
            self.0.paths.paths.entry(path).or_default().merge_operations(item);
        }
        self.0.components.get_or_insert_default().schemas.extend(schemas);
    }

    /// Adds routes that each mode has, with the mode as a parameter of the path.
    pub fn add_for_modes(&mut self, schemas: Schemas, paths: Paths) {
        let mut prefixed = Paths::new();
        for (path, mut item) in paths.paths {
            add_header(&mut item, "Quorate-Mode", "Which registry answers.", |_| true);
            let answers = |status: &str| status.starts_with('2');
            add_header(&mut item, "Quorate-Revision", "The revision of the answer; a watch has none.", answers);
            add_header(&mut item, "Quorate-Peers", "`ap`: peers in reach, of those known: `2/3`.", answers);
            add_header(&mut item, "Quorate-Acks", "With `w`: how many nodes have it, of how many: `1/2`.", answers);
            add_header(
                &mut item,
                "Quorate-Staleness-Ms",
                "`ap` and `stale`: milliseconds since this node heard from all peers, or from the leader.",
                answers,
            );
            for operation in operations(&mut item) {
                operation.parameters.get_or_insert_default().insert(0, RefOr::T(mode()));
            }
            prefixed.paths.insert(format!("/v1/{{mode}}{path}"), item);
        }
        self.add(schemas, prefixed);
    }

    /// Returns the text of the document.
    pub fn finish(self) -> Bytes {
        let text = self.0.to_pretty_json().expect("the description is made of plain data");
        Bytes::from(text + "\n")
    }
}

fn operations(item: &mut PathItem) -> impl Iterator<Item = &mut Operation> {
    [&mut item.get, &mut item.put, &mut item.post, &mut item.delete].into_iter().flatten()
}

/// Adds a header to the responses for which `has_it` is true of the status.
fn add_header(item: &mut PathItem, name: &str, description: &str, has_it: impl Fn(&str) -> bool) {
    for operation in operations(item) {
        for (status, response) in &mut operation.responses.responses {
            if let (RefOr::T(response), true) = (response, has_it(status)) {
                let schema = ObjectBuilder::new().schema_type(Type::String);
                let header = HeaderBuilder::new().schema(Some(schema)).description(Some(description));
                response.headers.insert(name.to_owned(), header.build().into());
            }
        }
    }
}

/// Adds the schema of a type, and those that it refers to.
fn add_schema<T: ToSchema>(schemas: &mut Schemas) {
    schemas.push((T::name().into_owned(), T::schema()));
    T::schemas(schemas);
}

fn mode() -> Parameter {
    let schema = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(["cp", "ap"])).build();
    ParameterBuilder::new()
        .name("mode")
        .parameter_in(ParameterIn::Path)
        .required(Required::True)
        .description(Some("Which of the two registries."))
        .schema(Some(schema))
        .build()
}

/// Parameters of paths and queries.
#[expect(dead_code, reason = "these types describe parameters and are never made")]
mod parameters {
    use utoipa::{IntoParams, ToSchema};

    #[derive(IntoParams)]
    #[into_params(parameter_in = Path)]
    pub struct NamePath {
        /// 1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.
        #[param(min_length = 1, max_length = 512)]
        name: String,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Path)]
    pub struct GroupPath {
        /// 1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.
        #[param(min_length = 1, max_length = 512)]
        group: String,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Path)]
    pub struct MemberPath {
        /// 1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.
        #[param(min_length = 1, max_length = 512)]
        group: String,
        /// 1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.
        #[param(min_length = 1, max_length = 512)]
        member: String,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Path)]
    pub struct OwnerPath {
        /// The owner or member: 1 to 512 bytes without control characters, percent-encoded.
        #[param(min_length = 1, max_length = 512)]
        owner: String,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Path)]
    pub struct LeasePath {
        /// The lease's id: 1 to 128 visible ASCII characters, percent-encoded.
        #[param(min_length = 1, max_length = 128)]
        id: String,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct TimeoutParam {
        /// How long the call may take: 2,000 unless given.
        #[param(minimum = 1, maximum = 30_000)]
        timeout_ms: Option<u64>,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct ForwardParam {
        /// `cp`: `redirect` = answer 307 with the leader's URL instead of passing the call on.
        #[param(inline)]
        forward: Option<Forward>,
    }

    #[derive(ToSchema)]
    #[schema(rename_all = "lowercase")]
    enum Forward {
        Redirect,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct AcksParam {
        #[doc = "`ap`: wait until this many nodes have stored it; `Quorate-Acks` says how many have. 1 unless given."]
        #[param(minimum = 1, maximum = 1_000)]
        w: Option<u64>,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct LevelParams {
        /// `cp`: `linearizable` (the default), `stale`. `ap`: `local` (the default), `quorum`.
        #[param(inline)]
        consistency: Option<Level>,
        /// `ap`, with `consistency=quorum`: combine the answers of this many nodes.
        #[param(minimum = 1, maximum = 1_000)]
        r: Option<u64>,
    }

    #[derive(ToSchema)]
    #[schema(rename_all = "lowercase")]
    enum Level {
        Linearizable,
        Stale,
        Local,
        Quorum,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct RevisionParam {
        /// Wait until this node has applied that revision.
        min_revision: Option<String>,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct IncludeParam {
        /// `ap`: `hidden` also lists entries whose home node is unreachable, marked `hidden`.
        #[param(inline)]
        include: Option<Include>,
    }

    #[derive(ToSchema)]
    #[schema(rename_all = "lowercase")]
    enum Include {
        Hidden,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct PageParams {
        /// Entries per page: 100 unless given. A page also ends after 1 MiB of metas.
        #[param(minimum = 1, maximum = 1_000)]
        limit: Option<u64>,
        /// The next page: the `next` of the one before.
        after: Option<String>,
    }

    #[derive(IntoParams)]
    #[into_params(parameter_in = Query)]
    pub struct PrefixParam {
        /// Only those that begin with this.
        prefix: Option<String>,
    }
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
                event::<PositionBody>(&["synced", "progress", "stalled", "resync", "overflow"]),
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
    }
}

impl PartialSchema for InboxEventSchema {
    fn schema() -> RefOr<Schema> {
        one_of("One event of an inbox.", &[event::<InboxMessageBody>(&["message"]), event::<GapBody>(&["gap"])])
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
    ObjectBuilder::new().schema_type(Type::Object).description(Some(description)).extensions(Some(extensions)).into()
}

fn event<T: ToSchema>(names: &[&str]) -> Value {
    let data = serde_json::to_value(Ref::from_schema_name(T::name())).expect("a reference is plain data");
    json!({
        "required": ["event", "data"],
        "properties": {
            "event": { "type": "string", "enum": names },
            "id": { "type": "string" },
            "data": { "type": "string", "contentMediaType": "application/json", "contentSchema": data },
        },
    })
}

/// Problems of every route: those of admission.
const ANY: &[Code] =
    &[Code::Malformed, Code::Unauthorized, Code::Forbidden, Code::ForeignOrigin, Code::Overloaded, Code::Internal];
/// Problems of the routes of a mode: there are only two.
const MODE: &[Code] = &[Code::NoSuchRoute];
/// Problems with the body of a request.
const BODY: &[Code] = &[Code::BodyLate, Code::TooLarge, Code::WrongShape];
/// Failures of a registry.
const FAILURES: &[Code] =
    &[Code::NoLeader, Code::NoQuorum, Code::Starting, Code::Behind, Code::NotLeader, Code::Timeout];
/// Failures of a node as a whole.
const NODE: &[Code] = &[Code::NoLeader, Code::NoQuorum, Code::Starting, Code::Timeout];
/// Reasons why the cluster cannot be changed at present, or not through this node.
const CHANGE: &[Code] = &[Code::ChangeUnderWay, Code::QuorumAtRisk, Code::NotLeader];
/// Problems with the node that is to be changed.
const MEMBER: &[Code] = &[Code::NodeUnknown, Code::NodeRemoved];
const LEASE: &[Code] = &[Code::LeaseUnknown, Code::LeaseExpired];

/// Declares types for the problems of a route: whether it is a command, and its codes.
macro_rules! problems {
    ($($type:ident = $commands:expr, [$($codes:expr),*];)*) => {$(
        pub(super) struct $type;

        impl IntoResponses for $type {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                by_status($commands, &[$($codes),*])
            }
        }
    )*};
}

problems! {
    RegisterProblems = true, [ANY, MODE, BODY, FAILURES, LEASE, &[Code::LeaseForeign, Code::NameTaken, Code::TokenStale, Code::RevisionStale, Code::NameExists]];
    JoinProblems = true, [ANY, MODE, BODY, FAILURES, LEASE, &[Code::LeaseForeign]];
    EndProblems = true, [ANY, MODE, FAILURES, &[Code::NotFound, Code::TokenStale]];
    EntryProblems = false, [ANY, MODE, FAILURES, &[Code::NotFound, Code::TokenStale]];
    ListProblems = false, [ANY, MODE, FAILURES];
    BatchProblems = true, [ANY, MODE, BODY, FAILURES];
    CreateLeaseProblems = true, [ANY, MODE, BODY, FAILURES, LEASE, &[Code::LeaseTaken, Code::LeaseForeign]];
    RevokeLeaseProblems = true, [ANY, MODE, FAILURES, LEASE, &[Code::LeaseForeign]];
    KeepAliveProblems = true, [ANY, MODE, BODY, FAILURES, LEASE, &[Code::LeaseForeign]];
    KeepAliveEachProblems = true, [ANY, MODE, BODY, FAILURES];
    LeaseProblems = false, [ANY, MODE, FAILURES, LEASE, &[Code::LeaseForeign]];
    SendProblems = true, [ANY, MODE, BODY, FAILURES, &[Code::NotFound]];
    PublishProblems = true, [ANY, MODE, BODY, FAILURES];
    InboxProblems = false, [ANY, MODE];
    WatchProblems = false, [ANY, MODE, FAILURES, &[Code::RevisionCompacted]];
    NodeProblems = false, [ANY];
    ReadyProblems = false, [ANY, NODE];
    ConflictsProblems = false, [ANY, &[Code::Starting]];
    ConflictProblems = false, [ANY, &[Code::Starting, Code::NotFound]];
    AddNodeProblems = true, [ANY, BODY, NODE, CHANGE, &[Code::NodeRemoved, Code::NodeExists, Code::NodeUnreachable]];
    PromoteProblems = true, [ANY, BODY, NODE, CHANGE, MEMBER, &[Code::NodeBehind]];
    RemoveNodeProblems = true, [ANY, NODE, CHANGE, MEMBER, &[Code::CannotLead]];
    TransferProblems = true, [ANY, BODY, NODE, MEMBER, &[Code::ChangeUnderWay, Code::CannotLead]];
    SnapshotProblems = true, [ANY, NODE];
    BackupProblems = false, [ANY, NODE];
    FaultsProblems = false, [ANY, &[Code::NoSuchRoute]];
    SetFaultsProblems = false, [ANY, BODY, &[Code::NoSuchRoute]];
}

/// Returns one response for each status of these codes, which lists the codes.
fn by_status(commands: bool, codes: &[&[Code]]) -> BTreeMap<String, RefOr<Response>> {
    let mut texts: BTreeMap<u16, String> = BTreeMap::new();
    let mut add = |status: u16, code: Code| {
        let text = texts.entry(status).or_default();
        let row = code.row();
        let separator = if text.is_empty() { "" } else { " " };
        write!(text, "{separator}`{}`: {}", row.text, row.title).expect("writing to a String cannot fail");
    };
    for code in codes.iter().copied().flatten().copied() {
        if commands {
            add(code.status(Certainty::NotApplied), code);
            if code.row().unknown.is_some_and(|unknown| unknown != code.row().status) {
                add(code.status(Certainty::Unknown), code);
            }
        } else {
            add(code.query_status(), code);
        }
        if code == Code::NotLeader {
            add(REDIRECT_STATUS, code);
        }
    }
    let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("ProblemBody"))).build();
    let response = |(status, text): (u16, String)| {
        let response = ResponseBuilder::new().description(text).content("application/problem+json", problem.clone());
        (status.to_string(), RefOr::T(response.build()))
    };
    texts.into_iter().map(response).collect()
}
