//! What the objects of the journal contain and the segments and records do not have yet. No input or output.

use std::collections::BTreeMap;

use api::tracking::{Measured, Number};
use api::{Name, pb};
use history::metrics::logged::Points;

use super::Latest;

/// What an object costs besides its content.
const OBJECT_BYTES: usize = 256;
/// How long points are held that are in no object.
pub(crate) const HELD_MS: u64 = 3_600_000;
/// They are written earlier if no more come for this long, because their endpoint has stopped.
pub(super) const QUIET_MS: u64 = 15_000;

/// An object may be deleted when everything that was here after its [`Pending::add`] is written and committed.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// New points are appended, so those that were written are at the beginning.
    points: BTreeMap<Name, Points>,
    /// The runs whose points are in no object and may wait, and when the first and the last of them came.
    held: BTreeMap<Name, (u64, u64)>,
    latest: BTreeMap<Name, Latest>,
    /// The keys of the objects, and their sizes.
    objects: BTreeMap<String, usize>,
    bytes: usize,
}

impl Pending {
    /// Adds the content of an object that is in the store.
    pub(super) fn add(&mut self, key: String, bytes: usize, runs: Vec<pb::RunPoints>) {
        self.bytes += bytes + OBJECT_BYTES;
        self.bytes -= self.objects.insert(key, bytes + OBJECT_BYTES).unwrap_or_default();
        for pb::RunPoints { run, points: new } in runs {
            // Only points of runs that exist are written.
            let Ok(run) = run.parse::<Name>() else { continue };
            self.held.remove(&run);
            let points = self.points.entry(run.clone()).or_default();
            let latest = self.latest.entry(run).or_default();
            for pb::LoggedPoint { metric, step, time_ms, value_bits } in new {
                // NaNs differ in bits that mean nothing.
                let value = Some(f64::from_bits(value_bits)).filter(|value| !value.is_nan());
                let point = Measured { step, time_ms, value: Number(value.unwrap_or(f64::NAN)) };
                raise(latest, &metric, point);
                points.entry(metric).or_default().push(point);
            }
        }
    }

    /// Adds points that are in no object. They are written with the next other points of their run, or after [`HELD_MS`].
    pub(super) fn hold(&mut self, pb::RunPoints { run, points: new }: pb::RunPoints, now_ms: u64) {
        let Ok(run) = run.parse::<Name>() else { return };
        if !self.points.contains_key(&run) {
            self.held.insert(run.clone(), (now_ms, now_ms));
        }
        self.held.entry(run.clone()).and_modify(|times| times.1 = now_ms);
        let points = self.points.entry(run).or_default();
        for pb::LoggedPoint { metric, step, time_ms, value_bits } in new {
            let value = Number(f64::from_bits(value_bits));
            points.entry(metric).or_default().push(Measured { step, time_ms, value });
        }
    }

    /// Makes the points due that were held for long enough.
    pub(super) fn release(&mut self, now_ms: u64) {
        self.held.retain(|_, (first_ms, last_ms)| {
            now_ms.abs_diff(*first_ms) < HELD_MS && now_ms.abs_diff(*last_ms) < QUIET_MS
        });
    }

    /// The size of the objects. The memory for their points is proportional to it.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_object(&self, key: &str) -> bool {
        self.objects.contains_key(key)
    }

    /// The objects, and the runs that have points to write.
    pub(super) fn due(&self) -> (Vec<String>, Vec<Name>) {
        let runs = self.points.keys().filter(|run| !self.held.contains_key(*run));
        (self.objects.keys().cloned().collect(), runs.cloned().collect())
    }

    pub(super) fn points_of(&self, run: &str) -> Points {
        of(&self.points, run)
    }

    pub(super) fn latest_of(&self, run: &str) -> Latest {
        of(&self.latest, run)
    }

    pub(super) fn latest(&self) -> Vec<(Name, Latest)> {
        self.latest.clone().into_iter().collect()
    }

    /// What [`Self::points_of`] has given is in segments. `counts`: how many points of each metric that was.
    pub(super) fn written(&mut self, run: &Name, counts: &BTreeMap<String, usize>) {
        let Some(points) = self.points.get_mut(run) else { return };
        points.retain(|metric, points| {
            *points = points.split_off(counts.get(metric).copied().unwrap_or_default());
            !points.is_empty()
        });
        if points.is_empty() {
            self.points.remove(run);
        }
    }

    /// What [`Self::latest`] has given is in the records.
    pub(super) fn committed(&mut self, runs: &[(Name, Latest)]) {
        for (run, committed) in runs {
            let Some(latest) = self.latest.get_mut(run) else { continue };
            latest.retain(|name, it| committed.get(name).is_none_or(|old| it.is_after(old)));
            if latest.is_empty() {
                self.latest.remove(run);
            }
        }
    }

    pub(super) fn deleted(&mut self, key: &str) {
        self.bytes -= self.objects.remove(key).unwrap_or_default();
    }
}

/// Makes a point the latest of its metric, unless that is larger.
pub(super) fn raise(latest: &mut Latest, metric: &str, point: Measured) {
    match latest.get_mut(metric) {
        Some(last) if point.is_after(last) => *last = point,
        Some(_) => {}
        None => drop(latest.insert(metric.to_owned(), point)),
    }
}

fn of<T: Clone + Default>(runs: &BTreeMap<Name, T>, run: &str) -> T {
    run.parse::<Name>().ok().and_then(|run| runs.get(&run)).cloned().unwrap_or_default()
}
