//! Generates synthetic spot traces from a seed, matching the statistics of published traces.
//!
//! The published files cannot be redistributed. The samples reproduce the factors that determine
//! how much useful work a job gets done: how often nodes are lost, how many at a time, and how long
//! no node is available.

use crate::random::Random;
use crate::trace::{Trace, TraceError};
use crate::{parcae, skypilot};

/// A generated trace file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampleTrace {
    /// The file's name.
    pub file_name: &'static str,
    /// The file's content, in the format of the published trace that it imitates.
    pub text: String,
}

impl SampleTrace {
    /// Parses the sample.
    ///
    /// # Errors
    /// Never fails for a sample from [`generate_samples`].
    pub fn parse_trace(&self) -> Result<Trace, TraceError> {
        Trace::parse(&self.text)
    }
}

/// The statistics of one Parcae trace: an hour of 60-second ticks, cut from a longer recording.
struct HourProfile {
    file_name: &'static str,
    initial_nodes: u32,
    peak_nodes: u32,
    shrink_events: u32,
    nodes_lost: u32,
    growth_events: u32,
    nodes_gained: u32,
}

/// The file names follow Parcae's: high or low availability, then a high or low preemption rate.
/// The counts come from Parcae's BERT traces.
const HOUR_PROFILES: [HourProfile; 4] = [
    HourProfile {
        file_name: "parcae-hh.txt",
        initial_nodes: 32,
        peak_nodes: 32,
        shrink_events: 9,
        nodes_lost: 19,
        growth_events: 7,
        nodes_gained: 16,
    },
    HourProfile {
        file_name: "parcae-hl.txt",
        initial_nodes: 27,
        peak_nodes: 32,
        shrink_events: 6,
        nodes_lost: 11,
        growth_events: 4,
        nodes_gained: 7,
    },
    HourProfile {
        file_name: "parcae-lh.txt",
        initial_nodes: 18,
        peak_nodes: 21,
        shrink_events: 8,
        nodes_lost: 18,
        growth_events: 12,
        nodes_gained: 17,
    },
    HourProfile {
        file_name: "parcae-ll.txt",
        initial_nodes: 18,
        peak_nodes: 18,
        shrink_events: 3,
        nodes_lost: 4,
        growth_events: 0,
        nodes_gained: 0,
    },
];

/// Seconds between two availability probes.
const PROBE_INTERVAL_SECONDS: u32 = 300;
/// Enough probes for eleven days, the length of the shortest published trace.
const PROBE_COUNT: usize = 3247;
const REQUESTED_NODES: u32 = 16;

/// Generates one eleven-day SkyPilot trace and four one-hour Parcae traces.
pub fn generate_samples(seed: u64) -> Vec<SampleTrace> {
    let mut rng = Random::new(seed);
    let counts = generate_probe_counts(&mut rng);
    let mut samples = vec![SampleTrace {
        file_name: "sky-16.json",
        text: skypilot::format(PROBE_INTERVAL_SECONDS, &counts),
    }];

    for profile in &HOUR_PROFILES {
        let text = parcae::format(60_000, &generate_minute_counts(profile, &mut rng));
        samples.push(SampleTrace { file_name: profile.file_name, text });
    }
    samples
}

/// How many of the requested nodes a zone can provide.
#[derive(Clone, Copy, PartialEq)]
enum ZoneAvailability {
    None,
    All,
    Some,
}

/// Generates the node count at each probe, from a Markov chain over [`ZoneAvailability`]. The mean
/// dwell times and transition probabilities lie between those of the three published zones.
fn generate_probe_counts(rng: &mut Random) -> Vec<u32> {
    let mut counts = Vec::with_capacity(PROBE_COUNT);
    let mut availability = ZoneAvailability::None;
    while counts.len() < PROBE_COUNT {
        // The published traces repeat each measurement for three or four ticks, so every state
        // lasts at least three ticks.
        // Each transition is the next state and its probability in percent.
        let (mean_dwell_ticks, transitions) = match availability {
            ZoneAvailability::None => {
                (24.0, [(ZoneAvailability::All, 60), (ZoneAvailability::Some, 40)])
            }
            ZoneAvailability::All => {
                (20.0, [(ZoneAvailability::None, 50), (ZoneAvailability::Some, 50)])
            }
            ZoneAvailability::Some => {
                (1.0, [(ZoneAvailability::None, 50), (ZoneAvailability::All, 50)])
            }
        };

        let dwell_ticks = 3 + rng.exponential(mean_dwell_ticks - 1.0) as usize;
        let nodes = match availability {
            ZoneAvailability::None => 0,
            ZoneAvailability::All => REQUESTED_NODES,
            ZoneAvailability::Some => rng.between(1, u64::from(REQUESTED_NODES) - 1) as u32,
        };
        counts.extend(std::iter::repeat_n(nodes, dwell_ticks.min(PROBE_COUNT - counts.len())));

        let draw = rng.below(100);
        let [(first_state, first_percent), (second_state, _)] = transitions;
        availability = if draw < first_percent { first_state } else { second_state };
    }

    counts
}

/// Generates the node count for each minute of an hour.
fn generate_minute_counts(profile: &HourProfile, rng: &mut Random) -> Vec<u32> {
    let event_count = profile.shrink_events + profile.growth_events;
    // Shuffle the minutes, so that each event gets its own. The first five minutes have no event,
    // since a job could not have started yet.
    let mut minutes: Vec<usize> = (5..60).collect();
    for index in (1..minutes.len()).rev() {
        minutes.swap(index, rng.below(index as u64 + 1) as usize);
    }
    minutes.truncate(event_count as usize);
    minutes.sort_unstable();

    let mut losses = split_randomly(profile.nodes_lost, profile.shrink_events, rng);
    let mut gains = split_randomly(profile.nodes_gained, profile.growth_events, rng);
    let mut nodes = profile.initial_nodes;
    let mut changes = Vec::new();
    for minute in minutes {
        let headroom = profile.peak_nodes.saturating_sub(nodes);
        let may_grow = gains.last().is_some_and(|&gain| gain <= headroom);
        let remaining_events = (losses.len() + gains.len()) as u64;
        let should_grow =
            may_grow && (rng.below(remaining_events) >= losses.len() as u64 || losses.is_empty());

        if should_grow {
            nodes += gains.pop().unwrap_or(0);
        } else if let Some(loss) = losses.pop() {
            nodes = nodes.saturating_sub(loss).max(1);
        }
        changes.push((minute, nodes));
    }

    let mut counts = Vec::with_capacity(60);
    let mut nodes = profile.initial_nodes;
    let mut changes = changes.into_iter().peekable();
    for minute in 0..60 {
        if let Some((_, new_count)) = changes.next_if(|(change_minute, _)| *change_minute == minute)
        {
            nodes = new_count;
        }
        counts.push(nodes);
    }
    counts
}

/// Splits `total` into `count` random parts of at least 1 each.
fn split_randomly(total: u32, count: u32, rng: &mut Random) -> Vec<u32> {
    let mut parts = vec![1; count as usize];
    for _ in count..total {
        let index = rng.below(u64::from(count)) as usize;
        parts[index] += 1;
    }
    parts
}
