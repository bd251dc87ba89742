//! Generates synthetic spot traces from a seed, matching the statistics of published traces.
//!
//! The published files cannot be redistributed. The samples reproduce the factors that determine a
//! job's goodput: how often nodes are lost, how many at a time, and how long no node is available.

use crate::random::Random;
use crate::trace::{Trace, TraceError};
use crate::{parcae, skypilot};

/// A generated trace file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The file's name.
    pub file: &'static str,
    /// The file's content, in the format of the published trace that it imitates.
    pub text: String,
}

impl Sample {
    /// Parses the sample.
    ///
    /// # Errors
    /// Never fails for a sample from [`generate_samples`].
    pub fn trace(&self) -> Result<Trace, TraceError> {
        Trace::parse(&self.text)
    }
}

/// The statistics of one Parcae trace: an hour of 60-second ticks, cut from a longer recording.
struct Hour {
    file: &'static str,
    start: u32,
    peak: u32,
    drops: u32,
    lost: u32,
    grows: u32,
    gained: u32,
}

/// The file names follow Parcae's: high or low availability, then a high or low preemption rate.
/// The counts come from Parcae's BERT traces.
const HOURS: [Hour; 4] = [
    Hour { file: "parcae-hh.txt", start: 32, peak: 32, drops: 9, lost: 19, grows: 7, gained: 16 },
    Hour { file: "parcae-hl.txt", start: 27, peak: 32, drops: 6, lost: 11, grows: 4, gained: 7 },
    Hour { file: "parcae-lh.txt", start: 18, peak: 21, drops: 8, lost: 18, grows: 12, gained: 17 },
    Hour { file: "parcae-ll.txt", start: 18, peak: 18, drops: 3, lost: 4, grows: 0, gained: 0 },
];

/// Seconds between two availability probes.
const GAP_SECONDS: u32 = 300;
/// Enough probes for eleven days, the length of the shortest published trace.
const PROBES: usize = 3247;
const NODES: u32 = 16;

/// Generates one eleven-day SkyPilot trace and four one-hour Parcae traces.
pub fn samples(seed: u64) -> Vec<Sample> {
    let mut random = Random::new(seed);
    let counts = probes(&mut random);
    let mut samples =
        vec![Sample { file: "sky-16.json", text: skypilot::format(GAP_SECONDS, &counts) }];

    for hour in &HOURS {
        let text = parcae::format(60_000, &ticks(hour, &mut random));
        samples.push(Sample { file: hour.file, text });
    }
    samples
}

/// How many of the requested nodes a zone can provide.
#[derive(Clone, Copy, PartialEq)]
enum Stock {
    None,
    All,
    Some,
}

/// Generates the node count at each probe, from a Markov chain over [`ZoneAvailability`]. The mean
/// dwell times and transition probabilities lie between those of the three published zones.
fn probes(random: &mut Random) -> Vec<u32> {
    let mut counts = Vec::with_capacity(PROBES);
    let mut stock = Stock::None;
    while counts.len() < PROBES {
        // The published traces repeat each probe over three or four ticks, so no state is shorter.
        let (mean, next) = match stock {
            Stock::None => (24.0, [(Stock::All, 60), (Stock::Some, 40)]),
            Stock::All => (20.0, [(Stock::None, 50), (Stock::Some, 50)]),
            Stock::Some => (1.0, [(Stock::None, 50), (Stock::All, 50)]),
        };

        let stay = 3 + random.exponential(mean - 1.0) as usize;
        let nodes = match stock {
            Stock::None => 0,
            Stock::All => NODES,
            Stock::Some => random.between(1, u64::from(NODES) - 1) as u32,
        };
        counts.extend(std::iter::repeat_n(nodes, stay.min(PROBES - counts.len())));

        let draw = random.below(100);
        let [(first_state, first_percent), (second_state, _)] = next;
        stock = if draw < first_percent { first_state } else { second_state };
    }

    counts
}

/// Generates the node count for each minute of an hour.
fn ticks(hour: &Hour, random: &mut Random) -> Vec<u32> {
    let events = hour.drops + hour.grows;
    // Events fall on distinct minutes. The first five have none, since a job could not have started
    // yet.
    let mut minutes: Vec<usize> = (5..60).collect();
    for index in (1..minutes.len()).rev() {
        minutes.swap(index, random.below(index as u64 + 1) as usize);
    }
    minutes.truncate(events as usize);
    minutes.sort_unstable();

    let mut losses = parts(hour.lost, hour.drops, random);
    let mut gains = parts(hour.gained, hour.grows, random);
    let mut nodes = hour.start;
    let mut changes = Vec::new();
    for minute in minutes {
        let room = hour.peak.saturating_sub(nodes);
        let may_grow = gains.last().is_some_and(|&gain| gain <= room);
        let left = (losses.len() + gains.len()) as u64;
        let grows = may_grow && (random.below(left) >= losses.len() as u64 || losses.is_empty());

        if grows {
            nodes += gains.pop().unwrap_or(0);
        } else if let Some(loss) = losses.pop() {
            nodes = nodes.saturating_sub(loss).max(1);
        }
        changes.push((minute, nodes));
    }

    let mut counts = Vec::with_capacity(60);
    let (mut nodes, mut changes) = (hour.start, changes.into_iter().peekable());
    for minute in 0..60 {
        if let Some((_, changed)) = changes.next_if(|(at, _)| *at == minute) {
            nodes = changed;
        }
        counts.push(nodes);
    }
    counts
}

/// Splits `total` into `count` random parts of at least 1 each.
fn parts(total: u32, count: u32, random: &mut Random) -> Vec<u32> {
    let mut parts = vec![1; count as usize];
    for _ in count..total {
        let index = random.below(u64::from(count)) as usize;
        parts[index] += 1;
    }
    parts
}
