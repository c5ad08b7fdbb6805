//! Headless Chromium, controlled through WebDriver.

use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine as _;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, Uid};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::base::Base;
use super::eventually::{eventually, eventually_every};
use super::ports::Port;
use super::process::Process;

/// Timeout for content to appear on a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(180);
/// The key Enter, for WebDriver.
const ENTER: &str = "\u{e007}";

/// One window. It reaches loopback only.
#[derive(Debug)]
pub struct Browser {
    driver: Process,
    port: Port,
    session: String,
}

impl Browser {
    /// Starts the driver and opens a session.
    pub async fn start(base: &Base) -> Result<Browser> {
        let port = Port::reserve()?;
        let mut command = base.command("chromedriver");
        command.arg(format!("--port={}", port.number)).process_group(0);
        let driver = Process::start("chromedriver", command, base.join("log/chromedriver.log"))?;
        let mut browser = Browser { driver, port, session: String::new() };
        eventually("chromedriver", PAGE_TIMEOUT, || async { browser.call("/status", None).await.map(Some) })
            .await?;
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--no-proxy-server",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--force-prefers-reduced-motion",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ];
        // Where tests run as root, in containers, its sandbox does not start.
        args.extend(Uid::effective().is_root().then_some("--no-sandbox"));
        let wanted = json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": args } });
        let session =
            browser.call("/session", Some(json!({ "capabilities": { "alwaysMatch": wanted } }))).await?;
        browser.session = format!("/session/{}", session["sessionId"].as_str().context("no session")?);
        Ok(browser)
    }

    /// One call of WebDriver: a POST if it has a body.
    pub async fn call(&self, path: &str, body: Option<Value>) -> Result<Value> {
        let address = format!("127.0.0.1:{}", self.port.number);
        let request = hyper::Request::builder()
            .method(if body.is_some() { "POST" } else { "GET" })
            .uri(format!("{}{path}", self.session))
            .header("host", &address)
            .body(body.map(|body| body.to_string()).unwrap_or_default().into())?;
        let response =
            pgleap_common::http::exchange(TcpStream::connect(&address).await?, request, 16 << 20).await;
        let (status, body) = response.map_err(|why| anyhow!(why))?;
        let value = serde_json::from_slice::<Value>(&body)?["value"].take();
        ensure!(status.is_success(), "{path}: {}", value["message"]);
        Ok(value)
    }

    /// Opens an address.
    pub async fn open(&self, url: &str) -> Result<()> {
        self.call("/url", Some(json!({ "url": url }))).await.map(drop)
    }

    /// The value of an expression of JavaScript in the page.
    pub async fn value(&self, expression: &str) -> Result<Value> {
        self.call("/execute/sync", Some(json!({ "script": format!("return {expression}"), "args": [] })))
            .await
    }

    /// Makes the browser behave like another one: a command of the domain `Emulation` of DevTools.
    pub async fn emulate(&self, command: &str, params: Value) -> Result<()> {
        self.call(
            "/goog/cdp/execute",
            Some(json!({ "cmd": format!("Emulation.{command}"), "params": params })),
        )
        .await
        .map(drop)
    }

    /// Waits until the page shows this text, without reloading it. Returns the text of the page.
    pub async fn shows(&self, words: &str) -> Result<String> {
        let shown = || async {
            let text = self.value("document.body.innerText").await?.as_str().unwrap_or_default().to_owned();
            ensure!(text.contains(words), "it shows: {text}");
            Ok(Some(text))
        };
        eventually_every(Duration::from_millis(300), words, PAGE_TIMEOUT, shown).await
    }

    /// Activates the button, link or checkbox with this label with the keyboard, as soon as it appears.
    pub async fn press(&self, label: &str) -> Result<()> {
        self.shows(label).await?;
        let path = format!(
            "(//a | //button)[.='{label}' or .='{label}…'] | //label[normalize-space()='{label}']/input"
        );
        let id = self.find(&path).await?;
        let key = if self.call(&format!("/element/{id}/name"), None).await? == "input" { " " } else { ENTER };
        self.call(&format!("/element/{id}/value"), Some(json!({ "text": key }))).await.map(drop)
    }

    /// Replaces the text of an input field with the keyboard.
    pub async fn fill(&self, name: &str, text: &str) -> Result<()> {
        let id = self.find(&format!("//input[@name='{name}']")).await?;
        self.call(&format!("/element/{id}/clear"), Some(json!({}))).await?;
        self.call(&format!("/element/{id}/value"), Some(json!({ "text": text }))).await.map(drop)
    }

    /// Waits until an element matches the XPath expression, and returns its id.
    pub async fn find(&self, path: &str) -> Result<String> {
        let found = || async {
            let found = self.call("/element", Some(json!({ "using": "xpath", "value": path }))).await?;
            Ok(found.as_object().and_then(|found| found.values().next()?.as_str()).map(str::to_owned))
        };
        eventually_every(Duration::from_millis(300), path, PAGE_TIMEOUT, found).await
    }

    /// A screenshot of the window, as PNG.
    pub async fn picture(&self) -> Result<Vec<u8>> {
        let picture = self.call("/screenshot", None).await?;
        Ok(base64::engine::general_purpose::STANDARD.decode(picture.as_str().context("no picture")?)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.driver.pid().cast_signed()), Signal::SIGKILL);
    }
}
