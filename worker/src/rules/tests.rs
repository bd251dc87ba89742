use api::rules::{Rule, RuleState};

use super::*;

/// A simulated rank 0 with one rule.
struct SimulatedRun {
    watcher: RuleWatcher,
    now_ms: u64,
}

impl SimulatedRun {
    fn new(rule: &str, is_rank: bool) -> Self {
        let rules = [Rule::parse(rule).expect("a rule")].into();
        Self {
            watcher: RuleWatcher::new(MetricWatch { rules, marks: None }, is_rank, true),
            now_ms: 0,
        }
    }

    fn with_values(mut self, name: &str, series: impl IntoIterator<Item = f64>) -> Self {
        (1..)
            .zip(series)
            .for_each(|(step, value)| self.watcher.observe_point(name, Some(step), value));
        self
    }

    /// Reports `count` pairs of training and validation loss.
    fn losses(mut self, count: u64, mut losses: impl FnMut(f64) -> (f64, f64)) -> Self {
        for step in 1..=count {
            let (training, validation) = losses(step as f64);
            self.watcher.observe_point("train/loss", Some(step), training);
            self.watcher.observe_point("val_loss", Some(step), validation);
        }
        self
    }

    /// Advances the clock, calling `on_tick` after each second.
    fn run_for_seconds(
        mut self,
        seconds: u64,
        is_running: bool,
        on_tick: impl Fn(&mut RuleWatcher, u64),
    ) -> Self {
        for second in 0..seconds {
            self.now_ms += 1_000;
            self.watcher.tick(self.now_ms, is_running, true);
            on_tick(&mut self.watcher, second);
        }
        self
    }

    fn final_verdict(mut self) -> (RuleState, String) {
        let Some(RankReport::RulesEvaluated { mut verdicts, .. }) =
            self.watcher.take_report(0, true)
        else {
            panic!("no report");
        };
        let verdict = verdicts.pop().expect("a verdict");
        (verdict.state, verdict.text)
    }

    fn verdict_text(self) -> String {
        let (state, text) = self.final_verdict();
        format!("{state}: {text}")
    }

    fn has_finding(self) -> bool {
        self.final_verdict().0 == RuleState::Found
    }
}

/// Returns a generator of noise with mean 0 and standard deviation 1.
fn noise(seed: u64) -> impl FnMut() -> f64 {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    move || {
        let mut uniform = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 11) as f64 / (1_u64 << 53) as f64
        };
        // A sum of four uniform values is roughly normal, with mean 2 and variance 1/3.
        (uniform() + uniform() + uniform() + uniform() - 2.0) * 3_f64.sqrt()
    }
}

/// Returns a loss that decays like a language model's.
fn power_law(step: u64) -> f64 {
    1.5 + 6.0 / (step as f64).powf(0.25)
}

fn no_activity(_: &mut RuleWatcher, _: u64) {}

#[test]
fn each_check_reports_its_evidence() {
    let run_with_rule = |rule| SimulatedRun::new(rule, false);
    let overfitting_curve = |step: f64| (1.0 / step, 0.5 + (step - 6.0).powi(2) / 100.0);
    let idle = |name| move |watcher: &mut RuleWatcher, _| watcher.observe_point(name, None, 1.0);
    let runs = [
        run_with_rule("loss-not-decreasing").with_values("loss", [2.0; 30]),
        run_with_rule("loss-not-decreasing:window=2")
            .with_values("loss", [1.0, f64::NAN, f64::NAN]),
        run_with_rule("overfitting").losses(20, overfitting_curve),
        run_with_rule("overtraining:patience=3").losses(20, overfitting_curve),
        run_with_rule("validation-gap:after=4").losses(20, overfitting_curve),
        run_with_rule("not-finite")
            .with_values("best_loss", [f64::INFINITY])
            .with_values("loss", [1.0, f64::NAN]),
        run_with_rule("vanishing-gradient")
            .with_values("grad_norm", (0..30).map(|step| 0.1_f64.powi(step))),
        run_with_rule("exploding-gradient")
            .with_values("grad_norm", (0..30).map(|step| 2_f64.powi(step))),
        run_with_rule("stall:time=1m").run_for_seconds(100, true, no_activity),
        run_with_rule("stall:time=1m,metric=loss")
            .run_for_seconds(100, true, |it, _| it.observe_progress(None)),
        run_with_rule("idle-cpu:time=9s").run_for_seconds(20, true, idle("system:cpu_percent")),
        run_with_rule("idle-gpu:time=9s").run_for_seconds(20, true, idle("system:gpu1_percent")),
    ];

    let expected = "\
`loss` at step 20 has not fallen by more than 1 %: the mean of its last 10 values is 2.0000, and the previous mean was 2.0000
`loss` at step 3 is NaN (2 times in a row)
`val_loss` at step 13 is 0.9900, more than 10 % above its best mean of 0.5200, while the training loss has fallen from 0.1250 to 0.0769 (5 times in a row)
`val_loss` at step 9 is 0.5900, not below its best of 0.5000 (3 times in a row)
`val_loss` at step 7 is 0.5100, more than 50 % above the training loss of 0.1429 (3 times in a row)
`loss` at step 2 is NaN
`grad_norm` at step 18 is 1.0000e-17, below 1.0000e-7 (10 times in a row)
`grad_norm` at step 12 is 2048.0000, above 400.0000 (3 times in a row)
there has been no output and no metric for 1 min 1 s
`loss` has not appeared in the first 1 min 1 s
`system:cpu_percent` was below 5 in 10 of 10 measurements of the last 9s
`system:gpu1_percent` was below 5 in 10 of 10 measurements of the last 9s";

    for (run, expected) in runs.into_iter().zip(expected.lines()) {
        assert_eq!(run.verdict_text(), format!("found: {expected}"));
    }
}

#[test]
fn a_rule_that_lacks_values_says_which() {
    let reported = "the program has reported `accuracy`, `loss`, `loss_scale`, `val_error`";
    for (rule, expected) in [
        ("loss-not-decreasing", "it needs more than 3 values of `loss`".to_owned()),
        ("not-finite:metric=los", format!("`los` has not appeared; {reported}")),
        ("overfitting", format!("it found no pair of training and validation loss; {reported}")),
        ("overfitting:train_metric=x", format!("`x` has not appeared; {reported}")),
        ("vanishing-gradient", format!("it found no gradient norm; {reported}")),
        ("stall", "the program has not started".into()),
        ("idle-gpu", "no GPU utilization was measured".into()),
    ] {
        let names = ["loss_scale", "accuracy", "val_error", "loss"];
        let run = names
            .iter()
            .fold(SimulatedRun::new(rule, false), |run, name| run.with_values(name, [1.0; 3]));
        assert_eq!(run.final_verdict(), (RuleState::Waiting, expected), "{rule}");
    }
}

#[test]
fn simplest_metric_names_are_selected() {
    for (metric_names, training, validation) in [
        ("aux_loss loss eval_loss eval_runtime", "loss", "eval_loss"),
        ("Loss/train Loss/test value_loss", "Loss/train", "Loss/test"),
        ("train/epoch_loss validation/epoch_loss", "train/epoch_loss", "validation/epoch_loss"),
        ("train:error train:logloss validation:logloss", "train:logloss", "validation:logloss"),
        ("train:rmse validation:auc validation:rmse", "train:rmse", "validation:rmse"),
    ] {
        let mut names = MetricNames::default();
        metric_names.split(' ').for_each(|name| assert!(names.add(name)));
        let selected = (names.best(names::MetricRole::Training), names.best_paired());
        assert_eq!(selected, (Some(training), Some(validation)), "{metric_names}");
    }
}

#[test]
fn noisy_falling_loss_triggers_no_rule() {
    for seed in 0..60 {
        let mut noise = noise(seed);
        let noise_scale = [0.01, 0.1, 0.5][seed as usize % 3];
        let mut noisy = |value: f64| value * (1.0 + noise_scale * noise());
        let losses = (1..=2_000).map(|step| noisy(power_law(step)));
        let run =
            SimulatedRun::new("loss-not-decreasing", seed % 2 == 0).with_values("loss", losses);
        assert_eq!(run.final_verdict().0, RuleState::Watching, "seed {seed}");

        let mut falling_curve =
            |position: f64| (noisy(power_law(position as u64)), noisy(power_law(position as u64)));
        if noise_scale < 0.5 {
            assert!(
                !SimulatedRun::new("overfitting", false)
                    .losses(50, &mut falling_curve)
                    .has_finding(),
                "{seed}"
            );
        }
    }
}

#[test]
fn a_plateau_is_found_through_noise() {
    for seed in 0..20 {
        let mut noise = noise(seed);
        let losses = (1..=2_000).map(|step| power_law(step.min(500)) * (1.0 + 0.02 * noise()));
        assert!(
            SimulatedRun::new("loss-not-decreasing", true)
                .with_values("loss", losses)
                .has_finding(),
            "{seed}"
        );
    }
}

#[test]
fn a_rising_loss_is_found_at_any_rate_and_scale() {
    let is_found = |losses: Vec<f64>| {
        SimulatedRun::new("loss-not-decreasing", false).with_values("loss", losses).has_finding()
    };

    for rate in [1.001, 1.02, 1.2, 1.44, 2.0, 10.0, 1e6, 1e100_f64] {
        for scale in [1e-200, 1.0, 1e200] {
            let growing = (0..30).map(|step| scale * rate.powi(step));
            assert!(is_found(growing.collect()), "{scale} * {rate}^step");
        }
        let rising_to_zero = (0..30).map(|step| -rate.powi(-step));
        assert!(is_found(rising_to_zero.collect()), "-{rate}^-step");
    }

    let mut noise = noise(1);
    assert!(is_found((0..200).map(|step| 1.44_f64.powi(step) * noise().exp()).collect()));
    assert!(is_found((0..200).map(|step| (-1.44_f64).powi(step)).collect()));
    assert!(is_found((0..200).map(|step| 1.44_f64.powi(step) - 1e9).collect()));

    let late_explosion = (1..=400).map(|step| power_law(step) + 1.5_f64.powf(step as f64 - 200.0));
    assert!(is_found(late_explosion.collect()));
}

#[test]
fn a_steep_fall_is_neither_a_finding_nor_noise() {
    for (sign, rate) in [(1.0, 0.5_f64), (-1.0, 1.44)] {
        let losses = (0..200).map(|step| sign * rate.powi(step));
        let run = SimulatedRun::new("loss-not-decreasing", false).with_values("loss", losses);
        let (state, text) = run.final_verdict();
        assert_eq!(state, RuleState::Watching, "{text}");
        assert!(!text.contains("noise"), "{text}");
    }
}

#[test]
fn a_diverged_validation_loss_is_found() {
    for rule in ["overfitting", "overtraining", "validation-gap"] {
        for diverged in [1e300, f64::INFINITY, f64::NAN] {
            let losses = |step: f64| (-step, if step < 10.0 { -step } else { diverged });
            assert!(SimulatedRun::new(rule, false).losses(30, losses).has_finding(), "{rule}");
        }
    }
}

#[test]
fn restart_is_not_a_plateau() {
    let steps = |mut run: SimulatedRun, steps: std::ops::Range<u64>| {
        steps.for_each(|step| run.watcher.observe_point("train:loss", Some(step), power_law(step)));
        run
    };
    let new_run = || SimulatedRun::new("loss-not-decreasing", true);
    let restarted = (0..20).fold(steps(new_run(), 1..400), |run, _| steps(run, 100..400));
    assert_eq!(restarted.final_verdict(), steps(new_run(), 1..400).final_verdict());

    // Late in training, a few hundred steps gain almost nothing.
    assert_eq!(steps(new_run(), 5_000..20_000).final_verdict().0, RuleState::Watching);
}

#[test]
fn time_counts_only_while_the_program_runs() {
    let idle =
        |watcher: &mut RuleWatcher, _| watcher.observe_point("system:cpu_percent", None, 0.0);
    for rule in ["stall:time=1m", "idle-cpu:time=1m"] {
        let after_setup = SimulatedRun::new(rule, false)
            .run_for_seconds(600, false, idle)
            .run_for_seconds(50, true, idle);
        let mut after_regroup =
            after_setup.run_for_seconds(600, false, idle).run_for_seconds(50, true, idle);

        // The host was suspended.
        after_regroup.now_ms += 3_600_000;
        let mut after_suspend = after_regroup.run_for_seconds(2, true, idle);
        let is_finding = |report| matches!(report, Some(RankReport::RulesEvaluated { verdicts, .. }) if verdicts[0].state == RuleState::Found);
        assert!(!is_finding(after_suspend.watcher.take_report(0, false)), "{rule}");
        assert!(after_suspend.run_for_seconds(10, true, idle).has_finding(), "{rule}");
    }

    let prints = |watcher: &mut RuleWatcher, second: u64| {
        second.is_multiple_of(59).then(|| watcher.observe_progress(None));
    };
    assert!(
        !SimulatedRun::new("stall:time=1m", false).run_for_seconds(600, true, prints).has_finding()
    );

    let bursts = |watcher: &mut RuleWatcher, second: u64| {
        watcher.observe_point(
            "system:gpu0_percent",
            None,
            if second % 10 == 5 { 90.0 } else { 0.0 },
        );
        watcher.observe_point("system:gpu0_memory_percent", None, 0.0);
    };
    assert!(
        !SimulatedRun::new("idle-gpu:time=1m", false)
            .run_for_seconds(600, true, bursts)
            .has_finding()
    );
}

#[test]
fn promotion_to_rank_zero_is_not_a_stall() {
    for rule in ["stall:time=1m", "stall:time=1m,metric=validation:loss"] {
        let mut run = SimulatedRun::new(rule, true);
        (0..600).for_each(|second| run.watcher.tick(second * 1_000, true, false));
        run.now_ms = 600_000;

        // The group was re-formed between two ticks.
        let mut promoted = run.run_for_seconds(50, true, |_, _| {});
        let is_finding = |report| matches!(report, Some(RankReport::RulesEvaluated { verdicts, .. }) if verdicts[0].state == RuleState::Found);
        assert!(!is_finding(promoted.watcher.take_report(0, false)), "{rule}");
        assert!(promoted.run_for_seconds(20, true, |_, _| {}).has_finding(), "{rule}");
    }
}

#[test]
fn marks_are_reported_together_if_they_come_fast() {
    let marks = Some(MilestoneSchedule { metric: "a".into(), positions: vec![1, 3, 4] });
    let mut watcher =
        RuleWatcher::new(MetricWatch { marks, ..MetricWatch::default() }, false, true);
    let mut reported = Vec::new();
    for (now_ms, value) in [(0, 4.0), (1, 2.0), (2, f64::NAN), (60, 6.0), (200, 1.0)] {
        watcher.observe_point("b", None, 0.0);
        watcher.observe_point("a", None, value);
        if let Some(RankReport::RulesEvaluated { milestones: marks, .. }) =
            watcher.take_report(now_ms, false)
        {
            reported.push(marks);
        }
    }

    let mark = |count, value, [mean, min, max]: [f64; 3]| Milestone {
        count,
        value,
        mean: Some(mean),
        min: Some(min),
        max: Some(max),
    };
    let second_batch = vec![mark(3, None, [3.0, 2.0, 4.0]), mark(4, Some(6.0), [4.0, 2.0, 6.0])];
    assert_eq!(reported, [vec![mark(1, Some(4.0), [4.0; 3])], second_batch]);
}
