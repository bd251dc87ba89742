//! Compares a shadow variant's response with the original, tolerating rounding and formatting
//! differences.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::Value;

/// Larger responses are compared exactly, never as `Close`.
const MAX_STORED_BYTES: usize = 1 << 20;
/// Numbers are close if they differ by at most this fraction of the larger one, or by
/// `ABSOLUTE_TOLERANCE`.
const RELATIVE_TOLERANCE: f64 = 1e-4;
const ABSOLUTE_TOLERANCE: f64 = 1e-6;

/// The result of mirroring one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShadowOutcome {
    Equal,
    Close,
    Different,
    Failed,
    Skipped,
}

impl ShadowOutcome {
    /// Returns the name of the metric that counts this outcome.
    pub(super) fn metric_name(self) -> &'static str {
        match self {
            Self::Equal => "shadow:equal",
            Self::Close => "shadow:close",
            Self::Different => "shadow:different",
            Self::Failed => "shadow:failed",
            Self::Skipped => "shadow:skipped",
        }
    }
}

/// The parts of a response that a comparison needs.
pub(super) struct ResponseSummary {
    status: StatusCode,
    body_prefix: Vec<u8>,
    /// Hashes any bytes beyond the prefix.
    tail_hasher: Option<DefaultHasher>,
    pub(super) latency: Duration,
}

impl ResponseSummary {
    pub(super) fn new(status: StatusCode) -> Self {
        Self { status, body_prefix: Vec::new(), tail_hasher: None, latency: Duration::ZERO }
    }

    pub(super) fn append(&mut self, chunk: &[u8]) {
        let (prefix, rest) =
            chunk.split_at(chunk.len().min(MAX_STORED_BYTES - self.body_prefix.len()));
        self.body_prefix.extend_from_slice(prefix);
        if !rest.is_empty() {
            self.tail_hasher.get_or_insert_default().write(rest);
        }
    }

    /// Compares the shadow's response with this one.
    pub(super) fn compare(&self, shadow: &Self) -> ShadowOutcome {
        let tail_digests = [self, shadow].map(|it| it.tail_hasher.as_ref().map(Hasher::finish));
        match (self.status.is_success(), shadow.status.is_success()) {
            (true, false) => ShadowOutcome::Failed,
            // Error messages mention files and lines, so only the status is compared.
            (false, _) if self.status == shadow.status => ShadowOutcome::Equal,
            (true, _)
                if self.body_prefix == shadow.body_prefix && tail_digests[0] == tail_digests[1] =>
            {
                ShadowOutcome::Equal
            }
            (true, _)
                if tail_digests == [None; 2]
                    && bodies_are_close(&self.body_prefix, &shadow.body_prefix) =>
            {
                ShadowOutcome::Close
            }
            _ => ShadowOutcome::Different,
        }
    }
}

fn bodies_are_close(left: &[u8], right: &[u8]) -> bool {
    if let (Some((shape, left)), Some((right_shape, right))) = (parse_npy(left), parse_npy(right)) {
        return shape == right_shape && all_pairs_match(left, right, numbers_are_close);
    }

    if let (Ok(left), Ok(right)) = (parse_json_documents(left), parse_json_documents(right)) {
        return all_pairs_match(&left, &right, json_is_close);
    }

    let (Ok(left), Ok(right)) = (str::from_utf8(left), str::from_utf8(right)) else { return false };
    let cells_are_close =
        |left: &str, right: &str| match (left.trim().parse(), right.trim().parse()) {
            (Ok(left), Ok(right)) => numbers_are_close(left, right),
            _ => left == right,
        };
    all_pairs_match(left.trim_end().lines(), right.trim_end().lines(), |left, right| {
        all_pairs_match(left.split([',', '\t']), right.split([',', '\t']), cells_are_close)
    })
}

fn all_pairs_match<I: IntoIterator>(
    left: I,
    right: I,
    items_match: impl Fn(I::Item, I::Item) -> bool,
) -> bool {
    let mut right_items = right.into_iter();
    let matches_next = |left| right_items.next().is_some_and(|right| items_match(left, right));
    left.into_iter().all(matches_next) && right_items.next().is_none()
}

/// Compares with a tolerance, except for integers, which may be classes or ids.
fn numbers_are_close(left: f64, right: f64) -> bool {
    let allows_tolerance =
        left.is_finite() && right.is_finite() && (left.fract() != 0.0 || right.fract() != 0.0);
    left == right
        || (left.is_nan() && right.is_nan())
        || (allows_tolerance
            && (left - right).abs()
                <= ABSOLUTE_TOLERANCE.max(RELATIVE_TOLERANCE * left.abs().max(right.abs())))
}

/// Parses JSON or JSON Lines.
fn parse_json_documents(body: &[u8]) -> serde_json::Result<Vec<Value>> {
    serde_json::Deserializer::from_slice(body).into_iter().collect()
}

fn json_is_close(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Array(left), Value::Array(right)) => all_pairs_match(left, right, json_is_close),
        (Value::Object(left), Value::Object(right)) => {
            let field_matches =
                |(name, left)| right.get(name).is_some_and(|right| json_is_close(left, right));
            left.len() == right.len() && left.iter().all(field_matches)
        }
        _ if left.is_f64() || right.is_f64() => left
            .as_f64()
            .zip(right.as_f64())
            .is_some_and(|(left, right)| numbers_are_close(left, right)),
        _ => left == right,
    }
}

/// Parses a NumPy float array. Returns its header without the dtype, and its values.
fn parse_npy(body: &[u8]) -> Option<(&str, Vec<f64>)> {
    let (length, rest) = body.strip_prefix(b"\x93NUMPY\x01\x00")?.split_first_chunk()?;
    let (header, data) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
    let (width, shape) =
        str::from_utf8(header).ok()?.strip_prefix("{'descr': '<f")?.split_once('\'')?;

    let numbers = match width {
        "4" => data.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it).into()).collect(),
        "8" => data.as_chunks().0.iter().map(|it| f64::from_le_bytes(*it)).collect(),
        _ => return None,
    };
    Some((shape, numbers))
}

#[cfg(test)]
mod tests {
    use super::ShadowOutcome::{Close, Different, Equal, Failed};
    use super::*;

    fn summarize(status: u16, body: &[u8], chunk_bytes: usize) -> ResponseSummary {
        let mut summary = ResponseSummary::new(StatusCode::from_u16(status).expect("a status"));
        body.chunks(chunk_bytes).for_each(|chunk| summary.append(chunk));
        summary
    }

    fn compare(left: impl AsRef<[u8]>, right: impl AsRef<[u8]>) -> ShadowOutcome {
        summarize(200, left.as_ref(), 1_001).compare(&summarize(200, right.as_ref(), 7))
    }

    #[test]
    fn only_rounding_and_formatting_differences_count_as_close() {
        for (left, right, expected) in [
            ("a,1", "a,1", Equal),
            ("a,0.33333333\nb,1\n", "a,0.33333334\nb,1.0", Close),
            ("a,0.333", "a,0.334", Different),
            ("a,1", "b,1", Different),
            ("a,1", "a,1,2", Different),
            ("1,2", "1\n2", Different),
            ("100000", "100001", Different),
            ("inf,1", "1.5,1", Different),
            (r#"{"a": [0.5, 1e-9], "b": "x"}"#, r#"{"b":"x","a":[0.50000001,0]}"#, Close),
            (r#"{"a": 1}"#, r#"{"a": 1, "b": 1}"#, Different),
            ("[9007199254740993]", "[9007199254740992]", Different),
            ("{\"a\": 0.1}\n{\"a\": 0.2}", "{\"a\": 0.1}\n{\"a\": 0.3}", Different),
            ("", "1", Different),
        ] {
            assert_eq!(
                (compare(left, right), compare(right, left)),
                (expected, expected),
                "{left} {right}"
            );
        }
    }

    #[test]
    fn numpy_arrays_are_compared_by_value() {
        let npy = |width: u8, shape: &str, data: &[u8]| {
            let header =
                format!("{{'descr': '<f{width}', 'fortran_order': False, 'shape': {shape}, }}");
            [b"\x93NUMPY\x01\x00", &[header.len() as u8, 0][..], header.as_bytes(), data].concat()
        };

        let f32_array = npy(4, "(1,)", &0.1_f32.to_le_bytes());
        assert_eq!(compare(&f32_array, npy(8, "(1,)", &0.1_f64.to_le_bytes())), Close);
        assert_eq!(compare(&f32_array, npy(8, "(1,)", &0.2_f64.to_le_bytes())), Different);
        assert_eq!(compare(&f32_array, npy(4, "(1, 1)", &0.1_f32.to_le_bytes())), Different);
        assert!(
            (0..f32_array.len()).all(|end| compare(&f32_array, &f32_array[..end]) == Different)
        );
    }

    #[test]
    fn compares_large_responses_and_errors() {
        let large_body = "1".repeat(MAX_STORED_BYTES + 5_000);
        assert_eq!(
            (compare(&large_body, &large_body), compare(&large_body, format!("{large_body}1"))),
            (Equal, Different)
        );

        let compare_statuses =
            |left, right| summarize(left, b"a", 1).compare(&summarize(right, b"b", 1));
        assert_eq!(
            [
                compare_statuses(200, 500),
                compare_statuses(400, 400),
                compare_statuses(400, 500),
                compare_statuses(500, 200)
            ],
            [Failed, Equal, Different, Different]
        );
    }
}
