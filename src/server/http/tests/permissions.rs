//! The permissions of authenticated clients. Each request here carries its principal directly, so
//! no access token is needed.

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request};
use quorate_api::{
    Action, KeepAliveReply, LeaseInfo, LeaseStatus, Mode, Outcome, Permissions, Provenance,
    QueryResult, Reply, Revision,
};
use serde_json::{Value, json};

use super::support::{Asked, Scripted, reference, state};
use crate::Rights;
use crate::http::{HttpApi, router};
use crate::registry::KeepAlive;
use crate::service::Principal;

/// Returns a principal with these readable and writable prefixes.
fn caller(name: &str, read: &[&str], write: &[&str], admin: bool) -> Principal {
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    Principal::with(Rights::new(
        name.parse().unwrap(),
        Permissions { read: texts(read), write: texts(write), admin, ..Permissions::default() },
    ))
}

/// Sends a request, and returns the status and body of the response.
async fn send(
    api: &HttpApi,
    caller: &Principal,
    method: Method,
    path: &str,
    body: &str,
) -> (u16, Value) {
    let request = Request::builder().method(method).uri(path).extension(caller.clone());
    let response = api.respond(request.body(Body::from(body.to_owned())).unwrap()).await;
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, serde_json::from_slice(&body).unwrap())
}

/// Returns the status and the error code of a response.
fn code(response: &(u16, Value)) -> (u16, &str) {
    (response.0, response.1["code"].as_str().unwrap_or_default())
}

#[tokio::test]
async fn a_forbidden_name_in_a_lookup_reveals_nothing_and_fails_no_other() {
    let api = router(reference());
    let admin = caller("root", &[], &[], true);
    for path in ["/v1/cp/names/shared", "/v1/cp/names/secret"] {
        assert_eq!(send(&api, &admin, Method::PUT, path, r#"{"owner":"x"}"#).await.0, 201);
    }

    let team = caller("team", &["shared"], &[], false);
    let names = r#"{"names":["secret","shared","secret-free","shared-free"]}"#;
    let (status, body) = send(&api, &team, Method::POST, "/v1/cp/lookup", names).await;
    let results = body["results"].as_array().unwrap();
    let statuses = Value::from_iter(results.iter().map(|result| result["status"].clone()));
    assert_eq!((status, statuses), (200, json!([403, 200, 403, 404])));
    assert_eq!(results[0], send(&api, &team, Method::GET, "/v1/cp/names/secret", "").await.1);
    assert_eq!(results[1]["entry"]["name"], "shared");
}

#[tokio::test]
async fn names_and_groups_outside_a_credentials_prefixes_are_forbidden() {
    let api = router(reference());
    let team = caller("team", &["shared/"], &["team/"], false);
    let owner = r#"{"owner":"x"}"#;

    // A permission to write includes reading. The 404 shows that the lookup itself was allowed.
    assert_eq!(send(&api, &team, Method::PUT, "/v1/cp/names/team%2Fa", owner).await.0, 201);
    assert_eq!(send(&api, &team, Method::GET, "/v1/cp/names/team%2Fa", "").await.0, 200);
    assert_eq!(send(&api, &team, Method::GET, "/v1/cp/names/shared%2Fa", "").await.0, 404);
    assert_eq!(send(&api, &team, Method::PUT, "/v1/cp/groups/team%2Fg/members/m", "").await.0, 201);
    let batch =
        |name: &str| format!(r#"{{"commands":[{{"register":{{"name":"{name}","owner":"x"}}}}]}}"#);
    assert_eq!(send(&api, &team, Method::POST, "/v1/cp/batch", &batch("team/b")).await.0, 200);

    // The team may not write what it may only read, touch any other key, or set faults.
    for (method, path, body) in [
        (Method::PUT, "/v1/cp/names/shared%2Fa", owner),
        (Method::GET, "/v1/cp/names/other", ""),
        (Method::DELETE, "/v1/cp/names/shared%2Fa", ""),
        (Method::PUT, "/v1/cp/groups/shared%2Fg/members/m", ""),
        (Method::DELETE, "/v1/cp/groups/other/members/m", ""),
        (Method::GET, "/v1/cp/groups/other/members/m", ""),
        (Method::GET, "/v1/cp/groups/other/members", ""),
        (Method::GET, "/v1/cp/watch?name=other", ""),
        (Method::GET, "/v1/cp/watch?group=team/g&group=other", ""),
        (Method::POST, "/v1/cp/batch", batch("shared/x").as_str()),
        (Method::PUT, "/v1/faults", "{}"),
        (Method::DELETE, "/v1/faults", ""),
    ] {
        let response = send(&api, &team, method.clone(), path, body).await;
        assert_eq!(code(&response), (403, "forbidden"), "{method} {path}");
        assert_eq!(response.1["retryable"], false);
    }

    // The team may read the faults and the conflicts, but sees no conflict of an unreadable name.
    assert_eq!(send(&api, &team, Method::GET, "/v1/faults", "").await.0, 200);
    let (_, conflicts) = send(&api, &team, Method::GET, "/v1/ap/conflicts?limit=1", "").await;
    assert_eq!(
        (conflicts["conflicts"].as_array().unwrap().len(), conflicts["next"].as_str()),
        (0, None)
    );

    let admin = caller("root", &[], &[], true);
    assert_eq!(send(&api, &admin, Method::PUT, "/v1/faults", "{}").await.0, 200);

    // A 403 quotes the name of the record, so a client that may not read the name gets 404.
    let reader = caller("reader", &[""], &["team/"], false);
    for (caller, status) in [(team, 404), (reader, 403), (admin, 200)] {
        let response = send(&api, &caller, Method::POST, "/v1/ap/conflicts/c1/ack", "").await;
        assert_eq!(response.0, status);
    }
}

#[tokio::test]
async fn a_client_can_ask_for_its_own_permissions() {
    let api = router(reference());

    // What may be written may also be read, and an admin has the empty prefix, which covers all
    // keys.
    for (name, read, write, admin, may_read, may_write) in [
        (
            "team",
            &["shared/"][..],
            &["team/"][..],
            false,
            &["shared/", "team/"][..],
            &["team/"][..],
        ),
        ("nobody", &[], &[], false, &[], &[]),
        ("root", &["shared/"], &[], true, &[""], &[""]),
    ] {
        let response =
            send(&api, &caller(name, read, write, admin), Method::GET, "/v1/credential", "").await;
        assert_eq!(
            response,
            (200, json!({ "name": name, "admin": admin, "read": may_read, "write": may_write }))
        );
    }
}

#[tokio::test]
async fn lists_show_what_may_be_read_in_whole_pages() {
    let api = router(reference());
    let admin = caller("root", &[], &[], true);
    for name in ["a/1", "b/1", "b/2", "c/1", "d/1", "d/2", "d/3", "e"] {
        let path = format!("/v1/cp/names/{}", name.replace('/', "%2F"));
        assert_eq!(send(&api, &admin, Method::PUT, &path, r#"{"owner":"x"}"#).await.0, 201);
        let path = format!("/v1/cp/groups/{}/members/m", name.replace('/', "%2F"));
        assert_eq!(send(&api, &admin, Method::PUT, &path, "").await.0, 201);
    }

    // The team's prefixes are unsorted and overlap, and unreadable keys lie between them.
    let team = caller("team", &["d/", "b/", "d/1"], &["e"], false);
    for (list, key) in [("names", "name"), ("groups", "group")] {
        for limit in [1, 2, 3, 4, 100] {
            let mut seen = Vec::new();
            let mut after = String::new();
            let mut pages = 0;
            loop {
                let path = format!("/v1/cp/{list}?limit={limit}{after}");
                let (status, page) = send(&api, &team, Method::GET, &path, "").await;
                assert_eq!(status, 200);
                let items = page[list].as_array().unwrap();
                seen.extend(items.iter().map(|item| item[key].as_str().unwrap().to_owned()));
                pages += 1;

                let Some(next) = page["next"].as_str() else { break };
                assert_eq!(items.len(), limit, "a page with a next one is full");
                assert_eq!(Some(next), seen.last().map(String::as_str), "leaks no other key");
                after = format!("&after={next}");
            }

            assert_eq!(seen, ["b/1", "b/2", "d/1", "d/2", "d/3", "e"]);
            assert!(pages <= 6 / limit + 1);
        }
    }

    // A requested prefix is combined with the readable ones.
    let (_, page) = send(&api, &team, Method::GET, "/v1/cp/names?prefix=d", "").await;
    assert_eq!(page["names"].as_array().unwrap().len(), 3);

    // A credential without permissions gets an empty list, and not an error.
    let nobody = caller("nobody", &[], &[], false);
    let (status, page) = send(&api, &nobody, Method::GET, "/v1/cp/names", "").await;
    assert_eq!(
        (status, page["names"].as_array().unwrap().len(), page["next"].as_str()),
        (200, 0, None)
    );
}

/// Without this check, knowing a lease id would be enough to bind entries to it, and to displace
/// its holder's conflict notifications.
#[tokio::test]
async fn leases_of_other_credentials_cannot_be_listed_or_used() {
    let api = router(reference());
    let team = caller("team", &[], &["team/"], false);
    let other = caller("other", &[], &["o/"], false);
    let admin = caller("root", &[], &[], true);

    for (caller, lease) in [(&other, "a"), (&team, "b"), (&other, "c"), (&team, "d")] {
        let body = format!(r#"{{"lease":"{lease}","ttl_ms":5000}}"#);
        assert_eq!(send(&api, caller, Method::POST, "/v1/cp/leases", &body).await.0, 201);
    }

    // The team's pages skip the leases of the other credential. An admin sees all leases.
    let (_, first) = send(&api, &team, Method::GET, "/v1/cp/leases?limit=1", "").await;
    assert_eq!(
        (first["leases"][0]["lease"].as_str(), first["next"].as_str()),
        (Some("b"), Some("b"))
    );
    let (_, last) = send(&api, &team, Method::GET, "/v1/cp/leases?limit=1&after=b", "").await;
    assert_eq!((last["leases"][0]["lease"].as_str(), last["next"].as_str()), (Some("d"), None));
    let (_, all) = send(&api, &admin, Method::GET, "/v1/cp/leases", "").await;
    assert_eq!(all["leases"].as_array().unwrap().len(), 4);

    // The team can bind an entry to its own lease `b`, but not to the foreign lease `a`.
    let register = |lease: &str| format!(r#"{{"owner":"x","lease":"{lease}"}}"#);
    let join = |lease: &str| format!(r#"{{"lease":"{lease}"}}"#);
    for (path, foreign, own) in [
        ("/v1/cp/names/team%2Fa", register("a"), register("b")),
        ("/v1/cp/groups/team%2Fg/members/m", join("a"), join("b")),
    ] {
        let rejected = send(&api, &team, Method::PUT, path, &foreign).await;
        assert_eq!(code(&rejected), (403, "lease_foreign"), "{path}");
        assert_eq!(send(&api, &team, Method::PUT, path, &own).await.0, 201);
        assert!(
            send(&api, &admin, Method::PUT, path, &foreign).await.0 < 500,
            "an admin binds to any"
        );
    }

    // A batch is not a way around the check.
    let batch = r#"{"commands":[{"register":{"name":"team/b","owner":"x","lease":"a"}}]}"#;
    let (_, rejected) = send(&api, &team, Method::POST, "/v1/cp/batch", batch).await;
    assert!(rejected.to_string().contains("lease_foreign"), "{rejected}");
}

#[tokio::test]
async fn leases_belong_to_the_credential_that_made_them() {
    let cp = Scripted::new(Mode::Cp);
    let api = router(state(cp.clone(), Scripted::new(Mode::Ap)));
    let team = caller("team", &[], &["team/"], false);
    let admin = caller("root", &[], &[], true);

    let reply =
        |value| Reply { value, revision: Revision::Cp(1), provenance: Provenance::default() };
    let info = |id: &str, credential: Option<&str>| LeaseInfo {
        yielded: false,
        lingers_ms: None,
        lease: id.parse().unwrap(),
        ttl_ms: 5_000,
        credential: credential.map(|name| name.parse().unwrap()),
    };

    // Only its creator and an admin may read a lease, even if the lease has no credential.
    for (credential, expected) in [(Some("team"), 200), (Some("other"), 403), (None, 403)] {
        let status = LeaseStatus {
            info: info("l", credential),
            expires_in_ms: 1,
            entries: Vec::new(),
            next: None,
        };
        *cp.result.lock().unwrap() = Ok(reply(QueryResult::Lease(status)));
        assert_eq!(send(&api, &team, Method::GET, "/v1/cp/leases/l", "").await.0, expected);
        assert_eq!(send(&api, &admin, Method::GET, "/v1/cp/leases/l", "").await.0, 200);
    }

    // The registry learns which credential made the request.
    let created = Outcome::LeaseCreated { lease: "l".parse().unwrap(), ttl_ms: 5_000 };
    *cp.outcome.lock().unwrap() =
        Ok(Reply { value: created, revision: Revision::Cp(1), provenance: Provenance::default() });
    let kept = KeepAliveReply { expires_in_ms: 1, ..KeepAliveReply::default() };
    *cp.kept.lock().unwrap() = Ok(Reply {
        value: vec![Ok(kept)],
        revision: Revision::Cp(1),
        provenance: Provenance::default(),
    });

    // An admin's lease records its creator too, but `by` is empty because an admin may use any
    // lease.
    for (caller, name, by) in [(&team, "team", Some("team")), (&admin, "root", None)] {
        let by = by.map(|name: &str| name.parse().unwrap());
        send(&api, caller, Method::POST, "/v1/cp/leases", r#"{"ttl_ms":5000}"#).await;
        let create = Action::CreateLease {
            lease: None,
            ttl_ms: 5_000,
            credential: Some(name.parse().unwrap()),
        };
        assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::Command(create)));

        send(&api, caller, Method::DELETE, "/v1/cp/leases/l", "").await;
        let revoke = Action::RevokeLease { lease: "l".parse().unwrap(), by: Clone::clone(&by) };
        assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::Command(revoke)));

        send(&api, caller, Method::POST, "/v1/cp/leases/l/keepalive", "").await;
        let keep = KeepAlive { leases: vec!["l".parse().unwrap()], by, ..KeepAlive::default() };
        assert_eq!(cp.asked.lock().unwrap().take(), Some(Asked::KeepAlive(keep)));
    }
}

#[tokio::test]
async fn an_exact_permission_covers_one_key_and_no_prefix() {
    let api = router(reference());
    let admin = caller("root", &[], &[], true);
    let team = Principal::with(Rights::new(
        "team".parse().unwrap(),
        Permissions {
            read: vec!["b/".to_owned()],
            read_exact: ["absent", "api", "b/1", "db"].map(|key| key.parse().unwrap()).into(),
            write_exact: vec!["api".parse().unwrap()],
            ..Permissions::default()
        },
    ));

    for (key, read, write) in [
        ("absent-not", 403, 403),
        ("api", 200, 200),
        ("api-gateway", 403, 403),
        ("b%2F1", 200, 403),
        ("db", 200, 403),
        ("db2", 403, 403),
    ] {
        let name = (format!("/v1/cp/names/{key}"), r#"{"owner":"x"}"#);
        for (path, body) in [name, (format!("/v1/cp/groups/{key}/members/m"), "")] {
            send(&api, &admin, Method::PUT, &path, body).await;
            assert_eq!(send(&api, &team, Method::GET, &path, "").await.0, read, "{path}");
            assert_eq!(send(&api, &team, Method::PUT, &path, body).await.0, write, "{path}");
        }
    }

    // A list has the exact keys that exist, merged with the readable prefix and without duplicates.
    for (list, field) in [("names", "name"), ("groups", "group")] {
        for (query, keys, next) in [
            ("limit=9", json!(["api", "b/1", "db"]), Value::Null),
            ("limit=1", json!(["api"]), json!("api")),
            ("after=api", json!(["b/1", "db"]), Value::Null),
            ("prefix=api", json!(["api"]), Value::Null),
            ("prefix=api-", json!([]), Value::Null),
        ] {
            let page =
                send(&api, &team, Method::GET, &format!("/v1/cp/{list}?{query}"), "").await.1;
            let listed = page[list].as_array().unwrap().iter().map(|item| item[field].clone());
            assert_eq!((Value::from_iter(listed), &page["next"]), (keys, &next), "{list}?{query}");
        }
    }

    // Deleting the prefix `api` would also delete `api-gateway`.
    let deletion = r#"{"target":"names","prefix":"api"}"#;
    assert_eq!(send(&api, &team, Method::POST, "/v1/cp/delete-prefix", deletion).await.0, 403);

    // These two fields contain only prefixes.
    let rights = send(&api, &team, Method::GET, "/v1/credential", "").await.1;
    assert_eq!([&rights["read"], &rights["write"]], [&json!(["b/"]), &json!([])]);
}

#[tokio::test]
async fn a_permission_for_groups_covers_no_name() {
    let api = router(reference());
    let admin = caller("root", &[], &[], true);
    let read_groups = vec!["web".to_owned()];
    let agent = Principal::with(Rights::new(
        "agent".parse().unwrap(),
        Permissions { read_groups, ..Permissions::default() },
    ));

    for key in ["db", "web"] {
        send(&api, &admin, Method::PUT, &format!("/v1/names/{key}"), r#"{"owner":"x"}"#).await;
        send(&api, &admin, Method::PUT, &format!("/v1/groups/{key}/members/m"), "").await;
    }

    // The group `web` is readable, but the name `web` is not.
    let get = async |path| send(&api, &agent, Method::GET, &format!("/v1/{path}"), "").await;
    assert_eq!(get("groups/web/members").await.0, 200);
    assert_eq!(get("groups").await.1["groups"].as_array().unwrap().len(), 1);
    assert_eq!(get("names").await.1["names"], json!([]));
    for path in ["names/web", "watch?name=web", "changed?name=web", "groups/db/members"] {
        assert_eq!(get(path).await.0, 403, "{path}");
    }

    assert_eq!(send(&api, &agent, Method::DELETE, "/v1/groups/web/members/m", "").await.0, 403);

    // A prefix in this field would be a permission to read names.
    assert_eq!(get("credential").await.1["read"], json!([]));
}

#[tokio::test]
async fn a_request_for_admins_is_rejected_with_its_own_name() {
    let api = router(reference());
    let team = caller("team", &[], &["team/"], false);

    for (method, path, action) in [
        (Method::POST, "/v1/cluster/upgrade", "change the cluster"),
        (Method::POST, "/v1/cluster/snapshot", "take a snapshot"),
        (Method::GET, "/v1/credentials", "list credentials"),
        (Method::DELETE, "/v1/credentials/team", "change credentials"),
        (Method::PUT, "/v1/faults", "inject faults"),
        (Method::DELETE, "/v1/faults", "inject faults"),
    ] {
        let (_, problem) = send(&api, &team, method, path, "").await;
        let detail = format!("this credential may not {action}; use the access token of an admin");
        assert_eq!(problem["detail"], detail);
    }

    let (_, problem) = send(&api, &team, Method::GET, "/v1/cluster/backup", "").await;
    let detail = "this credential may not take a backup; use a credential with --backup or --admin";
    assert_eq!(problem["detail"], detail);
}
