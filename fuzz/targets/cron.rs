//! Schedules: an expression, and in the next lines a zone and a start.

#![no_main]

use coordinator_core::kinds::schedule::{Times, Timing};

/// The evening before Europe's clocks are put forward in 2026.
const NOW: u64 = 1_774_735_200_000;

cohort_fuzz::fuzz!(read);

fn read(bytes: &[u8]) {
    let Some((text, rest)) = cohort_fuzz::first_line(bytes) else { return };
    let (zone, start) = rest.split_once('\n').map_or(("UTC", None), |it| (it.0, Some(it.1)));
    let every = text.parse().ok();
    let cron = Some(text).filter(|_| every.is_none());
    let Ok(times) = Times::parse(Timing { cron, every, start, zone, ..Timing::default() }) else {
        return;
    };
    let Some(first) = times.after(NOW) else { return };
    let Some(second) = times.after(first) else { return };
    assert!(NOW < first && first < second);
    // A leader that was away finds the same times.
    let shown = |all: &[u64]| Vec::from_iter(all.iter().map(|time| times.show(*time)));
    assert_eq!(shown(&Vec::from_iter(times.back(first, second).take(3))), shown(&[second, first]));
}
