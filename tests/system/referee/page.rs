//! Tests of the report page in Chromium, which loads only the HTML file.

use std::path::PathBuf;

use fantoccini::Locator;
use fantoccini::key::Key;
use fantoccini::wd::PrintConfiguration;
use quorate_referee::Side::Whole;
use quorate_referee::{CheckedRuns, FinishedRun, GuaranteeId, Verdict, check_runs, write_report};
use serde_json::{Value, json};
use test_support::browser::Browser;
use test_support::temporary;

use crate::history_builder::{Log, alive, claim, create_lease, whereis};
use crate::long_run::repeat;
use crate::report::{checked, comparison};

/// Page on disk, with the contents of its `report.json`.
pub struct ReportFiles {
    _dir: tempfile::TempDir,
    pub index: PathBuf,
    pub json: Value,
}

pub fn report_files(checked: &CheckedRuns) -> ReportFiles {
    let dir = temporary();
    let index = write_report(checked, dir.path()).expect("it is written");
    let json = std::fs::read_to_string(dir.path().join("report.json")).expect("it exists");
    ReportFiles { _dir: dir, index, json: serde_json::from_str(&json).expect("it is JSON") }
}

/// Opens all closed sections of the page.
async fn open_sections(browser: &Browser) {
    browser
        .eval(
            "document.querySelectorAll('details.part').forEach((part) => { part.open = true; }), \
             true",
        )
        .await;
    browser.wait_until("document.querySelectorAll('#panels svg').length > 8").await;
}

pub fn default_report() -> ReportFiles {
    report_files(checked())
}

/// Replaces a prefix of names.
fn rename(run: &mut FinishedRun, from: &str, to: &str) {
    let from = json!(from).to_string();
    let to = json!(to).to_string();
    let from = from.trim_matches('"');
    let to = &to[1..to.len() - 1];
    for event in &mut run.events {
        let text = serde_json::to_string(event).expect("it is JSON").replace(from, to);
        *event = serde_json::from_str(&text).expect("it is still an event");
    }
}

#[tokio::test]
async fn the_page_loads_without_errors_and_makes_no_requests() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    assert_eq!(browser.problems().await, Vec::<String>::new());
    // Control: the check sees both console errors and requests.
    browser
        .eval(
            "console.error('a planted error'), fetch('http://127.0.0.1:9/planted').catch(() => \
             {}), true",
        )
        .await;
    browser.eval("new Image().src = 'file:///planted.png', true").await;
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    let problems = browser.problems().await.join("\n");
    assert!(problems.contains("a planted error"), "{problems}");
    assert!(problems.contains("planted.png") || problems.contains("9/planted"), "{problems}");
    browser.close().await;
}

#[tokio::test]
async fn the_verdicts_shown_are_those_of_the_report() {
    let mut set = comparison();
    // Make one system violate a guarantee, so that the verdicts differ.
    let ap = set.runs.iter_mut().find(|run| run.header.system == "ap").expect("it ran");
    ap.guarantees.one_order = true;
    let checked = check_runs(set);
    assert!(checked.findings.iter().any(|found| found.verdict == Verdict::Violated));
    let files = report_files(&checked);
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    let shown = browser
        .eval(
            "[...document.querySelectorAll('#kept [data-verdict]')].map((e) => [e.dataset.system, \
             e.dataset.verdict])",
        )
        .await;
    let systems = files.json["systems"].as_array().expect("a list");
    let mut expected: Vec<Value> =
        systems.iter().map(|s| json!([s["system"], s["verdict"]])).collect();
    expected.push(json!(["etcd", "skipped"]));
    assert_eq!(shown, Value::Array(expected));
    for system in systems {
        for guarantee in system["promises"].as_array().expect("a list") {
            let name = system["system"].as_str().unwrap();
            let id = guarantee["id"].as_str().unwrap();
            let cell = format!(
                "document.querySelector('td[data-system=\"{name}\"][data-promise=\"{id}\"]')"
            );
            assert_eq!(
                browser.eval(&format!("{cell}.dataset.verdict")).await,
                guarantee["verdict"],
                "{name}: {id}"
            );
            let state = match (
                guarantee["promised"] == true,
                guarantee["verdict"].as_str().expect("a verdict"),
            ) {
                _ if guarantee["tested"] == false => "untested".to_owned(),
                (true, verdict) => verdict.to_owned(),
                (false, "unknown") => "untested".to_owned(),
                (false, verdict) => format!("unpromised-{verdict}"),
            };
            let mark = browser.eval(&format!("{cell}.querySelector('.mark').className")).await;
            assert_eq!(mark, format!("mark {state}"), "{name}: {id}");
        }
    }
    browser.close().await;
}

#[tokio::test]
async fn an_anomaly_opens_to_the_operations_that_show_it() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    let title = |id: &str| {
        checked().findings[1].guarantee(id.parse().unwrap()).expect("it is checked").title
    };
    let row = format!("#anomalies tr.case[data-kind='{}']", title("linearizable-names"));
    browser.click(&format!("{row} button")).await;
    let below = format!("document.querySelector(\"{row}\").nextElementSibling");
    browser.wait_until(&format!("!{below}.hidden")).await;
    let text = browser.eval(&format!("{below}.innerText")).await;
    let text = text.as_str().expect("a text");
    let key = browser.eval(&format!("document.querySelector(\"{row}\").dataset.key")).await;
    let key = key.as_str().expect("a name");
    assert!(text.contains("Guarantee: ") && text.contains("▸ "), "{text}");
    assert!(
        text.contains(&format!("quorate check --explain --key={key} ap/history.ndjson")),
        "{text}"
    );
    let edn = browser.eval(&format!("{below}.querySelector('.edn').textContent")).await;
    let edn = edn.as_str().expect("a text");
    for line in edn.lines() {
        assert!(line.starts_with("{:index ") && line.ends_with('}'), "{line}");
        let read = quorate_check::jepsen::EdnReader::new(line).next_element();
        assert!(matches!(read, Ok(Some(_))), "{line}");
    }
    assert!(edn.contains(":type :invoke") && edn.contains(":type :ok"), "{edn}");
    // A name with two owners has the same number in the list as in the timeline.
    browser.eval(&format!("(filterAnomalies('ap', '{}'), true)", title("one-owner"))).await;
    let shown = "[...document.querySelectorAll('tr.case')].find((row) => report.names.some(([n]) \
        => n === row.dataset.key))";
    browser.eval(&format!("({shown}.click(), true)")).await;
    browser
        .eval("(document.querySelector('#anomalies .anomaly-details button').click(), true)")
        .await;
    let number = browser.eval(&format!("{shown}.textContent.match(/#\\d+/)[0]")).await;
    let number = number.as_str().expect("a number");
    browser
        .wait_until(&format!(
            "[...document.querySelectorAll('#owners .tl-note.two-owners')].some((t) => \
             t.textContent.includes('{number}'))"
        ))
        .await;
    browser.close().await;
}

#[tokio::test]
async fn choosing_a_name_moves_the_timeline() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    let first = browser.eval("document.getElementById('name').value").await;
    let other = browser
        .eval("[...document.getElementById('name').options].map((o) => o.value).pop()")
        .await;
    assert_ne!(first, other);
    let drawn = "document.querySelector('#owners [data-system=\"ap\"] .timeline').innerHTML";
    let before = browser.eval(drawn).await;
    let select = browser.client.find(Locator::Id("name")).await.expect("the choice");
    select.select_by_value(other.as_str().expect("a name")).await.expect("it exists");
    browser.wait_until(&format!("{drawn} !== {before}")).await;
    let label = browser
        .eval("document.querySelector('#owners [data-system=\"ap\"] .timeline').ariaLabel")
        .await;
    assert!(label.as_str().expect("a label").contains(other.as_str().unwrap()), "{label}");
    browser.close().await;
}

#[tokio::test]
async fn the_crosshair_follows_the_pointer_and_the_keys_in_all_charts() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    let lines = "[...document.querySelectorAll('.crosshair')].map((l) => \
        l.getAttribute('visibility') + l.getAttribute('x1'))";
    browser.hover("#p-latency .plot").await;
    browser.wait_until("!document.getElementById('tooltip').hidden").await;
    browser.wait_until(&format!("{lines}.length > 8 && new Set({lines}).size === 1")).await;
    let at = browser.eval(lines).await;
    assert!(at[0].as_str().expect("a line").starts_with("visible"), "{at}");
    browser.eval("document.getElementById('panels').focus(), true").await;
    browser.press(&[Key::Right, Key::Right, Key::Right]).await;
    browser.wait_until(&format!("{lines}[0] !== {}", at[0])).await;
    browser.wait_until(&format!("new Set({lines}).size === 1")).await;
    assert!(
        browser
            .eval("document.getElementById('tooltip').textContent")
            .await
            .as_str()
            .unwrap()
            .contains(" s · ")
    );
    browser.press(&[Key::Escape]).await;
    browser.wait_until("document.getElementById('tooltip').hidden").await;
    // Zooming with the keyboard changes the axis of every chart.
    let ticks = "document.querySelector('#p-latency svg .tick:nth-of-type(2)').textContent";
    let before = browser.eval("document.getElementById('range').textContent").await;
    type_text(&browser, "+").await;
    browser.wait_until(&format!("document.getElementById('range').textContent !== {before}")).await;
    assert!(browser.eval(ticks).await.is_string());
    browser.close().await;
}

async fn type_text(browser: &Browser, text: &str) {
    let active = browser.client.active_element().await.expect("the charts have the focus");
    active.send_keys(text).await.expect("a key");
}

#[tokio::test]
async fn the_tab_key_reaches_every_control() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    browser.eval("document.activeElement.blur(), window.scrollTo(0, 0), true").await;
    let mut reached = Vec::new();
    for _ in 0..120 {
        browser.press(&[Key::Tab]).await;
        let at = browser
            .eval(
                "document.activeElement.id || document.activeElement.className || \
                 document.activeElement.tagName",
            )
            .await;
        reached.push(at.as_str().unwrap_or_default().to_owned());
    }
    for id in [
        "theme",
        "name",
        "all-time",
        "detailed",
        "SUMMARY",
        "zoom-in",
        "panels",
        "filter-system",
        "filter-name",
        "open",
    ] {
        assert!(reached.iter().any(|at| at == id), "{id} is not among {reached:?}");
    }
    // An anomaly can be opened with the keyboard alone.
    browser.eval("document.querySelector('#anomalies button.open').focus(), true").await;
    browser.press(&[Key::Enter]).await;
    browser
        .wait_until(
            "document.querySelector('#anomalies button.open').getAttribute('aria-expanded') === \
             'true'",
        )
        .await;
    browser.close().await;
}

#[tokio::test]
async fn the_theme_follows_the_system_setting_and_the_button() {
    let files = default_report();
    let light = "(() => { const [r, g, b] = \
        getComputedStyle(document.body).backgroundColor.match(/\\d+/g); return +r + +g + +b > 382; \
        })()";
    for (arguments, is_light) in [(&[][..], true), (&["--force-dark-mode"][..], false)] {
        let Some(browser) = Browser::open(&files.index, arguments).await else { return };
        assert_eq!(browser.eval(light).await, is_light, "{arguments:?}");
        browser.click("#theme").await;
        browser.wait_until(&format!("{light} === {}", !is_light)).await;
        browser.close().await;
    }
}

#[tokio::test]
async fn names_that_are_scripts_are_shown_and_not_run() {
    let hostile = "</script><script>window.ran=1</script><img src=x \
        onerror=window.ran=2>'\"&amp;<!--\u{2028}: it";
    let mut set = comparison();
    for run in &mut set.runs {
        rename(run, "scheduler", hostile);
        rename(run, "alice", "<b onclick=window.ran=3>app</b>");
    }
    set.command = format!("quorate compare --out {hostile}");
    set.skipped[0].reason = hostile.to_owned();
    let files = report_files(&check_runs(set));
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    browser
        .eval("chooseName(report.names.find(([name]) => name.includes('onerror'))[0]), true")
        .await;
    assert_eq!(
        browser.eval("document.getElementById('name').selectedOptions[0].text").await,
        json!(hostile)
    );
    browser
        .eval("document.querySelectorAll('#anomalies tr.case').forEach((row) => row.click()), true")
        .await;
    browser.wait_until("document.querySelectorAll('.anomaly-details').length > 3").await;
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    assert_eq!(browser.eval("window.ran ?? 'nothing'").await, json!("nothing"));
    assert_eq!(browser.eval("document.querySelectorAll('img, b[onclick]').length").await, json!(0));
    assert_eq!(browser.problems().await, Vec::<String>::new());
    browser.close().await;
}

/// A script that returns by how many pixels the table of guarantees overflows its box.
const TRUNCATED: &str = "(() => { const t = document.getElementById('promises'); return \
    Math.max(0, t.scrollWidth - t.parentElement.clientWidth); })()";
/// A script that lists what is beyond the right edge, except scrolling lists and charts, which
/// clip their contents.
const BEYOND: &str = "[...document.querySelectorAll('header *, main *')].filter((e) => \
    !e.closest('.scroll.tall, svg') && e.getBoundingClientRect().right > window.innerWidth + \
    1).map((e) => e.outerHTML.slice(0, 80))";

#[tokio::test]
async fn nothing_of_a_comparison_is_clipped_on_any_screen() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    for open in [false, true] {
        if open {
            browser.click("#promises td[data-system='ap'][data-promise='one-owner'] button").await;
        }
        let theme = if open { "dark" } else { "light" };
        browser.eval(&format!("(document.documentElement.dataset.theme = '{theme}', true)")).await;
        for width in [360, 420, 768, 1_024, 1_280, 1_440, 1_920, 2_560] {
            browser.set_width(width).await;
            assert_eq!(
                browser.eval(TRUNCATED).await,
                json!(0),
                "{width} px, evidence open: {open}"
            );
            assert_eq!(browser.eval(BEYOND).await, json!([]), "{width} px, evidence open: {open}");
        }
    }
    browser.close().await;
}

/// A script that returns the height of the guarantees with their heading, legend and details.
const GUARANTEES_HEIGHT: &str = "\
    document.getElementById('promise-screen').getBoundingClientRect().bottom - \
    document.querySelector('#d-promises > summary').getBoundingClientRect().top";

#[tokio::test]
async fn the_guarantees_fit_on_one_screen_with_their_legend_and_evidence() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    browser.set_viewport(1_280, 720).await;
    open_sections(&browser).await;
    browser.click("#promises td[data-system='ap'][data-promise='fresh-reads'] button").await;
    let height = browser.eval(GUARANTEES_HEIGHT).await;
    assert!(height.as_f64() <= Some(720.0), "{height}");
    let unexplained = "[...document.querySelectorAll('#promises .mark')].filter((m) => \
        !document.querySelector(`#legend [class='${m.className}']`)).length";
    assert_eq!(browser.eval(unexplained).await, json!(0));
    // The count covers the whole run, not just the sample on the page.
    let stale = checked().findings[1].guarantee(GuaranteeId::FreshReads).expect("it is checked");
    let text = async |id: &str| {
        browser.eval(&format!("document.getElementById('{id}').textContent")).await.to_string()
    };
    let detail = text("detail").await;
    assert!(
        detail.contains(stale.rule)
            && detail.contains(&format!("The first 20 of {}:", stale.violations.len())),
        "{detail}"
    );
    assert!(text("anomalies-found").await.starts_with("\"none found; "));
    browser.click("#detail button").await;
    assert!(text("anomaly-count").await.ends_with(&format!(" 20 of {}\"", stale.violations.len())));
    browser.close().await;
}

#[tokio::test]
async fn the_page_uses_the_terms_server_minority_and_majority() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    // The run's facts have a command, and anomalies quote the servers' own errors.
    let text = "[...document.querySelectorAll('main > :not(#d-run, #d-anomalies)')].map((part) => \
        part.textContent).join(' ')";
    let others =
        format!("{text}.match(/.{{0,30}}\\b(nodes?|small side|large side)\\b.{{0,30}}/gi)");
    assert_eq!(browser.eval(&others).await, Value::Null);
    browser.close().await;
}

#[tokio::test]
async fn eleven_systems_fit_side_by_side() {
    let mut set = comparison();
    let names = "cp ap cp-stale ap-quorum etcd-stale zookeeper erlang-global postgresql-2pc \
        erlang-pg postgresql caspaxos";
    let runs = std::mem::take(&mut set.runs);
    set.runs = names
        .split(' ')
        .enumerate()
        .map(|(at, name)| {
            let mut run = runs[at % 2].clone();
            run.header.system = name.to_owned();
            run
        })
        .collect();
    let files = report_files(&check_runs(set));
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    let heads = "[...document.querySelectorAll('#promises thead th')]";
    assert_eq!(browser.eval(&format!("{heads}.length")).await, json!(11));
    // No column is cut off on a common screen, and none is too narrow to read.
    for width in [1_024, 1_400] {
        browser.set_width(width).await;
        assert_eq!(browser.eval(TRUNCATED).await, json!(0), "{width} px");
        assert_eq!(
            browser.eval("document.documentElement.scrollWidth <= window.innerWidth").await,
            json!(true)
        );
        assert_eq!(
            browser.eval(&format!("{heads}.every((h) => h.clientWidth >= 48)")).await,
            json!(true)
        );
    }
    // One click shows what a cell has no room for.
    browser.click("#promises td[data-system='ap'][data-promise='one-owner'] button").await;
    browser.wait_until("!document.getElementById('detail').hidden").await;
    let detail = browser.eval("document.getElementById('detail').textContent").await;
    assert!(detail.as_str().unwrap().contains("violated, not claimed"), "{detail}");
    // Charts of a system can be hidden.
    let rows = "[...document.querySelectorAll('#p-latency .row')].filter((r) => !r.hidden).length";
    assert_eq!(browser.eval(rows).await, json!(11));
    browser.click("#systems button:nth-child(2)").await;
    browser.wait_until(&format!("{rows} === 10")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_timeline_marks_when_a_lease_expires() {
    for (ttl_ms, ticks) in [(5_000, 1), (60_000, 0)] {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 100.0, 105.0, create_lease("a", ttl_ms));
        log.ok(0, 1, Whole, 200.0, 205.0, claim("x", "a", "1"));
        log.ok(0, 2, Whole, 1_000.0, 1_005.0, alive("a"));
        for at in (10..120).map(|at| f64::from(at) * 100.0) {
            let held = [("x", "a", "1")];
            log.view(1, at, if at < 6_000.0 { &held } else { &[] });
        }
        log.ok(1, 2, Whole, 12_000.0, 12_005.0, whereis("x", None));
        let mut set = comparison();
        set.runs.truncate(1);
        set.runs[0].events = log.events();
        let files = report_files(&check_runs(set));
        let Some(browser) = Browser::open(&files.index, &[]).await else { return };
        browser.click("#detailed").await;
        let marks = browser.eval("document.querySelector('#owners').textContent").await;
        assert_eq!(marks.as_str().expect("a text").matches('┳').count(), ticks, "{marks}");
        browser.close().await;
    }
}

#[tokio::test]
async fn the_printed_page_has_its_sections_open_and_clips_nothing() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    let shown = |css: &str| format!("document.querySelector('{css}').checkVisibility()");
    assert_eq!(browser.eval(&shown("#promises")).await, json!(false));
    let pdf = browser.client.print(PrintConfiguration::default()).await.expect("it prints");
    assert!(pdf.starts_with(b"%PDF") && pdf.len() > 20_000, "{}", pdf.len());
    browser.eval("window.dispatchEvent(new Event('beforeprint'))").await;
    browser.emulate_print().await;
    for (css, is) in
        [("#owners", true), ("#promises", true), ("#p-faults svg", true), ("#bar", false)]
    {
        assert_eq!(browser.eval(&shown(css)).await, is, "{css}");
    }
    // Paper has no scroll bars, so whatever needs one is cut off.
    let partition = "[...document.querySelectorAll('.scroll')].filter((e) => e.scrollHeight > \
        e.clientHeight + 1 && getComputedStyle(e).overflow !== 'visible').length";
    assert_eq!(browser.eval(partition).await, json!(0));
    browser.close().await;
}

#[tokio::test]
#[ignore = "long: checks a hundred thousand calls"]
async fn a_hundred_thousand_operations_make_a_page_of_less_than_5_mb() {
    let mut set = comparison();
    let once = check_runs(set.clone()).findings.iter().map(|found| found.operations).sum::<usize>();
    set.runs.iter_mut().for_each(|run| repeat(run, (100_000 / once + 1) as u64));
    let checked = check_runs(set);
    let guarantees = checked.findings.iter().flat_map(|found| &found.guarantees);
    let broken = guarantees
        .filter(|guarantee| guarantee.guaranteed)
        .filter_map(|guarantee| guarantee.violations.first());
    assert_eq!(broken.map(ToString::to_string).collect::<Vec<_>>(), Vec::<String>::new());
    let calls: usize = checked.findings.iter().map(|found| found.operations).sum();
    assert!(calls >= 100_000, "{calls} calls");
    let files = report_files(&checked);
    let size = std::fs::metadata(&files.index).expect("it exists").len();
    assert!(size < 5 * 1024 * 1024, "{size} bytes");
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    open_sections(&browser).await;
    browser.click("#anomalies tr.case button").await;
    browser.wait_until("document.querySelectorAll('.anomaly-details').length === 1").await;
    assert_eq!(browser.problems().await, Vec::<String>::new());
    browser.close().await;
}
