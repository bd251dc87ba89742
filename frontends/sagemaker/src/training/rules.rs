//! Translates SageMaker Debugger and profiler rules into cluster rules, which read metrics instead
//! of tensors.
//!
//! Source: "List of Debugger built-in rules" in SageMaker's developer guide, and the package `smdebug_rulesconfig`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use api::display::truncate;
use api::ignored::IgnoredSetting;
use api::records::{Phase, Workload};
use api::rules::{Rule, RuleCheck, RuleState, Rules};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;
use regex::Regex;
use serde_json::{Map, Value, json};

use crate::values::{get_str, to_epoch_seconds};

/// Each pair is a request field with rule configurations and the response field with their
/// statuses.
const RULE_FIELDS: [(&str, &str); 2] = [
    ("DebugRuleConfigurations", "DebugRuleEvaluationStatuses"),
    ("ProfilerRuleConfigurations", "ProfilerRuleEvaluationStatuses"),
];
/// Parameters that only say where tensors are, or how often they are read.
const IGNORED_PARAMETERS: [&str; 4] =
    ["base_trial", "collection_names", "use_losses_collection", "scan_interval_us"];
const MAX_DETAILS_CHARS: usize = 1_023;

/// A rule configuration from a request.
struct RequestedRule<'a> {
    /// The response field that reports this rule's status.
    status_field: &'static str,
    /// The `RuleConfigurationName` from the request.
    title: &'a str,
    /// The rule's unique name in the command spec.
    name: String,
    /// The translated rule and its ignored settings, or the reason why it cannot be evaluated.
    rule: Result<(Rule, Vec<String>), String>,
}

fn parse_rules(request: &Value) -> Vec<RequestedRule<'_>> {
    let mut names = BTreeSet::new();
    let mut requested_rules = Vec::new();
    for (config_field, status_field) in RULE_FIELDS {
        for configuration in request[config_field].as_array().into_iter().flatten() {
            let title = get_str(configuration, "RuleConfigurationName");
            // SageMaker rule names may repeat, and may be longer than the cluster allows.
            let mut name = truncate(&title.replace(char::is_control, " "), 50);
            while !names.insert(name.clone()) {
                name.push('+');
            }

            let rule =
                translate_rule(request, &configuration["RuleParameters"]).and_then(|translation| {
                    translation
                        .0
                        .validate(&name)
                        .map_err(|it| format!("A parameter is not valid: {it}."))?;
                    Ok(translation)
                });
            requested_rules.push(RequestedRule { status_field, title, name, rule });
        }
    }
    requested_rules
}

/// Returns the request's supported rules. Unsupported rules do not prevent the job from running.
pub(crate) fn from_request(request: &Value) -> Rules {
    parse_rules(request).into_iter().filter_map(|it| Some((it.name, it.rule.ok()?.0))).collect()
}

/// Returns the rules that cannot be evaluated, and the rules' parameters that have no effect.
pub(crate) fn ignored_settings(request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = Vec::new();
    for RequestedRule { status_field, name, rule, .. } in parse_rules(request) {
        let config_field = status_field.replace("EvaluationStatuses", "Configurations");
        let path = format!("{config_field}[{name}]");
        let printable =
            |text: &str| truncate(&text.replace(char::is_control, " "), MAX_DETAILS_CHARS);
        match rule {
            Err(reason) => settings.push(IgnoredSetting::new(path, printable(&reason))),
            Ok((_, parameters)) if parameters.is_empty() => {}
            Ok((_, parameters)) => {
                let reason = format!("the rule is evaluated without {}", parameters.join(", "));
                settings.push(IgnoredSetting::new(path + ".RuleParameters", printable(&reason)));
            }
        }
    }
    settings
}

/// The rule parameters that have not been consumed yet.
struct RuleParameters<'a>(BTreeMap<&'a str, &'a str>);

impl RuleParameters<'_> {
    fn take_number<T: FromStr>(&mut self, key: &str, default: T) -> Result<T, String> {
        let Some(value) = self.0.remove(key) else { return Ok(default) };
        value.trim().parse().map_err(|_| format!("{key} is `{value}`: expected a number."))
    }

    /// Returns the first job metric that matches `tensor_regex`, and consumes that parameter on a
    /// match.
    fn take_metric(&mut self, request: &Value) -> Option<String> {
        let patterns = self.0.get("tensor_regex")?.split(',').take(16);
        let patterns: Vec<Regex> = patterns.filter_map(|it| Regex::new(it.trim()).ok()).collect();
        let definitions = request["AlgorithmSpecification"]["MetricDefinitions"].as_array()?;
        let mut names = definitions.iter().map(|definition| get_str(definition, "Name"));
        let name = names.find(|name| patterns.iter().any(|pattern| pattern.is_match(name)))?;
        self.0.remove("tensor_regex");
        Some(name.to_owned())
    }
}

fn translate_rule(request: &Value, parameters: &Value) -> Result<(Rule, Vec<String>), String> {
    let pairs = parameters.as_object().into_iter().flatten();
    let pairs = pairs.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
    let mut params =
        RuleParameters(pairs.filter(|(key, _)| !IGNORED_PARAMETERS.contains(key)).collect());
    let rule_type = params.0.remove("rule_to_invoke").unwrap_or_default();
    if params.0.contains_key("source_s3_uri") {
        return Err("Custom rules cannot be evaluated here.".into());
    }

    let is_this_job = |prefix: &str| get_str(request, "TrainingJobName").starts_with(prefix);
    let mut rule = Rule::default();
    let mut ignored_settings = Vec::new();
    rule.check = Some(match rule_type {
        "LossNotDecreasing" => {
            rule.metric = params.take_metric(request);
            rule.window = Some(params.take_number("num_steps", 10)?);
            rule.percent = Some(params.take_number("diff_percent", 0.1)?);
            RuleCheck::LossNotDecreasing
        }
        "Overfit" => {
            rule.after = params.take_number("start_step", 0_u64)?.checked_sub(1);
            rule.patience = Some(params.take_number("patience", 1)?);
            // Convert the ratio to a percentage, rounded to six decimal places.
            rule.percent =
                Some((params.take_number("ratio_threshold", 0.1_f64)? * 1e8).round() / 1e6);
            RuleCheck::ValidationGap
        }
        "Overtraining" => {
            rule.patience = Some(params.take_number("patience_validation", 10)?);
            rule.threshold = Some(params.take_number("delta", 0.01)?);
            RuleCheck::Overtraining
        }
        "ExplodingTensor" => {
            rule.metric = params.take_metric(request);
            RuleCheck::NotFinite
        }
        "VanishingGradient" => {
            (rule.patience, rule.threshold) =
                (Some(1), Some(params.take_number("threshold", 1e-7)?));
            RuleCheck::VanishingGradient
        }
        "StalledTrainingRule" => {
            rule.time = Some(TimeSpan::seconds(params.take_number("threshold", 1_800)?));
            if params.0.get("training_job_name_prefix").is_none_or(|prefix| is_this_job(prefix)) {
                params.0.remove("training_job_name_prefix");
                let stop_on_fire = params.0.remove("stop_training_on_fire");
                rule.stop = stop_on_fire.is_some_and(|it| it.eq_ignore_ascii_case("true"));
            }
            RuleCheck::Stall
        }
        "LowGPUUtilization" => {
            // `window` and `patience` both count profiler samples.
            let sample_count =
                params.take_number("window", 500_u64)?.max(params.take_number("patience", 1_000)?);
            let interval = request["ProfilerConfig"]["ProfilingIntervalInMilliseconds"].as_u64();
            let time_ms = sample_count.saturating_mul(interval.unwrap_or(500));
            rule.time = Some(TimeSpan::seconds(time_ms.div_ceil(1_000)));
            rule.percent = Some(params.take_number("threshold_p95", 70.0)?);
            RuleCheck::IdleGpu
        }
        _ => {
            return Err(format!(
                "The rule `{rule_type}` cannot be evaluated here. Supported rules: \
                 LossNotDecreasing, Overfit, Overtraining, ExplodingTensor, VanishingGradient, \
                 StalledTrainingRule, LowGPUUtilization."
            ));
        }
    });

    // The SDK escapes the quotes twice.
    let actions = params.0.remove("action_json").unwrap_or("[]").replace("\\\"", "\"");
    let actions = match serde_json::from_str(&actions) {
        Ok(Value::Array(list)) => list,
        Ok(action @ Value::Object(_)) => vec![action],
        _ => return Err("action_json is not a list of actions.".into()),
    };
    for action in &actions {
        match (get_str(action, "name"), get_str(action, "training_job_prefix")) {
            ("stoptraining", prefix) if is_this_job(prefix) => rule.stop = true,
            ("stoptraining", _) => ignored_settings.push("stopping another job".to_owned()),
            (name, _) => ignored_settings.push(format!("the action {name}")),
        }
    }

    ignored_settings.extend(params.0.into_keys().map(str::to_owned));
    Ok((rule, ignored_settings))
}

/// Returns the status fields for a job's rules. Rules set through the `cluster` CLI are reported as
/// Debugger rules.
pub(super) fn statuses(job: &Workload<WorkloadSpec>) -> Map<String, Value> {
    let status = &job.status;
    let cluster_rule = |name| {
        let rule = Ok((Rule::default(), Vec::new()));
        RequestedRule {
            status_field: RULE_FIELDS[0].1,
            title: name,
            name: String::from(name),
            rule,
        }
    };
    let requested_rules = match crate::jobs::original_request(job) {
        Some(request) => parse_rules(request),
        None => job.spec.rules().keys().map(String::as_str).map(cluster_rule).collect(),
    };

    let mut statuses_by_field: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for RequestedRule { status_field, title, name, rule } in requested_rules {
        let verdict = status.rules.iter().find(|verdict| verdict.rule == name);
        let (state, details) = match (rule, verdict) {
            (Err(reason), _) => ("Error", reason),
            (_, None) => ("Error", "The job was created before rules were evaluated.".into()),
            (Ok((_, ignored_settings)), Some(verdict)) => {
                let state = match verdict.state {
                    RuleState::Waiting | RuleState::Watching => "InProgress",
                    RuleState::Found => "IssuesFound",
                    _ if status.phase == Phase::Stopped => "Stopped",
                    RuleState::Passed => "NoIssuesFound",
                    RuleState::Unjudged => "Error",
                };
                let mut details = format!("The {verdict}.");
                if verdict.state == RuleState::Unjudged {
                    details += " Rules read the job's metrics, such as those from MetricDefinitions, not its tensors.";
                }
                if !ignored_settings.is_empty() {
                    details += &format!(" No effect here: {}.", ignored_settings.join(", "));
                }
                (state, details)
            }
        };

        statuses_by_field.entry(status_field).or_default().push(json!({
            "RuleConfigurationName": title,
            "RuleEvaluationStatus": state,
            "StatusDetails": truncate(&details.replace(char::is_control, " "), MAX_DETAILS_CHARS),
            "LastModifiedTime": to_epoch_seconds(verdict.map_or(status.submitted_ms, |it| it.time_ms)),
        }));
    }

    statuses_by_field
        .into_iter()
        .map(|(status_field, entries)| (status_field.to_owned(), entries.into()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_rule_parameters_never_block_a_job() {
        let stop_action = |prefix| {
            format!(r#"[{{\"training_job_prefix\": \"{prefix}\", \"name\": \"stoptraining\"}}]"#)
        };
        let rules = [
            json!({ "rule_to_invoke": "LossNotDecreasing", "tensor_regex": "x,^obj", "action_json": stop_action("job") }),
            json!({ "rule_to_invoke": "Overfit", "ratio_threshold": "0.07", "action_json": stop_action("other") }),
            json!({ "rule_to_invoke": "StalledTrainingRule", "stop_training_on_fire": "True", "mode": "EVAL" }),
            json!({ "rule_to_invoke": "StalledTrainingRule", "threshold": "18446744073709551615" }),
            json!({ "rule_to_invoke": "Overtraining", "delta": "NaN" }),
            json!({ "rule_to_invoke": "Overtraining", "patience_validation": "-1" }),
            json!({ "rule_to_invoke": "Overfit", "source_s3_uri": "s3://b/rule.py" }),
            Value::Null,
        ];
        let configurations =
            rules.map(|it| json!({ "RuleConfigurationName": "a", "RuleParameters": it }));
        let request = json!({
            "TrainingJobName": "job-1",
            "AlgorithmSpecification": { "MetricDefinitions": [{ "Name": "objective" }] },
            "DebugRuleConfigurations": configurations,
        });

        let expected = json!({
            "a": { "check": "loss-not-decreasing", "stop": true, "metric": "objective", "window": 10, "percent": 0.1 },
            "a+": { "check": "validation-gap", "patience": 1, "percent": 7.0 },
            "a++": { "check": "stall", "stop": true, "time": "30m" },
        });
        assert_eq!(json!(from_request(&request)), expected);
        let ignored_settings =
            parse_rules(&request).into_iter().flat_map(|it| it.rule.map(|it| it.1)).flatten();
        assert_eq!(Vec::from_iter(ignored_settings), ["stopping another job", "mode"]);
    }
}
