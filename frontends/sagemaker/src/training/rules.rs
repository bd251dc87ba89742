//! The rules of SageMaker's Debugger and profiler as rules of the cluster, which read metrics instead of tensors.
//!
//! Source: "List of Debugger built-in rules" in SageMaker's developer guide, and the package `smdebug_rulesconfig`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use api::records::{Phase, Workload};
use api::rules::{Check, Rule, RuleState, Rules};
use api::shown::clip;
use api::spec::Spec;
use api::units::Span;
use regex::Regex;
use serde_json::{Map, Value, json};

use crate::values::{seconds, text};

/// The members of a request, and those of the description.
const MEMBERS: [(&str, &str); 2] = [
    ("DebugRuleConfigurations", "DebugRuleEvaluationStatuses"),
    ("ProfilerRuleConfigurations", "ProfilerRuleEvaluationStatuses"),
];
/// Parameters that only say where tensors are, or how often they are read.
const PLUMBING: [&str; 4] =
    ["base_trial", "collection_names", "use_losses_collection", "scan_interval_us"];
const DETAILS_CHARS_MAX: usize = 1_023;

/// A rule of a request.
struct Asked<'a> {
    /// Where the description has its status.
    member: &'static str,
    title: &'a str,
    /// Its name in the command.
    name: String,
    /// The rule with what has no effect, or why it cannot be evaluated.
    rule: Result<(Rule, Vec<String>), String>,
}

fn asked(request: &Value) -> Vec<Asked<'_>> {
    let mut names = BTreeSet::new();
    let mut all = Vec::new();
    for (configurations, member) in MEMBERS {
        for configuration in request[configurations].as_array().into_iter().flatten() {
            let title = text(configuration, "RuleConfigurationName");
            // Names may be repeated, and longer than ours.
            let mut name = clip(&title.replace(char::is_control, " "), 50);
            while !names.insert(name.clone()) {
                name.push('+');
            }
            let rule = translate(request, &configuration["RuleParameters"]).and_then(|found| {
                found.0.validate(&name).map_err(|it| format!("A parameter is not valid: {it}."))?;
                Ok(found)
            });
            all.push(Asked { member, title, name, rule });
        }
    }
    all
}

/// The rules of a request that can be evaluated. The others do not keep the job from running.
pub(crate) fn of_request(request: &Value) -> Rules {
    asked(request).into_iter().filter_map(|it| Some((it.name, it.rule.ok()?.0))).collect()
}

/// A line for the log that names the others.
pub(crate) fn note(request: &Value) -> Option<String> {
    let others = asked(request).into_iter().filter(|it| it.rule.is_err());
    let others: Vec<String> = others.map(|it| it.name).collect();
    (!others.is_empty()).then(|| format!("these rules cannot be evaluated: {}", others.join(", ")))
}

/// The parameters that are not used yet.
struct Parameters<'a>(BTreeMap<&'a str, &'a str>);

impl Parameters<'_> {
    fn number<T: FromStr>(&mut self, key: &str, default: T) -> Result<T, String> {
        let Some(found) = self.0.remove(key) else { return Ok(default) };
        found.trim().parse().map_err(|_| format!("{key} is `{found}`: expected a number."))
    }

    /// The first of the job's metrics that `tensor_regex` matches.
    fn metric(&mut self, request: &Value) -> Option<String> {
        let patterns = self.0.get("tensor_regex")?.split(',').take(16);
        let patterns: Vec<Regex> = patterns.filter_map(|it| Regex::new(it.trim()).ok()).collect();
        let definitions = request["AlgorithmSpecification"]["MetricDefinitions"].as_array()?;
        let mut names = definitions.iter().map(|definition| text(definition, "Name"));
        let name = names.find(|name| patterns.iter().any(|pattern| pattern.is_match(name)))?;
        self.0.remove("tensor_regex");
        Some(name.to_owned())
    }
}

fn translate(request: &Value, parameters: &Value) -> Result<(Rule, Vec<String>), String> {
    let pairs = parameters.as_object().into_iter().flatten();
    let pairs = pairs.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
    let mut given = Parameters(pairs.filter(|(key, _)| !PLUMBING.contains(key)).collect());
    let invoked = given.0.remove("rule_to_invoke").unwrap_or_default();
    if given.0.contains_key("source_s3_uri") {
        return Err("Custom rules cannot be evaluated here.".into());
    }
    let is_this_job = |prefix: &str| text(request, "TrainingJobName").starts_with(prefix);
    let (mut rule, mut unused) = (Rule::default(), Vec::new());
    rule.check = Some(match invoked {
        "LossNotDecreasing" => {
            rule.metric = given.metric(request);
            rule.window = Some(given.number("num_steps", 10)?);
            rule.percent = Some(given.number("diff_percent", 0.1)?);
            Check::LossNotDecreasing
        }
        "Overfit" => {
            rule.after = given.number("start_step", 0_u64)?.checked_sub(1);
            rule.patience = Some(given.number("patience", 1)?);
            rule.percent = Some((given.number("ratio_threshold", 0.1_f64)? * 1e8).round() / 1e6);
            Check::ValidationGap
        }
        "Overtraining" => {
            rule.patience = Some(given.number("patience_validation", 10)?);
            rule.threshold = Some(given.number("delta", 0.01)?);
            Check::Overtraining
        }
        "ExplodingTensor" => {
            rule.metric = given.metric(request);
            Check::NotFinite
        }
        "VanishingGradient" => {
            (rule.patience, rule.threshold) = (Some(1), Some(given.number("threshold", 1e-7)?));
            Check::VanishingGradient
        }
        "StalledTrainingRule" => {
            rule.time = Some(Span::seconds(given.number("threshold", 1_800)?));
            if given.0.get("training_job_name_prefix").is_none_or(|prefix| is_this_job(prefix)) {
                given.0.remove("training_job_name_prefix");
                let stops = given.0.remove("stop_training_on_fire");
                rule.stop = stops.is_some_and(|it| it.eq_ignore_ascii_case("true"));
            }
            Check::Stall
        }
        "LowGPUUtilization" => {
            // Both are numbers of measurements.
            let count = given.number("window", 500_u64)?.max(given.number("patience", 1_000)?);
            let interval = request["ProfilerConfig"]["ProfilingIntervalInMilliseconds"].as_u64();
            let time_ms = count.saturating_mul(interval.unwrap_or(500));
            rule.time = Some(Span::seconds(time_ms.div_ceil(1_000)));
            rule.percent = Some(given.number("threshold_p95", 70.0)?);
            Check::IdleGpu
        }
        _ => {
            return Err(format!(
                "The rule `{invoked}` cannot be evaluated here. These can: LossNotDecreasing, Overfit, Overtraining, \
                 ExplodingTensor, VanishingGradient, StalledTrainingRule, LowGPUUtilization."
            ));
        }
    });
    // The SDK escapes the quotes once more.
    let actions = given.0.remove("action_json").unwrap_or("[]").replace("\\\"", "\"");
    let actions = match serde_json::from_str(&actions) {
        Ok(Value::Array(all)) => all,
        Ok(one @ Value::Object(_)) => vec![one],
        _ => return Err("action_json is no list of actions.".into()),
    };
    for action in &actions {
        match (text(action, "name"), text(action, "training_job_prefix")) {
            ("stoptraining", prefix) if is_this_job(prefix) => rule.stop = true,
            ("stoptraining", _) => unused.push("stopping another job".to_owned()),
            (name, _) => unused.push(format!("the action {name}")),
        }
    }
    unused.extend(given.0.into_keys().map(str::to_owned));
    Ok((rule, unused))
}

/// The statuses of a job's rules. Those of a job that was made with `cluster` count as the Debugger's.
pub(super) fn statuses(job: &Workload<Spec>) -> Map<String, Value> {
    let status = &job.status;
    let own = |name| {
        let rule = Ok((Rule::default(), Vec::new()));
        Asked { member: MEMBERS[0].1, title: name, name: String::from(name), rule }
    };
    let all = match crate::jobs::request_of(job) {
        Some(request) => asked(request),
        None => job.spec.rules().keys().map(String::as_str).map(own).collect(),
    };
    let mut members: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for Asked { member, title, name, rule } in all {
        let verdict = status.rules.iter().find(|verdict| verdict.rule == name);
        let (state, details) = match (rule, verdict) {
            (Err(why), _) => ("Error", why),
            (_, None) => ("Error", "The job was created before rules were evaluated.".into()),
            (Ok((_, unused)), Some(verdict)) => {
                let state = match verdict.state {
                    RuleState::Waiting | RuleState::Watching => "InProgress",
                    RuleState::Found => "IssuesFound",
                    _ if status.phase == Phase::Stopped => "Stopped",
                    RuleState::Passed => "NoIssuesFound",
                    RuleState::Unjudged => "Error",
                };
                let mut details = format!("The {verdict}.");
                if verdict.state == RuleState::Unjudged {
                    details += " Rules read the job's metrics, such as those of MetricDefinitions, not its tensors.";
                }
                if !unused.is_empty() {
                    details += &format!(" No effect here: {}.", unused.join(", "));
                }
                (state, details)
            }
        };
        members.entry(member).or_default().push(json!({
            "RuleConfigurationName": title,
            "RuleEvaluationStatus": state,
            "StatusDetails": clip(&details.replace(char::is_control, " "), DETAILS_CHARS_MAX),
            "LastModifiedTime": seconds(verdict.map_or(status.submitted_ms, |it| it.time_ms)),
        }));
    }
    members.into_iter().map(|(member, all)| (member.to_owned(), all.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_parameters_keep_a_job_from_running() {
        let stops = |prefix| {
            format!(r#"[{{\"training_job_prefix\": \"{prefix}\", \"name\": \"stoptraining\"}}]"#)
        };
        let rules = [
            json!({ "rule_to_invoke": "LossNotDecreasing", "tensor_regex": "x,^obj", "action_json": stops("job") }),
            json!({ "rule_to_invoke": "Overfit", "ratio_threshold": "0.07", "action_json": stops("other") }),
            json!({ "rule_to_invoke": "StalledTrainingRule", "stop_training_on_fire": "True", "mode": "EVAL" }),
            json!({ "rule_to_invoke": "StalledTrainingRule", "threshold": "18446744073709551615" }),
            json!({ "rule_to_invoke": "Overtraining", "delta": "NaN" }),
            json!({ "rule_to_invoke": "Overtraining", "patience_validation": "-1" }),
            json!({ "rule_to_invoke": "Overfit", "source_s3_uri": "s3://b/rule.py" }),
            Value::Null,
        ];
        let named = rules.map(|it| json!({ "RuleConfigurationName": "a", "RuleParameters": it }));
        let request = json!({
            "TrainingJobName": "job-1",
            "AlgorithmSpecification": { "MetricDefinitions": [{ "Name": "objective" }] },
            "DebugRuleConfigurations": named,
        });
        let expected = json!({
            "a": { "check": "loss-not-decreasing", "stop": true, "metric": "objective", "window": 10, "percent": 0.1 },
            "a+": { "check": "validation-gap", "patience": 1, "percent": 7.0 },
            "a++": { "check": "stall", "stop": true, "time": "30m" },
        });
        assert_eq!(json!(of_request(&request)), expected);
        let unused = asked(&request).into_iter().flat_map(|it| it.rule.map(|it| it.1)).flatten();
        assert_eq!(Vec::from_iter(unused), ["stopping another job", "mode"]);
    }
}
