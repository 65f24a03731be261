//! The live page at `/`, in a real browser before real nodes.
//!
//! This makes the README's picture again:
//! `QUORATE_PICTURE=docs/live.png cargo test --test server a_name_gets_two_owners`

use std::fs;
use std::time::Duration;

use fantoccini::Locator;
use fantoccini::key::Key;
use quorate_server::{Rights, create_credential};
use serde_json::json;
use test_support::browser::Browser;
use test_support::{temporary, until};

use super::dev::{Dev, free_ports};
use super::nodes::{Nodes, http};

/// Whatever a name, an owner or a member may hold. None of it may run or be taken for markup.
const HOSTILE: &str = "<img src=x onerror=window.ran=1>`${window.ran=2}`";

/// A local cluster with its page open, and all five servers there.
async fn open(dev: &Dev) -> Option<Browser> {
    dev.says("Ctrl-C ends the cluster");
    let browser = Browser::visit(&format!("http://127.0.0.1:{}/", dev.port), &[]).await?;
    browser.until("ids().length === 5 && ids().every((id) => isUp(servers.get(id)))").await;
    Some(browser)
}

fn dev(dir: &tempfile::TempDir) -> Dev {
    Dev::start(dir, free_ports(), &[])
}

async fn text(browser: &Browser, id: &str) -> String {
    let text = browser.eval(&format!("document.getElementById({}).innerText", json!(id))).await;
    text.as_str().unwrap().to_owned()
}

/// Waits until an element says this.
async fn says(browser: &Browser, id: &str, what: &str) {
    browser.until(&format!("document.getElementById({}).innerText.includes({})", json!(id), json!(what))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_gets_two_owners_behind_a_cut_and_the_loser_is_notified() {
    let dir = temporary();
    let dev = dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    browser.as_large_as(1_280, 700).await;
    browser.emulate("Emulation.setScrollbarsHidden", json!({ "hidden": true })).await;
    let leader = browser.eval("leaderOf()").await.as_u64().unwrap();
    let alone = leader % 5 + 1;
    for other in (1..=5).filter(|id| *id != alone) {
        let link = format!("{}-{}", other.min(alone), other.max(alone));
        browser.click(&format!("[data-link='{link}']")).await;
        browser.until(&format!("isCut({other}, {alone})")).await;
    }
    says(&browser, "now", &format!("Server {alone} can no longer reach the others")).await;
    browser.click("#both").await;
    says(&browser, "now", "In ap it has two owners").await;
    let refusal = text(&browser, "cp-answers").await;
    assert!(refusal.contains(&format!("alice asked server {alone}: ")), "{refusal}");
    assert!(refusal.contains("refused, not applied") || refusal.contains("unknown"), "{refusal}");
    assert!(refusal.contains("granted"), "{refusal}");

    // The red band grows while one watches.
    let width = "document.querySelector('#ap-owners .double').clientWidth";
    let before = browser.eval(width).await;
    browser.until(&format!("{width} > {before} + 150")).await;
    assert_eq!(browser.eval("document.querySelector('#cp-owners .double')").await, json!(null));
    if let Ok(file) = std::env::var("QUORATE_PICTURE") {
        fs::write(file, browser.client.screenshot().await.unwrap()).unwrap();
    }

    browser.click("#heal").await;
    says(&browser, "ap-answers", "bob has lost it to alice").await;
    says(&browser, "ap-answers", "lost in its next keep-alive").await;
    says(&browser, "now", "In ap alice keeps scheduler").await;
    says(&browser, "ap-owners", "alice keeps it").await;
    browser.click("[data-list='conflicts']").await;
    browser.until("document.querySelector('#entries').innerText.startsWith('scheduler\\tbob\\talice')").await;
    let record = http(dev.port, "GET", "/v1/ap/conflicts", "").unwrap().json();
    assert_eq!(record["conflicts"][0]["loser"]["owner"], "bob");

    // It asks the nodes, where they are killed and started, and nobody else.
    let own = (dev.port - 1..dev.port + 5).map(|port| format!("http://127.0.0.1:{port}/")).collect::<Vec<_>>();
    let requests = browser.requests().await;
    assert!(requests.len() > 20, "{requests:?}");
    let foreign =
        requests.iter().filter(|url| !url.starts_with("data:") && !own.iter().any(|own| url.starts_with(own)));
    assert_eq!(foreign.collect::<Vec<_>>(), Vec::<&String>::new());
    let console = browser.console().await.join("\n");
    assert!(!console.contains("Security Policy") && !console.contains("Uncaught"), "{console}");
    // The control: the policy would have stopped it.
    browser.eval("fetch('https://example.com/').catch(() => {}), true").await;
    browser.until("isOld").await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dragged_line_splits_the_cluster_and_servers_are_killed_and_started() {
    let dir = temporary();
    let dev = dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    let corner = async |x: f64, y: f64| {
        let script = format!(
            "(() => {{ const b = el('circle').getBoundingClientRect(); return [b.x + b.width * {x}, b.y + b.height * {y}]; }})()"
        );
        let at = browser.eval(&script).await;
        (at[0].as_f64().unwrap(), at[1].as_f64().unwrap())
    };
    // Servers 3 and 4 stand at the bottom.
    browser.drag(corner(0.02, 0.65).await, corner(0.98, 0.65).await).await;
    browser.until("JSON.stringify(sides()) === '[[3,4],[1,2,5]]'").await;
    let faults = http(dev.port + 2, "GET", "/v1/faults", "").unwrap().json();
    assert_eq!(faults["peers"].as_object().unwrap().keys().collect::<Vec<_>>(), ["1", "2", "5"]);
    // The same cut by command line is seen, too, and healed here.
    browser.click("#heal").await;
    browser.until("sides().length === 1").await;

    let is_up = |port| http(port, "GET", "/livez", "").is_ok();
    browser.click("[data-id='2']").await;
    browser.click("#kill").await;
    until("server 2 is gone", || !is_up(dev.port + 1));
    browser.until("document.querySelector('[data-id=\"2\"]').innerText.includes('killed')").await;
    browser.click("#restart").await;
    until("server 2 is back", || is_up(dev.port + 1));
    browser.until("isUp(servers.get(2))").await;
    browser.click("#pause").await;
    browser.until("document.querySelector('[data-id=\"2\"]').innerText.includes('paused')").await;
    browser.click("#resume").await;
    browser.until("isUp(servers.get(2))").await;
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
    let dir = temporary();
    let dev = dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    // Choose two servers, and cut them off together.
    for id in [1, 2] {
        tab_to(&browser, &format!("[data-id='{id}']")).await;
        browser.press(&[Key::Enter]).await;
    }
    browser.eval("document.activeElement.blur(), true").await;
    tab_to(&browser, "#off").await;
    browser.press(&[Key::Enter]).await;
    browser.until("JSON.stringify(sides()) === '[[1,2],[3,4,5]]'").await;
    browser.eval("document.activeElement.blur(), true").await;
    tab_to(&browser, "#both").await;
    browser.press(&[Key::Enter]).await;
    says(&browser, "now", "In ap it has two owners").await;
    tab_to(&browser, "#heal").await;
    browser.press(&[Key::Enter]).await;
    says(&browser, "ap-answers", "has lost it").await;
    tab_to(&browser, "[data-link='2-4']").await;
    browser.press(&[Key::Enter]).await;
    browser.until("isCut(2, 4)").await;
    // Whoever hears the page instead of seeing it knows what each button is.
    let nameless =
        "[...document.querySelectorAll('button')].filter((b) => !(b.ariaLabel || b.innerText.trim())).length";
    assert_eq!(browser.eval(nameless).await, json!(0));
    assert_eq!(
        browser.eval("document.querySelector('[data-link=\"2-4\"]').ariaLabel").await,
        "Link between servers 2 and 4: cut"
    );
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_names_do_nothing_and_a_phone_shows_everything() {
    let dir = temporary();
    let dev = dev(&dir);
    let Some(browser) = open(&dev).await else { return };
    let long = "n".repeat(500);
    for mode in ["cp", "ap"] {
        let commands = json!({ "commands": [
            { "register": { "name": HOSTILE, "owner": HOSTILE } }, { "register": { "name": long, "owner": long } },
            { "join": { "group": HOSTILE, "member": HOSTILE } }, { "register": { "name": "scheduler", "owner": HOSTILE } },
        ]});
        let answer = http(dev.port, "POST", &format!("/v1/{mode}/batch"), &commands.to_string()).unwrap();
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    browser.as_wide_as(360).await;
    let fits = "document.documentElement.scrollWidth <= innerWidth";
    // Out of sight it is not read.
    browser.click("[data-list='names']").await;
    says(&browser, "entries", HOSTILE).await;
    assert_eq!(browser.eval(fits).await, json!(true));
    browser.click("[data-list='groups']").await;
    browser.until(&format!("document.querySelector('#entries button')?.innerText === {}", json!(HOSTILE))).await;
    browser.click("#entries button").await;
    browser.until(&format!("view.list === 'members' && el('entries').innerText.includes({})", json!(HOSTILE))).await;
    // Somebody else's `scheduler` is not taken away for a demonstration.
    browser.click("#both").await;
    says(&browser, "cp-answers", "It is <img").await;
    says(&browser, "ap-answers", "It is <img").await;
    assert_eq!(browser.eval(fits).await, json!(true));
    assert_eq!(browser.eval("window.ran ?? document.images.length").await, json!(0));
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_token_the_page_shows_nothing_and_with_one_it_is_the_dashboard() {
    let grants = Rights { name: "ops".parse().unwrap(), read: vec![], write: vec![], admin: true };
    let (minted, dir) = (create_credential(&grants), temporary());
    let file = dir.path().join("credentials");
    fs::write(&file, minted.line).unwrap();
    let nodes = Nodes::start(3, &["--credentials", file.to_str().unwrap()]);
    let url = format!("http://127.0.0.1:{}/", nodes.http_port(1));
    let page = http(nodes.http_port(1), "GET", "/", "").unwrap();
    assert_eq!(page.status, 200);
    let Some(browser) = Browser::visit(&url, &[]).await else { return };
    let enter = async |token: &str| {
        browser.until("!el('locked').hidden && el('cluster').hidden").await;
        browser.client.find(Locator::Css("#token")).await.unwrap().send_keys(token).await.unwrap();
        browser.press(&[Key::Enter]).await;
    };
    enter("quorate_wrong").await;
    says(&browser, "refusal", "does not know that token").await;
    enter(&minted.token).await;
    browser.until("!el('cluster').hidden && ids().every((id) => isUp(servers.get(id)))").await;
    says(&browser, "now", "3 servers, and all of them answer").await;

    // Nothing can be cut here, so there is no demonstration. Lists have pages, and can be searched.
    assert_eq!(browser.eval("el('both').checkVisibility()").await, json!(false));
    let register = "Promise.all(Array.from({ length: 45 }, (_, n) => call(location.origin, 'PUT', `/v1/cp/names/n${n}`, { owner: 'o' })))";
    browser.eval(&format!("({register}, true)")).await;
    says(&browser, "count", "1 to 20").await;
    browser.click("#following").await;
    says(&browser, "count", "21 to 40").await;
    browser.client.find(Locator::Css("#prefix")).await.unwrap().send_keys("n44").await.unwrap();
    browser.until("el('entries').rows.length === 1").await;

    // The token is in memory alone.
    assert_eq!(browser.eval("localStorage.length + sessionStorage.length + document.cookie.length").await, json!(0));
    browser.client.refresh().await.unwrap();
    browser.until("!el('locked').hidden && el('cluster').hidden").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    browser.close().await;
}
