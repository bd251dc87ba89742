//! Compares a run with its adopted copies. An adoption leaves the original in place, so any of them
//! may have trained further than the others.

use api::protocol::stored::{ADOPTED_FROM_TAG, StoredRun};
use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::model::ModelArtifact;
use api::{Generation, Step};

/// How far a run has come, and which run it continues.
#[derive(Clone, Copy, Debug)]
struct RunProgress<'a> {
    id: &'a str,
    adopted_from: Option<&'a str>,
    step: Option<Step>,
    generation: Generation,
    /// The original's generation when this copy was made, if that is known.
    adopted_generation: Option<Generation>,
}

impl<'a> RunProgress<'a> {
    fn of_stored(run: &'a StoredRun) -> Self {
        Self {
            id: run.id.as_str(),
            adopted_from: run.tags.get(ADOPTED_FROM_TAG).map(String::as_str),
            step: run.step().max(final_step(&run.spec, run.state, run.model.as_ref())),
            generation: run.generation,
            adopted_generation: run.adopted_generation,
        }
    }

    fn of_record(run: &'a Workload<WorkloadSpec>) -> Self {
        let status = &run.status;
        let checkpoint_step = status.checkpoint.as_ref().map(|checkpoint| checkpoint.step);
        Self {
            id: run.id.as_str(),
            adopted_from: run.tags.get(ADOPTED_FROM_TAG).map(String::as_str),
            step: checkpoint_step.max(final_step(&run.spec, status.phase, status.model.as_ref())),
            generation: status.generation,
            adopted_generation: Some(status.adopted_generation),
        }
    }

    /// Returns this run, the run that it continues, and so on, as far as they are in `runs`.
    fn lineage(self, runs: &[Self]) -> Vec<Self> {
        let original_of =
            |copy: &Self| runs.iter().find(|run| Some(run.id) == copy.adopted_from).copied();
        // Users can edit tags, so the chain may be a cycle.
        std::iter::successors(Some(self), original_of).take(runs.len() + 1).collect()
    }

    /// Returns the id that a run and all its copies lead back to. That run may no longer exist.
    fn first_id(self, runs: &[Self]) -> &'a str {
        let oldest = self.lineage(runs).pop().unwrap_or(self);
        oldest.adopted_from.unwrap_or(oldest.id)
    }

    /// Returns whether both runs are copies of one run, and this one is the better to continue.
    fn is_ahead_of(self, other: Self, runs: &[Self]) -> bool {
        if self.id == other.id || self.first_id(runs) != other.first_id(runs) {
            return false;
        }
        if self.step != other.step {
            return self.step > other.step;
        }

        // A program may save files that have no step. A copy then contains all of the original's
        // progress only if the original has not run again.
        self.lineage(runs).iter().any(|copy| {
            let has_run_again = copy.adopted_generation.is_some_and(|it| it < other.generation);
            copy.adopted_from == Some(other.id) && (self.step.is_some() || !has_run_again)
        })
    }

    fn is_furthest(self, runs: &[Self]) -> bool {
        !runs.iter().any(|run| run.is_ahead_of(self, runs))
    }
}

/// Returns the step at which a run succeeded, which may have no checkpoint. A command that has
/// succeeded cannot go any further.
fn final_step(spec: &WorkloadSpec, phase: Phase, model: Option<&ModelArtifact>) -> Option<Step> {
    match (phase, spec) {
        (Phase::Succeeded, WorkloadSpec::Job(_)) => model.map(|model| model.step),
        (Phase::Succeeded, _) => Some(Step(u64::MAX)),
        _ => None,
    }
}

/// Returns the furthest among each of `candidates` and its copies in the same project. If it is
/// unclear which copy is the furthest, returns all that may be.
pub(super) fn furthest_copies(runs: &[StoredRun], candidates: &[&StoredRun]) -> Vec<StoredRun> {
    let all: Vec<RunProgress<'_>> = runs.iter().map(RunProgress::of_stored).collect();
    let first_ids: Vec<&str> =
        runs.iter().map(|run| RunProgress::of_stored(run).first_id(&all)).collect();

    let mut chosen = vec![false; runs.len()];
    for candidate in candidates {
        let first_id = RunProgress::of_stored(candidate).first_id(&all);
        let copies: Vec<usize> = (0..runs.len())
            .filter(|&index| first_ids[index] == first_id)
            .filter(|&index| runs[index].project == candidate.project)
            .collect();
        for &index in &copies {
            chosen[index] = !copies.iter().any(|&other| all[other].is_ahead_of(all[index], &all));
        }
    }
    runs.iter()
        .zip(chosen)
        .filter(|(_, is_chosen)| *is_chosen)
        .map(|(run, _)| run.clone())
        .collect()
}

/// Returns the furthest copy or original of `record` among `runs`, if it is ahead of `record`.
pub fn further_copy(runs: &[StoredRun], record: &Workload<WorkloadSpec>) -> Option<StoredRun> {
    let own = RunProgress::of_record(record);
    let mut all: Vec<RunProgress<'_>> = runs.iter().map(RunProgress::of_stored).collect();
    all.push(own);

    let index = all.iter().position(|run| run.is_ahead_of(own, &all) && run.is_furthest(&all))?;
    runs.get(index).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(
        id: &'static str,
        adopted_from: Option<&'static str>,
        step: Option<u64>,
    ) -> RunProgress<'static> {
        RunProgress {
            id,
            adopted_from,
            step: step.map(Step),
            generation: Generation(1),
            adopted_generation: Some(Generation(1)),
        }
    }

    fn furthest(runs: &[RunProgress<'static>]) -> Vec<&'static str> {
        runs.iter().filter(|run| run.is_furthest(runs)).map(|run| run.id).collect()
    }

    #[test]
    fn the_furthest_checkpoint_of_a_run_and_its_copies_wins() {
        let copy = run("b", Some("a"), Some(720));
        assert_eq!(furthest(&[run("a", None, Some(1806)), copy]), ["a"]);
        assert_eq!(furthest(&[run("a", None, Some(720)), copy]), ["b"]);
        assert_eq!(furthest(&[run("c", Some("a"), Some(900)), copy]), ["c"]);
        assert_eq!(furthest(&[run("unrelated", None, Some(900)), copy]), ["unrelated", "b"]);

        let chain = [run("a", None, Some(1806)), copy, run("c", Some("b"), Some(900))];
        assert_eq!(furthest(&chain), ["a"]);
    }

    #[test]
    fn a_copy_without_steps_wins_only_if_the_original_has_not_run_again() {
        let original = run("a", None, None);
        let copy = run("b", Some("a"), None);
        assert_eq!(furthest(&[original, copy]), ["b"]);

        let resumed = RunProgress { generation: Generation(2), ..original };
        assert_eq!(furthest(&[resumed, copy]), ["a", "b"]);
    }
}
