//! AWS's event stream (`application/vnd.amazon.eventstream`), in which an answer arrives part by part.
//!
//! A message has its length and that of its headers, their CRC-32, the headers, the payload, and the CRC-32 of all that.

use std::convert::Infallible;

use axum::body::Body;
use futures::{StreamExt, stream};
use serde_json::json;

pub(super) const CONTENT_TYPE: &str = "application/vnd.amazon.eventstream";
/// Largest payload of an event. Clients refuse much larger ones.
const PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// The type of a header whose value is a text.
const TEXT: u8 = 7;

/// The events of an answer. If it breaks off, the last one is an error that begins with `broken`.
pub(super) fn of(answer: Body, broken: String) -> Body {
    let start = Some((answer.into_data_stream(), broken));
    Body::from_stream(stream::unfold(start, async |state| {
        let (mut parts, broken) = state?;
        let (events, state) = match parts.next().await? {
            Ok(part) => {
                let events = part.chunks(PAYLOAD_BYTES_MAX).map(payload_part).collect::<Vec<_>>();
                (events.concat(), Some((parts, broken)))
            }
            Err(error) => (stream_error(&format!("{broken}: {error}")), None),
        };
        Some((Ok::<_, Infallible>(events), state))
    }))
}

fn payload_part(bytes: &[u8]) -> Vec<u8> {
    let headers = [
        (":event-type", "PayloadPart"),
        (":content-type", "application/octet-stream"),
        (":message-type", "event"),
    ];
    message(&headers, bytes)
}

fn stream_error(text: &str) -> Vec<u8> {
    let headers = [
        (":exception-type", "ModelStreamError"),
        (":content-type", "application/json"),
        (":message-type", "exception"),
    ];
    let body = json!({ "Message": text, "ErrorCode": "StreamBroken" });
    message(&headers, body.to_string().as_bytes())
}

fn message(headers: &[(&str, &str)], payload: &[u8]) -> Vec<u8> {
    let mut head = Vec::new();
    for (name, value) in headers {
        head.push(name.len() as u8);
        head.extend(name.as_bytes());
        head.push(TEXT);
        head.extend((value.len() as u16).to_be_bytes());
        head.extend(value.as_bytes());
    }
    let length = 16 + head.len() + payload.len();
    let mut message = Vec::with_capacity(length);
    message.extend([length, head.len()].into_iter().flat_map(|it| (it as u32).to_be_bytes()));
    seal(&mut message);
    message.extend(head);
    message.extend(payload);
    seal(&mut message);
    message
}

/// Appends the CRC-32 of what is there.
fn seal(message: &mut Vec<u8>) {
    let mut crc = flate2::Crc::new();
    crc.update(message);
    message.extend(crc.sum().to_be_bytes());
}
