//! Headless Chromium with one tab, driven by the DevTools protocol over its standard input and output.

use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::support::*;

/// Chromium reads commands from descriptor 3, and answers on descriptor 4. Root cannot use its
/// sandbox. It resolves no name, so it reaches only the lab.
const START: &str = r#"exec chromium --headless --no-sandbox --disable-gpu --hide-scrollbars --remote-debugging-pipe \
    --disable-background-networking --no-proxy-server --host-resolver-rules="MAP * ~NOTFOUND, EXCLUDE 127.*" \
    --enable-logging=stderr --user-data-dir="$0" 3<&0 4>&1 1>&2"#;
const WIDTH: u32 = 1_088;

pub(crate) struct Browser {
    process: Process,
    answers: PathBuf,
    last_id: u64,
    session: Option<Value>,
}

impl Browser {
    pub(crate) async fn start(env: &TestEnv) -> Result<Browser> {
        let mut command = lab::process::command("sh");
        command.args(["-c", START]).arg(env.path("profile"));
        let mut browser = Browser {
            process: Process::start("chromium", env.dir(), command)?,
            answers: env.path("chromium.out"),
            last_id: 0,
            session: None,
        };
        let tab = browser
            .call("Target.createTarget", json!({"url": "about:blank"}))
            .await?;
        let tab = json!({"targetId": tab["targetId"], "flatten": true});
        browser.session =
            Some(browser.call("Target.attachToTarget", tab).await?["sessionId"].take());
        Ok(browser)
    }

    pub(crate) async fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({"url": url}))
            .await
            .map(drop)
    }

    /// Waits until the page shows this text.
    pub(crate) async fn wait_for_text(&mut self, text: &str) -> Result<()> {
        self.wait_for(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ))
        .await
    }

    /// Waits until an expression of JavaScript is true.
    pub(crate) async fn wait_for(&mut self, condition: &str) -> Result<()> {
        let holds = async || {
            sleep(millis(200)).await;
            self.evaluate(condition)
                .await
                .is_ok_and(|value| value == true)
        };
        let waited = wait_until(condition, START_TIMEOUT, holds).await;
        let text = self.evaluate("document.body.innerText").await?;
        waited
            .map(drop)
            .with_context(|| format!("{text}\n{}", self.process.stderr()))
    }

    /// Writes `NAME-light.png` and `NAME-dark.png` of the whole page.
    pub(crate) async fn photograph(&mut self, directory: &Path, name: &str) -> Result<()> {
        fs::create_dir_all(directory)?;
        self.resize(100.into()).await?;
        let height = self
            .evaluate("document.documentElement.scrollHeight")
            .await?;
        self.resize(height).await?;
        for scheme in ["light", "dark"] {
            let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
            self.call("Emulation.setEmulatedMedia", media).await?;
            let picture = self.call("Page.captureScreenshot", json!({})).await?;
            let png = BASE64_STANDARD.decode(picture["data"].as_str().context("no picture")?)?;
            fs::write(directory.join(format!("{name}-{scheme}.png")), png)?;
        }
        Ok(())
    }

    /// Chromium's standard error, which includes the messages of the JavaScript console.
    pub(crate) fn log(&self) -> String {
        self.process.stderr()
    }

    async fn resize(&mut self, height: Value) -> Result<Value> {
        let size =
            json!({"width": WIDTH, "height": height, "deviceScaleFactor": 1.5, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await
    }

    async fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let mut answer = self
            .call("Runtime.evaluate", json!({"expression": expression}))
            .await?;
        Ok(answer["result"]["value"].take())
    }

    async fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        // Discard the earlier answers. Chromium writes in append mode, so truncating its file is
        // safe.
        fs::write(&self.answers, "")?;
        self.process.write_line(&format!("{command}\0"))?;
        let mut found = None;
        let is_answered = async || {
            let output = fs::read(&self.answers).unwrap_or_default();
            let messages = output.split(|byte| *byte == 0);
            let mut messages =
                messages.filter_map(|bytes| serde_json::from_slice::<Value>(bytes).ok());
            found = messages.find(|message| message["id"] == self.last_id);
            found.is_some()
        };
        let waited = wait_until(method, START_TIMEOUT, is_answered).await;
        waited.with_context(|| self.log())?;
        let mut answer = found.unwrap_or_default();
        ensure!(answer["error"].is_null(), "{method}: {answer}");
        Ok(answer["result"].take())
    }
}
