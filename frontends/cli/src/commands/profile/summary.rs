//! Adds up a rank's profile by phase and by kernel.

use std::collections::BTreeMap;

use api::diagnosis::profile::{ProfileSpan, RankProfile, Track};
use api::{Rank, Step};
use serde::Serialize;

use crate::output;

/// The number of kernels that are printed. `--json` has all.
const MAX_PRINTED_KERNELS: usize = 20;

/// Where a rank's time goes. The lists are sorted by time, longest first.
#[derive(Debug, Serialize)]
pub(super) struct RankSummary<'a> {
    rank: Rank,
    gpu: Option<&'a str>,
    first_step: Step,
    steps: usize,
    seconds_per_step: f64,
    phases: Vec<SpanTotal<'a>>,
    kernels: Vec<SpanTotal<'a>>,
}

/// All spans of one name on one track.
#[derive(Debug, PartialEq, Serialize)]
struct SpanTotal<'a> {
    name: &'a str,
    track: Track,
    calls_per_step: f64,
    seconds_per_step: f64,
    bytes_per_second: Option<f64>,
    tflops: Option<f64>,
}

impl<'a> RankSummary<'a> {
    pub(super) fn new(profile: &'a RankProfile) -> Self {
        let steps = profile.spans.iter().filter(|span| span.track == Track::Steps).count().max(1);
        let totals = |tracks: &[Track]| sum_by_name(&profile.spans, tracks, steps as f64);
        Self {
            rank: profile.rank,
            gpu: profile.gpu.as_deref(),
            first_step: profile.first_step,
            steps,
            seconds_per_step: totals(&[Track::Steps]).iter().map(|it| it.seconds_per_step).sum(),
            phases: totals(&[Track::Host]),
            kernels: totals(&[Track::Compute, Track::Communication]),
        }
    }

    /// Prints the host's phases, and the kernels that take longest.
    pub(super) fn print(&self) {
        output::print_line(&format!(
            "rank {} on {}: {} from step {}, {:.1} ms per step\n",
            self.rank.0,
            self.gpu.unwrap_or("a CPU"),
            output::format_count(self.steps, "step"),
            self.first_step.0,
            self.seconds_per_step * 1e3
        ));
        let phase_rows = self.phases.iter().map(|phase| self.time_cells(phase)).collect();
        output::print_table(&["phase on the host", "ms per step", "of a step"], phase_rows, "");
        if self.kernels.is_empty() {
            return;
        }

        let format_rate = |rate: Option<f64>| rate.map_or("-".into(), |rate| format!("{rate:.0}"));
        let kernel_rows = self.kernels.iter().take(MAX_PRINTED_KERNELS).map(|kernel| {
            let mut row = self.time_cells(kernel);
            row.push(format!("{:.0}", kernel.calls_per_step));
            row.push(format_rate(kernel.bytes_per_second.map(|rate| rate / 1e9)));
            row.push(format_rate(kernel.tflops));
            row
        });
        output::print_line("");
        let header = ["kernel", "ms per step", "of a step", "calls per step", "GB/s", "TFLOP/s"];
        output::print_table(&header, kernel_rows.collect(), "");
    }

    fn time_cells(&self, total: &SpanTotal<'_>) -> Vec<String> {
        vec![
            total.name.to_owned(),
            format!("{:.3}", total.seconds_per_step * 1e3),
            format!("{:.1} %", total.seconds_per_step / self.seconds_per_step * 100.0),
        ]
    }
}

fn sum_by_name<'a>(spans: &'a [ProfileSpan], tracks: &[Track], steps: f64) -> Vec<SpanTotal<'a>> {
    let mut groups: BTreeMap<(&str, Track), Vec<&ProfileSpan>> = BTreeMap::new();
    for span in spans.iter().filter(|span| tracks.contains(&span.track)) {
        groups.entry((&span.name, span.track)).or_default().push(span);
    }

    let mut totals = Vec::new();
    for ((name, track), spans) in groups {
        let sum =
            |field: fn(&ProfileSpan) -> u64| spans.iter().map(|it| field(it) as f64).sum::<f64>();
        let seconds = sum(|span| span.duration_ns) / 1e9;
        let rate = |amount: f64| (amount > 0.0 && seconds > 0.0).then_some(amount / seconds);
        totals.push(SpanTotal {
            name,
            track,
            calls_per_step: spans.len() as f64 / steps,
            seconds_per_step: seconds / steps,
            bytes_per_second: rate(sum(|span| span.bytes)),
            tflops: rate(sum(|span| span.flops) / 1e12),
        });
    }
    totals.sort_by(|a, b| b.seconds_per_step.total_cmp(&a.seconds_per_step));
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_averaged_over_the_steps_and_sorted_by_time() {
        let span = |name: &str, track, seconds: u64, flops| ProfileSpan {
            name: name.into(),
            track,
            start_ns: 0,
            duration_ns: seconds * 1_000_000_000,
            bytes: 0,
            flops,
        };
        let spans = vec![
            span("step 1", Track::Steps, 4, 0),
            span("step 2", Track::Steps, 6, 0),
            span("add", Track::Compute, 3, 0),
            span("product", Track::Compute, 2, 6_000_000_000_000),
            span("product", Track::Compute, 2, 6_000_000_000_000),
        ];
        let profile = RankProfile { spans, ..RankProfile::default() };

        let summary = RankSummary::new(&profile);
        assert_eq!((summary.steps, summary.seconds_per_step), (2, 5.0));
        let kernels = summary.kernels.iter();
        let kernels: Vec<_> = kernels
            .map(|it| (it.name, it.calls_per_step, it.seconds_per_step, it.tflops))
            .collect();
        assert_eq!(kernels, [("product", 1.0, 2.0, Some(3.0)), ("add", 0.5, 1.5, None)]);
    }
}
