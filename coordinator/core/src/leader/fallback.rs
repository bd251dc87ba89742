//! The checkpoint that a job should continue from is damaged: the job goes back to the newest one before it.
//!
//! A damaged checkpoint is marked, not deleted: the fault may be the store's and pass. A job that has
//! checkpoints never starts from the beginning. If none can be restored it fails, and a resume tries the
//! newest one again.

use api::ids::Rank;
use api::protocol::session::ExitCause;
use api::records::{CheckpointRecord, Failure, KIND_CHECKPOINT, Phase, Placement};

use super::Leader;
use super::engine::leave_gang;
use super::gang::{End, START_WAIT_MS};
use super::index::{Job, Workload};
use super::retain::checkpoints;
use crate::decision::Millis;
use crate::draft::Draft;
use crate::records::Records;
use crate::text::count;
use crate::transaction::RecordKey;

impl Leader {
    /// If the job failed because it could not restore its checkpoint, it continues from an older one, or fails
    /// if there is none. That does not count as a failure: each time there is one fewer to try.
    ///
    /// In all other cases the failure is returned. Among them: other ranks have restored the checkpoint, so that
    /// the host is at fault; and the job is to stop anyway.
    pub(super) fn go_back(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        job: &Workload,
        mut failure: Failure,
    ) -> Option<Failure> {
        let now = self.now;
        let ExitCause::Code { damaged: Some(step), .. } = failure.cause else {
            return Some(failure);
        };
        if job.status.checkpoint.as_ref().is_none_or(|fact| fact.step != step)
            || job.status.stop_asked
        {
            return Some(failure);
        }
        let what = job.describe(&failure);
        // The processes of a command do not all read it, so the others can tell nothing.
        if let Some(job) = job.job().filter(|job| !job.is_program()) {
            // Ranks read a checkpoint only after they have dropped what they held. So an earlier state proves nothing,
            // and only ranks that have ended or reported since count.
            let has_restored = |end: &End| {
                self.has_held(job, end.rank)
                    && !matches!(end.cause(), ExitCause::Code { damaged: Some(_), .. })
            };
            if self.gangs.get(&job.id).is_some_and(|gang| gang.ends.iter().any(has_restored)) {
                // It is tried again, unless the others can go on without this rank's host.
                if (self.members(job, failure.rank).holders == 0
                    || failure.rank.is_some_and(|rank| self.has_held(job, rank)))
                    && let ExitCause::Code { retryable, damaged, .. } = &mut failure.cause
                {
                    (*retryable, *damaged) = (true, None);
                }
                return Some(failure);
            }
            let is_patient = now.since(Millis(failure.time_ms)) < START_WAIT_MS;
            if let Some(other) = self.still_restores(job, failure.rank, now).filter(|_| is_patient)
            {
                let text =
                    format!("{what}; waiting whether rank {} can restore the checkpoint", other.0);
                draft.waits(&job.id, &text);
                return None;
            }
        }
        let all = checkpoints(records, &job.id);
        let all: Vec<CheckpointRecord> = all.into_iter().filter_map(|(_, record)| record).collect();
        let is_older =
            |record: &&CheckpointRecord| record.damaged.is_none() && record.fact.step < step;
        let (phase, from, reason) = match all.iter().rev().find(is_older) {
            Some(older) => {
                let why = Some(failure.cause.to_string());
                let newest = all.iter().filter(|record| record.fact.step == step);
                newest.for_each(|record| mark(draft, record, why.clone()));
                let from = older.fact.step.0;
                let reason = format!("{what}; going back to the checkpoint at step {from}");
                (Phase::Queued, Some(older.fact.clone()), reason)
            }
            None => {
                let damaged: Vec<_> =
                    all.iter().filter(|record| record.damaged.is_some()).collect();
                damaged.iter().for_each(|record| mark(draft, record, None));
                let others = match damaged.len() {
                    0 => String::new(),
                    n => format!("; {} failed in the same way", count(n, "newer checkpoint")),
                };
                let reason = format!(
                    "{what}{others}: repair the store and continue with `cluster resume {}`, or submit \
                     the job under another name",
                    job.id
                );
                let newest = all.last().map(|record| record.fact.clone());
                (Phase::Failed, newest.or(job.status.checkpoint.clone()), reason)
            }
        };
        let generation = failure.generation;
        self.change(draft, job, |status| {
            leave_gang(status, phase, reason.clone(), now);
            status.checkpoint = from;
            status.add_failure(&failure);
            status.first_cause = Some(failure);
        });
        draft.note(&job.id, generation, None, reason);
        self.forget_secret(draft, job);
        None
    }

    /// A rank of the gang, other than `without`, that has neither ended nor reported whether it can restore the
    /// checkpoint.
    fn still_restores(&self, job: Job<'_>, without: Option<Rank>, now: Millis) -> Option<Rank> {
        let away = self.away(job, now);
        let gang = self.gangs.get(&job.id)?;
        let still = |place: &&Placement| {
            let is_there =
                self.workers.task(&job, place).is_some() || Some(&place.worker) == away.as_ref();
            let has_reported = gang.ends.iter().any(|end| end.rank == place.rank);
            is_there && !has_reported && Some(place.rank) != without
        };
        job.gang().iter().find(still).map(|place| place.rank)
    }
}

/// Records why a checkpoint cannot be restored, or that it may be tried again.
fn mark(draft: &mut Draft, record: &CheckpointRecord, damaged: Option<String>) {
    let id = CheckpointRecord::id(&record.job, record.fact.step);
    let record = CheckpointRecord { damaged, ..record.clone() };
    draft.put(RecordKey::new(KIND_CHECKPOINT, id), &record);
}
