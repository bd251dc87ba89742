//! Extracts a model's own error from its response to the replayed request.
//!
//! The error goes into the endpoint's record, which more people can read than the requests. Errors
//! often quote their input, so the words of the request's values are left out. So are long numbers
//! and escape sequences, in which a value may appear in another form.

use std::collections::BTreeSet;

use api::display::truncate;
use axum::http::StatusCode;
use serde_json::Value;

const MAX_ERROR_CHARS: usize = 300;
/// Enough for a count of columns or a status code.
const MAX_SHOWN_DIGITS: usize = 3;
const MASK: &str = "…";
/// These cells can stand above a number in a table without a header.
const MISSING_VALUES: [&str; 6] = ["", "na", "n/a", "null", "none", "?"];

/// Describes a failed response on one line, such as "500 Internal Server Error (KeyError): 'tax'".
pub(super) fn describe_failure(status: StatusCode, response: &[u8], request: &[u8]) -> String {
    let response = String::from_utf8_lossy(response);
    let text = json_message(&response).unwrap_or_else(|| response.into_owned());

    let mut description = status.to_string();
    let mut message = text.as_str();
    if let Some((exception_type, exception_message)) = find_exception(&text) {
        description += &format!(" ({exception_type})");
        message = exception_message;
    }

    let one_line = Vec::from_iter(message.split_whitespace()).join(" ");
    let masked = mask_request_values(&one_line, request);
    if masked.contains(char::is_alphanumeric) {
        description += &format!(": {}", truncate(&masked, MAX_ERROR_CHARS));
    }
    description
}

/// Finds the message in the JSON errors of the common model servers.
fn json_message(response: &str) -> Option<String> {
    let document: Value = serde_json::from_str(response).ok()?;
    let pointers = ["/error/message", "/error", "/message", "/Message", "/detail"];
    pointers.iter().find_map(|it| document.pointer(it)?.as_str()).map(str::to_owned)
}

/// Returns the type and the message of the exception in the last Python traceback.
fn find_exception(text: &str) -> Option<(&str, &str)> {
    let (_, traceback) = text.rsplit_once("Traceback (most recent call last):")?;
    let line = traceback.lines().find(|line| !line.is_empty() && !line.starts_with(' '))?;
    let (name, message) = line.split_once(':').unwrap_or((line, ""));
    name.chars().all(|it| is_word_character(it) || it == '.').then_some((name, message))
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|it| !is_word_character(it)).filter(|it| !it.is_empty()).map(str::to_lowercase)
}

/// Returns a CSV table without its header. The first line counts as a header only if it has a name
/// above a number.
fn without_csv_header(table: &str) -> &str {
    let Some((first_line, rows)) = table.split_once('\n') else { return table };
    let second_line = rows.lines().next().unwrap_or_default();

    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let is_name = |cell: &str| {
        !is_number(cell) && !MISSING_VALUES.contains(&cell.trim().to_lowercase().as_str())
    };
    let mut columns = first_line.split(',').zip(second_line.split(','));
    let has_header = first_line.split(',').all(is_name) && columns.any(|(_, cell)| is_number(cell));
    if has_header { rows } else { table }
}

/// Returns the words of a request, except the names of columns: JSON keys, or a CSV header.
fn private_words(request: &[u8]) -> BTreeSet<String> {
    let documents = serde_json::Deserializer::from_slice(request).into_iter::<Value>();
    let Ok(mut pending) = documents.collect::<Result<Vec<_>, _>>() else {
        return words(without_csv_header(&String::from_utf8_lossy(request))).collect();
    };

    let mut private = BTreeSet::new();
    while let Some(value) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.into_values()),
            Value::String(text) => private.extend(words(&text)),
            Value::Number(number) => private.extend(words(&number.to_string())),
            Value::Bool(_) | Value::Null => {}
        }
    }
    private
}

fn mask_request_values(message: &str, request: &[u8]) -> String {
    let private = private_words(request);
    // The numbers in a binary request cannot be recognized, so none is shown.
    let is_binary = str::from_utf8(request).is_err();
    let is_private = |word: &str| {
        private.contains(&word.to_lowercase())
            || word.chars().take_while(char::is_ascii_digit).count() > MAX_SHOWN_DIGITS
            || (is_binary && word.starts_with(char::is_numeric))
    };

    let mut masked = String::new();
    for piece in message.split_inclusive(|it| !is_word_character(it)) {
        let word = piece.trim_end_matches(|it| !is_word_character(it));
        let is_escape = masked.ends_with('\\') && !word.is_empty();
        masked += if is_escape || is_private(word) { MASK } else { word };
        masked += &piece[word.len()..];
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_keeps_its_words_and_loses_the_requests_values() {
        let json_request = br#"{"instances": [{"name": "Ann Lee", "age": 41}]}"#;
        let traceback =
            "Traceback (most recent call last):\n  f()\nValueError: bad age 41 of ann\n";

        for (response, request, expected) in [
            (r#"{"error": "no column `tax`"}"#, &json_request[..], ": no column `tax`"),
            (traceback, json_request, " (ValueError): bad age … of …"),
            ("cannot\nparse 'Lee'", b"Ann Lee,41\n", ": cannot parse '…'"),
            ("bad age of Ann", b"name,age\nAnn,41\n", ": bad age of …"),
            ("bad row of Ann", b"Ann,NA\nBo,41\n", ": bad row of …"),
            (
                r"M\u00fcller has 1.23e+06, 2.34567",
                "Müller,1230000".as_bytes(),
                r": M\… has 1.23e+06, 2.…",
            ),
            ("float32 got 0.25", b"\x93NUMPY", ": float32 got ….…"),
            ("41", json_request, ""),
            ("", json_request, ""),
        ] {
            assert_eq!(
                describe_failure(StatusCode::BAD_REQUEST, response.as_bytes(), request),
                format!("400 Bad Request{expected}")
            );
        }
    }
}
