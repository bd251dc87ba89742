//! Encodes the AWS event stream format (`application/vnd.amazon.eventstream`), used for streaming
//! responses.

use aws_smithy_eventstream::error::Error as EncodeError;
use aws_smithy_eventstream::frame::write_message_to;
use aws_smithy_types::event_stream::{Header, HeaderValue, Message};
use axum::body::Body;
use futures::{StreamExt, stream};
use serde_json::json;

pub(super) const CONTENT_TYPE: &str = "application/vnd.amazon.eventstream";
/// The payload limit per event. Clients reject much larger events.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// Encodes a response body as events. If the body fails midway, the last event is an error that
/// starts with `error_prefix`.
pub(super) fn encode_stream(body: Body, error_prefix: String) -> Body {
    let initial_state = Some((body.into_data_stream(), error_prefix));
    Body::from_stream(stream::unfold(initial_state, async |state| {
        let (mut parts, error_prefix) = state?;
        let (events, state) = match parts.next().await? {
            Ok(part) => {
                let events = part.chunks(MAX_PAYLOAD_BYTES).map(payload_part);
                (encode_messages(events), Some((parts, error_prefix)))
            }
            Err(error) => {
                let event = stream_error(&format!("{error_prefix}: {error}"));
                (encode_messages([event]), None)
            }
        };
        Some((events, state))
    }))
}

fn payload_part(bytes: &[u8]) -> Message {
    let headers = [
        (":event-type", "PayloadPart"),
        (":content-type", "application/octet-stream"),
        (":message-type", "event"),
    ];
    build_message(headers, bytes.to_vec())
}

fn stream_error(text: &str) -> Message {
    let headers = [
        (":exception-type", "ModelStreamError"),
        (":content-type", "application/json"),
        (":message-type", "exception"),
    ];
    let body = json!({ "Message": text, "ErrorCode": "StreamBroken" });
    build_message(headers, body.to_string().into_bytes())
}

fn build_message(headers: [(&'static str, &'static str); 3], payload: Vec<u8>) -> Message {
    let headers = headers.map(|(name, value)| Header::new(name, HeaderValue::String(value.into())));
    Message::new_from_parts(Vec::from(headers), payload)
}

fn encode_messages(messages: impl IntoIterator<Item = Message>) -> Result<Vec<u8>, EncodeError> {
    let mut bytes: Vec<u8> = Vec::new();
    for message in messages {
        write_message_to(&message, &mut bytes)?;
    }
    Ok(bytes)
}
