//! Queues a run of another cluster, whose checkpoints and files the shell has copied to a new id.

use api::protocol::stored::StoredRun;
use api::records::{CheckpointRecord, JobStatus, KIND_CHECKPOINT, Phase, Workload};
use api::tracking::Tracking;

use super::Leader;
use super::archive::{fetch, needs};
use super::client::Origin;
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::ownership::tag_of_mark;
use crate::records::Records;
use crate::transaction::RecordKey;
use crate::{names, stored_run};

impl Leader {
    /// Records the run as if it had been stopped and resumed here.
    pub(super) fn queue_adopted(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        run: StoredRun,
    ) -> Result<RecordKey, Refusal> {
        let mut spec = run.spec;
        let name = names::claim(records, origin.project(), spec.kind(), &run.name);
        stored_run::rename(&mut spec, &name);
        self.check_submit(records, origin, &mut spec)?;

        let mut tracking = Tracking { datasets: run.datasets, ..Tracking::default() };
        if let Some(title) = spec.take_experiment() {
            self.join_experiment(draft, records, origin, &title, &mut tracking)?;
        }
        fetch(draft, records, needs(&spec));
        names::set_newest(draft, records, &spec, &run.id);

        let now_ms = self.now.0;
        let status = JobStatus {
            phase: Phase::Queued,
            reason: format!("adopted from cluster {}", tag_of_mark(&run.cluster)),
            generation: run.generation,
            adopted_generation: run.generation,
            checkpoint: run.checkpoints.last().cloned(),
            fingerprint: run.fingerprint,
            provenance: run.provenance,
            submitted_ms: now_ms,
            accounted_ms: Some(now_ms),
            tracking,
            ..JobStatus::default()
        };
        for fact in run.checkpoints {
            let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(&run.id, fact.step));
            let job = run.id.clone();
            draft.put(key, &CheckpointRecord { job, fact, committed_ms: now_ms, damaged: None });
        }

        let record = Workload {
            owner: origin.owner.clone(),
            project: origin.project.clone(),
            tags: run.tags,
            ..Workload::of(run.id, name, spec, status)
        };
        Ok(self.put(draft, record).key())
    }
}
