//! Refuses requests that are far larger than any operation allows, before they are parsed.

use serde_json::Value;

use crate::error::{ApiError, Result};

/// Members of all lists, maps and structures in a request. The largest valid ones have a few thousand.
const VALUES_MAX: usize = 20_000;
/// Bytes of a text. Besides the definitions of pipelines, the longest valid ones have 8,192 characters.
pub(crate) const TEXT_BYTES_MAX: usize = 256 << 10;
/// AWS's limits for lists of the services that have no model here. Each member causes work.
const LISTS: [(&str, usize); 5] = [
    ("MetricDataQueries", 500),
    ("Statistics", 5),
    ("logStreamNames", 100),
    ("ResourceIds", 50),
    ("PolicyNames", 50),
];
/// Characters of a value that a message shows.
const SHOWN_MAX: usize = 300;

/// Parses a request.
pub(crate) fn parse(body: &[u8]) -> Result<Value> {
    // The service model limits this one.
    parse_with(body, &["PipelineDefinition"])
}

/// The same if the texts in some of its members can have any length.
pub(crate) fn parse_with(body: &[u8], long: &[&str]) -> Result<Value> {
    scan(body, long)?;
    let request: Value = serde_json::from_slice(body)
        .map_err(|error| ApiError::new("SerializationException", error.to_string()))?;
    for (name, max) in LISTS {
        let found = request[name].as_array().map_or(0, Vec::len);
        if found > max {
            return Err(ApiError::validation(format!(
                "`{name}` has {found} members, expected at most {max}"
            )));
        }
    }
    Ok(request)
}

/// Counts without building anything, and stops at the first excess.
fn scan(body: &[u8], long: &[&str]) -> Result<()> {
    let (mut at, mut depth, mut values) = (0, 0_i64, 0);
    // The last text, and the member of the request that is being read.
    let (mut text, mut member): (&[u8], &[u8]) = (&[], &[]);
    while at < body.len() {
        let is_long = long.iter().any(|it| it.as_bytes() == member);
        let text_max = if is_long { usize::MAX } else { TEXT_BYTES_MAX };
        match body[at] {
            b'"' => {
                let start = at + 1;
                at = start;
                while at < body.len() && body[at] != b'"' && at - start <= text_max {
                    at += if body[at] == b'\\' { 2 } else { 1 };
                }
                text = &body[start..at.min(body.len())];
            }
            b':' if depth == 1 => member = text,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b',' => values += 1,
            _ => {}
        }
        if values > VALUES_MAX || text.len() > text_max {
            return Err(ApiError::validation(format!(
                "`{}` is too long: a request has at most {VALUES_MAX} values, and a text at most \
                 {TEXT_BYTES_MAX} bytes",
                shown(&String::from_utf8_lossy(member))
            )));
        }
        at += 1;
    }
    Ok(())
}

/// As much of a user's text as a message can show.
pub(crate) fn shown(text: &str) -> String {
    api::shown::clip(text, SHOWN_MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn long_lists_maps_and_texts_are_refused_by_name() {
        let tags = format!(r#"[{}{{}}]"#, r#"{"Key":"k","Value":"v"},"#.repeat(100_000));
        let map = format!(r#"{{"Environment":{{{}"a":"b"}}}}"#, r#""a":"b","#.repeat(100_000));
        let text = format!(r#""{}""#, "x".repeat(1 << 20));
        let queries = json!(vec![0; 501]).to_string();
        for (name, value) in
            [("Tags", tags), ("Container", map), ("Name", text), ("MetricDataQueries", queries)]
        {
            let body = format!(r#"{{"First":"a:\",b","{name}":{value}}}"#);
            let message = parse(body.as_bytes()).expect_err("refused").message;
            assert!(message.starts_with(&format!("`{name}` ")) && message.len() < 200, "{message}");
        }
    }

    #[test]
    fn punctuation_in_texts_does_not_count_and_any_cut_is_an_error() {
        let request = json!({ "A": "\\\",[".repeat(VALUES_MAX + 1), "B": ["\\", { "ü": 1 }] });
        let body = request.to_string().into_bytes();
        assert_eq!(parse(&body), Ok(request));
        for end in (1..40).chain(body.len() - 25..body.len()) {
            assert_eq!(parse(&body[..end]).expect_err("cut").kind, "SerializationException");
        }
    }
}
