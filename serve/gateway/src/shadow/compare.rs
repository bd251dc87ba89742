//! Whether two answers say the same.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::Value;

/// Larger answers are only equal or different.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// Numbers are close if they differ by this part of the larger one, or by the second figure.
const RELATIVE: f64 = 1e-4;
const ABSOLUTE: f64 = 1e-6;

/// What has become of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Equal,
    Close,
    Different,
    Failed,
    Skipped,
}

impl Outcome {
    /// The curve that counts it.
    pub(super) fn curve(self) -> &'static str {
        match self {
            Self::Equal => "shadow:equal",
            Self::Close => "shadow:close",
            Self::Different => "shadow:different",
            Self::Failed => "shadow:failed",
            Self::Skipped => "shadow:skipped",
        }
    }
}

/// What is kept of an answer.
pub(super) struct Answer {
    status: StatusCode,
    /// The beginning of the body.
    head: Vec<u8>,
    /// Of the rest, if there is one.
    digest: Option<DefaultHasher>,
    pub(super) took: Duration,
}

impl Answer {
    pub(super) fn new(status: StatusCode) -> Self {
        Self { status, head: Vec::new(), digest: None, took: Duration::ZERO }
    }

    pub(super) fn add(&mut self, part: &[u8]) {
        let (kept, rest) = part.split_at(part.len().min(KEPT_BYTES_MAX - self.head.len()));
        self.head.extend_from_slice(kept);
        if !rest.is_empty() {
            self.digest.get_or_insert_default().write(rest);
        }
    }

    /// How the shadow's answer compares with this one.
    pub(super) fn compare(&self, copy: &Self) -> Outcome {
        let digests = [self, copy].map(|it| it.digest.as_ref().map(Hasher::finish));
        match (self.status.is_success(), copy.status.is_success()) {
            (true, false) => Outcome::Failed,
            // The texts of errors name lines and files.
            (false, _) if self.status == copy.status => Outcome::Equal,
            (true, _) if self.head == copy.head && digests[0] == digests[1] => Outcome::Equal,
            (true, _) if digests == [None; 2] && are_close(&self.head, &copy.head) => {
                Outcome::Close
            }
            _ => Outcome::Different,
        }
    }
}

fn are_close(one: &[u8], other: &[u8]) -> bool {
    if let (Some((shape, one)), Some((others, other))) = (array(one), array(other)) {
        return shape == others && pairwise(one, other, is_near);
    }
    if let (Ok(one), Ok(other)) = (documents(one), documents(other)) {
        return pairwise(&one, &other, is_like);
    }
    let (Ok(one), Ok(other)) = (str::from_utf8(one), str::from_utf8(other)) else { return false };
    let is_like = |one: &str, other: &str| match (one.trim().parse(), other.trim().parse()) {
        (Ok(one), Ok(other)) => is_near(one, other),
        _ => one == other,
    };
    pairwise(one.trim_end().lines(), other.trim_end().lines(), |one, other| {
        pairwise(one.split([',', '\t']), other.split([',', '\t']), is_like)
    })
}

fn pairwise<I: IntoIterator>(one: I, other: I, is_like: impl Fn(I::Item, I::Item) -> bool) -> bool {
    let mut others = other.into_iter();
    let is_matched = |one| others.next().is_some_and(|other| is_like(one, other));
    one.into_iter().all(is_matched) && others.next().is_none()
}

/// Whole numbers may be classes or ids, so they must be equal.
fn is_near(one: f64, other: f64) -> bool {
    let is_measured =
        one.is_finite() && other.is_finite() && (one.fract() != 0.0 || other.fract() != 0.0);
    one == other
        || (one.is_nan() && other.is_nan())
        || (is_measured
            && (one - other).abs() <= ABSOLUTE.max(RELATIVE * one.abs().max(other.abs())))
}

/// JSON or JSON Lines.
fn documents(body: &[u8]) -> serde_json::Result<Vec<Value>> {
    serde_json::Deserializer::from_slice(body).into_iter().collect()
}

fn is_like(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => pairwise(one, other, is_like),
        (Value::Object(one), Value::Object(other)) => {
            let is_shared = |(name, one)| other.get(name).is_some_and(|other| is_like(one, other));
            one.len() == other.len() && one.iter().all(is_shared)
        }
        _ if one.is_f64() || other.is_f64() => {
            one.as_f64().zip(other.as_f64()).is_some_and(|(one, other)| is_near(one, other))
        }
        _ => one == other,
    }
}

/// The header without the type, and the numbers, of an array of floats in NumPy's format.
fn array(body: &[u8]) -> Option<(&str, Vec<f64>)> {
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
    use super::Outcome::{Close, Different, Equal, Failed};
    use super::*;

    fn answer(status: u16, body: &[u8], part_bytes: usize) -> Answer {
        let mut answer = Answer::new(StatusCode::from_u16(status).expect("a status"));
        body.chunks(part_bytes).for_each(|part| answer.add(part));
        answer
    }

    fn compare(one: impl AsRef<[u8]>, other: impl AsRef<[u8]>) -> Outcome {
        answer(200, one.as_ref(), 1_001).compare(&answer(200, other.as_ref(), 7))
    }

    #[test]
    fn only_rounding_and_layout_are_close() {
        for (one, other, expected) in [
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
                (compare(one, other), compare(other, one)),
                (expected, expected),
                "{one} {other}"
            );
        }
    }

    #[test]
    fn arrays_of_numpy_are_compared_by_their_numbers() {
        let npy = |width: u8, shape: &str, data: &[u8]| {
            let header =
                format!("{{'descr': '<f{width}', 'fortran_order': False, 'shape': {shape}, }}");
            [b"\x93NUMPY\x01\x00", &[header.len() as u8, 0][..], header.as_bytes(), data].concat()
        };
        let single = npy(4, "(1,)", &0.1_f32.to_le_bytes());
        assert_eq!(compare(&single, npy(8, "(1,)", &0.1_f64.to_le_bytes())), Close);
        assert_eq!(compare(&single, npy(8, "(1,)", &0.2_f64.to_le_bytes())), Different);
        assert_eq!(compare(&single, npy(4, "(1, 1)", &0.1_f32.to_le_bytes())), Different);
        assert!((0..single.len()).all(|end| compare(&single, &single[..end]) == Different));
    }

    #[test]
    fn large_answers_and_errors_are_compared_too() {
        let large = "1".repeat(KEPT_BYTES_MAX + 5_000);
        assert_eq!(
            (compare(&large, &large), compare(&large, format!("{large}1"))),
            (Equal, Different)
        );
        let of = |one, other| answer(one, b"a", 1).compare(&answer(other, b"b", 1));
        assert_eq!(
            [of(200, 500), of(400, 400), of(400, 500), of(500, 200)],
            [Failed, Equal, Different, Different]
        );
    }
}
