//! Prints an answer part by part, as it arrives.

use std::io::Write;

use api::ExitClass;
use serde_json::Value;

use crate::args::{Global, Predict};
use crate::error::{CliError, Result};
use crate::output;

/// Prints a part at once.
pub(super) fn print(part: &[u8]) {
    let mut out = std::io::stdout();
    if let Err(error) = out.write_all(part).and_then(|()| out.flush()) {
        output::end_unread(&error);
    }
}

/// Prints an answer whose length is not known. With --stream, the events of a language model become its text.
pub(super) async fn follow(
    global: &Global,
    args: &Predict,
    mut answer: reqwest::Response,
) -> Result<()> {
    let kind = answer.headers().get("content-type").map(|kind| kind.as_bytes());
    let has_events = args.stream && kind.is_some_and(|it| it.starts_with(b"text/event-stream"));
    let mut screen = Screen::default();
    if has_events && !global.json {
        screen.show(args.text.as_deref().unwrap_or_default().as_bytes());
    }
    if has_events {
        let show = |line: &str| shown(global, line).map(|text| screen.show(text.as_bytes()));
        return each_line(answer, show).await;
    }
    while let Some(part) = answer.chunk().await.map_err(|_| broken())? {
        screen.show(&part);
    }
    Ok(())
}

pub(super) fn broken() -> CliError {
    let hint = "the log of the endpoint says why: `cluster logs ENDPOINT`";
    CliError::new(ExitClass::Unavailable, "the answer has broken off").with_hint(hint)
}

/// Passes on each line of an answer as soon as it is whole.
pub(super) async fn each_line(
    mut answer: reqwest::Response,
    mut take: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let mut unread = Vec::new();
    while let Some(part) = answer.chunk().await.map_err(|_| broken())? {
        unread.extend_from_slice(&part);
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unread.drain(..=end).collect();
            take(&String::from_utf8_lossy(&line))?;
        }
    }
    take(&String::from_utf8_lossy(&unread))
}

/// The message of an error, in our form or in OpenAI's.
pub(super) fn error_in(document: &Value) -> Option<&str> {
    document["error"].as_str().or(document["error"]["message"].as_str())
}

/// The data in a line of server-sent events, as text and as JSON. An event with an error is one.
pub(super) fn event(line: &str) -> Result<(&str, Value)> {
    let data = line.strip_prefix("data:").map_or("", str::trim);
    let event: Value = serde_json::from_str(data).unwrap_or_default();
    if let Some(error) = error_in(&event) {
        let text = format!("the answer has broken off: {}", worker::plain(error));
        return Err(CliError::new(ExitClass::Unavailable, text));
    }
    Ok((data, event))
}

/// What is printed for a line of server-sent events.
fn shown(global: &Global, line: &str) -> Result<String> {
    let (data, event) = event(line)?;
    Ok(match event["text"].as_str() {
        _ if matches!(data, "" | "[DONE]") => String::new(),
        Some(text) if !global.json => text.to_owned(),
        None if !global.json && event["finish_reason"].is_string() => {
            super::warn_of_forgotten(event["forgotten"].as_u64().unwrap_or(0));
            String::new()
        }
        _ => format!("{data}\n"),
    })
}

/// Standard output. Its last line is ended when this is dropped.
#[derive(Default)]
pub(super) struct Screen {
    is_line_open: bool,
}

impl Screen {
    pub(super) fn show(&mut self, part: &[u8]) {
        if let Some(last) = part.last() {
            self.is_line_open = *last != b'\n';
            print(part);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if self.is_line_open {
            output::line("");
        }
    }
}
