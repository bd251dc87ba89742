//! Evaluates a workload's rules on one process's metric points as they arrive. A *rule* detects a
//! problem such as overfitting, and a *finding* is a detected problem. A *milestone* (or mark) is a
//! summary of one metric, taken after a given number of values.
//!
//! No coordinator is involved, so a leader change loses nothing. There is no I/O: the caller
//! supplies the points and the time.

mod evaluator;
mod names;
#[cfg(test)]
mod tests;
mod trend;

use std::collections::BTreeMap;

use api::protocol::session::RankReport;
use api::rules::{MetricWatch, Milestone, MilestoneSchedule};

use self::evaluator::RuleEvaluator;
use self::names::MetricNames;

/// Each report rewrites a record, so reports are throttled. Findings are sent immediately.
const MIN_REPORT_INTERVAL_MS: u64 = 50;
/// A longer gap between ticks means that the worker or its host was paused, so the excess is not
/// counted.
const MAX_TICK_MS: u64 = 5_000;

/// Watches one process.
pub(crate) struct RuleWatcher {
    evaluators: Vec<RuleEvaluator>,
    names: MetricNames,
    milestone_tracker: Option<MarkTracker>,
    /// The last step of each metric. Tracked only for ranks, whose steps are known to increase.
    last_steps: Option<BTreeMap<String, u64>>,
    /// Processes other than rank 0 are checked only for resource usage and non-finite values.
    is_rank_zero: bool,
    /// The uninterrupted running time. `None` during setup or while waiting for the group.
    running_ms: Option<u64>,
    last_tick_ms: Option<u64>,
    last_report_ms: Option<u64>,
}

impl RuleWatcher {
    pub(crate) fn new(
        MetricWatch { rules, marks }: MetricWatch,
        is_rank: bool,
        is_rank_zero: bool,
    ) -> Self {
        let new_evaluator = |(name, rule)| RuleEvaluator::new(name, rule, is_rank);
        Self {
            evaluators: rules.into_iter().filter_map(new_evaluator).collect(),
            names: MetricNames::default(),
            milestone_tracker: marks.map(MarkTracker::new),
            last_steps: is_rank.then(BTreeMap::new),
            is_rank_zero,
            running_ms: None,
            last_tick_ms: None,
            last_report_ms: None,
        }
    }

    /// Processes a metric value. `step` is set if the program specified one.
    pub(crate) fn observe_point(&mut self, name: &str, step: Option<u64>, value: f64) {
        if let Some((last_steps, step)) = self.last_steps.as_mut().zip(step) {
            // Only rank 0 reports steps, so this process is now rank 0 even if it started with
            // another rank.
            self.is_rank_zero = true;
            match last_steps.get_mut(name) {
                // The group rolled back to a checkpoint. Repeated steps count as progress but are
                // not evaluated again.
                Some(last_step) if *last_step >= step => return self.observe_progress(Some(name)),
                Some(last_step) => *last_step = step,
                None => drop(last_steps.insert(name.to_owned(), step)),
            }
        }

        if self.names.add(name) {
            self.evaluators.iter_mut().for_each(|evaluator| evaluator.select_metrics(&self.names));
        }
        if !names::is_system(name) {
            self.observe_progress(Some(name));
        }

        for evaluator in
            self.evaluators.iter_mut().filter(|it| self.is_rank_zero || it.applies_to_all_ranks())
        {
            evaluator.observe_point(name, step, value, &self.names, self.running_ms);
        }
        if let Some(milestone_tracker) =
            self.milestone_tracker.as_mut().filter(|_| self.is_rank_zero)
        {
            milestone_tracker.observe_point(name, value);
        }
    }

    /// Records that the program wrote output or a value of `metric`.
    pub(crate) fn observe_progress(&mut self, metric: Option<&str>) {
        self.evaluators
            .iter_mut()
            .for_each(|evaluator| evaluator.observe_progress(metric, self.running_ms));
    }

    /// Advances the clock, about once a second. `now_ms` may come from any monotonic clock.
    pub(crate) fn tick(&mut self, now_ms: u64, is_running: bool, is_rank_zero: bool) {
        let elapsed_ms = now_ms.saturating_sub(self.last_tick_ms.replace(now_ms).unwrap_or(now_ms));
        let add_elapsed = |total_ms: u64| total_ms + elapsed_ms.min(MAX_TICK_MS);
        self.running_ms = is_running.then(|| self.running_ms.map_or(0, add_elapsed));
        self.is_rank_zero = is_rank_zero;

        for evaluator in &mut self.evaluators {
            evaluator
                .tick(self.running_ms.filter(|_| is_rank_zero || evaluator.applies_to_all_ranks()));
        }
    }

    /// Returns any new verdicts and milestones for the leader. With `is_final`, includes all
    /// verdicts with their latest evidence.
    pub(crate) fn take_report(&mut self, now_ms: u64, is_final: bool) -> Option<RankReport> {
        let is_due = is_final
            || self
                .last_report_ms
                .is_none_or(|previous_ms| now_ms >= previous_ms + MIN_REPORT_INTERVAL_MS);
        let report_all = is_due && self.is_rank_zero;
        let take_verdict = |evaluator: &mut RuleEvaluator| {
            evaluator.take_verdict(&self.names, report_all, is_final)
        };
        let verdicts: Vec<_> = self.evaluators.iter_mut().filter_map(take_verdict).collect();

        let milestone_tracker = self.milestone_tracker.as_mut().filter(|_| is_due);
        let milestones = milestone_tracker
            .map(|milestone_tracker| std::mem::take(&mut milestone_tracker.unreported))
            .unwrap_or_default();

        (!verdicts.is_empty() || !milestones.is_empty()).then(|| {
            self.last_report_ms = Some(now_ms);
            RankReport::RulesEvaluated { verdicts, milestones }
        })
    }
}

/// Summarizes one metric and emits a milestone at each requested count.
struct MarkTracker {
    spec: MilestoneSchedule,
    current: Milestone,
    finite_count: f64,
    unreported: Vec<Milestone>,
}

impl MarkTracker {
    fn new(spec: MilestoneSchedule) -> Self {
        Self { spec, current: Milestone::default(), finite_count: 0.0, unreported: Vec::new() }
    }

    fn observe_point(&mut self, name: &str, value: f64) {
        if name != self.spec.metric {
            return;
        }

        let milestone = &mut self.current;
        milestone.count += 1;
        milestone.value = value.is_finite().then_some(value);
        if value.is_finite() {
            self.finite_count += 1.0;
            // Divide first, because the difference of large values can overflow.
            let mean = |mean: f64| mean + (value / self.finite_count - mean / self.finite_count);
            milestone.mean = Some(milestone.mean.map_or(value, mean));
            milestone.min = Some(milestone.min.map_or(value, |min| min.min(value)));
            milestone.max = Some(milestone.max.map_or(value, |max| max.max(value)));
        }

        if self.spec.positions.binary_search(&milestone.count).is_ok() {
            self.unreported.push(*milestone);
        }
    }
}
