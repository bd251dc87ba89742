//! Diagnoses of a job's communication: which ranks wait in which call, for whom, and which calls
//! differ between ranks. `coordinator-core` computes them from the ranks' flight logs, which hold
//! their most recent collective operations.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::diagnosis::flight::{FlightCall, FlightLog, FlightState};
use crate::diagnosis::stacks::StackDump;
use crate::ids::{Generation, Name, Rank};
use crate::records::Phase;

/// Maximum number of ranks listed in one sentence.
const MAX_RANKS_SHOWN: usize = 8;

/// The response to `cluster flight`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlightReport {
    /// The job.
    pub job: Name,
    /// The phase of the job.
    pub phase: Phase,
    /// The generation of the logs. A job's generation increases each time its ranks form a new
    /// process group.
    pub generation: Generation,
    /// Every rank, in order.
    pub ranks: Vec<RankFlight>,
    /// Remarks about the logs, for example that they are old.
    pub notes: Vec<String>,
    /// The diagnosis.
    pub findings: Vec<Finding>,
    /// The diagnosis as text.
    pub verdict: Vec<String>,
    /// Thread stacks. If the user requested stacks, these are current. Otherwise they were saved
    /// from ranks that were replaced because training hung.
    #[serde(default)]
    pub stacks: Vec<StackDump>,
}

/// The log of one rank, or why there is none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankFlight {
    /// The rank.
    pub rank: Rank,
    /// The rank's worker, if known.
    pub worker: Option<Name>,
    /// The rank's host, if known.
    pub host: String,
    /// Where the log comes from.
    pub source: FlightSource,
    /// Why there is no log; empty if there is one.
    #[serde(rename = "absent")]
    pub missing_reason: String,
    /// The log.
    pub log: Option<FlightLog>,
}

/// Where a log comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlightSource {
    /// The running rank has just sent the log.
    Live,
    /// The log was saved when the rank failed or was killed.
    Kept,
    /// There is no log.
    None,
}

/// One result of the diagnosis.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "finding", rename_all = "kebab-case")]
pub enum Finding {
    /// A rank has no log, which makes that rank the most likely cause of the problem.
    Silent {
        /// The rank.
        rank: Rank,
        /// Why the rank has no log.
        #[serde(rename = "why")]
        reason: String,
    },
    /// A rank's log is from a different generation.
    OtherGeneration {
        /// The rank.
        rank: Rank,
        /// The generation of its log.
        found: Generation,
        /// The generation of the job.
        expected: Generation,
    },
    /// Ranks made different calls at the same sequence number.
    Mismatch {
        /// The group.
        group: String,
        /// The first sequence number at which the calls differ.
        sequence: u64,
        /// The calls.
        calls: Vec<RanksWithCall>,
    },
    /// Some ranks are in a call that others have not reached.
    Waiting {
        /// The group.
        group: String,
        /// The call's sequence number.
        sequence: u64,
        /// The call.
        call: FlightCall,
        /// The ranks in the call.
        ranks: Vec<Rank>,
        /// `Failed` if the call failed on any rank. Otherwise, the most advanced state among the
        /// ranks.
        state: FlightState,
        /// The longest time that any rank has spent in the call.
        nanoseconds: u64,
        /// The ranks that have not reached the call.
        behind: Vec<LaggingRank>,
        /// The ranks that have completed the call.
        done: Vec<Rank>,
    },
    /// No rank of a group is in a call.
    Outside {
        /// The group.
        group: String,
        /// The last call that the ranks have completed.
        completed: Vec<RanksAtSequence>,
    },
    /// Ranks ended for this reason.
    Ended {
        /// The ranks.
        ranks: Vec<Rank>,
        /// Why the ranks ended.
        #[serde(rename = "why")]
        reason: String,
    },
}

/// Ranks that made the same call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RanksWithCall {
    /// The ranks.
    pub ranks: Vec<Rank>,
    /// The call.
    pub call: FlightCall,
}

/// Ranks that have completed the same number of calls.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RanksAtSequence {
    /// The ranks.
    pub ranks: Vec<Rank>,
    /// The sequence number of the last completed call, if any.
    pub completed: Option<u64>,
}

/// A rank that others wait for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LaggingRank {
    /// The rank.
    pub rank: Rank,
    /// Whether the rank has a log. If not, the fields below are empty.
    pub has_log: bool,
    /// The number of the last completed call in the group.
    pub completed: Option<u64>,
    /// The time from completing that call until the log was read.
    pub completed_nanoseconds: Option<u64>,
    /// The call that the rank is in, with its group, if any.
    #[serde(rename = "inside")]
    pub current_call: Option<String>,
    /// The rank's activity when the log was read.
    pub tag: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent { rank, reason } => {
                write!(f, "rank {} has no flight log: {reason}", rank.0)
            }
            Self::OtherGeneration { rank, found, expected } => write!(
                f,
                "rank {} is in generation {}, but the job is in generation {}",
                rank.0, found.0, expected.0
            ),
            Self::Mismatch { group, sequence, calls } => {
                write!(f, "group `{group}`: call #{sequence} differs between the ranks: ")?;
                for (index, RanksWithCall { ranks, call }) in calls.iter().enumerate() {
                    let comma = if index > 0 { ", " } else { "" };
                    write!(f, "{comma}{} called {call}", format_ranks(ranks))?;
                }
                f.write_str("; all ranks must make the same calls in the same order")
            }
            Self::Waiting { .. } => self.fmt_waiting(f),
            Self::Outside { group, completed } => {
                write!(f, "group `{group}`: no rank is in a call; ")?;
                for (index, RanksAtSequence { ranks, completed }) in completed.iter().enumerate() {
                    let comma = if index > 0 { ", " } else { "" };
                    let verb = if ranks.len() == 1 { "has" } else { "have" };
                    let last_call =
                        completed.map_or("none yet".into(), |number| format!("#{number}"));
                    write!(f, "{comma}{} {verb} completed {last_call}", format_ranks(ranks))?;
                }
                Ok(())
            }
            Self::Ended { ranks, reason } => write!(f, "{} ended: {reason}", format_ranks(ranks)),
        }
    }
}

impl Finding {
    fn fmt_waiting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Waiting { group, sequence, call, ranks, state, nanoseconds, behind, done } = self
        else {
            return Ok(());
        };

        let involves_all_ranks = behind.is_empty() && done.is_empty() && ranks.len() > 1;
        let subject = if involves_all_ranks {
            format!("all {} ranks", ranks.len())
        } else {
            format_ranks(ranks)
        };
        let auxiliary = if ranks.len() == 1 { "has" } else { "have" };
        let (verb, preposition) = match (state, behind.is_empty()) {
            (FlightState::Failed, _) => ("failed".to_owned(), "after"),
            (_, false) => (format!("{auxiliary} waited"), "for"),
            (_, true) => (format!("{auxiliary} been"), "for"),
        };
        let time = format_seconds(*nanoseconds);
        write!(f, "group `{group}`: {subject} {verb} in #{sequence} {call} {preposition} {time}")?;

        for lagging_rank in behind.iter().take(MAX_RANKS_SHOWN) {
            write!(f, "; {lagging_rank}")?;
        }
        if behind.len() > MAX_RANKS_SHOWN {
            write!(f, "; and {} more are lagging", behind.len() - MAX_RANKS_SHOWN)?;
        }

        if !done.is_empty() {
            let verb = if done.len() == 1 { "has" } else { "have" };
            write!(f, "; {} {verb} completed it", format_ranks(done))?;
        }
        Ok(())
    }
}

impl fmt::Display for LaggingRank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.has_log {
            return write!(f, "rank {} has no flight log", self.rank.0);
        }

        write!(f, "rank {} is behind: ", self.rank.0)?;
        match (self.completed, self.completed_nanoseconds) {
            (Some(number), Some(elapsed_ns)) => {
                write!(f, "it completed #{number} {} ago", format_seconds(elapsed_ns))?;
            }
            (Some(number), None) => write!(f, "it has completed #{number}")?,
            (None, _) => f.write_str("it has completed no call")?,
        }

        match &self.current_call {
            Some(call) => write!(f, " and has been in {call}")?,
            None => f.write_str(" and is in no call")?,
        }
        if self.tag.is_empty() { Ok(()) } else { write!(f, " (tag: {})", self.tag) }
    }
}

/// Formats nanoseconds as seconds, such as "3.2 s".
pub fn format_seconds(nanoseconds: u64) -> String {
    let time = Duration::from_nanos(nanoseconds);
    match time.as_secs() {
        0..100 => format!("{:.1} s", time.as_secs_f64()),
        whole_seconds => format!("{whole_seconds} s"),
    }
}

/// Formats a list of ranks, such as "rank 3", "ranks 0, 2, 3" or "ranks 0–6, 9".
pub fn format_ranks(ranks: &[Rank]) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for rank in ranks {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(rank.0) => *last = rank.0,
            _ => ranges.push((rank.0, rank.0)),
        }
    }

    let mut parts = Vec::new();
    for (first, last) in ranges {
        match last - first {
            0 => parts.push(first.to_string()),
            1 => parts.extend([first.to_string(), last.to_string()]),
            _ => parts.push(format!("{first}–{last}")),
        }
    }

    let omitted = parts.len().saturating_sub(MAX_RANKS_SHOWN);
    parts.truncate(MAX_RANKS_SHOWN);
    let noun = if ranks.len() == 1 { "rank" } else { "ranks" };
    let ellipsis = if omitted > 0 { ", …" } else { "" };
    format!("{noun} {}{ellipsis}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_ranks_and_times() {
        let ranks = |numbers: &[u32]| numbers.iter().copied().map(Rank).collect::<Vec<_>>();
        for (numbers, expected) in [
            (&[3][..], "rank 3"),
            (&[0, 1, 3], "ranks 0, 1, 3"),
            (&[0, 1, 2, 3, 5], "ranks 0–3, 5"),
            (&[0, 2, 4, 6, 8, 10, 12, 14, 16], "ranks 0, 2, 4, 6, 8, 10, 12, 14, …"),
        ] {
            assert_eq!(format_ranks(&ranks(numbers)), expected);
        }

        assert_eq!(format_seconds(3_240_000_000), "3.2 s");
        assert_eq!(format_seconds(250_000_000_000), "250 s");
    }
}
