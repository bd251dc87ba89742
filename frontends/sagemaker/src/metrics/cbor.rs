//! Translates between CloudWatch's CBOR protocol (Smithy RPC v2) and the JSON that the handlers use.
//! AWS's SDKs for Go and Java speak only CBOR to CloudWatch, and so does Terraform.

use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use ciborium::Value as Cbor;
use serde_json::{Value, json};

use crate::error::{ApiError, Result};
use crate::sizes;

const PATH_PREFIX: &str = "/service/GraniteServiceVersion20100801/operation/";
/// The CBOR tag of a time in seconds since 1970.
const EPOCH_TIME_TAG: u64 = 1;
/// CloudWatch's limit. Decoding needs up to 64 bytes of memory for each byte.
const MAX_BODY_BYTES: usize = 1 << 20;
/// No CloudWatch request is nested half as deeply.
const MAX_DEPTH: usize = 32;

/// Returns the operation of a CBOR request, or `None` for any other request.
pub(crate) fn operation(head: &Parts) -> Option<&str> {
    // The permission check takes the operation from `x-amz-target` if there is one.
    let is_cbor_call = head.method == Method::POST && !head.headers.contains_key("x-amz-target");
    let operation = head.uri.path().strip_prefix(PATH_PREFIX)?;
    is_cbor_call.then_some(operation)
}

pub(crate) fn parse_request(body: &[u8]) -> Result<Value> {
    let invalid = |problem: String| ApiError::new("SerializationException", problem);
    if body.is_empty() {
        return Ok(json!({}));
    }
    if body.len() > MAX_BODY_BYTES {
        let bytes = body.len();
        return Err(invalid(format!(
            "the request has {bytes} bytes, expected at most {MAX_BODY_BYTES}"
        )));
    }

    let cbor: Cbor = ciborium::de::from_reader_with_recursion_limit(body, MAX_DEPTH)
        .map_err(|error| invalid(format!("the request is not valid CBOR: {error}")))?;
    let request = to_json(cbor).filter(Value::is_object).ok_or_else(|| {
        invalid("expected a CBOR map with text keys, and no byte strings".to_owned())
    })?;

    // Apply the same limits as to a JSON request.
    sizes::parse_request(request.to_string().as_bytes())
}

fn to_json(cbor: Cbor) -> Option<Value> {
    Some(match cbor {
        Cbor::Null => Value::Null,
        Cbor::Bool(value) => value.into(),
        Cbor::Integer(number) => i64::try_from(number).ok()?.into(),
        // JSON's protocol also writes NaN and the infinities as text.
        Cbor::Float(number) if !number.is_finite() => number.to_string().into(),
        Cbor::Float(number) => number.into(),
        Cbor::Text(text) => text.into(),
        Cbor::Tag(EPOCH_TIME_TAG, seconds) => to_json(*seconds)?,
        Cbor::Array(items) => items.into_iter().map(to_json).collect::<Option<_>>()?,
        Cbor::Map(entries) => {
            let members = entries
                .into_iter()
                .map(|(key, value)| Some((key.into_text().ok()?, to_json(value)?)));
            Value::Object(members.collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

/// Converts the value of the member `name`. CloudWatch's times are the members that are called
/// `…Timestamp` or `Timestamps`.
fn to_cbor(name: &str, value: &Value) -> Cbor {
    match value {
        Value::Null => Cbor::Null,
        Value::Bool(value) => Cbor::Bool(*value),
        Value::Number(number) => {
            let float = Cbor::Float(number.as_f64().unwrap_or_default());
            match name.ends_with("Timestamp") || name == "Timestamps" {
                true => Cbor::Tag(EPOCH_TIME_TAG, Box::new(float)),
                false => number.as_i64().map_or(float, Cbor::from),
            }
        }
        Value::String(text) => Cbor::Text(text.clone()),
        Value::Array(items) => Cbor::Array(items.iter().map(|it| to_cbor(name, it)).collect()),
        Value::Object(members) => {
            let members = members.iter().filter(|(_, value)| !value.is_null());
            Cbor::Map(members.map(|(name, it)| (name.as_str().into(), to_cbor(name, it))).collect())
        }
    }
}

fn encode(payload: &Value) -> Vec<u8> {
    let mut body = Vec::new();
    ciborium::into_writer(&to_cbor("", payload), &mut body).expect("a vector accepts every write");
    body
}

pub(crate) fn response(payload: &Value) -> Response {
    let headers =
        [(header::CONTENT_TYPE.as_str(), "application/cbor"), ("smithy-protocol", "rpc-v2-cbor")];
    (headers, encode(payload)).into_response()
}

pub(crate) fn error_response(error: ApiError) -> Response {
    let payload = json!({ "__type": error.kind, "message": error.message });
    (error.status, response(&payload)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_tagged_as_in_rfc_8949() {
        let body = encode(&json!({ "Timestamp": 1_363_896_240.5, "Unit": null }));
        assert_eq!(api::hex(&body), "a16954696d657374616d70c1fb41d452d9ec200000");
        assert_eq!(parse_request(&body), Ok(json!({ "Timestamp": 1_363_896_240.5 })));
    }

    #[test]
    fn damaged_requests_give_an_object_or_an_error() {
        let request =
            json!({ "MetricData": [{ "Timestamp": 1.5, "Values": [1, -2.25], "Unit": "Count" }] });
        let body = encode(&request);
        assert_eq!(parse_request(&body), Ok(request));

        for position in 0..body.len() {
            assert!(position == 0 || parse_request(&body[..position]).is_err());
            for byte in 0..=u8::MAX {
                let mut damaged = body.clone();
                damaged[position] = byte;
                if let Ok(parsed) = parse_request(&damaged) {
                    assert!(parsed.is_object(), "{damaged:?}");
                }
            }
        }

        let deeply_nested = vec![0x81; 100_000];
        assert!(parse_request(&deeply_nested).is_err());
    }
}
