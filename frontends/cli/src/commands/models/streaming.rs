//! Prints a streamed response chunk by chunk, as it arrives.

use std::io::Write;

use api::ExitClass;
use serde_json::Value;

use crate::args::{GlobalArgs, PredictArgs};
use crate::error::{CliError, Result};
use crate::output;

/// Writes a chunk to standard output, and flushes it.
pub(super) fn print_chunk(chunk: &[u8]) {
    let mut stdout = std::io::stdout();
    if let Err(error) = stdout.write_all(chunk).and_then(|()| stdout.flush()) {
        output::exit_on_write_error(&error);
    }
}

/// Prints a response of unknown length. With --stream, prints only the text from a language model's
/// server-sent events.
pub(super) async fn print_stream(
    global: &GlobalArgs,
    args: &PredictArgs,
    mut response: reqwest::Response,
) -> Result<()> {
    let content_type =
        response.headers().get("content-type").map(|content_type| content_type.as_bytes());
    let is_event_stream =
        args.stream && content_type.is_some_and(|it| it.starts_with(b"text/event-stream"));

    let mut printer = StreamPrinter::default();
    if is_event_stream && !global.json {
        printer.print(args.text.as_deref().unwrap_or_default().as_bytes());
    }
    if is_event_stream {
        let print_event =
            |line: &str| format_event(global, line).map(|text| printer.print(text.as_bytes()));
        return for_each_line(response, print_event).await;
    }

    while let Some(chunk) = response.chunk().await.map_err(|_| interrupted_error())? {
        printer.print(&chunk);
    }
    Ok(())
}

pub(super) fn interrupted_error() -> CliError {
    let hint = "the log of the endpoint shows the cause: `cluster logs ENDPOINT`";
    CliError::new(ExitClass::Unavailable, "the response was interrupted").with_hint(hint)
}

/// Calls `on_line` for each line of the response, as soon as that line is complete.
pub(super) async fn for_each_line(
    mut response: reqwest::Response,
    mut on_line: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let mut buffer = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|_| interrupted_error())? {
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            on_line(&String::from_utf8_lossy(&line))?;
        }
    }
    on_line(&String::from_utf8_lossy(&buffer))
}

/// Extracts the message from an error body in Cohort's or OpenAI's format.
pub(super) fn error_message(document: &Value) -> Option<&str> {
    document["error"].as_str().or(document["error"]["message"].as_str())
}

/// Returns the data of a server-sent event line, both raw and parsed as JSON. Fails if the event
/// reports an error.
pub(super) fn parse_event(line: &str) -> Result<(&str, Value)> {
    let data = line.strip_prefix("data:").map_or("", str::trim);
    let event: Value = serde_json::from_str(data).unwrap_or_default();
    if let Some(error) = error_message(&event) {
        let message = format!("the response was interrupted: {}", worker::strip_escapes(error));
        return Err(CliError::new(ExitClass::Unavailable, message));
    }
    Ok((data, event))
}

/// Returns the text to print for a server-sent event line.
fn format_event(global: &GlobalArgs, line: &str) -> Result<String> {
    let (data, event) = parse_event(line)?;
    Ok(match event["text"].as_str() {
        _ if matches!(data, "" | "[DONE]") => String::new(),
        Some(text) if !global.json => text.to_owned(),
        None if !global.json && event["finish_reason"].is_string() => {
            super::warn_about_dropped_tokens(event["forgotten"].as_u64().unwrap_or(0));
            String::new()
        }
        _ => format!("{data}\n"),
    })
}

/// Prints chunks to standard output, and terminates an unfinished last line when dropped.
#[derive(Default)]
pub(super) struct StreamPrinter {
    is_line_open: bool,
}

impl StreamPrinter {
    pub(super) fn print(&mut self, chunk: &[u8]) {
        if let Some(last_byte) = chunk.last() {
            self.is_line_open = *last_byte != b'\n';
            print_chunk(chunk);
        }
    }
}

impl Drop for StreamPrinter {
    fn drop(&mut self) {
        if self.is_line_open {
            output::print_line("");
        }
    }
}
