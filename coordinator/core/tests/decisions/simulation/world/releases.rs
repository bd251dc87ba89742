//! Simulates workers of earlier releases, which cannot stream data, and their upgrade.

use api::ids::TaskId;
use api::protocol::session::{Assignment, RankReport};
use api::spec::command::CommandSpec;
use serde_json::json;

use super::World;

/// The ranks stream a channel with this URI even if the job does not ask for it.
const LARGE_DATA_URI: &str = "s3://b/large";

impl World {
    /// Restarts a worker with the release that has this compatibility level.
    pub(super) fn install_release(&mut self, name: &'static str, level: u32) {
        if self.worker(name).level != level {
            self.worker(name).level = level;
            self.restart_worker(name);
        }
    }

    /// Lets rank 0 of a job with large data report that it streams, if its release can.
    pub(super) fn report_automatic_streaming(&mut self, name: &'static str, task: &TaskId) {
        let worker = self.worker(name);
        let can_stream = worker.level >= CommandSpec::STREAMING_LEVEL;
        let process = worker.process(task);
        let Assignment::Train(train) = &process.assignment else { return };

        let is_rank_zero = process.rank.is_some_and(|rank| rank.0 == 0);
        let has_large_data = train.spec.channels.values().any(|it| it.uri == LARGE_DATA_URI);
        if can_stream && is_rank_zero && has_large_data {
            let report = json!({ "channel": "train", "streamed": true });
            let channels = vec![serde_json::from_value(report).expect("a report")];
            worker.report(task, RankReport::Data { channels });
        }
    }

    /// Asserts that a task that streams its data starts only on a worker that can stream.
    pub(super) fn check_worker_can_stream(
        &mut self,
        name: &str,
        task: &TaskId,
        assignment: &Assignment,
    ) {
        let is_requested = match assignment {
            Assignment::Train(train) => train.spec.channels.values().any(|it| it.is_streamed()),
            Assignment::Command(command) => !command.spec.streamed_channels.is_empty(),
            Assignment::Serve(_) => false,
        };
        // The generation that chose to stream was placed before the leader could know.
        let first_generation = self.audit.first_streaming_generations.get(&task.workload);
        let is_automatic = first_generation.is_some_and(|first| task.generation > *first);
        if !is_requested && !is_automatic {
            return;
        }

        let can_stream = |name: &str| self.workers[name].level >= CommandSpec::STREAMING_LEVEL;
        assert!(can_stream(name), "a worker that cannot stream gets `{task}`");

        if !self.workers.keys().all(|other| can_stream(other)) {
            let cause = if is_requested { "requested" } else { "automatic" };
            self.coverage.add(&format!("{cause} streams beside old workers"), 1);
        }
    }
}
