//! The builder with which a route is declared once, both for serving it and for `/openapi.json`.
//!
//! ```text
//! Route::get("/v1/credential", credential)                      method, path and handler
//!     .named("cluster", "get_credential", "Returns the ...")    tag, id and summary
//!     .params(&[TIMEOUT])                                       accepted parameters
//!     .json_response::<CredentialBody>(200, "The client's ...") the success
//!     .problems(&[NODE_FAILURES])                               the errors
//! ```
//!
//! A *problem* is an error response in the format of RFC 9457, and is identified by a [`Code`].
//! This file also has the lists of codes that several routes share.
//!
//! A handler is an ordinary axum handler. Ours take the extractor
//! [`HttpRequest`](super::request::HttpRequest), and return a [`HandlerResult`].

use std::sync::Arc;

use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{self, MethodRouter};
use quorate_api::Code;
use utoipa::ToSchema;
use utoipa::openapi::header::{Header, HeaderBuilder};
use utoipa::openapi::path::Operation;
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::response::ResponseBuilder;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::openapi::{Content, Ref, RefOr, Required};

use super::ApiContext;
use super::params::{CAUSE, EPOCH, Param};
use super::request_error::RequestError;

pub const JSON: &str = "application/json";

/// Errors about the request body.
const BODY_PROBLEMS: &[Code] = &[Code::BodyLate, Code::TooLarge, Code::WrongShape];

/// The reasons why a registry may be unable to serve a command or a query.
pub const REGISTRY_FAILURES: &[Code] =
    &[Code::NoLeader, Code::NoQuorum, Code::Starting, Code::Behind, Code::NotLeader, Code::Timeout];

/// The reasons why a request about the node or the cluster, and not about entries, may fail.
pub const NODE_FAILURES: &[Code] = &[Code::NoLeader, Code::NoQuorum, Code::Starting, Code::Timeout];

/// Rejections of a request that names a lease.
pub const LEASE_REJECTIONS: &[Code] = &[Code::LeaseUnknown, Code::LeaseExpired, Code::LeaseForeign];

/// Rejections of a request that names an entry.
pub const ENTRY_REJECTIONS: &[Code] = &[Code::NotFound, Code::TokenStale];

/// A response, or a rejection that becomes an `application/problem+json` response.
pub(super) type HandlerResult = Result<Response, RequestError>;

/// Schemas by their names.
pub(super) type Schemas = Vec<(String, RefOr<Schema>)>;

/// One method of one path.
///
/// The declaration is more than documentation: it also determines whether a request may have a
/// body, and which conditions and query parameters are accepted.
pub(super) struct Route {
    pub method: Method,
    /// The path, with parameters in braces. Per-mode routes omit the prefix `/v1/{mode}`.
    pub path: &'static str,
    pub params: Vec<Param>,
    pub handler: MethodRouter<Arc<ApiContext>>,
    /// The descriptions, the request body, and the successful responses.
    pub operation: Operation,
    /// The schemas that `operation` refers to.
    pub schemas: Schemas,
    /// The errors of this route, in addition to those of all routes.
    pub problems: Vec<Code>,
    /// True if the route declares [`Route::command_problems`]. A command that fails may have been
    /// applied nonetheless, and that case has a status of its own.
    pub is_command: bool,
}

impl Route {
    pub fn get<T: 'static>(path: &'static str, handler: impl Handler<T, Arc<ApiContext>>) -> Self {
        Self::new(Method::GET, path, routing::get(handler))
    }

    pub fn put<T: 'static>(path: &'static str, handler: impl Handler<T, Arc<ApiContext>>) -> Self {
        Self::new(Method::PUT, path, routing::put(handler))
    }

    pub fn post<T: 'static>(path: &'static str, handler: impl Handler<T, Arc<ApiContext>>) -> Self {
        Self::new(Method::POST, path, routing::post(handler))
    }

    pub fn delete<T: 'static>(
        path: &'static str,
        handler: impl Handler<T, Arc<ApiContext>>,
    ) -> Self {
        Self::new(Method::DELETE, path, routing::delete(handler))
    }

    fn new(method: Method, path: &'static str, handler: MethodRouter<Arc<ApiContext>>) -> Self {
        Self {
            method,
            path,
            params: Vec::new(),
            handler,
            operation: Operation::new(),
            schemas: Vec::new(),
            problems: Vec::new(),
            is_command: false,
        }
    }

    /// Names the route. Client generators turn the tag into a module, and the id into a function.
    pub fn named(mut self, tag: &str, id: &str, summary: &str) -> Self {
        self.operation.tags = Some(vec![tag.to_owned()]);
        self.operation.operation_id = Some(id.to_owned());
        self.operation.summary = Some(summary.to_owned());
        self
    }

    /// Adds the text that follows the summary.
    pub fn description(mut self, text: &str) -> Self {
        self.operation.description = Some(text.to_owned());
        self
    }

    /// Adds parameters. The error about an unknown one lists them in this order.
    pub fn params(mut self, params: &[Param]) -> Self {
        self.params.extend(params);
        self
    }

    /// Accepts the epoch of a lease, and adds the rejections that it can cause.
    pub fn with_epoch(self) -> Self {
        self.params(&[EPOCH, CAUSE]).problems(&[LEASE_REJECTIONS, &[Code::EpochStale]])
    }

    /// Describes a required JSON body, and allows the handler to read it.
    pub fn body<T: ToSchema>(self) -> Self {
        self.with_body::<T>(Required::True)
    }

    /// Describes a body that may be omitted. The server accepts `null` too, but the schema does not
    /// say so, because some generators cannot omit a nullable body.
    pub fn optional_body<T: ToSchema>(self) -> Self {
        self.with_body::<T>(Required::False)
    }

    fn with_body<T: ToSchema>(mut self, required: Required) -> Self {
        let content = Content::new(Some(schema_ref::<T>()));
        let body = RequestBodyBuilder::new().content(JSON, content).required(Some(required));
        self.operation.request_body = Some(body.build().into());
        self.schema::<T>().body_problems()
    }

    /// Adds the errors of reading a body. This alone does not allow a body.
    pub fn body_problems(self) -> Self {
        self.problems(&[BODY_PROBLEMS])
    }

    /// Describes a response with a JSON body.
    pub fn json_response<T: ToSchema>(self, status: u16, description: &str) -> Self {
        self.schema::<T>().response(status, describe_response(description, JSON, schema_ref::<T>()))
    }

    /// Describes a response that is one name or membership, with its `ETag`. `schema` is the name
    /// of its schema.
    pub fn entry_response(self, status: u16, schema: &str, description: &str) -> Self {
        let etag = text_header("The revision of the entry, in double quotes.");
        let entry = describe_response(description, JSON, Ref::from_schema_name(schema));
        self.response(status, entry.header("ETag", etag))
    }

    /// Describes a stream of server-sent events.
    pub fn event_response<T: ToSchema>(self, description: &str) -> Self {
        self.schema::<T>()
            .response(200, describe_response(description, "text/event-stream", schema_ref::<T>()))
    }

    /// Describes any other response. The types that it refers to need [`Route::schema`].
    pub fn response(mut self, status: u16, response: ResponseBuilder) -> Self {
        self.operation.responses.responses.insert(status.to_string(), response.build().into());
        self
    }

    /// Adds the schema of a type to the document.
    pub fn schema<T: ToSchema>(mut self) -> Self {
        add_schema::<T>(&mut self.schemas);
        self
    }

    /// Adds the errors of a request whose outcome is always known, such as a read.
    pub fn problems(mut self, codes: &[&[Code]]) -> Self {
        self.problems.extend(codes.concat());
        self
    }

    /// Adds the errors of a command, which may fail with an unknown outcome, such as after a
    /// timeout.
    pub fn command_problems(mut self, codes: &[&[Code]]) -> Self {
        self.is_command = true;
        self.problems(codes)
    }
}

/// Begins the description of a response with one content type.
pub(super) fn describe_response(
    description: &str,
    content_type: &str,
    schema: impl Into<RefOr<Schema>>,
) -> ResponseBuilder {
    ResponseBuilder::new()
        .description(description)
        .content(content_type, Content::new(Some(schema)))
}

/// Returns a reference to the schema of a type, which [`add_schema`] has to add to the document.
pub(super) fn schema_ref<T: ToSchema>() -> Ref {
    Ref::from_schema_name(T::name())
}

pub(super) fn text_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

pub(super) fn text_header(description: &str) -> Header {
    HeaderBuilder::new().schema(Some(text_schema())).description(Some(description)).build()
}

/// Adds the schema of a type, and those that it refers to.
pub(super) fn add_schema<T: ToSchema>(schemas: &mut Schemas) {
    schemas.push((T::name().into_owned(), T::schema()));
    T::schemas(schemas);
}
