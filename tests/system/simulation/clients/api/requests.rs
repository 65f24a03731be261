//! Generates requests from the description of the API, so that no route or option is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use quorate_api::{META_LEN_MAX, Mode};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::{Value, json};

use super::PREFIX;
use crate::credentials::{ADMIN, API_USERS, authorization};
use crate::gray::clients::LARGE_LEN;
use crate::machines::Random;
use crate::scenario::pick;

/// Another test checks that the servers serve this file.
static DESCRIPTION: LazyLock<Value> =
    LazyLock::new(|| include_str!("../../../../data/golden/openapi.json").parse().unwrap());

/// The paths that this workload leaves out.
const LEFT_OUT: [&str; 4] = [
    // These two are faults of the referee, whose checks have to know about them. No seed promotes a
    // learner by hand, and `can-stop` uses the relay.
    "/v1/cluster/nodes/",
    "/v1/cluster/transfer-leader",
    // The simulation injects its faults below the server.
    "/v1/faults",
    // `clients/revocations.rs` changes the credentials, and keeps the access tokens valid.
    "/v1/credentials",
];
const ONLY_IN_AP: [&str; 6] = ["w", "r", "reserve", "include", "seen", "allow_unsure"];
const ONLY_IN_CP: [&str; 10] = [
    "edit",
    "quorate-cause",
    "forward",
    "guards",
    "keep_meta",
    "hidden",
    "linger_ms",
    "heir",
    "quorate-epoch",
    "quorate-wait",
];
const PATHS_ONLY_IN_CP: [&str; 4] = ["/history", "/description", "/yield", "/{semaphore}"];
const STEM: &str = "kv";
/// Most keys change this often, so that later writes do not mask a write that was missed.
const REQUESTS_PER_KEY: usize = 30;

/// A route, or one option of a route.
#[derive(Clone, Copy)]
struct Feature {
    mode: Mode,
    method: &'static str,
    path: &'static str,
    option: &'static str,
}

/// A parameter of a route, or a field of its body.
struct Input {
    name: &'static str,
    place: &'static str,
    is_required: bool,
}

impl Feature {
    fn all(mode: Mode) -> Vec<Self> {
        let mut features = Vec::new();
        for (path, methods) in DESCRIPTION["paths"].as_object().unwrap() {
            let has_mode = path.contains("{mode}") || path.contains("/ap/") == (mode == Mode::Ap);
            let needs_cp = PATHS_ONLY_IN_CP.iter().any(|end| path.ends_with(end));
            let has_mode = has_mode && (mode == Mode::Cp || !needs_cp);
            if !has_mode || LEFT_OUT.iter().any(|prefix| path.starts_with(prefix)) {
                continue;
            }
            for method in methods.as_object().unwrap().keys() {
                let route = Self { mode, method, path, option: "" };
                let options = route.inputs().into_iter().filter(|input| !input.is_required);
                features.extend(options.map(|input| Self { option: input.name, ..route }));
                features.push(route);
            }
        }
        features
    }

    fn inputs(self) -> Vec<Input> {
        let operation = &DESCRIPTION["paths"][self.path][self.method];
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let mut inputs = Vec::from_iter(parameters.map(|parameter| Input {
            name: parameter["name"].as_str().unwrap(),
            place: parameter["in"].as_str().unwrap(),
            is_required: parameter["required"] == true,
        }));
        let body = &operation["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        if let Some(schema) = body.as_str().and_then(|body| DESCRIPTION.pointer(&body[1..])) {
            for name in schema["properties"].as_object().unwrap().keys() {
                let mut required = schema["required"].as_array().into_iter().flatten();
                let is_required = required.any(|field| field == name);
                inputs.push(Input { name, place: "body", is_required });
            }
        }
        let foreign: &[&str] = if self.mode == Mode::Cp { &ONLY_IN_AP } else { &ONLY_IN_CP };
        inputs.retain(|input| !foreign.contains(&input.name));
        inputs
    }

    fn name(self) -> String {
        let path = self.path.replace("{mode}", self.mode.as_str());
        format!("{} {path} {}", self.method, self.option)
    }
}

/// Returns the routes and options that are neither among these nor left out on purpose.
pub fn unsent_features(accepted: &BTreeSet<String>) -> Vec<String> {
    let all = Mode::ALL.into_iter().flat_map(Feature::all);
    all.map(Feature::name).filter(|name| !accepted.contains(name)).collect()
}

#[derive(Debug, Default)]
pub struct ApiRequest {
    /// The method and the URL.
    pub line: String,
    pub headers: String,
    pub body: String,
    features: Vec<String>,
}

pub struct RequestSource {
    features: Vec<Feature>,
    count: usize,
    /// The last value that some fields had in a response.
    learned: BTreeMap<&'static str, String>,
    /// The features of the requests that a server has understood.
    pub accepted: BTreeSet<String>,
    random: Random,
}

impl RequestSource {
    pub fn new(mode: Mode, mut random: Random) -> Self {
        let mut features = Feature::all(mode);
        features.shuffle(&mut random);
        Self { features, count: 0, learned: BTreeMap::new(), accepted: BTreeSet::new(), random }
    }

    /// Alternates between all features in turn, and random writes.
    pub fn draw(&mut self) -> ApiRequest {
        self.count += 1;
        let mut feature = self.features[self.count / 2 % self.features.len()];
        if self.count % 2 == 1 {
            let is_write = |it: &&Feature| {
                let sets_terms = matches!(it.option, "linger_ms" | "heir");
                it.method == "put" || it.path.ends_with("/batch") || sets_terms
            };
            let writes = Vec::from_iter(self.features.iter().filter(is_write));
            feature = Feature { option: "", ..**writes.choose(&mut self.random).unwrap() };
        }

        // Some options exclude each other, so a feature is first sent alone.
        let combines = self.accepted.contains(&feature.name());
        let mut values = BTreeMap::new();
        for Input { name, place, is_required } in feature.inputs() {
            let one_in = if place == "body" { 2 } else { 10 };
            let is_extra = combines && self.random.random_ratio(1, one_in);
            if is_required || is_extra || name == feature.option {
                values.extend(self.value(feature, name).map(|value| (name, (place, value))));
            }
        }
        if values.contains_key("edit") {
            values.retain(|name, _| !matches!(*name, "ttl_ms" | "keep_meta" | "quorate-wait"));
            self.turn_into_edits(&mut values);
        }
        if values.contains_key("quorate-wait") {
            values.remove("quorate-cause");
            values.remove("ttl_ms");
            values.remove("guards");
            values.extend(self.value(feature, "lease").map(|lease| ("lease", ("body", lease))));
        }
        if feature.method == "put" && values.contains_key("ttl_ms") {
            values.remove("lease");
            values.remove("quorate-cause");
            values.remove("quorate-epoch");
        }
        if values.get("meta").is_some_and(|(_, meta)| meta.to_string().len() > META_LEN_MAX) {
            values.insert("quorate-large-meta", ("header", json!(true)));
        }
        if values.contains_key("r") {
            values.insert("consistency", ("query", json!("quorum")));
        }
        let mut request = ApiRequest::new(feature, &values);
        let credential = pick(&mut self.random, &[ADMIN, API_USERS[0], API_USERS[0], API_USERS[1]]);
        request.headers += &authorization(credential);
        request
    }

    /// Gives all owners the form that sets, locks or unlocks a value.
    fn turn_into_edits(&mut self, values: &mut BTreeMap<&str, (&str, Value)>) {
        let lease = values.get("lease").and_then(|(_, lease)| lease.as_str());
        let writer = lease.filter(|_| self.random.random()).unwrap_or(STEM);
        let owner = json!(format!("{writer}:{:032x}", self.count));

        if let Some((_, Value::Array(commands))) = values.get_mut("commands") {
            commands.iter_mut().for_each(|command| command["register"]["owner"] = owner.clone());
        }
        if let Some((_, value)) = values.get_mut("owner") {
            *value = owner;
        }
    }

    /// Returns a value for an input, or `None` if no response has provided one yet.
    fn value(&mut self, Feature { mode, method, path, .. }: Feature, name: &str) -> Option<Value> {
        let random = &mut self.random;
        let key = format!("{PREFIX}-{}-", self.count / REQUESTS_PER_KEY);
        let learned = |field| self.learned.get(field);
        Some(match name {
            "mode" => json!(mode),
            "credential" => json!(API_USERS[1]),
            // Even a server that lags far behind knows this key.
            "name" | "member" if random.random() => json!(PREFIX),
            "name" | "member" => json!(format!("{key}{}", random.random_range(0..2))),
            "semaphore" => json!(format!("{key}permits")),
            "limit" if method == "put" => json!(1 + self.count / REQUESTS_PER_KEY % 2),
            "edit" => json!(STEM),
            "stream" => json!(PREFIX),
            "add" => {
                json!([{ "watch": self.count, "after": learned("revision")?, "names": [key] }])
            }
            "remove" => json!([self.count]),
            "quorate-cause" => json!("expiry"),
            "names" => json!([PREFIX, format!("{key}0"), format!("{key}1")]),
            "group" | "group_prefix" => json!(PREFIX),
            "owner" | "message" => json!(pick(random, &["alice", "bob"])),
            "meta" if method == "get" => json!(random.random::<bool>()),
            "meta" => {
                let may_be_large = mode == Mode::Cp && path.contains("/names/");
                let longest = if may_be_large { META_LEN_MAX } else { 0 };
                let len = pick(random, &[0, 0, 0, 0, LARGE_LEN, longest]);
                json!({ "count": self.count, "padding": "x".repeat(len) })
            }
            "commands" => {
                // The longer batch overtakes the shortest history of a watch.
                let register = |at: usize| {
                    let name = format!("{key}{}", at.min(2));
                    json!({ "register": { "name": name, "owner": "alice", "meta": { "at": at } } })
                };
                (0..pick(random, &[1, 2, 25])).map(register).collect()
            }
            "guards" => {
                let name = format!("{key}{}", random.random_range(0..3));
                match random.random_range(0..if path.ends_with("/batch") { 5 } else { 4 }) {
                    0 => json!([]),
                    1 => json!([{ "name": name, "absent": true }]),
                    2 => json!([{ "name": name, "token": learned("token")? }]),
                    3 => json!([{ "name": name, "revision": learned("revision")? }]),
                    _ => {
                        let count = random.random_range(0..4);
                        json!([{ "prefix": key, "count": count, "revision": learned("revision")? }])
                    }
                }
            }
            "id" | "after" if path.contains("/conflicts") => json!(learned("token")?),
            "after" if path.ends_with("/watch") => json!(learned("revision")?),
            "after" if path.ends_with("/leases/{id}") => json!(learned("token")?),
            "prefix" | "name_prefix" | "after" => json!(key),
            "id" | "lease" => json!(learned("lease")?),
            "leases" => json!([learned("lease")?]),
            "token" => json!(learned("token")?),
            "tokens" | "seen" => json!([learned("token")?]),
            "min_revision" | "since" | "last-event-id" => json!(learned("revision")?),
            "if-match" => json!(format!("\"{}\"", learned("revision")?)),
            "quorate-epoch" => {
                let epoch = random.random_range(0..3);
                json!(format!("{} {} {epoch}", learned("lease")?, learned("revision")?))
            }
            "quorate-wait" => json!(pick(random, &[0, 300])),
            "if-none-match" => json!("*"),
            "ttl_ms" => json!(pick(random, &[1_000, 2_000])),
            "timeout_ms" => json!(pick(random, &[20, 300, 1_500])),
            "limit" | "node" | "r" | "w" => json!(random.random_range(1..=3)),
            "consistency" => json!(if mode == Mode::Cp { "stale" } else { "local" }),
            "forward" => json!("redirect"),
            "include" => json!("hidden"),
            "target" => json!(pick(random, &["names", "members"])),
            "quorate-hidden" | "quorate-large-meta" | "hidden" | "keep_meta" => {
                json!(random.random::<bool>())
            }
            "linger_ms" => json!(pick(random, &[0, 1_500, 6_000])),
            "heir" => json!("heir"),
            "reserve" => json!(false),
            "takeover" | "initial" | "dry_run" | "allow_unsure" | "quorate-heartbeats" => {
                json!(true)
            }
            "quorate-whole" | "quorate-rows" | "list" | "force" => json!(true),
            _ => panic!("{path} has the new input {name}: give it a value here"),
        })
    }

    pub fn learn(&mut self, request: &ApiRequest, status: u16, body: &Value) {
        if !matches!(status, 400 | 403 | 422) {
            self.accepted.extend(request.features.iter().cloned());
        }
        for field in ["lease", "token", "revision"] {
            self.learned.extend(body[field].as_str().map(|value| (field, value.to_owned())));
        }
    }
}

impl ApiRequest {
    fn new(route: Feature, values: &BTreeMap<&'static str, (&str, Value)>) -> Self {
        let mut request = Self::default();
        let mut path = route.path.to_owned();
        let mut query = Vec::new();
        let mut body = serde_json::Map::new();
        for (name, (place, value)) in values {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            match *place {
                "path" => path = path.replace(&format!("{{{name}}}"), &text),
                "query" => query.push(format!("{name}={text}")),
                "header" => request.headers += &format!("{name}: {text}\r\n"),
                _ => _ = body.insert((*name).to_owned(), value.clone()),
            }
        }
        request.line = format!("{} {path}?{}", route.method.to_uppercase(), query.join("&"));
        if !body.is_empty() {
            request.body = Value::Object(body).to_string();
        }

        let options = values.keys().copied().chain([""]);
        request.features = options.map(|option| Feature { option, ..route }.name()).collect();
        request
    }
}
