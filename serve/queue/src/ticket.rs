//! The stored records of an asynchronous request: its *ticket* while it is pending, and later its
//! outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use api::spec::serving::NotificationTopics;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

/// The ticket format version. Outcomes and notifications use their ticket's version.
pub(crate) const TICKET_FORMAT: u32 = 1;

/// A request ID, formatted like a UUID. It encodes the arrival time, the TTL in seconds and 64
/// random bits. Requests can therefore be ordered and checked for expiry from their keys alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct RequestId(u128);

impl RequestId {
    pub(crate) fn new(received_ms: u64, ttl_seconds: u16, random: u64) -> Self {
        Self(u128::from(received_ms) << 80 | u128::from(ttl_seconds) << 64 | u128::from(random))
    }

    /// Returns when the request arrived.
    pub fn received_ms(self) -> u64 {
        (self.0 >> 80) as u64
    }

    pub(crate) fn ttl_seconds(self) -> u64 {
        u64::from((self.0 >> 64) as u16)
    }

    /// Returns the time after which the request is no longer dispatched.
    pub fn expires_ms(self) -> u64 {
        self.received_ms() + self.ttl_seconds() * 1000
    }

    /// Returns a number from 0 to 1 that selects the request's variant.
    pub(crate) fn variant_draw(self) -> f64 {
        self.0 as u64 as f64 / u64::MAX as f64
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

impl FromStr for RequestId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let id = u128::from_str_radix(&text.replace('-', ""), 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or_else(|| {
            format!(
                "{:?} is not a request id: expected one like {}",
                api::display::truncate(text, 80),
                Self(0x019b_5cf1_2a40_5460_8f3a_61c2_d07e_94b5)
            )
        })
    }
}

impl From<RequestId> for String {
    fn from(id: RequestId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for RequestId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// A pending request. It includes its result locations, so that it can be completed even after its
/// endpoint is gone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub(crate) format: u32,
    /// The request's ID.
    pub id: RequestId,
    /// The version of the cluster's records when the request was accepted. A leader with older
    /// records must not conclude that the endpoint has stopped.
    pub(crate) version: u64,
    pub(crate) endpoint: String,
    pub(crate) region: Option<String>,
    /// The headers forwarded to the model.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub input: RequestInput,
    /// How long the model may take to respond.
    pub timeout_seconds: u64,
    /// The URI to which a successful response is written.
    pub(crate) output: String,
    /// The URI to which a failure is written.
    pub(crate) failure: String,
    pub(crate) topics: NotificationTopics,
}

/// The location of a request's body.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestInput {
    /// The URI of an object in a bucket.
    Location(String),
    /// The body was sent with the request.
    Sent(Payload),
}

/// The final result of a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestOutcome {
    pub(crate) time_ms: u64,
    /// The failure reason, or `None` on success.
    pub(crate) reason: Option<String>,
    pub(crate) content_type: Option<String>,
    /// The content of the output, or of the failure.
    pub(crate) body: Payload,
}

impl RequestOutcome {
    /// Creates an outcome from the model's response. A `reason` marks it as a failure.
    pub fn from_response(
        reason: Option<String>,
        content_type: Option<String>,
        body: Payload,
    ) -> Self {
        Self { time_ms: api::now_ms(), reason, content_type, body }
    }

    /// Creates a failure that has no response from the model.
    pub fn failure(reason: String) -> Self {
        let body = Payload::inline(reason.as_bytes());
        Self::from_response(Some(reason), Some("text/plain".into()), body)
    }

    /// Returns the failure reason, if any.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }
}

/// The size limit for inline bodies, which is also SageMaker's limit for a response in a
/// notification.
pub(crate) const MAX_INLINE_BYTES: usize = 128 << 10;

/// A stored request or response body.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Payload {
    /// The Base64-encoded content.
    Inline(String),
    /// The content is split into objects, all of equal size except the last.
    Pieces {
        /// The prefix of the objects' names, unique to each writer.
        writer: String,
        /// The total size.
        bytes: u64,
    },
}

impl Payload {
    /// Creates an inline payload.
    pub fn inline(bytes: &[u8]) -> Self {
        Self::Inline(BASE64_STANDARD.encode(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_keep_their_parts_and_sort_by_time_also_as_text() {
        let mut random = 1_u64;
        let mut previous = RequestId(0);
        for step in 1..2_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let time = 1_700_000_000_000 + step;
            let ttl = (random >> 48) as u16;
            let id = RequestId::new(time, ttl, random);
            assert_eq!((id.received_ms(), id.expires_ms()), (time, time + u64::from(ttl) * 1000));
            assert_eq!(id.to_string().parse(), Ok(id));
            assert!(previous < id && previous.to_string() < id.to_string());
            previous = id;
        }

        let text = previous.to_string();
        for bad in ["", "../x", &text.replace('-', ""), &text.to_uppercase(), &text[1..]] {
            assert!(bad.parse::<RequestId>().is_err(), "{bad}");
        }
    }
}
