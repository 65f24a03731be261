//! The live page at `/`, in a real browser with real nodes.
//!
//! To regenerate the tutorial's picture, run:
//! `QUORATE_PICTURE=docs/pictures/live.png cargo test-system --test server the_page_says_only`

use std::fs;
use std::time::Duration;

use fantoccini::Locator;
use fantoccini::key::Key;
use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use serde_json::{Value, json};
use test_support::browser::{BROWSERS, Browser};
use test_support::nodes::{Nodes, http, http_with, quorate, stderr};
use test_support::{temporary, until};

use super::dev::{Dev, free_ports};

/// A name, owner or member that the page must neither run nor parse as markup.
const HOSTILE: &str = "<img src=x onerror=window.ran=1>`${window.ran=2}`";

/// Opens the page of a local cluster, and waits until it shows all five servers.
async fn open(dev: &Dev) -> Option<Browser> {
    dev.says("Ctrl-C stops the cluster");
    let browser = Browser::visit(&format!("http://127.0.0.1:{}/", dev.port), &[]).await?;
    browser
        .wait_until("serverIds().length === 5 && serverIds().every((id) => isUp(servers.get(id)))")
        .await;
    browser.wait_until("leaderId() > 0").await;
    Some(browser)
}

fn start_dev(dir: &tempfile::TempDir) -> Dev {
    Dev::start(dir, free_ports(), &[])
}

async fn text(browser: &Browser, id: &str) -> String {
    let text = browser.eval(&format!("document.getElementById({}).innerText", json!(id))).await;
    text.as_str().unwrap().to_owned()
}

/// Waits until an element contains this text.
async fn wait_for_text(browser: &Browser, id: &str, what: &str) {
    browser
        .wait_until(&format!(
            "document.getElementById({}).innerText.includes({})",
            json!(id),
            json!(what)
        ))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_gets_two_owners_during_a_partition_and_the_loser_is_notified() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    browser.set_viewport(1_280, 700).await;
    let leader = browser.eval("leaderId()").await.as_u64().unwrap();
    let alone = leader % 5 + 1;
    for other in (1..=5).filter(|id| *id != alone) {
        let link = format!("{}-{}", other.min(alone), other.max(alone));
        browser.click(&format!("[data-link='{link}']")).await;
        browser.wait_until(&format!("isCut({other}, {alone})")).await;
    }
    wait_for_text(&browser, "status", &format!("Server {alone} can no longer reach the others"))
        .await;
    browser.click("#register").await;
    wait_for_text(&browser, "status", "In ap, it has two owners: alice and bob").await;
    wait_for_text(&browser, "status", "In cp, scheduler has one owner: bob").await;
    let rejection = text(&browser, "cp-answers").await;
    assert!(rejection.contains(&format!("alice asked server {alone}: ")), "{rejection}");
    assert!(
        rejection.contains("rejected, not applied") || rejection.contains("unknown"),
        "{rejection}"
    );
    assert!(rejection.contains("granted"), "{rejection}");

    // The red band grows while the name has two owners. Its width depends on how long the
    // partitions lasted, so the test cannot expect an exact value.
    let width = "document.querySelector('#ap-owners .two-owners')?.clientWidth";
    browser.wait_until(&format!("{width} > 0")).await;
    browser.wait_until(&format!("{width} > {}", browser.eval(width).await)).await;
    assert_eq!(browser.eval("document.querySelector('#cp-owners .two-owners')").await, json!(null));

    // On a phone, the circle, the buttons and the band are on one screen. A warning, such as one
    // about a slow disk, can appear at any time, and must not push the band down.
    browser.set_viewport(390, 700).await;
    let warn = "document.getElementById('warnings').append('A long warning. '.repeat(10))";
    let bottom = "document.querySelector('.two-owners').getBoundingClientRect().bottom + scrollY";
    let band = browser.eval(&format!("({warn}, {bottom})")).await;
    assert!(band.as_f64() < Some(700.0), "{band}");
    browser.click("#heal").await;
    wait_for_text(&browser, "ap-answers", "bob lost the name to alice").await;
    wait_for_text(&browser, "ap-answers", "the conflict was recorded").await;
    wait_for_text(&browser, "status", "In ap, alice has won scheduler").await;
    wait_for_text(&browser, "ap-owners", "alice keeps it").await;
    for width in [320, 390, 880, 1_280] {
        browser.set_width(width).await;
        assert_eq!(browser.broken_labels().await, Vec::<String>::new(), "at {width} pixels");
    }
    browser.click("[data-list='conflicts']").await;
    browser
        .wait_until(
            "document.querySelector('#entries').innerText.startsWith('scheduler\\tbob\\talice')",
        )
        .await;
    let record = http(dev.port, "GET", "/v1/ap/conflicts", "").unwrap().json();
    assert_eq!(record["conflicts"][0]["loser"]["owner"], "bob");

    // The page sends requests only to the nodes and the control port.
    let own = (dev.port - 1..dev.port + 5)
        .map(|port| format!("http://127.0.0.1:{port}/"))
        .collect::<Vec<_>>();
    let requests = browser.requests().await;
    assert!(requests.len() > 20, "{requests:?}");
    let foreign = requests
        .iter()
        .filter(|url| !url.starts_with("data:") && !own.iter().any(|own| url.starts_with(own)));
    assert_eq!(foreign.collect::<Vec<_>>(), Vec::<&String>::new());
    let console = browser.console().await.join("\n");
    assert!(!console.contains("Security Policy") && !console.contains("Uncaught"), "{console}");
    // Control: the Content Security Policy blocks any other request.
    browser.eval("fetch('https://example.com/').catch(() => {}), true").await;
    browser.wait_until("isPageStale").await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dragged_line_splits_the_cluster_and_servers_are_killed_and_started() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    let point = async |x: f64, y: f64| {
        let script = format!(
            "(() => {{ const b = byId('circle').getBoundingClientRect(); return [b.x + b.width * \
             {x}, b.y + b.height * {y}]; }})()"
        );
        let at = browser.eval(&script).await;
        (at[0].as_f64().unwrap(), at[1].as_f64().unwrap())
    };
    // Servers 3 and 4 are at the bottom.
    browser.drag(point(0.02, 0.65).await, point(0.98, 0.65).await).await;
    browser.wait_until("JSON.stringify(findSides()) === '[[3,4],[1,2,5]]'").await;
    let faults = http(dev.port + 2, "GET", "/v1/faults", "").unwrap().json();
    assert_eq!(faults["peers"].as_object().unwrap().keys().collect::<Vec<_>>(), ["1", "2", "5"]);
    // The button also heals a partition that was created by dragging.
    browser.click("#heal").await;
    browser.wait_until("findSides().length === 1").await;

    let is_up = |port| http(port, "GET", "/livez", "").is_ok();
    browser.click("[data-id='2']").await;
    browser.click("#kill").await;
    until("server 2 is gone", || !is_up(dev.port + 1));
    browser
        .wait_until("document.querySelector('[data-id=\"2\"]').innerText.includes('killed')")
        .await;
    browser.click("#restart").await;
    until("server 2 is back", || is_up(dev.port + 1));
    browser.wait_until("isUp(servers.get(2))").await;
    browser.click("#pause").await;
    browser
        .wait_until("document.querySelector('[data-id=\"2\"]').innerText.includes('paused')")
        .await;
    browser.click("#resume").await;
    browser.wait_until("isUp(servers.get(2))").await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_minority_is_marked_as_unsure_and_each_side_lists_its_own_members() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    let marked = "[...document.querySelectorAll('.server:has(.unsure:not([hidden]))')].map((e) => \
        e.dataset.id).join()";
    browser.eval("cutOff([3, 4]), true").await;
    browser.wait_until(&format!("{marked} === '3,4'")).await;
    wait_for_text(
        &browser,
        "unsure",
        "Servers 3 and 4 are unsure in ap, with at most half of the servers",
    )
    .await;
    for (server, member) in [(1, "large"), (3, "small")] {
        let joined =
            http(dev.port + server - 1, "PUT", &format!("/v1/ap/groups/web/members/{member}"), "")
                .unwrap();
        assert_eq!(joined.status, 201);
    }
    browser.click("[data-mode='ap']").await;
    browser.click("[data-list='groups']").await;
    wait_for_text(&browser, "entries", "web").await;
    browser.click("#entries button").await;
    let members = "[...byId('entries').rows].map((row) => row.cells[0].innerText).join()";
    browser.wait_until(&format!("{members} === 'large'")).await;
    browser
        .client
        .find(Locator::Css("#list-server"))
        .await
        .unwrap()
        .select_by_value("4")
        .await
        .unwrap();
    browser.wait_until(&format!("{members} === 'small'")).await;
    wait_for_text(&browser, "count", "Server 4, which is unsure").await;
    browser.click("#heal").await;
    browser.wait_until(&format!("{members} === 'large,small'")).await;
    wait_for_text(&browser, "unsure", "as is normal for 10 s").await;
    browser.close().await;
}

/// Kills, pauses, resumes or restarts a server through the control port, bypassing the page.
fn control(dev: &Dev, action: &str, id: u16) {
    assert_eq!(
        http(dev.port - 1, "POST", &format!("/nodes/{id}/{action}"), "").unwrap().status,
        200
    );
}

/// Waits until a server's row ends with a bar of this text, in both timelines.
async fn wait_for_bars(browser: &Browser, id: u16, text: &str) {
    let rows = format!(
        "[...document.querySelectorAll('.tl-row')].filter((row) => row.innerText.includes('server \
         {id}'))"
    );
    let ends = format!("{rows}.map((row) => row.querySelector('.lasts')?.innerText).join()");
    browser.wait_until(&format!("{ends} === '{text},{text}'")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_or_paused_server_shows_no_owner_even_without_a_partition() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    for mode in ["cp", "ap"] {
        let register = || {
            http(dev.port, "PUT", &format!("/v1/{mode}/names/scheduler"), r#"{"owner":"carol"}"#)
        };
        until("carol has the name", || register().is_ok_and(|response| response.status < 300));
    }
    wait_for_bars(&browser, 2, "carol").await;
    // The timelines have stopped, and have to start again.
    browser.wait_until("isEpisodeOver()").await;
    control(&dev, "kill", 2);
    control(&dev, "pause", 3);
    wait_for_bars(&browser, 2, "killed").await;
    wait_for_bars(&browser, 3, "paused").await;
    wait_for_bars(&browser, 4, "carol").await;
    wait_for_text(&browser, "status", "Server 2 was killed. Server 3 is paused.").await;
    control(&dev, "restart", 2);
    wait_for_text(&browser, "hint", "Choose server 3 in the circle, and press \"Resume\"").await;
    control(&dev, "resume", 3);
    for id in [2, 3] {
        wait_for_bars(&browser, id, "carol").await;
    }
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_says_only_what_the_servers_show_when_a_round_goes_another_way() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    browser.set_viewport(1_280, 700).await;
    browser.devtools("Emulation.setScrollbarsHidden", json!({ "hidden": true })).await;
    let picture = std::env::var("QUORATE_PICTURE");
    if picture.is_ok() {
        browser.wait_until("[...servers.values()].every(isSure)").await;
    }
    browser.click("#register").await;
    wait_for_text(&browser, "status", "In cp, scheduler has one owner: bob").await;
    wait_for_text(&browser, "status", "In ap, it has two owners").await;
    if let Ok(file) = picture {
        browser.wait_until("document.querySelector('.two-owners').clientWidth > 250").await;
        fs::write(file, browser.client.screenshot().await.unwrap()).unwrap();
    }
    let [small, large]: [Vec<u16>; 2] =
        serde_json::from_value(browser.eval("findSides()").await).unwrap();

    // Release the name on the majority side.
    let token = browser.eval("contenders[1].cp.body.token").await;
    let path = format!("/v1/cp/names/scheduler?token={}", token.as_str().unwrap());
    until("bob gives the name up", || {
        http(dev.port + large[0] - 1, "DELETE", &path, "").is_ok_and(|a| a.status == 200)
    });
    wait_for_text(&browser, "status", "In cp, scheduler has no owner").await;

    // Only one owner remains, but not because it won a conflict.
    for id in &small {
        control(&dev, "kill", *id);
    }
    wait_for_text(&browser, "status", "has one owner: bob").await;
    assert!(!text(&browser, "ap-owners").await.contains("keeps it"));

    // The link between two killed servers is not cut, but it must not connect the two sides.
    control(&dev, "kill", large[0]);
    wait_for_text(&browser, "status", "In cp, no server reaches a majority").await;
    assert_eq!(browser.eval("findSides()").await, json!([small, large]));
    assert_eq!(browser.eval("leaderId() ?? null").await, json!(null));
    browser.close().await;
}

/// Presses the tab key until an element has the focus.
async fn tab_to(browser: &Browser, css: &str) {
    let is_there = format!("document.activeElement.matches({})", json!(css));
    for _ in 0..60 {
        if browser.eval(&is_there).await == json!(true) {
            return;
        }
        browser.press(&[Key::Tab]).await;
    }
    panic!("the tab key does not reach {css}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_demonstration_needs_no_mouse() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    // Choose two servers, and cut them off together.
    for id in [1, 2] {
        tab_to(&browser, &format!("[data-id='{id}']")).await;
        browser.press(&[Key::Enter]).await;
    }
    browser.eval("document.activeElement.blur(), true").await;
    tab_to(&browser, "#cut-off").await;
    browser.press(&[Key::Enter]).await;
    browser.wait_until("JSON.stringify(findSides()) === '[[1,2],[3,4,5]]'").await;
    browser.eval("document.activeElement.blur(), true").await;
    tab_to(&browser, "#register").await;
    browser.press(&[Key::Enter]).await;
    wait_for_text(&browser, "status", "In ap, it has two owners").await;
    tab_to(&browser, "#heal").await;
    browser.press(&[Key::Enter]).await;
    wait_for_text(&browser, "ap-answers", "lost the name").await;
    tab_to(&browser, "[data-link='2-4']").await;
    browser.press(&[Key::Enter]).await;
    browser.wait_until("isCut(2, 4)").await;
    // Every button has a name for screen readers.
    let nameless = "[...document.querySelectorAll('button')].filter((b) => !(b.ariaLabel || \
        b.innerText.trim())).length";
    assert_eq!(browser.eval(nameless).await, json!(0));
    assert_eq!(
        browser.eval("document.querySelector('[data-link=\"2-4\"]').ariaLabel").await,
        "Link between servers 2 and 4: cut"
    );
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_names_are_not_run_and_the_page_fits_a_phone() {
    let _turn = BROWSERS.read().await;
    let dir = temporary();
    let dev = start_dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    let long = "n".repeat(500);
    for mode in ["cp", "ap"] {
        let commands = json!({
            "commands": [
                { "register": { "name": HOSTILE, "owner": HOSTILE } },
                { "register": { "name": long, "owner": long } },
                { "join": { "group": HOSTILE, "member": HOSTILE } },
                { "register": { "name": "scheduler", "owner": HOSTILE } },
            ],
        });
        let response =
            http(dev.port, "POST", &format!("/v1/{mode}/batch"), &commands.to_string()).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
    browser.set_width(360).await;
    let fits = "document.documentElement.scrollWidth <= innerWidth";
    // The list loads only when it is near the screen. The click scrolls to it.
    browser.click("[data-list='names']").await;
    wait_for_text(&browser, "entries", HOSTILE).await;
    assert_eq!(browser.eval(fits).await, json!(true));
    browser.click("[data-list='groups']").await;
    browser
        .wait_until(&format!(
            "document.querySelector('#entries button')?.innerText === {}",
            json!(HOSTILE)
        ))
        .await;
    browser.click("#entries button").await;
    browser
        .wait_until(&format!(
            "listView.list === 'members' && byId('entries').innerText.includes({})",
            json!(HOSTILE)
        ))
        .await;
    // The demonstration does not take `scheduler` from another owner.
    browser.click("#register").await;
    wait_for_text(&browser, "cp-answers", &format!("{HOSTILE} already owned it")).await;
    wait_for_text(&browser, "ap-answers", &format!("{HOSTILE} already owned it")).await;
    assert_eq!(browser.eval(fits).await, json!(true));
    assert_eq!(browser.eval("window.ran ?? document.images.length").await, json!(0));
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_the_dashboard_only_with_an_access_token() {
    let _turn = BROWSERS.read().await;
    let rights =
        Rights::new("ops".parse().unwrap(), Permissions { admin: true, ..Permissions::default() });
    let credential = create_credential(&rights);
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, credential.line).unwrap();
    let nodes = Nodes::start(3, &["--credentials", file.to_str().unwrap()]);
    let url = format!("http://127.0.0.1:{}/", nodes.http_port(1));
    let page = http(nodes.http_port(1), "GET", "/", "").unwrap();
    assert_eq!(page.status, 200);
    let Some(browser) = Browser::visit(&url, &[]).await else { return };
    let enter = async |token: &str| {
        browser.wait_until("!byId('login').hidden && byId('cluster').hidden").await;
        browser.client.find(Locator::Css("#token")).await.unwrap().send_keys(token).await.unwrap();
        browser.press(&[Key::Enter]).await;
    };
    enter("quorate_wrong").await;
    wait_for_text(&browser, "token-error", "does not know that access token").await;
    enter(&credential.token).await;
    // The other nodes' addresses are self-reported, so the page needs consent to contact them.
    wait_for_text(&browser, "consent", &format!("http://127.0.0.1:{}", nodes.http_port(2))).await;
    wait_for_text(&browser, "status", "3 servers, and all of them are alive").await;
    let requests = browser.requests().await;
    assert!(
        requests.iter().all(|asked| asked.starts_with(&url) || asked.starts_with("data:")),
        "{requests:?}"
    );
    browser.click("#send-token").await;
    browser
        .wait_until("byId('consent').hidden && serverIds().every((id) => isUp(servers.get(id)))")
        .await;
    wait_for_text(&browser, "status", "3 servers, and all of them respond").await;

    // Fault injection is disabled, so the demonstration is hidden. Lists are paginated and
    // searchable.
    assert_eq!(browser.eval("byId('register').checkVisibility()").await, json!(false));
    let register = "Promise.all(Array.from({ length: 45 }, (_, n) => call(location.origin, 'PUT', \
        `/v1/cp/names/n${n}`, { owner: 'o' })))";
    browser.eval(&format!("({register}, true)")).await;
    wait_for_text(&browser, "count", "1 to 20").await;
    // While exactly 20 of the names are registered, there is no next page.
    browser.wait_until("!byId('next-page').disabled").await;
    browser.click("#next-page").await;
    wait_for_text(&browser, "count", "21 to 40").await;
    browser.client.find(Locator::Css("#prefix")).await.unwrap().send_keys("n44").await.unwrap();
    browser.wait_until("byId('entries').rows.length === 1").await;

    // The access token is kept only in memory.
    assert_eq!(
        browser.eval("localStorage.length + sessionStorage.length + document.cookie.length").await,
        json!(0)
    );
    browser.client.refresh().await.unwrap();
    browser.wait_until("!byId('login').hidden && byId('cluster').hidden").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    browser.close().await;
}

/// Sends a request with the page's access token, and returns the body of its successful response.
async fn call_from_page(browser: &Browser, method: &str, path: &str, body: Value) -> Value {
    let script = format!("call(location.origin, '{method}', {}, {body}, 10000)", json!(path));
    let response = browser.eval(&script).await;
    assert_eq!(response["ok"], json!(true), "{method} {path}: {response}");
    response["body"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_name_has_the_words_of_the_command_and_needs_no_mouse() {
    const LONG_TTL_MS: u64 = 600_000;

    let _turn = BROWSERS.read().await;
    let rights =
        Rights::new("ops".parse().unwrap(), Permissions { admin: true, ..Permissions::default() });
    let credential = create_credential(&rights);
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, credential.line).unwrap();
    let nodes = Nodes::start(1, &["--credentials", file.to_str().unwrap()]);
    let url = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let Some(browser) = Browser::visit(&url, &[]).await else { return };
    let enter = async |css: &str, keys: &str| {
        let field = browser.client.find(Locator::Css(css)).await.unwrap();
        field.clear().await.unwrap();
        field.send_keys(keys).await.unwrap();
        browser.press(&[Key::Enter]).await;
    };
    browser.wait_until("!byId('login').hidden").await;
    enter("#token", &credential.token).await;
    browser.wait_until("leaderId() > 0 && !byId('cluster').hidden").await;

    // The name has characters that mean something in markup, and in a URL.
    let name = format!("{HOSTILE}/?#");
    let encoded = browser.eval(&format!("encodeURIComponent({})", json!(name))).await;
    let path = format!("/v1/cp/names/{}", encoded.as_str().unwrap());
    let register = async |owner: &str, ttl_ms: u64, query: &str| {
        let body = json!({ "owner": owner, "ttl_ms": ttl_ms });
        let entry = call_from_page(&browser, "PUT", &format!("{path}{query}"), body).await;
        format!("?token={}", entry["token"].as_str().unwrap())
    };

    // The first grant expires while the page shows it, although the name is then in no list.
    enter("#history-name", &name).await;
    wait_for_text(&browser, "history-summary", &format!("{name} is free. No grant")).await;
    register("alice", 1_000, "").await;
    wait_for_text(&browser, "grants", "expiry").await;
    enter("#history-name", "..").await;
    wait_for_text(&browser, "history-summary", "not a valid name").await;
    assert_eq!(browser.eval("byId('grants').rows.length").await, json!(0));

    let with_token = register("bob", LONG_TTL_MS, "").await;
    call_from_page(&browser, "DELETE", &format!("{path}{with_token}"), Value::Null).await;
    register(HOSTILE, LONG_TTL_MS, "").await;
    call_from_page(&browser, "DELETE", &path, Value::Null).await;
    register("carol", LONG_TTL_MS, "").await;
    let with_token = register("dave", LONG_TTL_MS, "?takeover=true").await;
    register("erin", LONG_TTL_MS, &with_token).await;

    // The name in the list leads to its history, and takes the focus there.
    wait_for_text(&browser, "entries", "erin").await;
    browser.eval("byId('prefix').focus(), true").await;
    tab_to(&browser, "#entries a").await;
    browser.press(&[Key::Enter]).await;
    wait_for_text(&browser, "history-summary", &format!("{name} is held by erin.")).await;
    assert_eq!(browser.eval("document.activeElement.id").await, "history");
    tab_to(&browser, "#history-table").await;

    let cells = "[...byId('grants').rows].map((row) => [...row.cells].map((cell) => \
        cell.querySelector('time')?.dateTime ?? cell.textContent))";
    let rows: Vec<Vec<String>> = serde_json::from_value(browser.eval(cells).await).unwrap();
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| (row[0].as_str(), row[4].as_str()))),
        [
            ("alice", "expiry: its lease was not renewed"),
            ("bob", "release by ops"),
            (HOSTILE, "intervention by ops: it was deleted"),
            ("carol", "intervention by ops: it was taken over"),
            ("dave", "release by ops: handed over"),
            ("erin", "still held"),
        ]
    );

    // The command prints the same fencing tokens, times and words.
    let token_file = dir.path().join("token");
    fs::write(&token_file, &credential.token).unwrap();
    let token_file = token_file.to_str().unwrap();
    let output = quorate(&["history", &name, "--endpoints", &url, "--credential-file", token_file]);
    assert!(output.status.success(), "{}", stderr(&output));
    let printed = String::from_utf8(output.stdout).unwrap();
    let words = Vec::from_iter(printed.split_whitespace()).join(" ");
    for row in &rows {
        assert!(words.contains(&row[1..5].join(" ")), "{row:?} is not in {printed}");
    }

    // The holder, its metadata and its waiter are shown, and so is the request to yield.
    let lease = json!({ "lease": "w", "ttl_ms": LONG_TTL_MS });
    call_from_page(&browser, "POST", "/v1/cp/leases", lease).await;
    let wait = format!("Authorization: Bearer {}\r\nQuorate-Wait: 0\r\n", credential.token);
    let waiter = json!({ "owner": "fay", "lease": "w", "meta": { "at": HOSTILE } }).to_string();
    assert_eq!(http_with(nodes.http_port(0), "PUT", &path, &wait, &waiter).unwrap().status, 409);
    call_from_page(&browser, "POST", &format!("{path}/yield"), Value::Null).await;
    wait_for_text(&browser, "participants", "of ops: asked to yield, expires in").await;
    let cells = "[...byId('participants').rows].map(({ cells }) => \
        [0, 2, 7].map((at) => cells[at].textContent))";
    let waiter = json!(["waits", "fay", json!({ "at": HOSTILE }).to_string()]);
    assert_eq!(browser.eval(cells).await, json!([["holds", "erin", "{}"], waiter]));

    // The bars follow each other in time, and that of the current grant grows.
    let bars = "[...document.querySelectorAll('.grant-bar')].map((bar) => \
        bar.getBoundingClientRect())";
    let lefts = browser.eval(&format!("{bars}.map((box) => box.left)")).await;
    let lefts: Vec<f64> = serde_json::from_value(lefts).unwrap();
    assert!(lefts.is_sorted() && lefts[0] < lefts[5], "{lefts:?}");
    let width = format!("{bars}[5].width");
    browser.wait_until(&format!("{width} > {}", browser.eval(&width).await)).await;

    browser.set_width(360).await;
    let fits = "document.documentElement.scrollWidth <= innerWidth";
    assert_eq!(browser.eval(fits).await, json!(true));
    assert_eq!(browser.eval("window.ran ?? document.images.length").await, json!(0));
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_one_published_port_the_page_tells_unreachable_servers_from_dead_ones() {
    let _turn = BROWSERS.read().await;
    let mut nodes = Nodes::start(3, &["--advertise-http", "http://127.0.0.{id}:1"]);
    let Some(browser) =
        Browser::visit(&format!("http://127.0.0.1:{}/", nodes.http_port(0)), &[]).await
    else {
        return;
    };
    wait_for_text(&browser, "status", "3 servers, and all of them are alive").await;
    wait_for_text(&browser, "hint", "Your browser cannot reach servers 2 and 3").await;
    browser.wait_until("byId('hint').checkVisibility()").await;
    assert!(!text(&browser, "warnings").await.contains("does not respond"));
    nodes.kill(2);
    wait_for_text(&browser, "status", "1 of 3 servers cannot be reached").await;
    wait_for_text(&browser, "warnings", "Server 3 does not respond").await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_names_and_draws_a_broken_link() {
    let _turn = BROWSERS.read().await;
    // The page cannot reach server 3, so it does not know that the fault is an injected one.
    let nodes = Nodes::start(3, &["--enable-faults", "--advertise-http", "http://127.0.0.{id}:1"]);
    nodes.partition_from(2, 1..2);
    let url = format!("http://127.0.0.1:{}/", nodes.http_port(0));
    let Some(browser) = Browser::visit(&url, &[]).await else { return };
    wait_for_text(&browser, "warnings", "Link 2 ↔ 3 loses everything").await;
    browser
        .wait_until("document.querySelector('[data-state=broken]')?.dataset.link === '2-3'")
        .await;
    browser.close().await;
}
