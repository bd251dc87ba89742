//! Keeps the processes of some commands on workers of one release during a rolling upgrade.
//!
//! Each worker brings its own copy of the Python library. At [`CommandSpec::STREAMING_LEVEL`], some
//! algorithms changed the messages that their processes exchange, so a mixed gang would hang. These
//! commands always restart as a whole, so no process joins a running gang.
//!
//! Their checkpoints changed too. An earlier worker would not recognize the checkpoint of a large
//! table and would start over, so a command never moves from upgraded workers back to earlier ones.

use std::borrow::Cow;

use api::records;
use api::spec::WorkloadSpec;
use api::spec::command::CommandSpec;

use super::Leader;
use super::index::Workload;
use super::resource_request::ResourceRequest;
use super::workers::Worker;

/// The modules whose messages changed. SageMaker's built-in algorithms run them too.
const SINGLE_RELEASE_MODULES: [&str; 3] =
    ["algorithms.automl", "algorithms.lightgbm", "algorithms.xgboost"];

fn runs_changed_module(spec: &WorkloadSpec) -> bool {
    let WorkloadSpec::Command(spec) = spec else { return false };
    spec.module().is_some_and(|module| SINGLE_RELEASE_MODULES.contains(&module))
}

/// Returns whether the workload can run on earlier or on upgraded workers, but not on both at once.
fn needs_single_release(workload: &Workload) -> bool {
    // An earlier leader does not record which release wrote a checkpoint.
    let is_resuming = workload.status.checkpoint.is_some();

    runs_changed_module(&workload.spec)
        && (workload.task_count_range().1 > 1 || is_resuming)
        && workload.min_worker_level() < CommandSpec::STREAMING_LEVEL
}

fn is_upgraded(worker: &Worker) -> bool {
    worker.feature_level >= CommandSpec::STREAMING_LEVEL
}

impl Leader {
    /// Returns the level that a worker needs to resume the workload from now on.
    pub(super) fn resume_level(&self, record: &records::Workload<WorkloadSpec>) -> u32 {
        let status = &record.status;
        if !runs_changed_module(&record.spec) {
            return status.resume_level;
        }

        let mut workers = status.gang.iter().map(|placement| self.workers.get(&placement.worker));
        let is_on_upgraded =
            !status.gang.is_empty() && workers.all(|worker| worker.is_some_and(is_upgraded));
        // The release of the cluster that wrote an adopted checkpoint is unknown.
        let has_adopted_checkpoint = status.adopted_generation.0 > 0 && status.checkpoint.is_some();

        if is_on_upgraded || has_adopted_checkpoint {
            return status.resume_level.max(CommandSpec::STREAMING_LEVEL);
        }
        status.resume_level
    }

    /// Returns the request with which to place a workload, limited to one release if necessary.
    ///
    /// The choice ignores other jobs, so that it does not change while they are being preempted.
    pub(super) fn placement_request<'a>(&self, workload: &'a Workload) -> Cow<'a, ResourceRequest> {
        let request = workload.resource_request();
        if !needs_single_release(workload) || !self.has_mixed_releases() {
            return Cow::Borrowed(request);
        }

        let level = CommandSpec::STREAMING_LEVEL;
        let on_upgraded = ResourceRequest { min_worker_level: level, ..request.clone() };
        let on_earlier = ResourceRequest { max_worker_level: Some(level - 1), ..request.clone() };
        let could_fit = |request: &ResourceRequest| {
            self.task_capacity_excluding_endpoints(request) >= workload.task_count_range().0
        };

        // Prefer the upgraded workers, because the others are about to be stopped.
        let must_use_earlier = !could_fit(&on_upgraded) && could_fit(&on_earlier);
        Cow::Owned(if must_use_earlier { on_earlier } else { on_upgraded })
    }

    /// Returns a suffix for the wait reason, or an empty string if any release will do.
    pub(super) fn describe_release_restriction(&self, workload: &Workload) -> String {
        let Cow::Owned(request) = self.placement_request(workload) else { return String::new() };
        let release = if request.max_worker_level.is_some() { "earlier" } else { "new" };
        format!(
            "; its processes cannot mix releases, so only workers of the {release} release count: \
             finish the upgrade"
        )
    }

    /// Returns whether the workload needs one release, and its gang is not known to have just one.
    /// A worker may have been upgraded since an earlier leader placed the gang.
    pub(super) fn may_mix_releases(&self, workload: &Workload) -> bool {
        let upgrade_states =
            || workload.gang().iter().map(|it| self.workers.get(&it.worker).map(is_upgraded));
        needs_single_release(workload)
            && !upgrade_states().all(|state| state == Some(true))
            && !upgrade_states().all(|state| state == Some(false))
    }

    fn has_mixed_releases(&self) -> bool {
        let live_workers = || self.workers.values().filter(|worker| !worker.is_lost);
        live_workers().any(is_upgraded) && !live_workers().all(is_upgraded)
    }
}
