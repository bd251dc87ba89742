//! Encodes the AWS event stream format (`application/vnd.amazon.eventstream`), used for streaming
//! responses.
//!
//! A message consists of the total length, the header length, a CRC-32 of both lengths, the
//! headers, the payload, and a CRC-32 of everything before it.

use axum::body::Body;
use futures::{StreamExt, stream};
use serde_json::json;

pub(super) const CONTENT_TYPE: &str = "application/vnd.amazon.eventstream";
/// The payload limit per event. Clients reject much larger events.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// The type code for a header with a string value.
const STRING_HEADER_TYPE: u8 = 7;

/// Encodes a response body as events. If the body fails midway, the last event is an error that
/// starts with `error_prefix`.
pub(super) fn encode_stream(body: Body, error_prefix: String) -> Body {
    let initial_state = Some((body.into_data_stream(), error_prefix));
    Body::from_stream(stream::unfold(initial_state, async |state| {
        let (mut parts, error_prefix) = state?;
        let (events, state) = match parts.next().await? {
            Ok(part) => {
                let events = part.chunks(MAX_PAYLOAD_BYTES).map(payload_part).collect::<Vec<_>>();
                (events.concat(), Some((parts, error_prefix)))
            }
            Err(error) => (stream_error(&format!("{error_prefix}: {error}")), None),
        };
        Some((Ok::<_, !>(events), state))
    }))
}

fn payload_part(bytes: &[u8]) -> Vec<u8> {
    let headers = [
        (":event-type", "PayloadPart"),
        (":content-type", "application/octet-stream"),
        (":message-type", "event"),
    ];
    encode_message(&headers, bytes)
}

fn stream_error(text: &str) -> Vec<u8> {
    let headers = [
        (":exception-type", "ModelStreamError"),
        (":content-type", "application/json"),
        (":message-type", "exception"),
    ];
    let body = json!({ "Message": text, "ErrorCode": "StreamBroken" });
    encode_message(&headers, body.to_string().as_bytes())
}

fn encode_message(headers: &[(&str, &str)], payload: &[u8]) -> Vec<u8> {
    let mut header_bytes = Vec::new();
    for (name, value) in headers {
        header_bytes.push(name.len() as u8);
        header_bytes.extend(name.as_bytes());
        header_bytes.push(STRING_HEADER_TYPE);
        header_bytes.extend((value.len() as u16).to_be_bytes());
        header_bytes.extend(value.as_bytes());
    }

    // The two lengths and the two checksums take four bytes each.
    let length = 16 + header_bytes.len() + payload.len();
    let mut message = Vec::with_capacity(length);
    message
        .extend([length, header_bytes.len()].into_iter().flat_map(|it| (it as u32).to_be_bytes()));
    append_crc(&mut message);
    message.extend(header_bytes);
    message.extend(payload);
    append_crc(&mut message);
    message
}

/// Appends the CRC-32 of the bytes so far.
fn append_crc(message: &mut Vec<u8>) {
    let mut crc = flate2::Crc::new();
    crc.update(message);
    message.extend(crc.sum().to_be_bytes());
}
