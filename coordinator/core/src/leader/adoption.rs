//! Queues a run adopted from another cluster. The coordinator's I/O layer has already copied the
//! run's checkpoints and files to a new ID.

use api::protocol::stored::StoredRun;
use api::records::{CheckpointRecord, JobStatus, KIND_CHECKPOINT, KIND_JOB, Phase, Workload};
use api::tracking::RunTracking;

use super::Leader;
use super::archive::{required_record_keys, restore_from_archive};
use super::client::RecordOrigin;
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::ownership::tag_from_marker;
use crate::records::Records;
use crate::transaction::RecordKey;
use crate::{names, stored_run};

impl Leader {
    /// Records the run as if it had been stopped and resumed here.
    pub(super) fn queue_adopted(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        run: StoredRun,
        allow_changed_data: bool,
    ) -> Result<RecordKey, Rejection> {
        let mut spec = run.spec;
        let name = names::stored_name(records, origin.project(), spec.kind(), &run.name);
        stored_run::set_spec_name(&mut spec, &name);
        self.check_submit(records, origin, &mut spec)?;

        let mut tracking = RunTracking { datasets: run.datasets, ..RunTracking::default() };
        if let Some(title) = spec.take_experiment() {
            self.join_experiment(draft, records, origin, &title, &mut tracking)?;
        }
        restore_from_archive(draft, records, required_record_keys(&spec));
        names::set_newest(draft, records, &spec, &run.id);

        let now_ms = self.now.0;
        let status = JobStatus {
            phase: Phase::Queued,
            reason: format!("adopted from cluster {}", tag_from_marker(&run.cluster)),
            generation: run.generation,
            adopted_generation: run.generation,
            checkpoint: run.checkpoints.last().cloned(),
            fingerprint: run.fingerprint,
            allow_unverified_data: allow_changed_data && spec.kind() == KIND_JOB,
            provenance: run.provenance,
            submitted_ms: now_ms,
            accounted_ms: Some(now_ms),
            tracking,
            ..JobStatus::default()
        };
        for fact in run.checkpoints {
            let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(&run.id, fact.step));
            let job = run.id.clone();
            draft.put(
                key,
                &CheckpointRecord { job, fact, committed_ms: now_ms, damage_reason: None },
            );
        }

        let record = Workload {
            owner: origin.owner.clone(),
            project: origin.project.clone(),
            tags: run.tags,
            ignored_settings: origin.ignored_settings_of(&spec),
            ..Workload::from_parts(run.id, name, spec, status)
        };
        Ok(self.write_workload(draft, record).key())
    }
}
