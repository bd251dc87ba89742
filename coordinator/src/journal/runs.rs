//! The metrics journal's access to run records: checks whether points may be logged, and merges in
//! the latest values.

use std::collections::{BTreeMap, BTreeSet};

use api::pb;
use api::records::KIND_REPLICAS;
use api::tracking::{MAX_METRIC_NAMES_BYTES, MAX_METRICS, RUN_KINDS, RunTracking};
use coordinator_core::kinds::run::check_active;
use coordinator_core::{ArchiveUnavailable, Records, VersionedRecord};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use tonic::Status;

use super::LatestMetrics;
use super::pending::update_latest;
use crate::rpc::status::rejection_status;

/// Maximum length of a metric name. MLflow allows 250 characters, and SageMaker 255.
const MAX_METRIC_NAME_BYTES: usize = 1024;
/// Maximum size of a latest value in a record, excluding its name.
const MAX_LATEST_VALUE_BYTES: usize = 72;

/// Returns the record with this id, which is a run or an endpoint's replicas workload. Gateways log
/// metrics for replicas too, but those records do not store the latest values.
pub(super) fn find(
    records: &Records,
    id: &str,
) -> Result<Option<VersionedRecord>, ArchiveUnavailable> {
    let kinds = || RUN_KINDS.iter().chain([&KIND_REPLICAS]);
    if let Some(live_record) = kinds().find_map(|kind| records.get_live(kind, id)) {
        return Ok(Some(live_record.clone()));
    }

    // Use a clone, so that `check_archive_reads` reports only the errors of this lookup.
    let records = records.clone();
    let archived_record = kinds().find_map(|kind| records.get(kind, id));
    records.check_archive_reads().map(|()| archived_record)
}

/// Returns an upper bound on the bytes that these values add to a record.
pub(super) fn max_json_bytes(latest: &LatestMetrics) -> usize {
    latest.keys().map(|name| escaped_name_bytes(name) + MAX_LATEST_VALUE_BYTES).sum()
}

/// Returns an upper bound on a name's size in JSON, where an escaped character takes up to 6 bytes.
fn escaped_name_bytes(name: &str) -> usize {
    name.bytes().map(|byte| if byte < b' ' || b"\"\\".contains(&byte) { 6 } else { 1 }).sum()
}

/// Merges newer metric values into a run's record. The other fields are copied without being
/// parsed.
pub(super) fn merge_latest_metrics(
    json: &[u8],
    latest: LatestMetrics,
) -> serde_json::Result<Vec<u8>> {
    fn merge_at_path(
        json: &str,
        path: &[&str],
        latest: LatestMetrics,
    ) -> serde_json::Result<Box<RawValue>> {
        let Some((field, path)) = path.split_first() else {
            let mut metrics: LatestMetrics = serde_json::from_str(json)?;
            latest
                .into_iter()
                .for_each(|(metric, point)| update_latest(&mut metrics, &metric, point));
            return to_raw_value(&metrics);
        };

        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
        let merged_value =
            merge_at_path(fields.get(*field).map_or("{}", |it| it.get()), path, latest)?;
        fields.insert((*field).to_owned(), &merged_value);
        to_raw_value(&fields)
    }

    let path = ["status", "tracking", "metrics"];
    Ok(merge_at_path(&String::from_utf8_lossy(json), &path, latest)?.get().into())
}

/// Decides whether a run accepts more points. The run's record is parsed only when it has changed.
#[derive(Debug, Default)]
pub(super) struct PointValidator {
    /// The log index at which the run was last found to be active.
    checked_at_index: u64,
    /// The version of the run's record when it was last parsed.
    record_version: u64,
    /// Only the fields that determine whether the run is discarded.
    tracking: RunTracking,
    metric_names: BTreeSet<String>,
    total_name_bytes: usize,
}

impl PointValidator {
    /// Creates a validator. `latest` holds pending values that the record may lack.
    pub(super) fn new(latest: LatestMetrics) -> Self {
        let mut validator = Self::default();
        validator.add_metric_names(latest.into_keys());
        validator
    }

    /// Checks that the run exists and is not discarded.
    pub(super) fn check_run_active(&mut self, records: &Records, run: &str) -> Result<(), Status> {
        if self.checked_at_index == records.applied_index() {
            return Ok(());
        }

        let stored_record = find(records, run).map_err(|error| rejection_status(error.into()))?;
        let not_found = || Status::not_found(format!("there is no run with the id `{run:.80}`"));
        let VersionedRecord { version, json } = stored_record.ok_or_else(not_found)?;
        if self.record_version != version {
            let record: RunRecordView = serde_json::from_slice(&json)
                .map_err(|error| Status::internal(format!("cannot read run `{run}`: {error}")))?;
            let RunTracking { experiment, is_discarded, metrics, .. } = record.status.tracking;
            self.tracking = RunTracking { experiment, is_discarded, ..RunTracking::default() };
            self.record_version = version;
            self.add_metric_names(metrics.into_keys());
        }

        check_active(&records.clone(), run, &self.tracking).map_err(rejection_status)?;
        self.checked_at_index = records.applied_index();
        Ok(())
    }

    /// Validates points, and counts their new metric names against the run's limits.
    pub(super) fn accept_points(&mut self, run_points: &pb::RunPoints) -> Result<(), Status> {
        let run = &run_points.run;
        let mut new_names = BTreeSet::new();
        for pb::LoggedPoint { metric, time_ms, .. } in &run_points.points {
            if !(1..=MAX_METRIC_NAME_BYTES).contains(&metric.len()) {
                return Err(Status::invalid_argument(format!(
                    "the name of a metric has {} bytes: expected 1 to {MAX_METRIC_NAME_BYTES}",
                    metric.len()
                )));
            }
            if *time_ms < 0 {
                return Err(Status::invalid_argument(format!(
                    "a point has timestamp {time_ms}: expected milliseconds since 1970"
                )));
            }
            if !self.metric_names.contains(metric) {
                new_names.insert(metric);
            }
        }

        let count = self.metric_names.len() + new_names.len();
        let bytes = self.total_name_bytes
            + new_names.iter().map(|it| escaped_name_bytes(it)).sum::<usize>();
        if !new_names.is_empty() && (count > MAX_METRICS || bytes > MAX_METRIC_NAMES_BYTES) {
            return Err(Status::invalid_argument(format!(
                "run `{run}` would have {count} metrics with {bytes} bytes of names: expected at \
                 most {MAX_METRICS} with {MAX_METRIC_NAMES_BYTES} bytes; put the varying part in \
                 the step, not in the metric name"
            )));
        }

        self.add_metric_names(new_names.into_iter().cloned());
        Ok(())
    }

    fn add_metric_names(&mut self, names: impl Iterator<Item = String>) {
        for name in names {
            let bytes = escaped_name_bytes(&name);
            self.total_name_bytes += if self.metric_names.insert(name) { bytes } else { 0 };
        }
    }
}

#[derive(Deserialize)]
struct RunRecordView {
    status: RunStatusView,
}

#[derive(Deserialize)]
struct RunStatusView {
    #[serde(default)]
    tracking: RunTracking,
}
