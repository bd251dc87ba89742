//! Records what workers have found in the points of a workload, and stops it if a rule says so.

use api::Rank;
use api::job::Divergence;
use api::records::Phase;
use api::rules::{Check, MARKS_MAX, Mark, RuleState, Verdict};
use api::shown::clip;
use api::spec::Spec;

use super::Leader;
use super::index::Workload;
use crate::draft::Draft;

/// Longest evidence.
const TEXT_CHARS_MAX: usize = 800;

impl Workload {
    fn is_stopped_by(&self, name: &str) -> bool {
        let Some(rule) = self.spec.rules().get(name) else { return false };
        // Such a job fails by itself, with a better message. A stop would make its last state a matter of chance.
        let fails = matches!(&self.spec, Spec::Job(job) if job.stop.divergence == Divergence::Stop)
            && rule.check_of(name) == Some(Check::NotFinite)
            && rule.metric.is_none();
        rule.stop && !fails
    }

    /// "broke the rule `stall`: …", if it stops for this reason.
    pub(super) fn broken_rule(&self) -> Option<String> {
        let name = self.status.stopped_by.as_ref()?;
        let verdict = self.status.findings().find(|verdict| verdict.rule == *name)?;
        Some(format!("broke the rule `{name}`: {}", verdict.text))
    }
}

impl Leader {
    /// A report may come twice, and a new process begins anew: verdicts only advance, and the first mark counts.
    pub(super) fn judged(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
        rank: Rank,
        (verdicts, marks): (Vec<Verdict>, Vec<Mark>),
    ) {
        let (mut rules, mut all) = (workload.status.rules.clone(), workload.status.marks.clone());
        let mut stopped_by = None;
        for Verdict { rule, state, text, .. } in verdicts {
            let is_open =
                |known: &&mut Verdict| known.rule == rule && known.state != RuleState::Found;
            let Some(known) = rules.iter_mut().find(is_open) else { continue };
            let from = if rank == Rank(0) { String::new() } else { format!("rank {}: ", rank.0) };
            let text = clip(&(from + &text), TEXT_CHARS_MAX);
            if state < known.state || (state, &text) == (known.state, &known.text) {
                continue;
            }
            *known = Verdict { rule: rule.clone(), state, text, time_ms: self.now.0 };
            draft.decided(format!("`{}`: {known}", workload.id));
            if state == RuleState::Found && workload.is_stopped_by(&rule) {
                stopped_by.get_or_insert(rule);
            }
        }
        for mark in marks {
            if let Err(at) = all.binary_search_by_key(&mark.count, |known| known.count)
                && all.len() < MARKS_MAX
            {
                draft.because(format!("`{}`: recorded mark {}", workload.id, mark.count));
                all.insert(at, mark);
            }
        }
        if (&rules, &all) == (&workload.status.rules, &workload.status.marks) {
            return draft.because(format!("`{}`: nothing new from its rules", workload.id));
        }
        let mut record = self.accounted(workload);
        let status = &mut record.status;
        (status.rules, status.marks) = (rules, all);
        let goes_on = matches!(status.phase, Phase::Queued | Phase::Starting | Phase::Running)
            && !status.stop_asked;
        let stops = goes_on && stopped_by.is_some();
        if stops {
            status.stopped_by = stopped_by;
        }
        let workload = self.put_quietly(draft, record);
        if stops {
            self.stop(draft, &workload);
        }
    }
}
