//! The operations of a transaction, and their JSON.

use data_encoding::BASE64;
use quorate_api::Name;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::key::{Content, parse_name};
use super::response::ApiError;
use super::session_id::SessionId;
use super::sessions::invalid_session;
use super::writes::KeyWrite;

/// Maximum number of operations, as in Consul.
pub(super) const OPERATIONS_MAX: usize = 128;

#[derive(Debug)]
pub(super) enum Operation {
    Write(Name, KeyWrite),
    Get(Name),
    GetOrEmpty(Name),
    CheckIndex(Name, u64),
    /// The session is empty for a key that must not be locked.
    CheckSession(Name, String),
    CheckNotExists(Name),
    GetTree(String),
    DeleteTree(String),
    /// An operation with a session id that is not a UUID, which fails for this reason.
    Invalid(ApiError),
}

/// An operation as it is sent, with the names of its fields in lower case.
#[derive(Deserialize)]
struct OperationBody {
    verb: String,
    key: Option<String>,
    value: Option<ValueBody>,
    flags: Option<u64>,
    index: Option<u64>,
    session: Option<String>,
}

/// The two forms from which Go decodes bytes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a value in Base64")]
enum ValueBody {
    Base64(String),
    Bytes(Vec<u8>),
}

impl Operation {
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::Write(name, _)
            | Self::Get(name)
            | Self::GetOrEmpty(name)
            | Self::CheckIndex(name, _)
            | Self::CheckSession(name, _)
            | Self::CheckNotExists(name) => Some(name),
            Self::GetTree(_) | Self::DeleteTree(_) | Self::Invalid(_) => None,
        }
    }

    pub fn writes(&self) -> bool {
        matches!(self, Self::Write(..) | Self::DeleteTree(_) | Self::Invalid(_))
    }
}

pub(super) fn parse_operations(body: &[u8]) -> Result<Vec<Operation>, ApiError> {
    let invalid =
        |error: serde_json::Error| ApiError::bad(format!("Failed to parse body: {error}"));
    let unmarked = quorate_input::without_mark(body);
    let body = unmarked.as_deref().unwrap_or(body);
    let items = serde_json::from_slice::<Option<Vec<Map<String, Value>>>>(body).map_err(invalid)?;
    let items = items.unwrap_or_default();
    if items.len() > OPERATIONS_MAX {
        let reason =
            format!("Transaction contains too many operations: send at most {OPERATIONS_MAX}");
        return Err(ApiError::new(413, reason));
    }

    let parse_item = |item: Map<String, Value>| {
        let mut kinds = item.into_iter().filter(|(_, fields)| !fields.is_null());
        match (kinds.next(), kinds.next()) {
            (Some((kind, Value::Object(fields))), None) if kind.eq_ignore_ascii_case("kv") => {
                let fields = fields.into_iter().map(|(name, it)| (name.to_ascii_lowercase(), it));
                serde_json::from_value::<OperationBody>(fields.collect()).map_err(invalid)?.parse()
            }
            _ => Err(ApiError::bad("Quorate's agent supports only KV operations in a transaction")),
        }
    };
    items.into_iter().map(parse_item).collect()
}

impl OperationBody {
    fn parse(self) -> Result<Operation, ApiError> {
        let value = match self.value {
            None => Vec::new(),
            Some(ValueBody::Bytes(bytes)) => bytes,
            // `base64` and MIME encoders break their lines, which Go ignores.
            Some(ValueBody::Base64(text)) => BASE64
                .decode(text.replace(['\r', '\n'], "").as_bytes())
                .map_err(|error| ApiError::bad(format!("Value is not Base64: {error}")))?,
        };
        let content = Content { value, flags: self.flags.unwrap_or(0) };
        let index = self.index.unwrap_or(0);
        let id = self.session.unwrap_or_default();
        let key = self.key.unwrap_or_default();
        let name = || parse_name(&key);

        let write = match (self.verb.as_str(), SessionId::parse(&id)) {
            ("set", _) => KeyWrite::Set { content, cas: None },
            ("cas", _) => KeyWrite::Set { content, cas: Some(index) },
            ("lock", Some(session)) => KeyWrite::Acquire { content, session },
            ("unlock", Some(session)) => KeyWrite::Release { content, session },
            ("delete", _) => KeyWrite::Delete { cas: None },
            ("delete-cas", _) => KeyWrite::Delete { cas: Some(index) },
            ("get", _) => return Ok(Operation::Get(name()?)),
            ("get-or-empty", _) => return Ok(Operation::GetOrEmpty(name()?)),
            ("check-index", _) => return Ok(Operation::CheckIndex(name()?, index)),
            ("check-session", _) => return Ok(Operation::CheckSession(name()?, id)),
            ("check-not-exists", _) => return Ok(Operation::CheckNotExists(name()?)),
            ("get-tree", _) => return Ok(Operation::GetTree(key)),
            ("delete-tree", _) => return Ok(Operation::DeleteTree(key)),
            ("lock" | "unlock", None) => return Ok(Operation::Invalid(invalid_session(&id))),
            (verb, _) => {
                return Err(ApiError::bad(format!(
                    "unknown KV verb {verb:?}: use set, cas, lock, unlock, get, get-or-empty, \
                     get-tree, check-index, check-session, check-not-exists, delete, delete-tree \
                     or delete-cas"
                )));
            }
        };
        Ok(Operation::Write(name()?, write))
    }
}
