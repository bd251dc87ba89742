//! The number of ranks (processes) of a training job, or of a command, which runs a user's own
//! program.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Number of ranks of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number of ranks of at least 1, or { min = 1, max = 8 }")]
pub enum RankCount {
    /// Always this number.
    Fixed(NonZeroU32),
    /// As many ranks as the workers have free slots for, within a range. The training result does
    /// not depend on the number of ranks.
    Elastic(ElasticRange),
}

/// Limits for the number of ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ElasticRange {
    /// With fewer free slots the job waits in the queue.
    pub min: NonZeroU32,
    /// The job never has more ranks.
    pub max: NonZeroU32,
}

impl RankCount {
    /// Returns the minimum number of ranks.
    pub fn min(self) -> u32 {
        match self {
            Self::Fixed(ranks) | Self::Elastic(ElasticRange { min: ranks, .. }) => ranks.get(),
        }
    }

    /// Returns the maximum number of ranks.
    pub fn max(self) -> u32 {
        match self {
            Self::Fixed(ranks) | Self::Elastic(ElasticRange { max: ranks, .. }) => ranks.get(),
        }
    }
}

impl FromStr for RankCount {
    type Err = String;

    /// Parses "4" or "2..8".
    fn from_str(text: &str) -> Result<Self, String> {
        let ranks = match text.split_once("..") {
            None => text.parse().ok().map(Self::Fixed),
            Some((min, max)) => min.parse().ok().zip(max.parse().ok()).and_then(|(min, max)| {
                (min <= max).then_some(Self::Elastic(ElasticRange { min, max }))
            }),
        };
        ranks.ok_or_else(|| "expected a number of at least 1, or MIN..MAX such as 2..8".to_owned())
    }
}

impl fmt::Display for RankCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(ranks) => write!(f, "{ranks}"),
            Self::Elastic(ElasticRange { min, max }) => write!(f, "{min}..{max}"),
        }
    }
}
