//! Pages in a real browser: headless Chromium, driven over WebDriver.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::{skipped, temporary};

use fantoccini::actions::{
    InputSource, KeyAction, KeyActions, MOUSE_BUTTON_LEFT, MouseActions, PointerAction,
};
use fantoccini::key::Key;
use fantoccini::wd::{Capabilities, WebDriverCompatibleCommand};
use fantoccini::{Client, ClientBuilder, Locator};
use http::Method;
use serde_json::{Value, json};
use tokio::sync::{RwLock, RwLockReadGuard};
use url::{ParseError, Url};

/// Limits concurrency, because each browser keeps a core busy. At most two browsers run at a time,
/// and none runs during a test that checks a client's timing to a tenth of a second.
pub static BROWSERS: RwLock<()> = RwLock::const_with_max_readers((), 2);

/// A browser with one page open. Dropping it ends the browser and its driver.
pub struct Browser {
    driver: Child,
    pub client: Client,
    browser: Option<i32>,
    _profile: tempfile::TempDir,
    _turn: Option<RwLockReadGuard<'static, ()>>,
}

/// A command of Chromium's driver that WebDriver lacks: its path and its body.
#[derive(Debug)]
struct DriverCommand(&'static str, Value);

impl WebDriverCompatibleCommand for DriverCommand {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, ParseError> {
        base.join(&format!("session/{}/{}", session.unwrap_or_default(), self.0))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(self.1.to_string()))
    }
}

/// Starts Chromium's driver, and returns it with its port. Returns `None` if it exited.
fn start_driver() -> Option<(Child, u16)> {
    let mut driver = Command::new("chromedriver")
        .arg("--port=0")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("chromedriver is installed");
    let mut lines = BufReader::new(driver.stdout.take().expect("a pipe")).lines();
    let started = lines
        .find_map(|line| line.ok().filter(|line| line.contains("started successfully on port")));
    let Some(started) = started else {
        driver.wait().expect("it has exited");
        return None;
    };
    let port = started
        .trim_end_matches('.')
        .rsplit(' ')
        .next()
        .and_then(|port| port.parse().ok())
        .expect("a port");
    // Keep reading, or the driver would block on a full pipe.
    std::thread::spawn(move || lines.for_each(drop));
    Some((driver, port))
}

impl Browser {
    /// Opens a file. Without Chromium or its driver, reports a skipped test and returns `None`.
    pub async fn open(page: &Path, arguments: &[&str]) -> Option<Browser> {
        let turn = BROWSERS.read().await;
        let mut browser = Self::visit(&format!("file://{}", page.display()), arguments).await?;
        browser._turn = Some(turn);
        Some(browser)
    }

    /// Opens a page by its URL. The caller must acquire [`BROWSERS`] before it starts servers.
    pub async fn visit(url: &str, arguments: &[&str]) -> Option<Browser> {
        let is_installed = |program: &str| {
            Command::new(program).arg("--version").output().is_ok_and(|out| out.status.success())
        };
        for (program, package) in [("chromium", "chromium"), ("chromedriver", "chromium-driver")] {
            if !is_installed(program) {
                skipped(&format!("{program} is not installed: apt-get install {package}"));
                return None;
            }
        }
        let profile = temporary();
        // The driver takes a free port of ::1, and exits if that port is in use on 127.0.0.1.
        let (mut driver, port) = (0..10).find_map(|_| start_driver()).expect("chromedriver starts");
        let profile_dir = format!("--user-data-dir={}", profile.path().display());
        let mut args =
            vec!["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"];
        args.extend([
            "--no-first-run",
            "--disable-background-networking",
            "--window-size=1400,1000",
            &profile_dir,
        ]);
        // The address bar and the start page are web pages too, and would double the startup time.
        args.push(
            "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI",
        );
        let blank_start =
            json!({ "session": { "restore_on_startup": 4, "startup_urls": ["about:blank"] } });
        args.extend(arguments);
        let capabilities = json!({
            "browserName": "chrome",
            "goog:chromeOptions": { "args": args, "prefs": blank_start },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" },
        });
        let capabilities: Capabilities = capabilities.as_object().cloned().expect("an object");
        let connected =
            ClientBuilder::new(hyper_util::client::legacy::connect::HttpConnector::new())
                .capabilities(capabilities)
                .connect(&format!("http://127.0.0.1:{port}"))
                .await;
        let client = match connected {
            Ok(client) => client,
            Err(error) => {
                let _ = driver.kill();
                let _ = driver.wait();
                panic!("no session: {error}");
            }
        };
        let browser =
            client.capabilities().and_then(|c| c.get("goog:processID")).and_then(Value::as_i64);
        let browser = Browser {
            driver,
            client,
            browser: browser.map(|id| id as i32),
            _profile: profile,
            _turn: None,
        };
        browser.client.goto(url).await.expect("the page loads");
        Some(browser)
    }

    pub async fn eval(&self, script: &str) -> Value {
        self.client
            .execute(&format!("return ({script});"), Vec::new())
            .await
            .expect("the script runs")
    }

    /// Waits until the expression is true. Panics after 20 seconds.
    pub async fn wait_until(&self, script: &str) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while self.eval(script).await != json!(true) {
            assert!(Instant::now() < deadline, "never true: {script}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn click(&self, css: &str) {
        let element = self.client.find(Locator::Css(css)).await.expect(css);
        element.click().await.expect(css);
    }

    pub async fn press(&self, keys: &[Key]) {
        let mut actions = KeyActions::new("keys".to_owned());
        for key in keys {
            let value = char::from(*key);
            actions = actions.then(KeyAction::Down { value }).then(KeyAction::Up { value });
        }
        self.client.perform_actions(actions).await.expect("keys");
    }

    pub async fn hover(&self, css: &str) {
        let element = self.client.find(Locator::Css(css)).await.expect(css);
        self.eval(&format!(
            "document.querySelector({}).scrollIntoView({{ block: 'center' }}), true",
            json!(css)
        ))
        .await;
        let to = PointerAction::MoveToElement { element, duration: None, x: 5.0, y: 0.0 };
        self.client
            .perform_actions(MouseActions::new("mouse".to_owned()).then(to))
            .await
            .expect("a move");
    }

    /// Drags the mouse from one point of the window to another.
    pub async fn drag(&self, from: (f64, f64), to: (f64, f64)) {
        let to_point =
            |(x, y)| PointerAction::MoveTo { duration: Some(Duration::from_millis(100)), x, y };
        let mouse = MouseActions::new("mouse".to_owned())
            .then(to_point(from))
            .then(PointerAction::Down { button: MOUSE_BUTTON_LEFT })
            .then(to_point(to))
            .then(PointerAction::Up { button: MOUSE_BUTTON_LEFT });
        self.client.perform_actions(mouse).await.expect("a drag");
    }

    /// Lays the page out as it is printed.
    pub async fn emulate_print(&self) {
        self.devtools("Emulation.setEmulatedMedia", json!({ "media": "print" })).await;
    }

    /// Sets the width of the viewport in pixels. It may be narrower than any real window.
    pub async fn set_width(&self, width: u32) {
        self.set_viewport(width, 900).await;
    }

    pub async fn set_viewport(&self, width: u32, height: u32) {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", screen).await;
        self.wait_until(&format!("window.innerWidth === {width}")).await;
        // The page redraws its charts in the next frame. Until then they have the old width.
        let drawn =
            "requestAnimationFrame(() => requestAnimationFrame(() => { window.drawn = true; }))";
        self.eval(&format!("(window.drawn = false, {drawn}, true)")).await;
        self.wait_until("window.drawn").await;
    }

    /// Returns the labels of the page's timelines that are cut off, or that cover each other.
    pub async fn broken_labels(&self) -> Vec<String> {
        serde_json::from_value(self.eval(include_str!("broken_labels.js")).await)
            .expect("a list of texts")
    }

    /// Sends a command of the Chrome DevTools Protocol.
    pub async fn devtools(&self, command: &str, params: Value) {
        let command = json!({ "cmd": command, "params": params });
        self.client
            .issue_cmd(DriverCommand("goog/cdp/execute", command))
            .await
            .expect("the driver knows it");
    }

    async fn log(&self, kind: &'static str) -> Vec<Value> {
        let log = self
            .client
            .issue_cmd(DriverCommand("se/log", json!({ "type": kind })))
            .await
            .expect("a log");
        log.as_array().cloned().expect("a list")
    }

    /// Returns the console messages since the last call.
    pub async fn console(&self) -> Vec<String> {
        self.log("browser").await.iter().map(Value::to_string).collect()
    }

    /// Returns the URLs that the page has requested since the last call, including its own.
    pub async fn requests(&self) -> Vec<String> {
        let mut found = Vec::new();
        for entry in self.log("performance").await {
            let message: Value =
                serde_json::from_str(entry["message"].as_str().unwrap_or("null")).expect("JSON");
            let message = &message["message"];
            let document = message["params"]["documentURL"].as_str().unwrap_or_default();
            // Ignore the many requests of the browser's start page.
            let is_ours = document.starts_with("file://") || document.starts_with("http://");
            if message["method"] == "Network.requestWillBeSent" && is_ours {
                found.push(
                    message["params"]["request"]["url"].as_str().unwrap_or_default().to_owned(),
                );
            }
        }
        found
    }

    /// Returns the console messages, and the requests for anything but the page's own file.
    pub async fn problems(&self) -> Vec<String> {
        let mut found = self.console().await;
        let is_foreign =
            |url: &String| !(url.starts_with("file://") && url.ends_with("/index.html"));
        found.extend(
            self.requests()
                .await
                .iter()
                .filter(|url| is_foreign(url))
                .map(|url| format!("asks for {url}")),
        );
        found
    }

    pub async fn close(mut self) {
        let _ = self.client.clone().close().await;
        self.end();
    }

    fn end(&mut self) {
        let alive = |id: i32| Path::new(&format!("/proc/{id}/cmdline")).exists();
        let deadline = Instant::now() + Duration::from_secs(5);
        while self.browser.is_some_and(alive) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        let survivor =
            self.browser.filter(|id| alive(*id)).and_then(rustix::process::Pid::from_raw);
        if let Some(id) = survivor {
            let _ = rustix::process::kill_process(id, rustix::process::Signal::KILL);
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !matches!(self.driver.try_wait(), Ok(Some(_))) {
            self.end();
        }
    }
}
