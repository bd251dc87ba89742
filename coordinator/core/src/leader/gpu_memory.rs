//! Gives a job whose GPU is out of memory one more attempt, with flat collectives.
//!
//! Hierarchical collectives send fewer bytes, but need larger buffers. A job that nearly fills its
//! GPUs may fit only without them. Both kinds give the same bits.

use api::job::{GradientPrecision, JobSpec, Precision};
use api::protocol::session::ExitCause;
use api::records::{GenerationFailure, Phase};

use super::Leader;
use super::engine::finish_generation;
use super::gang::TaskOutcome;
use super::index::Job;
use crate::draft::DecisionBuilder;

/// How ranks describe a failed allocation. A new leader may have only this text,
/// from the rank's exit, because workers do not resend a report that was acknowledged.
const OUT_OF_MEMORY_TEXT: &str = "the GPU is out of memory";
/// How ranks describe `ncclUnhandledCudaError`. NCCL has no code for a failed allocation, and its
/// own text varies or is empty.
const NCCL_CUDA_ERROR_TEXT: &str = "failed with NCCL error 1:";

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

        // Ranks survive an NCCL error. Regrouping keeps their state, so it is tried first.
        let nccl_keeps_failing = gang.outcomes.iter().any(has_nccl_cuda_error)
            && self.failure_count_including(job, failure) > job.recovery().max_failures;
        let may_lack_memory = nccl_keeps_failing || gang.outcomes.iter().any(is_out_of_gpu_memory);
        if !may_lack_memory || !can_switch_collectives(job) {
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
            if nccl_keeps_failing {
                status.failures = 0;
            }
        });
        draft.publish_note(&job.id, failure.generation, None, reason);
        self.forget_generation_secret(draft, &job);
        true
    }
}

fn is_out_of_gpu_memory(outcome: &TaskOutcome) -> bool {
    match (&outcome.report, &outcome.exit) {
        (Some(report), _) if report.out_of_gpu_memory => true,
        (_, Some(ExitCause::Code { message, .. })) => message.contains(OUT_OF_MEMORY_TEXT),
        _ => false,
    }
}

fn has_nccl_cuda_error(outcome: &TaskOutcome) -> bool {
    outcome.report.as_ref().is_some_and(|report| report.message.contains(NCCL_CUDA_ERROR_TEXT))
}

fn supports_flat_collectives(spec: &JobSpec) -> bool {
    spec.resources.precision != Precision::Fp8
        && spec.parallel.gradient_precision != GradientPrecision::Bf16
        && spec.parallel.shard_group.is_none()
        && !spec.output.requests_shards()
}

fn can_switch_collectives(job: Job<'_>) -> bool {
    let has_collectives = job.status.gang.len() > 1;
    let supports_flat = job.spec.is_some_and(supports_flat_collectives);
    has_collectives && supports_flat && !job.status.flat_collectives && !job.status.stop_requested
}
