//! Decides with how many processes a command (a workload that runs a user's program) may run.
//!
//! Within the range that the user gave, a size must be a multiple of the replica group size, and
//! must fit the program's global batch if the program has reported which sizes do.

use std::collections::BTreeSet;

use api::records::{Phase, ProcessMode};
use api::spec::WorkloadSpec;
use api::spec::command::MAX_FITTING_SIZES;

use super::Leader;
use super::engine::finish_generation;
use super::index::Workload;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

impl Workload {
    /// Returns the number of processes that are placed and replaced together.
    pub(super) fn group_size(&self) -> usize {
        match &self.spec {
            WorkloadSpec::Command(spec) => spec.group_size() as usize,
            WorkloadSpec::Job(_) | WorkloadSpec::Replicas(_) => 1,
        }
    }

    /// Rounds a number of processes down to whole replica groups.
    pub(super) fn round_down_to_groups(&self, count: usize) -> usize {
        count - count % self.group_size()
    }

    /// Returns the largest allowed size up to `limit`, which is at least the minimum size.
    pub(super) fn largest_size_up_to(&self, limit: u32) -> u32 {
        match self.status.fitting_sizes.range(..=limit).next_back() {
            Some(size) => *size,
            None => self.round_down_to_groups(limit as usize) as u32,
        }
    }
}

impl Leader {
    /// Records the sizes that fit a program's batch. If the current size is not among them, the
    /// command starts again, which is not a failure.
    pub(super) fn record_fitting_sizes(
        &mut self,
        draft: &mut DecisionBuilder,
        command: &Workload,
        reported_sizes: &[u32],
    ) {
        let WorkloadSpec::Command(spec) = &command.spec else { return };
        if !matches!(command.phase(), Phase::Starting | Phase::Running)
            || command.status.process_mode != ProcessMode::Plain
            || command.group_size() > 1
        {
            return;
        }

        // A report only narrows the choice. Otherwise two training calls with different batches
        // could restart the command in turn, forever.
        let known_sizes = &command.status.fitting_sizes;
        let is_allowed = |size: &u32| {
            (spec.ranks.min()..=spec.ranks.max()).contains(size)
                && (known_sizes.is_empty() || known_sizes.contains(size))
        };
        let sizes: BTreeSet<u32> =
            reported_sizes.iter().copied().filter(is_allowed).take(MAX_FITTING_SIZES).collect();

        // If no reported size is allowed, the program fails with its own explanation.
        let has_no_allowed_size = sizes.is_empty() && !reported_sizes.is_empty();
        if has_no_allowed_size || sizes == *known_sizes {
            return;
        }

        let current_size = command.gang().len();
        if sizes.is_empty() || sizes.contains(&(current_size as u32)) {
            return self.update_status(draft, command, |status| status.fitting_sizes = sizes);
        }

        let now = self.now;
        let size_names: Vec<String> = sizes.iter().map(u32::to_string).collect();
        let reason = format!(
            "{} cannot keep the program's global batch; starting again with {}",
            format_count(current_size, "process"),
            size_names.join(" or ")
        );
        draft.publish_note(&command.id, command.generation(), None, reason.clone());
        self.update_status(draft, command, |status| {
            status.fitting_sizes = sizes;
            finish_generation(status, Phase::Queued, reason, now);
        });
    }
}
