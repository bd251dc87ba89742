//! The properties of a step: the members of the answer to `Describe…` for what it has created.

use api::json_path::Step as Part;
use api::protocol::offload::TaskError;
use api::records::Reference;
use client::ClientError;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::function::INVOKE;
use coordinator_core::kinds::pipeline::{
    ANSWERED, Describe, FILES, Root, Step, StepAction, references,
};
use serde_json::{Value, json};

use crate::automl::candidates::report_paths;
use crate::context::{Api, ApiOptions, Call, Caller};
use crate::error::Result;
use crate::experiments::trials::Assignment;
use crate::model::{self, Form};
use crate::monitors::checks;
use crate::values::{items, text};
use crate::{jobs, operations};

/// The properties of a tuning step also have the answer to this operation.
const LIST_TRIALS: &str = "ListTrainingJobsForHyperParameterTuningJob";
const TUNING: &str = "HyperParameterTuningJob";
/// The properties of an AutoML step also have the addresses of its reports.
const REPORTS: &str = "BestCandidateProperties";
const AUTO_ML: &str = "AutoMLJob";
/// So many of the best training jobs are among them, as on AWS.
const TRIALS_MAX: u32 = 50;

/// The handler of [`DESCRIBE`](coordinator_core::kinds::pipeline::DESCRIBE). It blocks.
///
/// # Errors
/// Why the record cannot be described.
pub async fn describe_step(options: ApiOptions, input: Describe) -> Result<Value, TaskError> {
    let Describe { operation, record, sender } = input;
    let api = Api::of_sender(options, &sender).await?;
    Ok(describe(&api, &Caller::of(sender), noun(&operation), &record).await?)
}

/// What an operation creates, such as `TrainingJob`.
fn noun(operation: &str) -> &str {
    operation.trim_start_matches("Create").trim_end_matches("V2")
}

/// The name under which the record of a step was requested. The id of a model adds its version, and that of a job can add a
/// number.
pub(super) async fn name_of(api: &Api, record: &Reference) -> Result<String> {
    let id = &record.id;
    let is_numbered = id.trim_end_matches(|it: char| it.is_ascii_digit()).ends_with('-');
    if jobs::KINDS.contains(&record.kind.as_str()) && is_numbered {
        match api.client.workload(&record.kind, &format!("@{id}")).await {
            Err(ClientError::NotFound(_)) => {}
            found => return Ok(found?.name.to_string()),
        }
    }
    Ok(id.split(':').take(1).collect())
}

async fn describe(api: &Api, caller: &Caller, noun: &str, record: &Reference) -> Result<Value> {
    let id = record.id.as_str();
    if record.kind == Analysis::NAME {
        return checks::describe(api, id).await;
    }
    if noun == INVOKE {
        return crate::functions::invocation::describe(api, id).await;
    }
    if noun == "ModelPackage" {
        return crate::registry::describe(api, caller, id).await;
    }
    let mut request = json!({ format!("{noun}Name"): name_of(api, record).await? });
    let operation = format!("Describe{noun}");
    let mut reply = operations::answer(Call::new(api, caller, &operation, &request)).await?;
    if noun == TUNING {
        let objective = &reply["BestTrainingJob"]["FinalHyperParameterTuningJobObjectiveMetric"];
        let order = if objective["Type"] == "Minimize" { "Ascending" } else { "Descending" };
        request["SortBy"] = "FinalObjectiveMetricValue".into();
        (request["SortOrder"], request["MaxResults"]) = (order.into(), TRIALS_MAX.into());
        let mut best = operations::answer(Call::new(api, caller, LIST_TRIALS, &request)).await?;
        reply["TrainingJobSummaries"] = best["TrainingJobSummaries"].take();
    }
    if noun == AUTO_ML {
        reply[REPORTS] = report_paths(&reply);
    }
    if matches!(noun, "TrainingJob" | "ProcessingJob") {
        // The job did not exist yet when its request was prepared. A trial only groups jobs, so no step fails for it.
        let joined = async {
            Assignment::of(api, &reply["ExperimentConfig"]).await?.complete(api, id).await
        };
        if let Err(error) = joined.await {
            tracing::warn!(job = id, error = error.message, "cannot put a job into its trial");
        }
    }
    Ok(reply)
}

/// Checks the properties that a value uses against the service model. The engine checks the names of steps, and the
/// properties of those that make no request.
pub(super) fn check(value: &Value, steps: &[Step]) -> Result<(), String> {
    for get in references(value)?.iter().filter(|get| get.root == Root::Steps) {
        let step = steps.iter().find(|step| step.name == get.name);
        let Some(StepAction::Request { operation, arguments, .. }) = step.map(|it| &it.action)
        else {
            continue;
        };
        let wrong = |problem| format!("unknown property of the step `{}`: {problem}", get.name);
        let keys: Vec<&str> = get.path.iter().map_while(key).collect();
        if operation == INVOKE {
            let names =
                Vec::from_iter(items(&arguments[ANSWERED]).iter().map(|it| text(it, "OutputName")));
            if get.path.len() == 2 && matches!(keys[..], [ANSWERED, name] if names.contains(&name))
            {
                continue;
            }
            return Err(wrong(format!("expected one of its {ANSWERED} [{}]", names.join(", "))));
        }
        match keys[..] {
            [FILES, ..] => continue,
            [REPORTS, name]
                if noun(operation) == AUTO_ML && report_paths(&Value::Null)[name].is_string() =>
            {
                continue;
            }
            [name]
                if arguments[checks::CHECK].is_object() && checks::PROPERTIES.contains(&name) =>
            {
                continue;
            }
            _ if arguments[checks::CHECK].is_object() => {
                return Err(wrong(format!("expected one of {}", checks::PROPERTIES.join(", "))));
            }
            ["ProcessingOutputConfig", "Outputs", name, ..] => {
                output(arguments, name).map_err(wrong)?;
            }
            _ => {}
        }
        let described = match (noun(operation), keys.first()) {
            (TUNING, Some(&"TrainingJobSummaries")) => LIST_TRIALS.to_owned(),
            (noun, _) => format!("Describe{noun}"),
        };
        follow(model::output(&described), &get.path).map_err(wrong)?;
    }
    Ok(())
}

fn key(part: &Part) -> Option<&str> {
    match part {
        Part::Name(key) => Some(key),
        _ => None,
    }
}

/// The place of an output among those of a processing job. `None`: an expression names one of them.
pub(super) fn output(arguments: &Value, name: &str) -> Result<Option<usize>, String> {
    let outputs = arguments["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let names: Option<Vec<&str>> = outputs.map(|output| output["OutputName"].as_str()).collect();
    let Some(names) = names else { return Ok(None) };
    let place = names.iter().position(|known| *known == name);
    let known = || if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    place.map(Some).ok_or_else(|| format!("it has no output `{name}`; its outputs: {}", known()))
}

fn follow(mut shape: &'static str, path: &[Part]) -> Result<(), String> {
    for part in path {
        let name = match part {
            Part::Name(key) => key.clone(),
            Part::Index(index) => format!("[{index}]"),
            _ => return Err("found a selection of several values, expected one".into()),
        };
        shape = match (model::form(shape), part) {
            (Form::List(inner), _) | (Form::Map(inner), Part::Name(_)) => inner,
            (Form::Structure(members), _) => {
                let found = members.iter().find(|(member, _)| *member == name);
                found.map(|(_, inner)| *inner).ok_or_else(|| {
                    let known: Vec<&str> = members.iter().map(|(member, _)| *member).collect();
                    format!("found `{name}`, expected one of {}", known.join(", "))
                })?
            }
            _ => return Err(format!("found `{name}` after a value that has no such part")),
        };
    }
    Ok(())
}
