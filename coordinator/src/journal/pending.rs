//! The in-memory metric points that have not reached their runs' segments (permanent metric files)
//! and records yet. Most points are backed by a journal object in the store. *Buffered*
//! (unjournaled) points exist only in memory. This module does no I/O.

use std::collections::BTreeMap;

use api::tracking::{Measurement, Number};
use api::{Name, pb};
use history::metrics::logged::PointsByMetric;

use super::LatestMetrics;

/// The bytes counted for each object in addition to its content.
const OBJECT_OVERHEAD_BYTES: usize = 256;
/// The longest time that unjournaled points are buffered.
pub(crate) const MAX_BUFFER_MS: u64 = 3_600_000;
/// Buffered points are flushed early if no more arrive for this long, as when their endpoint stops.
pub(super) const IDLE_FLUSH_MS: u64 = 15_000;

/// The unflushed points. A journal object may be deleted only after a complete flush that started
/// after its [`PendingPoints::add_object`] call.
#[derive(Debug, Default)]
pub(super) struct PendingPoints {
    /// The points by run. New points are appended, so flushed ones are always at the front.
    points: BTreeMap<Name, PointsByMetric>,
    /// The runs that have only unjournaled points, with the arrival times of the first and last.
    buffered_runs: BTreeMap<Name, (u64, u64)>,
    latest: BTreeMap<Name, LatestMetrics>,
    /// The journal objects' keys and sizes.
    objects: BTreeMap<String, usize>,
    bytes: usize,
}

impl PendingPoints {
    /// Adds the content of an object that is in the store.
    pub(super) fn add_object(&mut self, key: String, bytes: usize, runs: Vec<pb::RunPoints>) {
        self.bytes += bytes + OBJECT_OVERHEAD_BYTES;
        self.bytes -= self.objects.insert(key, bytes + OBJECT_OVERHEAD_BYTES).unwrap_or_default();

        for pb::RunPoints { run, points: new_points } in runs {
            // Only existing runs are journaled, so the name is valid.
            let Ok(run) = run.parse::<Name>() else { continue };
            self.buffered_runs.remove(&run);
            let points = self.points.entry(run.clone()).or_default();
            let latest = self.latest.entry(run).or_default();
            for pb::LoggedPoint { metric, step, time_ms, value_bits } in new_points {
                // Normalize NaNs, whose payload bits are meaningless.
                let value = Some(f64::from_bits(value_bits)).filter(|value| !value.is_nan());
                let point = Measurement { step, time_ms, value: Number(value.unwrap_or(f64::NAN)) };
                update_latest(latest, &metric, point);
                points.entry(metric).or_default().push(point);
            }
        }
    }

    /// Adds unjournaled points. These are flushed with the run's next journaled points, or after
    /// [`MAX_BUFFER_MS`].
    pub(super) fn buffer_points(
        &mut self,
        pb::RunPoints { run, points: new_points }: pb::RunPoints,
        now_ms: u64,
    ) {
        let Ok(run) = run.parse::<Name>() else { return };
        if !self.points.contains_key(&run) {
            self.buffered_runs.insert(run.clone(), (now_ms, now_ms));
        }
        self.buffered_runs.entry(run.clone()).and_modify(|times| times.1 = now_ms);

        let points = self.points.entry(run).or_default();
        for pb::LoggedPoint { metric, step, time_ms, value_bits } in new_points {
            let value = Number(f64::from_bits(value_bits));
            points.entry(metric).or_default().push(Measurement { step, time_ms, value });
        }
    }

    /// Marks points that have been buffered long enough as due for flushing.
    pub(super) fn release_buffered(&mut self, now_ms: u64) {
        self.buffered_runs.retain(|_, (first_ms, last_ms)| {
            now_ms.abs_diff(*first_ms) < MAX_BUFFER_MS && now_ms.abs_diff(*last_ms) < IDLE_FLUSH_MS
        });
    }

    /// Returns the total size of the objects, which is proportional to the memory that their points
    /// use.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_object(&self, key: &str) -> bool {
        self.objects.contains_key(key)
    }

    /// Returns the keys of all objects, and the runs that have points to flush.
    pub(super) fn due_for_flush(&self) -> (Vec<String>, Vec<Name>) {
        let runs = self.points.keys().filter(|run| !self.buffered_runs.contains_key(*run));
        (self.objects.keys().cloned().collect(), runs.cloned().collect())
    }

    pub(super) fn points_of(&self, run: &str) -> PointsByMetric {
        get_or_default(&self.points, run)
    }

    pub(super) fn latest_of(&self, run: &str) -> LatestMetrics {
        get_or_default(&self.latest, run)
    }

    pub(super) fn all_latest(&self) -> Vec<(Name, LatestMetrics)> {
        self.latest.clone().into_iter().collect()
    }

    /// Removes points from [`Self::points_of`] that are now in segments. `counts` gives their
    /// number per metric.
    pub(super) fn mark_written(&mut self, run: &Name, counts: &BTreeMap<String, usize>) {
        let Some(points) = self.points.get_mut(run) else { return };
        points.retain(|metric, points| {
            *points = points.split_off(counts.get(metric).copied().unwrap_or_default());
            !points.is_empty()
        });

        if points.is_empty() {
            self.points.remove(run);
        }
    }

    /// Removes values from [`Self::all_latest`] that are now in the records.
    pub(super) fn mark_committed(&mut self, runs: &[(Name, LatestMetrics)]) {
        for (run, committed_values) in runs {
            let Some(latest) = self.latest.get_mut(run) else { continue };
            latest.retain(|name, it| committed_values.get(name).is_none_or(|old| it.is_after(old)));
            if latest.is_empty() {
                self.latest.remove(run);
            }
        }
    }

    pub(super) fn mark_deleted(&mut self, key: &str) {
        self.bytes -= self.objects.remove(key).unwrap_or_default();
    }
}

/// Sets a metric's latest point, unless the existing one is later.
pub(super) fn update_latest(latest: &mut LatestMetrics, metric: &str, point: Measurement) {
    match latest.get_mut(metric) {
        Some(last) if point.is_after(last) => *last = point,
        Some(_) => {}
        None => drop(latest.insert(metric.to_owned(), point)),
    }
}

fn get_or_default<T: Clone + Default>(runs: &BTreeMap<Name, T>, run: &str) -> T {
    run.parse::<Name>().ok().and_then(|run| runs.get(&run)).cloned().unwrap_or_default()
}
