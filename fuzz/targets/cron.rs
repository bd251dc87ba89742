//! Fuzzes schedules. The input lines are an expression, a time zone and a start time.

#![no_main]

use coordinator_core::kinds::schedule::{ScheduleTimes, ScheduleTiming};

/// The evening before Europe's clocks are put forward in 2026.
const NOW_MS: u64 = 1_774_735_200_000;

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    let Some((text, rest)) = cohort_fuzz::split_first_line(bytes) else { return };
    let (zone, start) =
        rest.split_once('\n').map_or(("UTC", None), |(zone, start)| (zone, Some(start)));
    let every = text.parse().ok();
    let cron = Some(text).filter(|_| every.is_none());
    let Ok(times) = ScheduleTimes::parse(ScheduleTiming {
        cron,
        every,
        start,
        zone,
        ..ScheduleTiming::default()
    }) else {
        return;
    };
    let Some(first) = times.next_after(NOW_MS) else { return };
    let Some(second) = times.next_after(first) else { return };
    assert!(NOW_MS < first && first < second);
    // A leader that catches up after downtime must find the same times.
    let format_times = |timestamps: &[u64]| {
        Vec::from_iter(timestamps.iter().map(|time| times.format_local(*time)))
    };
    assert_eq!(
        format_times(&Vec::from_iter(times.iter_backwards(first, second).take(3))),
        format_times(&[second, first])
    );
}
