//! Converts between JSON-compatible types, while compiling only one decoder per type.
//!
//! serde compiles a separate decoder for each input type: bytes, a string, a `Value` and a
//! `&Value`. For the cluster's record types, these decoders would make up a third of the binary.
//! Large types are therefore decoded only from bytes, with `serde_json::from_slice` or [`convert`].

use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Value};

/// Converts a document to another type by way of JSON bytes.
///
/// # Errors
/// Fails if the document is not a valid `T`.
pub fn convert<T: DeserializeOwned>(document: &impl Serialize) -> Result<T, Error> {
    let json = serde_json::to_vec(document)?;
    serde_json::from_slice(&json).map_err(|error| without_position(&error, &json))
}

/// Removes the position from an error. It would only mislead, because the user never sees the
/// intermediate bytes.
fn without_position(error: &Error, json: &[u8]) -> Error {
    let text = error.to_string();
    let text = text.rsplit_once(" at line ").map_or(&*text, |(text, _)| text);

    // When an enum variant is not a string, serde reports a syntax error without naming the value,
    // although the JSON is valid. Parse the value at the error's position, so that the message can
    // name it.
    let bytes_at_error = json.get(error.column().saturating_sub(1)..).filter(|_| error.is_syntax());
    let mut values = serde_json::Deserializer::from_slice(bytes_at_error.unwrap_or_default())
        .into_iter::<Value>();
    match values.next() {
        Some(Ok(value)) => {
            Error::custom(format!("`{value}` has the wrong type, or is one value too many"))
        }
        _ => Error::custom(text),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::convert;
    use crate::records::{Phase, PhaseChange};

    #[test]
    fn errors_name_the_value_and_omit_the_position() {
        let phase_change_json =
            |phase| json!({ "time_ms": 1, "generation": 2, "phase": phase, "text": "" });
        let error = |document| convert::<PhaseChange>(&document).expect_err("wrong").to_string();

        assert_eq!(
            convert::<PhaseChange>(&phase_change_json(json!("failed"))).expect("right").phase,
            Phase::Failed
        );
        assert_eq!(error(json!({ "time_ms": 1 })), "missing field `generation`");
        assert_eq!(
            error(phase_change_json(json!(3))),
            "`3` has the wrong type, or is one value too many"
        );

        let unknown_variant = error(phase_change_json(json!("x at line 1")));
        assert!(
            unknown_variant.starts_with("unknown variant `x at line 1`")
                && unknown_variant.ends_with("`failed`"),
            "{unknown_variant}"
        );
    }
}
