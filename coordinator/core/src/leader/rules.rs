//! Records the verdicts of monitoring rules, which workers evaluate on a workload's metrics, and
//! stops the workload if a rule requires it.

use api::Rank;
use api::display::truncate;
use api::job::DivergencePolicy;
use api::records::Phase;
use api::rules::{MAX_MILESTONES, Milestone, RuleCheck, RuleState, RuleVerdict};
use api::spec::WorkloadSpec;

use super::Leader;
use super::index::Workload;
use crate::draft::DecisionBuilder;

/// Maximum length of a verdict's explanation.
const MAX_VERDICT_CHARS: usize = 800;

impl Workload {
    fn should_stop_for_rule(&self, name: &str) -> bool {
        let Some(rule) = self.spec.rules().get(name) else { return false };
        // A diverging job fails on its own, with a better message. A stop would race with that
        // failure for the final state.
        let fails_on_its_own = matches!(&self.spec, WorkloadSpec::Job(job) if job.stop.divergence == DivergencePolicy::Stop)
            && rule.effective_check(name) == Some(RuleCheck::NotFinite)
            && rule.metric.is_none();
        rule.stop && !fails_on_its_own
    }

    /// Returns a reason such as "violated rule `stall`: …" if a rule stopped the workload.
    pub(super) fn describe_broken_rule(&self) -> Option<String> {
        let name = self.status.stopped_by.as_ref()?;
        let verdict = self.status.findings().find(|verdict| verdict.rule == *name)?;
        Some(format!("violated rule `{name}`: {}", verdict.text))
    }
}

impl Leader {
    /// Records a rank's rule verdicts and milestones. A milestone summarizes a metric after a given
    /// number of reported values.
    ///
    /// Reports may be duplicated, and a restarted process evaluates from scratch. So a verdict
    /// never returns to an earlier state, and only the first milestone for each count is stored.
    pub(super) fn record_verdicts(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        rank: Rank,
        verdicts: Vec<RuleVerdict>,
        milestones: Vec<Milestone>,
    ) {
        let mut rules = workload.status.rules.clone();
        let mut recorded_milestones = workload.status.milestones.clone();
        let mut stopped_by = None;
        for RuleVerdict { rule, state, text, .. } in verdicts {
            let is_updatable = |recorded_verdict: &&mut RuleVerdict| {
                recorded_verdict.rule == rule && recorded_verdict.state != RuleState::Found
            };
            let Some(recorded_verdict) = rules.iter_mut().find(is_updatable) else { continue };

            let rank_prefix =
                if rank == Rank(0) { String::new() } else { format!("rank {}: ", rank.0) };
            let text = truncate(&(rank_prefix + &text), MAX_VERDICT_CHARS);
            if state < recorded_verdict.state
                || (state, &text) == (recorded_verdict.state, &recorded_verdict.text)
            {
                continue;
            }

            *recorded_verdict =
                RuleVerdict { rule: rule.clone(), state, text, time_ms: self.now.0 };
            draft.explain_decision(format!("`{}`: {recorded_verdict}", workload.id));
            if state == RuleState::Found && workload.should_stop_for_rule(&rule) {
                stopped_by.get_or_insert(rule);
            }
        }

        for milestone in milestones {
            if let Err(index) = recorded_milestones
                .binary_search_by_key(&milestone.count, |recorded_milestone| {
                    recorded_milestone.count
                })
                && recorded_milestones.len() < MAX_MILESTONES
            {
                draft.explain_inaction(format!(
                    "`{}`: recorded mark {}",
                    workload.id, milestone.count
                ));
                recorded_milestones.insert(index, milestone);
            }
        }

        if (&rules, &recorded_milestones) == (&workload.status.rules, &workload.status.milestones) {
            return draft
                .explain_inaction(format!("`{}`: nothing new from its rules", workload.id));
        }

        let mut record = self.record_with_current_usage(workload);
        let status = &mut record.status;
        status.rules = rules;
        status.milestones = recorded_milestones;

        let is_active = matches!(status.phase, Phase::Queued | Phase::Starting | Phase::Running)
            && !status.stop_requested;
        let should_stop = is_active && stopped_by.is_some();
        if should_stop {
            status.stopped_by = stopped_by;
        }

        let workload = self.write_workload_without_history(draft, record);
        if should_stop {
            self.stop_workload(draft, &workload);
        }
    }
}
