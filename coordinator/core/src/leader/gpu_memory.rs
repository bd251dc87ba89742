//! Gives a job whose GPU is out of memory one more attempt, with flat collectives.
//!
//! Hierarchical collectives send fewer bytes, but need larger buffers. A job that nearly fills its
//! GPUs may fit only without them. Both kinds give the same bits.

use api::records::{GenerationFailure, Phase};
use api::spec::command::CommandSpec;

use super::Leader;
use super::engine::finish_generation;
use super::index::Job;
use crate::draft::DecisionBuilder;

impl Leader {
    /// Requeues the job if flat collectives may let it fit, and returns whether it did. This does
    /// not count towards the failure limit, since it happens only once.
    pub(super) fn fall_back_to_flat_collectives(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        failure: &GenerationFailure,
    ) -> bool {
        let Some(gang) = self.gangs.get(&job.id) else { return false };
        let mut reports = gang.outcomes.iter().filter_map(|outcome| outcome.report.as_ref());
        if !reports.any(|report| report.out_of_gpu_memory) || !can_switch_collectives(job) {
            return false;
        }

        let now = self.now;
        let reason = format!(
            "{}; retrying with collectives that need less memory, but send more bytes",
            job.describe_failure(failure)
        );
        self.update_status(draft, &job, |status| {
            status.add_failure(failure);
            finish_generation(status, Phase::Queued, reason.clone(), now);
            status.flat_collectives = true;
        });
        draft.publish_note(&job.id, failure.generation, None, reason);
        self.forget_generation_secret(draft, &job);
        true
    }
}

fn can_switch_collectives(job: Job<'_>) -> bool {
    let has_collectives = !job.is_user_program() && job.status.gang.len() > 1;
    let supports_flat = job.min_worker_level() < CommandSpec::LARGE_MODEL_LEVEL;
    has_collectives && supports_flat && !job.status.flat_collectives && !job.status.stop_requested
}
