//! Evaluates a single rule (a check of a run's metrics, such as for overfitting), and defines each
//! check's defaults.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::display::{format_duration, format_metric as shown};
use api::format_count;
use api::rules::{Rule, RuleCheck, RuleState, RuleVerdict};
use api::units::TimeSpan;

use super::names::{MetricNames, MetricRole};
use super::trend::{Trend, WindowComparison};

/// Without an explicit threshold, a gradient has exploded at this multiple of the median of its
/// first values.
const EXPLOSION_FACTOR: f64 = 100.0;
const BASELINE_GRADIENTS: usize = 5;
/// A process is idle if this share of its measurements is low.
const IDLE_SHARE: f64 = 0.95;
/// After this time, a rule that cannot be evaluated yet reports what it is waiting for.
const REPORT_WAITING_AFTER_MS: u64 = 20_000;

/// A rule's state for its selected metrics.
#[derive(Default)]
struct MetricHistory {
    /// The number of values received.
    count: u64,
    evaluated_count: u64,
    /// Number of bad values in a row.
    streak: u64,
    last_value: f64,
    trend: Trend,
    comparison: Option<WindowComparison>,
    /// The latest validation losses, or the first gradient norms.
    values: VecDeque<f64>,
    /// The lowest validation loss, and the training loss at that time.
    best: Option<(f64, f64)>,
    /// The training losses as (sum since the last validation, count since then, mean at that
    /// validation).
    training_window: (f64, f64, Option<f64>),
    /// The running time of the latest progress. `None` while no progress is expected.
    last_progress_ms: Option<u64>,
    /// For each usage metric, the time of its first sample and its recent (time, value) samples.
    usage: BTreeMap<String, (u64, VecDeque<(u64, f64)>)>,
}

pub(super) struct RuleEvaluator {
    name: String,
    check: RuleCheck,
    rule: Rule,
    /// How many bad values in a row trigger the rule, or the window size for the trend check. Taken
    /// from the rule's `window`, or else its `patience`.
    patience: u64,
    /// The threshold in percent: a relative change for losses, or a utilization for the idle
    /// checks.
    percent: f64,
    time_window: TimeSpan,
    /// (watched metric, training loss). The second is used by *paired* checks, which compare
    /// validation and training loss.
    metric_pair: (Option<String>, Option<String>),
    history: MetricHistory,
    state: RuleState,
    finding: String,
    /// The state last sent to the leader, if any.
    reported_state: Option<RuleState>,
    should_report_waiting: bool,
}

impl RuleEvaluator {
    /// Creates an evaluator. A rank reports a loss at every step, far more often than most
    /// programs, so it gets a longer default window.
    pub(super) fn new(name: String, rule: Rule, is_rank: bool) -> Option<Self> {
        let check = rule.effective_check(&name)?;
        let (patience, percent, minutes) = match check {
            RuleCheck::LossNotDecreasing => (if is_rank { 100 } else { 10 }, 1.0, 0),
            RuleCheck::Overfitting => (5, 10.0, 0),
            RuleCheck::ValidationGap => (3, 50.0, 0),
            RuleCheck::Overtraining | RuleCheck::VanishingGradient => (10, 0.0, 0),
            RuleCheck::NotFinite => (1, 0.0, 0),
            RuleCheck::ExplodingGradient => (3, 0.0, 0),
            RuleCheck::Stall => (1, 0.0, 30),
            RuleCheck::IdleCpu | RuleCheck::IdleGpu => (1, 5.0, 10),
        };

        Some(Self {
            name,
            check,
            patience: rule.window.or(rule.patience).unwrap_or(patience),
            percent: rule.percent.unwrap_or(percent),
            time_window: rule.time.unwrap_or(TimeSpan::seconds(minutes * 60)),
            metric_pair: (rule.metric.clone(), rule.train_metric.clone()),
            rule,
            history: MetricHistory::default(),
            state: RuleState::Waiting,
            finding: String::new(),
            reported_state: None,
            should_report_waiting: false,
        })
    }

    /// Returns whether the rule applies to every process, rather than only rank 0.
    pub(super) fn applies_to_all_ranks(&self) -> bool {
        matches!(self.check, RuleCheck::NotFinite | RuleCheck::IdleCpu | RuleCheck::IdleGpu)
    }

    fn is_paired(&self) -> bool {
        matches!(self.check, RuleCheck::Overfitting | RuleCheck::ValidationGap)
    }

    /// Reselects the metrics after a new name has appeared.
    pub(super) fn select_metrics(&mut self, names: &MetricNames) {
        let Rule { metric, train_metric, .. } = &self.rule;
        let primary = metric.as_deref().or_else(|| match self.check {
            RuleCheck::LossNotDecreasing => {
                names.best(MetricRole::Training).or(names.best(MetricRole::Validation))
            }
            _ if self.is_paired() && train_metric.is_none() => names.best_paired(),
            RuleCheck::Overfitting | RuleCheck::ValidationGap | RuleCheck::Overtraining => {
                names.best(MetricRole::Validation)
            }
            RuleCheck::VanishingGradient | RuleCheck::ExplodingGradient => {
                names.best(MetricRole::Gradient)
            }
            _ => None,
        });
        let paired = primary
            .filter(|_| self.is_paired())
            .and_then(|primary| names.training_counterpart(primary));
        let paired = train_metric.as_deref().or(paired);

        let metric_pair = (primary.map(str::to_owned), paired.map(str::to_owned));
        if metric_pair != self.metric_pair {
            self.metric_pair = metric_pair;
            self.history = MetricHistory::default();
        }
    }

    pub(super) fn observe_point(
        &mut self,
        name: &str,
        step: Option<u64>,
        value: f64,
        names: &MetricNames,
        running_ms: Option<u64>,
    ) {
        let is_watched = match self.check {
            _ if self.state == RuleState::Found => return,
            RuleCheck::Stall => return,
            RuleCheck::IdleCpu | RuleCheck::IdleGpu => {
                return self.observe_usage(name, value, running_ms);
            }
            // Check only losses: with mixed precision, gradients are occasionally infinite.
            RuleCheck::NotFinite if self.metric_pair.0.is_none() => {
                matches!(names.role(name), Some(MetricRole::Training | MetricRole::Validation))
            }
            _ => self.metric_pair.0.as_deref() == Some(name),
        };

        if self.metric_pair.1.as_deref() == Some(name) && value.is_finite() {
            let (sum, count, _) = &mut self.history.training_window;
            *sum += value;
            *count += 1.0;
        }
        if !is_watched {
            return;
        }

        self.history.count += 1;
        let position = step.unwrap_or(self.history.count);
        if self.rule.after.is_some_and(|after| position <= after) {
            self.history.training_window = Default::default();
            return;
        }

        self.history.last_value = value;
        if let Some(evidence) = self.evaluate(position, value) {
            let step_suffix = step.map(|step| format!(" at step {step}")).unwrap_or_default();
            self.record_finding(format!("`{name}`{step_suffix} {evidence}"));
        }
    }

    /// Returns the evidence if this value triggers the rule.
    fn evaluate(&mut self, step: u64, value: f64) -> Option<String> {
        let patience = self.patience;
        let percent = self.percent;
        let threshold = self.rule.threshold;
        let train_loss = if self.is_paired() { self.history.take_training_loss()? } else { 0.0 };
        let history = &mut self.history;
        // A loss that has diverged to NaN is worse than any limit.
        let is_clearly_above =
            |base: f64| value.is_nan() || value > base + base.abs() * percent / 100.0;

        let problem = match self.check {
            RuleCheck::LossNotDecreasing if value.is_finite() => {
                history.streak = 0;
                let comparison = history.trend.add(step, value, patience)?;
                history.comparison = Some(comparison);
                self.state = RuleState::Watching;
                let text = || {
                    format!(
                        "has not fallen by more than {percent} %: {}",
                        describe_means(comparison)
                    )
                };
                return comparison.is_flat(percent).then(text);
            }
            RuleCheck::LossNotDecreasing => {
                history.streak += 1;
                return (history.streak >= patience)
                    .then(|| format!("is {value}{}", streak_suffix(patience)));
            }
            RuleCheck::Overfitting => {
                let best = history.best;
                history.values.push_back(value);
                if history.values.len() as u64 >= patience {
                    // Use a mean, so that one lucky validation does not make all later ones look
                    // bad.
                    let mean = history.values.iter().sum::<f64>() / patience as f64;
                    history.values.pop_front();
                    if mean.is_finite() && best.is_none_or(|best| mean < best.0) {
                        history.best = Some((mean, train_loss));
                    }
                }

                let (best_mean, earlier_loss) = best?;
                (is_clearly_above(best_mean) && train_loss < earlier_loss).then(|| {
                    let [best_mean, earlier_loss, current_loss] = [best_mean, earlier_loss, train_loss].map(shown);
                    format!(
                        ", more than {percent} % above its best mean of {best_mean}, while the training loss has \
                         fallen from {earlier_loss} to {current_loss}"
                    )
                })
            }
            RuleCheck::Overtraining => {
                let best = history.best;
                let min_improvement = threshold.unwrap_or(0.0);
                if value.is_finite() && best.is_none_or(|best| value < best.0 - min_improvement) {
                    history.best = Some((value, 0.0));
                }
                let improvement_suffix = if min_improvement > 0.0 {
                    format!(" by {min_improvement}")
                } else {
                    String::new()
                };
                // The value is bad if it did not improve on the best one, or is non-finite while
                // there is no best yet.
                (history.best == best && best.is_some() || best.is_none() && !value.is_finite())
                    .then(|| {
                        format!(
                            ", not below its best of {}{improvement_suffix}",
                            shown(best.map_or(value, |best| best.0))
                        )
                    })
            }
            RuleCheck::ValidationGap => is_clearly_above(train_loss).then(|| {
                format!(", more than {percent} % above the training loss of {}", shown(train_loss))
            }),
            RuleCheck::VanishingGradient => {
                let limit = threshold.unwrap_or(1e-7);
                (value < limit).then(|| format!(", below {}", shown(limit)))
            }
            RuleCheck::ExplodingGradient if value.is_finite() => {
                let limit = threshold.or_else(|| history.explosion_limit(value))?;
                (value > limit).then(|| format!(", above {}", shown(limit)))
            }
            _ => (!value.is_finite()).then(String::new),
        };

        history.evaluated_count += 1;
        history.streak = if problem.is_some() { history.streak + 1 } else { 0 };
        if history.evaluated_count >= patience {
            self.state = RuleState::Watching;
        }

        let problem = problem.filter(|_| history.streak >= patience)?;
        Some(format!("is {}{problem}{}", shown(value), streak_suffix(patience)))
    }

    fn observe_usage(&mut self, name: &str, value: f64, running_ms: Option<u64>) {
        let gpu = name.strip_prefix("system:gpu").and_then(|it| it.strip_suffix("_percent"));
        let is_watched = match self.check {
            RuleCheck::IdleCpu => name == "system:cpu_percent",
            _ => gpu.is_some_and(|index| index.parse::<u32>().is_ok()),
        };
        let Some(now) = running_ms.filter(|_| is_watched) else { return };

        let time_window = self.time_window;
        let percent = self.percent;
        let (first_sample_ms, samples) =
            self.history.usage.entry(name.to_owned()).or_insert((now, VecDeque::new()));
        samples.push_back((now, value));
        while samples
            .pop_front_if(|(sample_ms, _)| now - *sample_ms > time_window.as_millis())
            .is_some()
        {}
        if now - *first_sample_ms < time_window.as_millis() {
            return;
        }

        self.state = RuleState::Watching;
        let low_count = samples.iter().filter(|it| it.1 < percent).count();
        let sample_count = samples.len();
        if low_count as f64 >= IDLE_SHARE * sample_count as f64 {
            let sample_count = format_count(sample_count, "measurement");
            self.record_finding(format!("`{name}` was below {percent} in {low_count} of {sample_count} of the last {time_window}"));
        }
    }

    /// Records that the program wrote output or a value of `metric`.
    pub(super) fn observe_progress(&mut self, metric: Option<&str>, running_ms: Option<u64>) {
        let primary = self.rule.metric.as_deref();
        if self.check == RuleCheck::Stall && primary.is_none_or(|primary| Some(primary) == metric) {
            self.history.last_progress_ms = running_ms;
            self.history.count += u64::from(primary.is_some());
        }
    }

    /// Advances the clock. `running_ms` is `None` while no progress is expected.
    pub(super) fn tick(&mut self, running_ms: Option<u64>) {
        let Some(now) = running_ms else {
            self.history.last_progress_ms = None;
            return self.history.usage.clear();
        };

        self.should_report_waiting |= now >= REPORT_WAITING_AFTER_MS;
        if self.check != RuleCheck::Stall || self.state == RuleState::Found {
            return;
        }

        let has_appeared = self.rule.metric.is_none() || self.history.count > 0;
        if has_appeared {
            self.state = RuleState::Watching;
        }

        let quiet_ms = now.saturating_sub(*self.history.last_progress_ms.get_or_insert(now));
        if quiet_ms > self.time_window.as_millis() {
            let quiet_time = format_duration(Duration::from_millis(quiet_ms));
            self.record_finding(match &self.rule.metric {
                Some(name) if has_appeared => {
                    format!("`{name}` has had no new value for {quiet_time}")
                }
                Some(name) => format!("`{name}` has not appeared in the first {quiet_time}"),
                None => format!("there has been no output and no metric for {quiet_time}"),
            });
        }
    }

    fn record_finding(&mut self, evidence: String) {
        self.state = RuleState::Found;
        self.finding = evidence;
    }

    /// Returns the verdict if the leader should get it. Without `report_all`, returns only
    /// findings.
    pub(super) fn take_verdict(
        &mut self,
        names: &MetricNames,
        report_all: bool,
        is_final: bool,
    ) -> Option<RuleVerdict> {
        let is_new = self.reported_state != Some(self.state);
        let text = match self.state {
            RuleState::Found if is_new => self.finding.clone(),
            RuleState::Watching if report_all && (is_new || is_final) => {
                self.describe_evidence(is_final)
            }
            RuleState::Waiting
                if report_all && (is_new && self.should_report_waiting || is_final) =>
            {
                self.describe_missing_input(names)
            }
            _ => return None,
        };

        self.reported_state = Some(self.state);
        Some(RuleVerdict { rule: self.name.clone(), state: self.state, text, time_ms: 0 })
    }

    /// Describes what the rule watches and, if `is_final`, what it observed.
    fn describe_evidence(&self, is_final: bool) -> String {
        let MetricHistory { count: values, last_value, comparison, .. } = &self.history;
        let subject = match (&self.metric_pair, self.check) {
            ((Some(primary), Some(paired)), _) => format!("`{primary}` and `{paired}`"),
            ((Some(primary), None), _) => format!("`{primary}`"),
            (_, RuleCheck::NotFinite) => "all losses".into(),
            (_, RuleCheck::Stall) => "output and metrics".into(),
            (_, RuleCheck::IdleCpu) => "CPU utilization".into(),
            _ => "GPU utilization".into(),
        };

        match comparison {
            _ if !is_final => format!("it is monitoring {subject}"),
            Some(comparison) if !comparison.is_within_noise() => {
                format!("it monitored {subject}: {}", describe_means(*comparison))
            }
            Some(comparison) => {
                format!(
                    "it monitored {subject}: {}, which is within the noise",
                    describe_means(*comparison)
                )
            }
            None if *values == 0 || self.check == RuleCheck::Stall => {
                format!("it monitored {subject}")
            }
            None => {
                let values = format_count(values, "value");
                format!("it monitored {subject}: {values}, the last one {}", shown(*last_value))
            }
        }
    }

    /// Explains why the rule cannot be evaluated yet.
    fn describe_missing_input(&self, names: &MetricNames) -> String {
        let value_count = self.history.count;
        let reported_names = names.describe();
        let missing = match (&self.metric_pair, self.check) {
            (_, RuleCheck::IdleGpu) if self.history.usage.is_empty() => {
                return "no GPU utilization was measured".into();
            }
            (_, RuleCheck::IdleCpu | RuleCheck::IdleGpu) => {
                return format!("it needs measurements covering {}", self.time_window);
            }
            ((None, _), RuleCheck::Stall) => return "the program has not started".into(),
            ((Some(primary), _), _) if value_count == 0 => {
                return format!("`{primary}` has not appeared; {reported_names}");
            }
            ((_, Some(paired)), _)
                if self.history.training_window.2.is_none() && value_count > 1 =>
            {
                return format!("`{paired}` has not appeared; {reported_names}");
            }
            ((Some(primary), None), _) if self.is_paired() => {
                return format!(
                    "it found no training loss for `{primary}`: set `train_metric`; {reported_names}"
                );
            }
            ((primary, _), _) if value_count > 0 => {
                let primary =
                    primary.as_ref().map_or("the loss".into(), |primary| format!("`{primary}`"));
                return format!(
                    "it needs more than {} of {primary}",
                    format_count(value_count, "value")
                );
            }
            (_, RuleCheck::LossNotDecreasing | RuleCheck::NotFinite) => "loss",
            (_, RuleCheck::Overtraining) => "validation loss",
            (_, RuleCheck::Overfitting | RuleCheck::ValidationGap) => {
                "pair of training and validation loss"
            }
            _ => "gradient norm",
        };
        format!("it found no {missing}; {reported_names}")
    }
}

impl MetricHistory {
    /// Returns the mean training loss since the last validation, or the previous mean if there were
    /// no values.
    fn take_training_loss(&mut self) -> Option<f64> {
        let (sum, count, previous_mean) = self.training_window;
        self.training_window = (0.0, 0.0, (count > 0.0).then(|| sum / count).or(previous_mean));
        self.training_window.2
    }

    /// Returns the limit derived from the first nonzero gradients, or `None` while those are still
    /// being collected.
    fn explosion_limit(&mut self, value: f64) -> Option<f64> {
        if self.values.len() == BASELINE_GRADIENTS {
            return Some(self.values[BASELINE_GRADIENTS / 2] * EXPLOSION_FACTOR);
        }
        if value > 0.0 {
            // Keep the values sorted, so that the middle one is the median.
            self.values.insert(self.values.partition_point(|existing| *existing < value), value);
        }
        None
    }
}

fn describe_means(
    WindowComparison { previous_mean: before, recent_mean: now, window, .. }: WindowComparison,
) -> String {
    let window = format_count(window, "value");
    let now = shown(now);
    let before = shown(before);
    format!("the mean of its last {window} is {now}, and the previous mean was {before}")
}

fn streak_suffix(patience: u64) -> String {
    if patience > 1 { format!(" ({patience} times in a row)") } else { String::new() }
}
