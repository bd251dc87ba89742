//! What the store knows about a request: its ticket, and later its outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use api::spec::serving::Topics;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

/// The format of tickets. Outcomes and notices have that of their ticket.
pub(crate) const FORMAT: u32 = 1;

/// The id of a request, which looks like a UUID: when it came, its seconds to live, and 64 random bits. So a listing is enough
/// to order the requests and to find those that have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Id(u128);

impl Id {
    pub(crate) fn new(received_ms: u64, ttl_seconds: u16, random: u64) -> Self {
        Self(u128::from(received_ms) << 80 | u128::from(ttl_seconds) << 64 | u128::from(random))
    }

    /// When the request came.
    pub fn received_ms(self) -> u64 {
        (self.0 >> 80) as u64
    }

    pub(crate) fn ttl_seconds(self) -> u64 {
        u64::from((self.0 >> 64) as u16)
    }

    /// From this time on, no replica gets the request.
    pub fn expires_ms(self) -> u64 {
        self.received_ms() + self.ttl_seconds() * 1000
    }

    /// A number from 0 to 1 that chooses its variant.
    pub(crate) fn point(self) -> f64 {
        self.0 as u64 as f64 / u64::MAX as f64
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

impl FromStr for Id {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let id = u128::from_str_radix(&text.replace('-', ""), 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or_else(|| {
            format!(
                "{:?} is not the id of a request: expected one like {}",
                api::shown::clip(text, 80),
                Self(0x019b_5cf1_2a40_5460_8f3a_61c2_d07e_94b5)
            )
        })
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for Id {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// A request that waits. It says where its results go, so that it can end without its endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub(crate) format: u32,
    /// Its id.
    pub id: Id,
    /// The version of the records in which its endpoint was running. Older ones cannot show that the endpoint has stopped.
    pub(crate) version: u64,
    pub(crate) endpoint: String,
    pub(crate) region: Option<String>,
    /// What the model gets besides the body.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub input: Input,
    /// The time that the model has for it.
    pub timeout_seconds: u64,
    pub(crate) output: String,
    pub(crate) failure: String,
    pub(crate) topics: Topics,
}

/// Where the body of a request is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Input {
    /// In a bucket.
    Location(String),
    /// It came with the request.
    Sent(Payload),
}

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    pub(crate) time_ms: u64,
    /// Why it has failed, if it has.
    pub(crate) reason: Option<String>,
    pub(crate) content_type: Option<String>,
    /// The content of the output, or of the failure.
    pub(crate) body: Payload,
}

impl Outcome {
    /// An answer of the model. `reason`: why it counts as a failure.
    pub fn answer(reason: Option<String>, content_type: Option<String>, body: Payload) -> Self {
        Self { time_ms: api::now_ms(), reason, content_type, body }
    }

    /// A failure without an answer of the model.
    pub fn failure(reason: String) -> Self {
        let body = Payload::inline(reason.as_bytes());
        Self::answer(Some(reason), Some("text/plain".into()), body)
    }

    /// Why the request has failed, if it has.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }
}

/// Also the largest answer in a notification of SageMaker.
pub(crate) const INLINE_BYTES_MAX: usize = 128 << 10;

/// A body.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Payload {
    /// In Base64.
    Inline(String),
    /// In objects of the same size, except the last one.
    Pieces {
        /// The beginning of their names. Each writer has another one.
        writer: String,
        /// Their total size.
        bytes: u64,
    },
}

impl Payload {
    /// A small body.
    pub fn inline(bytes: &[u8]) -> Self {
        Self::Inline(BASE64_STANDARD.encode(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_keep_their_parts_and_sort_by_time_also_as_text() {
        let (mut random, mut before) = (1_u64, Id(0));
        for step in 1..2_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let (time, ttl) = (1_700_000_000_000 + step, (random >> 48) as u16);
            let id = Id::new(time, ttl, random);
            assert_eq!((id.received_ms(), id.expires_ms()), (time, time + u64::from(ttl) * 1000));
            assert_eq!(id.to_string().parse(), Ok(id));
            assert!(before < id && before.to_string() < id.to_string());
            before = id;
        }
        let text = before.to_string();
        for bad in ["", "../x", &text.replace('-', ""), &text.to_uppercase(), &text[1..]] {
            assert!(bad.parse::<Id>().is_err(), "{bad}");
        }
    }
}
