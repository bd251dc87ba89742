//! Formats a captured request as a JSON line in SageMaker's data capture format.

use api::spec::serving::DataCaptureConfig as Settings;
use axum::http::HeaderValue;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{CapturedExchange, CapturedPayload};

/// Appends one line to `buffer`. `event_id_bits` are random, and `time` looks like
/// `2026-01-31T12:00:00Z`.
pub(super) fn write_record(
    buffer: &mut Vec<u8>,
    settings: &Settings,
    exchange: &CapturedExchange,
    event_id_bits: u128,
    time: &str,
) {
    buffer.extend_from_slice(br#"{"captureData":{"#);
    if settings.input {
        buffer.extend_from_slice(br#""endpointInput":{"mode":"INPUT","#);
        write_payload(buffer, settings, &exchange.input);
    }
    if settings.output {
        buffer.extend(settings.input.then_some(b','));
        buffer.extend_from_slice(br#""endpointOutput":{"mode":"OUTPUT","#);
        write_payload(buffer, settings, &exchange.output);
    }

    buffer.extend_from_slice(br#"},"eventMetadata":{"eventId":""#);
    buffer.extend_from_slice(&format_uuid(event_id_bits));
    buffer.push(b'"');
    if let Some(id) = &exchange.inference_id {
        buffer.extend_from_slice(br#","inferenceId":"#);
        write_header_value(buffer, id);
    }
    if let Some(attributes) = &exchange.attributes {
        buffer.extend_from_slice(br#","customAttributes":["#);
        write_header_value(buffer, attributes);
        buffer.push(b']');
    }

    buffer.extend_from_slice(br#","inferenceTime":""#);
    buffer.extend_from_slice(time.as_bytes());
    buffer.extend_from_slice(b"\"},\"eventVersion\":\"0\"}\n");
}

fn write_payload(
    buffer: &mut Vec<u8>,
    settings: &Settings,
    CapturedPayload { content_type, bytes, .. }: &CapturedPayload,
) {
    if let Some(content_type) = content_type {
        buffer.extend_from_slice(br#""observedContentType":"#);
        write_header_value(buffer, content_type);
        buffer.push(b',');
    }

    let declared_type = content_type.as_ref().and_then(|it| it.to_str().ok()).unwrap_or_default();
    let matches_any = |types: &[String]| {
        types
            .iter()
            .any(|candidate| media_type(candidate).eq_ignore_ascii_case(media_type(declared_type)))
    };
    let encoding = match () {
        () if matches_any(&settings.csv_types) => Some(r#""encoding":"CSV","data":"#),
        () if matches_any(&settings.json_types) => Some(r#""encoding":"JSON","data":"#),
        () => None,
    };

    match encoding.and_then(|encoding| Some((encoding, str::from_utf8(bytes).ok()?))) {
        Some((encoding, data)) => {
            buffer.extend_from_slice(encoding.as_bytes());
            write_json_string(buffer, data);
        }
        // Text that is not UTF-8 also goes here, so that no byte is lost.
        None => {
            buffer.extend_from_slice(br#""encoding":"BASE64","data":"#);
            write_json_string(buffer, &STANDARD.encode(bytes));
        }
    }
    buffer.push(b'}');
}

/// Strips the parameters from a content type.
fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

fn write_header_value(buffer: &mut Vec<u8>, value: &HeaderValue) {
    write_json_string(buffer, &String::from_utf8_lossy(value.as_bytes()));
}

fn write_json_string(buffer: &mut Vec<u8>, string: &str) {
    // Writing to memory does not fail.
    let _ = serde_json::to_writer(buffer, string);
}

/// Formats random bits as a version 4 UUID.
pub(super) fn format_uuid(mut bits: u128) -> [u8; 36] {
    let mut text = *b"xxxxxxxx-xxxx-4xxx-axxx-xxxxxxxxxxxx";
    for digit in text.iter_mut().filter(|digit| **digit == b'x') {
        *digit = b"0123456789abcdef"[bits as usize % 16];
        bits >>= 4;
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn render_record(settings: &Settings, content_type: &'static str, body: &[u8]) -> Value {
        let content = || CapturedPayload {
            content_type: Some(HeaderValue::from_static(content_type)),
            bytes: body.to_vec(),
            ..CapturedPayload::default()
        };
        let id = Some(HeaderValue::from_static("a\"b"));
        let exchange = CapturedExchange {
            inference_id: id,
            input: content(),
            output: content(),
            ..CapturedExchange::default()
        };

        let mut buffer = Vec::new();
        write_record(&mut buffer, settings, &exchange, 0x21, "2026-01-31T12:00:00Z");
        assert_eq!(buffer.iter().filter(|byte| **byte == b'\n').count(), 1);
        serde_json::from_slice(&buffer).expect("JSON")
    }

    #[test]
    fn record_matches_sagemaker_format() {
        let settings = Settings { input: false, ..Settings::default() };
        let output = json!({
            "observedContentType": "Text/CSV; charset=utf-8", "mode": "OUTPUT", "data": "1,\"ä\"\n2", "encoding": "CSV",
        });
        let metadata = json!({
            "eventId": "12000000-0000-4000-a000-000000000000", "inferenceId": "a\"b", "inferenceTime": "2026-01-31T12:00:00Z",
        });

        assert_eq!(
            render_record(&settings, "Text/CSV; charset=utf-8", "1,\"ä\"\n2".as_bytes()),
            json!({ "captureData": { "endpointOutput": output }, "eventMetadata": metadata, "eventVersion": "0" })
        );
    }

    #[test]
    fn unlisted_types_and_invalid_utf8_are_stored_as_base64() {
        for (content_type, body, encoding, data) in [
            ("application/json", &b"[1]"[..], "JSON", "[1]"),
            ("text/csv", b"\xe4", "BASE64", "5A=="),
            ("image/png", b"1", "BASE64", "MQ=="),
        ] {
            let record = render_record(&Settings::default(), content_type, body);
            for side in ["endpointInput", "endpointOutput"] {
                let payload = &record["captureData"][side];
                assert_eq!([&payload["encoding"], &payload["data"]], [encoding, data]);
            }
        }
    }
}
