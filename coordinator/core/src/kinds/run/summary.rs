//! A unified view of runs, shared by all frontends. A run is a training job, a command (a user
//! program on the cluster), or a program outside the cluster that logs to it.

use std::collections::BTreeMap;

use api::records::{JobStatus, KIND_JOB, Phase, Record};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, RunTracking};
use serde_json::Value;

use super::ExternalRun;
use crate::kinds::command::Command;
use crate::kinds::workload::{self, Job};
use crate::kinds::{Kind, ListRow, RecordOf};

/// A run of any kind.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// One of [`api::tracking::RUN_KINDS`].
    pub kind: &'static str,
    /// The id, unique among all runs.
    pub id: String,
    /// The display name, which can be any string.
    pub name: String,
    /// The user who created the run.
    pub user: String,
    /// The id of the run's experiment.
    pub experiment: String,
    /// The run's phase.
    pub phase: Phase,
    /// Why the run is in this phase.
    pub reason: String,
    /// When the run was submitted or, for an external run, when it started.
    pub created_ms: u64,
    /// When the run ended.
    pub ended_ms: Option<u64>,
    /// The parameters from the specification, plus the logged ones.
    pub parameters: BTreeMap<String, String>,
    /// The last value of each metric.
    pub metrics: BTreeMap<String, f64>,
    /// The run's tags.
    pub tags: BTreeMap<String, String>,
    /// The logged data. In runs returned by a client, `is_discarded` is also true if the experiment
    /// is discarded.
    pub tracking: RunTracking,
    /// The specification and status, or `None` for an external run. The status's tracking data has
    /// been moved to the `tracking` field above.
    pub workload: Option<(WorkloadSpec, JobStatus)>,
}

impl Run {
    /// Parses a run from its stored record.
    ///
    /// # Errors
    /// Fails if `json` is not a record of this kind.
    pub fn from_json(kind: &str, json: &[u8]) -> serde_json::Result<Self> {
        match kind {
            KIND_JOB => Self::from_workload::<Job>(json),
            KIND_COMMAND => Self::from_workload::<Command>(json),
            _ => {
                let mut record: RecordOf<ExternalRun> = serde_json::from_slice(json)?;
                let tracking = std::mem::take(&mut record.status.tracking);
                Ok(Self::from_record(
                    ExternalRun::NAME,
                    &record,
                    ExternalRun::row(&record),
                    tracking,
                ))
            }
        }
    }

    fn from_workload<K: Kind<Status = JobStatus, Spec: Into<WorkloadSpec>>>(
        json: &[u8],
    ) -> serde_json::Result<Self> {
        let mut record: RecordOf<K> = serde_json::from_slice(json)?;
        // Take the tracking data first, so that `row` does not build columns from it.
        let tracking = std::mem::take(&mut record.status.tracking);
        let mut run = Self::from_record(K::NAME, &record, K::row(&record), tracking);

        for (name, value) in workload::latest_metrics(&record.status) {
            run.metrics.entry(name).or_insert(value);
        }
        Ok(Self { workload: Some((record.spec.into(), record.status)), ..run })
    }

    fn from_record<S, T>(
        kind: &'static str,
        record: &Record<S, T>,
        row: ListRow,
        tracking: RunTracking,
    ) -> Self {
        let parameter = |(column, value): (&String, &Value)| {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            Some((column.strip_prefix("hyperparameters.")?.to_owned(), text))
        };

        Self {
            kind,
            id: record.id.clone(),
            name: tracking.title.clone().unwrap_or_else(|| record.name.to_string()),
            user: record.owner.clone(),
            experiment: tracking.experiment.as_deref().unwrap_or(DEFAULT_EXPERIMENT).to_owned(),
            parameters: row
                .columns
                .iter()
                .filter_map(parameter)
                .chain(tracking.parameters.clone())
                .collect(),
            metrics: tracking
                .metrics
                .iter()
                .map(|(name, last)| (name.clone(), last.value.0))
                .collect(),
            phase: row.phase,
            reason: row.reason,
            created_ms: row.created_ms,
            ended_ms: row.ended_ms,
            tags: record.tags.clone(),
            tracking,
            workload: None,
        }
    }
}
