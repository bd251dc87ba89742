//! What the journal reads in the records of runs: whether points may be logged, and the latest values.

use std::collections::{BTreeMap, BTreeSet};

use api::pb;
use api::records::KIND_REPLICAS;
use api::tracking::{METRIC_NAMES_BYTES_MAX, METRICS_MAX, RUN_KINDS, Tracking};
use coordinator_core::kinds::run::check_active;
use coordinator_core::{Records, Unavailable, Versioned};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use tonic::Status;

use super::Latest;
use super::pending::raise;
use crate::rpc::status::refused;

/// Longest name: MLflow allows 250 characters, and SageMaker 255.
const NAME_BYTES_MAX: usize = 1024;
/// What a latest value needs in a record at most, besides its name.
const VALUE_BYTES: usize = 72;

/// The record of the run with this id, or of the replicas for which gateways count. Those keep no latest values.
pub(super) fn find(records: &Records, id: &str) -> Result<Option<Versioned>, Unavailable> {
    let kinds = || RUN_KINDS.iter().chain([&KIND_REPLICAS]);
    if let Some(live) = kinds().find_map(|kind| records.get_live(kind, id)) {
        return Ok(Some(live.clone()));
    }
    // With faults of its own.
    let records = records.clone();
    let archived = kinds().find_map(|kind| records.get(kind, id));
    records.sound().map(|()| archived)
}

/// The most that latest values add to a record.
pub(super) fn json_bytes(latest: &Latest) -> usize {
    latest.keys().map(|name| name_bytes(name) + VALUE_BYTES).sum()
}

/// JSON needs up to 6 bytes for a character that it escapes.
fn name_bytes(name: &str) -> usize {
    name.bytes().map(|byte| if byte < b' ' || b"\"\\".contains(&byte) { 6 } else { 1 }).sum()
}

/// The record of a run with further latest values. The rest of it is copied, not read.
pub(super) fn with_latest(json: &[u8], latest: Latest) -> serde_json::Result<Vec<u8>> {
    fn within(json: &str, path: &[&str], latest: Latest) -> serde_json::Result<Box<RawValue>> {
        let Some((field, path)) = path.split_first() else {
            let mut metrics: Latest = serde_json::from_str(json)?;
            latest.into_iter().for_each(|(metric, point)| raise(&mut metrics, &metric, point));
            return to_raw_value(&metrics);
        };
        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
        let changed = within(fields.get(*field).map_or("{}", |it| it.get()), path, latest)?;
        fields.insert((*field).to_owned(), &changed);
        to_raw_value(&fields)
    }
    let path = ["status", "tracking", "metrics"];
    Ok(within(&String::from_utf8_lossy(json), &path, latest)?.get().into())
}

/// What decides whether a run takes more points. Its record is only read when it has changed.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// The version of all records when the run was last found to be active.
    applied: u64,
    /// That of its own record.
    version: u64,
    /// Only what says whether it is discarded.
    tracking: Tracking,
    names: BTreeSet<String>,
    names_bytes: usize,
}

impl Admission {
    /// `latest`: the values that the record may lack.
    pub(super) fn new(latest: Latest) -> Self {
        let mut admission = Self::default();
        admission.learn(latest.into_keys());
        admission
    }

    /// Checks that the run exists and is not discarded.
    pub(super) fn follow(&mut self, records: &Records, run: &str) -> Result<(), Status> {
        if self.applied == records.applied() {
            return Ok(());
        }
        let found = find(records, run).map_err(|fault| refused(fault.into()))?;
        let missing = || Status::not_found(format!("there is no run with the id `{run:.80}`"));
        let Versioned { version, json } = found.ok_or_else(missing)?;
        if self.version != version {
            let read: Record = serde_json::from_slice(&json)
                .map_err(|error| Status::internal(format!("cannot read run `{run}`: {error}")))?;
            let Tracking { experiment, is_discarded, metrics, .. } = read.status.tracking;
            self.tracking = Tracking { experiment, is_discarded, ..Tracking::default() };
            self.version = version;
            self.learn(metrics.into_keys());
        }
        check_active(&records.clone(), run, &self.tracking).map_err(refused)?;
        self.applied = records.applied();
        Ok(())
    }

    /// Checks points, and counts their new metrics.
    pub(super) fn admit(&mut self, new: &pb::RunPoints) -> Result<(), Status> {
        let run = &new.run;
        let mut unknown = BTreeSet::new();
        for pb::LoggedPoint { metric, time_ms, .. } in &new.points {
            if !(1..=NAME_BYTES_MAX).contains(&metric.len()) {
                return Err(Status::invalid_argument(format!(
                    "the name of a metric has {} bytes: expected 1 to {NAME_BYTES_MAX}",
                    metric.len()
                )));
            }
            if *time_ms < 0 {
                return Err(Status::invalid_argument(format!(
                    "a point has the time {time_ms}: expected milliseconds since 1970"
                )));
            }
            if !self.names.contains(metric) {
                unknown.insert(metric);
            }
        }
        let count = self.names.len() + unknown.len();
        let bytes = self.names_bytes + unknown.iter().map(|it| name_bytes(it)).sum::<usize>();
        if !unknown.is_empty() && (count > METRICS_MAX || bytes > METRIC_NAMES_BYTES_MAX) {
            return Err(Status::invalid_argument(format!(
                "run `{run}` would have {count} metrics with {bytes} bytes of names: expected at most \
                 {METRICS_MAX} with {METRIC_NAMES_BYTES_MAX} bytes; log what changes as a step, not as a name"
            )));
        }
        self.learn(unknown.into_iter().cloned());
        Ok(())
    }

    fn learn(&mut self, names: impl Iterator<Item = String>) {
        for name in names {
            let bytes = name_bytes(&name);
            self.names_bytes += if self.names.insert(name) { bytes } else { 0 };
        }
    }
}

#[derive(Deserialize)]
struct Record {
    status: Tracked,
}

#[derive(Deserialize)]
struct Tracked {
    #[serde(default)]
    tracking: Tracking,
}
