//! Rejects requests that are far larger than any operation allows, before parsing them.

use serde_json::Value;

use crate::error::{ApiError, Result};

/// The limit on the total entries in a request's lists, maps and structures. The largest valid
/// requests have a few thousand.
const MAX_VALUES: usize = 20_000;
/// The string size limit. Apart from pipeline definitions, the longest valid strings have 8,192
/// characters.
pub(crate) const MAX_STRING_BYTES: usize = 256 << 10;
/// AWS's length limits for list fields of the services that are not validated against a service
/// model. They bound the work that one request can cause.
const LIST_LIMITS: [(&str, usize); 5] = [
    ("MetricDataQueries", 500),
    ("Statistics", 5),
    ("logStreamNames", 100),
    ("ResourceIds", 50),
    ("PolicyNames", 50),
];
/// The maximum length of a value quoted in an error message.
const MAX_DISPLAY_CHARS: usize = 300;

/// Parses a request.
pub(crate) fn parse_request(body: &[u8]) -> Result<Value> {
    // The service model already limits the length of this field.
    parse_with_long_fields(body, &["PipelineDefinition"])
}

/// Parses a request, allowing strings of any length in the top-level `long_fields`.
pub(crate) fn parse_with_long_fields(body: &[u8], long_fields: &[&str]) -> Result<Value> {
    check_limits(body, long_fields)?;
    let request: Value = serde_json::from_slice(body)
        .map_err(|error| ApiError::new("SerializationException", error.to_string()))?;

    for (name, max) in LIST_LIMITS {
        let length = request[name].as_array().map_or(0, Vec::len);
        if length > max {
            return Err(ApiError::validation(format!(
                "`{name}` has {length} members, expected at most {max}"
            )));
        }
    }
    Ok(request)
}

/// Scans the raw JSON without building values, and stops at the first exceeded limit.
fn check_limits(body: &[u8], long_fields: &[&str]) -> Result<()> {
    let mut position = 0;
    let mut depth = 0_i64;
    let mut value_count = 0;
    // Track the current top-level field, which determines the limit and appears in errors.
    let mut last_string: &[u8] = &[];
    let mut current_field: &[u8] = &[];

    while position < body.len() {
        let is_exempt = long_fields.iter().any(|it| it.as_bytes() == current_field);
        let max_string_bytes = if is_exempt { usize::MAX } else { MAX_STRING_BYTES };
        match body[position] {
            b'"' => {
                let start = position + 1;
                position = start;
                while position < body.len()
                    && body[position] != b'"'
                    && position - start <= max_string_bytes
                {
                    position += if body[position] == b'\\' { 2 } else { 1 };
                }
                last_string = &body[start..position.min(body.len())];
            }
            b':' if depth == 1 => current_field = last_string,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b',' => value_count += 1,
            _ => {}
        }

        if value_count > MAX_VALUES || last_string.len() > max_string_bytes {
            return Err(ApiError::validation(format!(
                "`{}` is too long: a request can have at most {MAX_VALUES} values, and a string \
                 at most {MAX_STRING_BYTES} bytes",
                truncate_for_display(&String::from_utf8_lossy(current_field))
            )));
        }
        position += 1;
    }
    Ok(())
}

/// Shortens user input for inclusion in an error message.
pub(crate) fn truncate_for_display(text: &str) -> String {
    api::display::truncate(text, MAX_DISPLAY_CHARS)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn oversized_values_are_rejected_with_their_field_name() {
        let tags = format!(r#"[{}{{}}]"#, r#"{"Key":"k","Value":"v"},"#.repeat(100_000));
        let map = format!(r#"{{"Environment":{{{}"a":"b"}}}}"#, r#""a":"b","#.repeat(100_000));
        let text = format!(r#""{}""#, "x".repeat(1 << 20));
        let queries = json!(vec![0; 501]).to_string();

        for (name, value) in
            [("Tags", tags), ("Container", map), ("Name", text), ("MetricDataQueries", queries)]
        {
            let body = format!(r#"{{"First":"a:\",b","{name}":{value}}}"#);
            let message = parse_request(body.as_bytes()).expect_err("refused").message;
            assert!(message.starts_with(&format!("`{name}` ")) && message.len() < 200, "{message}");
        }
    }

    #[test]
    fn ignores_punctuation_in_strings_and_rejects_truncated_json() {
        let request = json!({ "A": "\\\",[".repeat(MAX_VALUES + 1), "B": ["\\", { "ü": 1 }] });
        let body = request.to_string().into_bytes();
        assert_eq!(parse_request(&body), Ok(request));
        for end in (1..40).chain(body.len() - 25..body.len()) {
            assert_eq!(
                parse_request(&body[..end]).expect_err("cut").kind,
                "SerializationException"
            );
        }
    }
}
