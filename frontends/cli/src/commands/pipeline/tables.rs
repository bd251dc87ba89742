//! Builds the pipeline steps that create a record, such as a job, a model version or an endpoint. A
//! step's TOML table takes the same options as the matching CLI command. The record to create is
//! called the step's *child*.

use std::path::Path;

use api::{JobSpec, Secret, WorkloadSpec};
use client::models::is_mlflow_model_uri;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::model::{Approval, ModelEdit};
use coordinator_core::kinds::pipeline::{STEP_OUTPUT_VARIABLE, StepAction, get_expr, join_expr};
use serde_json::{Value, json};

use super::placeholders::MarkerTable;
use crate::args::{GlobalArgs, RunArgs};
use crate::commands::job_file::MAX_CHECKED_BYTES;
use crate::commands::monitor::{analysis, create};
use crate::commands::{
    data, endpoints, flow, job_file, library, models, registry, run, table, transform, tune,
};
use crate::error::{CliError, ErrorContext, Result};

/// A record's temporary name, until the pipeline run names it.
const TEMPORARY_NAME: &str = "step";
/// Stands for the step's default output URI until an expression replaces it.
const DEFAULT_OUTPUT_MARKER: &str = "s3://the-step/output";
/// The keys under which every value is a string, even if it looks like a number.
const STRING_VALUED_KEYS: [&str; 18] = [
    "alias",
    "baseline",
    "command",
    "data",
    "description",
    "endpoint",
    "env",
    "experiment",
    "facet",
    "label",
    "metadata",
    "metric",
    "model",
    "output",
    "positive",
    "reason",
    "tag",
    "tags",
];

/// A command within a child whose code folder and secrets have not been attached yet.
#[derive(Debug)]
pub(super) struct PendingCommand {
    /// The JSON pointer to the command within the child.
    pub(super) pointer: String,
    pub(super) args: RunArgs,
    pub(super) secrets: Vec<(String, Secret)>,
}

/// Builds a step's action from the table under its action key `kind`, such as `run`. `example_for`
/// returns a sample value for an expression that is known to be numeric.
pub(super) async fn build_action(
    global: &GlobalArgs,
    kind: &str,
    mut keys: toml::Table,
    folder: &Path,
    example_for: impl Fn(&Value) -> Option<Value>,
) -> Result<(StepAction, Vec<PendingCommand>)> {
    resolve_model_uris(global, &mut keys).await?;

    // The option parsers know no placeholders, so swap in markers: dummy strings that pass
    // validation.
    let mut markers = MarkerTable::default();
    let mut numeric_placeholders = Vec::new();
    for (key, value) in &mut keys {
        insert_markers(
            kind,
            folder,
            &mut vec![key.clone()],
            value,
            &mut markers,
            &mut numeric_placeholders,
        )
        .map_err(CliError::usage)?;
    }

    // Numeric options would reject a marker, so they get a sample number instead.
    let numeric_placeholders = numeric_placeholders
        .into_iter()
        .filter_map(|(path, expression)| Some((path, example_for(&expression)?, expression)));
    let numeric_placeholders: Vec<_> = numeric_placeholders.collect();
    numeric_placeholders.iter().for_each(|(path, example, _)| set_number(&mut keys, path, example));

    let (mut child, pending) = build_child(global, kind, keys.clone())
        .await
        .map_err(|error| error.map_message(|text| markers.restore_placeholders(text)))?;

    let varied_keys = Vec::from_iter(numeric_placeholders.iter().map(|(path, ..)| path.join(".")));
    let varied_keys = Vec::from_iter(varied_keys.iter().map(String::as_str));
    let allow_varied_keys = |child: &mut ChildSpec| match child {
        ChildSpec::Workload(WorkloadSpec::Job(job)) => {
            planner::allow_varied_keys(job, &varied_keys)
        }
        _ => None,
    };
    job_file::print_notes(allow_varied_keys(&mut child));

    let baseline = without_reports(&child);
    let mut template = json!(child);
    markers.expand_markers(&mut template).map_err(CliError::usage)?;

    // Keep the job's choices, which could otherwise change with the numbers that are tried below.
    if kind == "job"
        && let ChildSpec::Workload(WorkloadSpec::Job(job)) = &child
    {
        let mut choices = job.unset_values();
        choices.retain(|it| job.batch.microbatch.is_some() || !it.starts_with("batch.microbatch"));
        api::job::apply_overrides(&mut keys, &choices)?;
    }

    // To find where a number ends up in the child, rebuild it with another number and compare.
    for (path, example, expression) in &numeric_placeholders {
        let mut is_placed = false;
        for probe_value in probe_values(example) {
            let mut keys = keys.clone();
            set_number(&mut keys, path, &probe_value);
            if let Ok((mut probed, _)) = build_child(global, kind, keys).await {
                allow_varied_keys(&mut probed);
                // A microbatch of a whole lane is not among the choices that are kept above.
                if let ChildSpec::Workload(WorkloadSpec::Job(probed_job)) = &mut probed
                    && let ChildSpec::Workload(WorkloadSpec::Job(job)) = &child
                    && probed_job.unset.microbatch
                    && job.batch.microbatch.is_none()
                {
                    probed_job.batch.microbatch = None;
                }
                let probed = without_reports(&probed);
                is_placed = baseline != probed
                    && place_expression(
                        &mut template,
                        &baseline,
                        &probed,
                        &probe_value,
                        expression,
                    );
                break;
            }
        }
        if !is_placed {
            let key = path.join(".");
            return Err(CliError::usage(format!("`{key}` cannot be a placeholder: use a number")));
        }
    }

    for pointer in ["/spec/batch/output", "/spec/output"] {
        if let Some(output) =
            template.pointer_mut(pointer).filter(|it| *it == DEFAULT_OUTPUT_MARKER)
        {
            *output = get_expr(&format!("Execution.{STEP_OUTPUT_VARIABLE}"));
        }
    }

    // The models, endpoints and monitors of these steps are not owned by the run.
    let is_unowned = matches!(kind, "combine" | "register" | "approve" | "deploy" | "monitor");
    Ok((StepAction::Start { kind: child.kind().to_owned(), child: template, is_unowned }, pending))
}

/// Returns a child's JSON without its lists of ignored settings, which a number can change too.
fn without_reports(child: &ChildSpec) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(strip),
            Value::Object(members) => {
                members.retain(|name, member| {
                    let is_origin = name == "origin" && member.is_object();
                    !is_origin && name != "ignored_settings"
                });
                members.values_mut().for_each(strip);
            }
            _ => {}
        }
    }

    let mut json = json!(child);
    strip(&mut json);
    json
}

/// Replaces MLflow model URIs with names that the leader can resolve.
async fn resolve_model_uris(global: &GlobalArgs, keys: &mut toml::Table) -> Result<()> {
    for (_, value) in keys.iter_mut().filter(|(key, _)| matches!(key.as_str(), "model" | "models"))
    {
        let items = match value {
            toml::Value::Array(items) => items.as_mut_slice(),
            item => std::slice::from_mut(item),
        };

        for item in items {
            let toml::Value::String(text) = item else { continue };
            // `combine` also takes CONTAINER=MODEL.
            let start =
                text.find('=').filter(|_| !is_mlflow_model_uri(text)).map_or(0, |index| index + 1);
            if is_mlflow_model_uri(&text[start..]) {
                let name = models::resolve_for_pipeline_step(global, &text[start..]).await?;
                text.replace_range(start.., &name);
            }
        }
    }
    Ok(())
}

/// Returns the step's local input paths that have no placeholders and do not exist. An earlier step
/// may still create them.
pub(super) fn missing_input_paths<'a>(
    action: &'a StepAction,
    commands: &[PendingCommand],
) -> Vec<&'a str> {
    let StepAction::Start { child, .. } = action else { return Vec::new() };
    let channels = |it: &PendingCommand| child.pointer(&it.pointer)?.get("channels")?.as_object();
    let uris = commands.iter().filter_map(channels).flat_map(|channel_map| channel_map.values());
    let uris = uris.chain(child.pointer("/spec/batch/data")).chain(child.pointer("/spec/data"));
    let paths = uris.filter_map(|uri| uri.as_str()?.strip_prefix("file://"));
    paths.filter(|path| !Path::new(path).exists()).collect()
}

/// Replaces the placeholders in `value` with markers, and collects those that may stand for a
/// number.
fn insert_markers(
    kind: &str,
    folder: &Path,
    path: &mut Vec<String>,
    value: &mut toml::Value,
    markers: &mut MarkerTable,
    numeric_placeholders: &mut Vec<(Vec<String>, Value)>,
) -> Result<(), String> {
    match value {
        toml::Value::String(text) => {
            let may_have_name_prefix = path.len() == 1
                && !matches!(
                    kind,
                    "train" | "transform" | "optimize" | "monitor" | "compare" | "clarify"
                );
            let (name, rest) = text.split_at(
                text.find('=').filter(|_| may_have_name_prefix).map_or(0, |index| index + 1),
            );
            let is_uri = matches!(&*path[0], "baseline" | "data" | "output")
                || (kind == "train" && matches!(&*path[0], "test" | "tables"))
                || (path.iter().any(|key| key.starts_with("channels"))
                    && path.join(".").ends_with(".uri"))
                || (path[0] == "set" && name.ends_with(".uri="));
            *text = match is_uri {
                true => markers.insert_markers(name)? + &markers.insert_uri_marker(rest, folder)?,
                false => markers.insert_markers(text)?,
            };

            let sole_expression =
                markers.sole_expression(text).filter(|_| !STRING_VALUED_KEYS.contains(&&*path[0]));
            numeric_placeholders
                .extend(sole_expression.map(|expression| (path.clone(), expression.clone())));
        }
        toml::Value::Array(items) => {
            items.iter_mut().try_for_each(|item| {
                insert_markers(kind, folder, path, item, markers, &mut Vec::new())
            })?;
        }
        toml::Value::Table(table) => {
            for (key, inner) in table {
                path.push(key.clone());
                insert_markers(kind, folder, path, inner, markers, numeric_placeholders)?;
                path.pop();
            }
        }
        _ => {}
    }
    Ok(())
}

fn set_number(keys: &mut toml::Table, path: &[String], number: &Value) {
    let slot = path[1..].iter().fold(keys.get_mut(&path[0]), |value, key| value?.get_mut(key));
    if let Some((slot, number)) = slot.zip(toml::Value::try_from(number).ok()) {
        *slot = number;
    }
}

/// Returns other numbers that are likely to be valid wherever `number` is.
fn probe_values(number: &Value) -> Vec<Value> {
    match (number.as_i64(), number.as_f64().unwrap_or_default()) {
        (Some(integer), _) => [integer.saturating_add(1), integer.saturating_mul(2), integer / 2]
            .map(Value::from)
            .into(),
        (None, 0.0) => vec![json!(0.5)],
        (None, real) => [real / 2.0, real * 2.0].map(Value::from).into(),
    }
}

/// Writes `expression` into `template` wherever the child built with the probe `number` (`probed`)
/// differs from the original child (`baseline`). Returns whether every differing value equals
/// `number`. If not, a value was derived from the number, and the expression cannot replace it.
fn place_expression(
    template: &mut Value,
    baseline: &Value,
    probed: &Value,
    number: &Value,
    expression: &Value,
) -> bool {
    match (probed, template) {
        _ if baseline == probed => true,
        (Value::Number(actual), template) => {
            template.clone_from(expression);
            actual.as_f64() == number.as_f64()
        }
        // A command's hyperparameters are strings.
        (Value::String(actual), template) if baseline.is_string() => {
            *template = join_expr(vec![expression.clone()]);
            actual.parse().ok() == number.as_f64()
        }
        (Value::Object(members), Value::Object(template_part)) => {
            members.iter().all(|(name, probed)| {
                place_expression(
                    template_part.entry(name).or_insert(Value::Null),
                    &baseline[name],
                    probed,
                    number,
                    expression,
                )
            })
        }
        (Value::Array(items), Value::Array(template_part))
            if items.len() == template_part.len() =>
        {
            let mut pairs = template_part.iter_mut().zip(items).enumerate();
            pairs.all(|(index, (template_part, probed))| {
                place_expression(template_part, &baseline[index], probed, number, expression)
            })
        }
        _ => false,
    }
}

/// Builds the child from a table without placeholders. A cluster is needed only if a job starts
/// from a model.
async fn build_child(
    global: &GlobalArgs,
    kind: &str,
    mut keys: toml::Table,
) -> Result<(ChildSpec, Vec<PendingCommand>)> {
    const ORIGIN: &str = "its table";
    if matches!(
        kind,
        "compare"
            | "clarify"
            | "run"
            | "flow"
            | "train"
            | "job"
            | "tune"
            | "transform"
            | "optimize"
    ) && keys.insert("name".into(), TEMPORARY_NAME.into()).is_some()
    {
        return Err(CliError::usage(
            "remove `name`: each run names the record after itself and the step",
        ));
    }

    let child = match kind {
        "run" => {
            let args = run::args_from_table(ORIGIN, keys)?;
            let (command, secrets) = run::read_command(&args)?;
            if command.argv.is_empty() && command.image.is_none() {
                return Err(CliError::usage("expected a `command`"));
            }
            let pending = PendingCommand { pointer: String::new(), args, secrets };
            return Ok((ChildSpec::Workload(command.into()), vec![pending]));
        }
        "flow" | "train" => {
            let flow::ValidatedFlow { command, secrets, reads_database_server: reads_server } =
                match kind {
                    "flow" => flow::parse_step(ORIGIN, keys)?,
                    _ => crate::commands::train::options::build_step_command(ORIGIN, &keys)?,
                };
            let mut args = run::args_from_table(
                ORIGIN,
                toml::Table::from_iter([("command".to_owned(), toml::Value::from(kind))]),
            )?;

            // These steps need no code folder, and an empty `command` skips the upload of code and
            // secrets. A step that reads from a database server does need secrets, so it keeps the
            // dummy command. It also sets `shared_folder`, which skips the code upload and disables
            // the cache, because the cache cannot see changes on that server.
            args.command.truncate(reads_server.into());
            args.shared_folder = reads_server;
            let pending = PendingCommand { pointer: String::new(), args, secrets };
            return Ok((ChildSpec::Workload(command.into()), vec![pending]));
        }
        "tune" => {
            let (request, runs) =
                tune::build_without_upload(global, &tune::args_from_table(ORIGIN, keys)?).await?;
            let pending =
                runs.into_iter().enumerate().map(|(index, (args, secrets))| PendingCommand {
                    pointer: format!("/spec/definitions/{index}/template/workload"),
                    args,
                    secrets,
                });
            return Ok((ChildSpec::Record(request), pending.collect()));
        }
        "job" => ChildSpec::Workload(library::to_workload(build_job_spec(global, keys).await?)?),
        "transform" => {
            keys.entry("output").or_insert(DEFAULT_OUTPUT_MARKER.into());
            transform::build_child(global, &transform::args_from_table(ORIGIN, &keys)?).await?
        }
        "optimize" => crate::commands::optimize::parse_step(ORIGIN, &keys)?,
        "combine" => crate::commands::combine::parse_step(ORIGIN, keys)?,
        "monitor" => create::parse_step(global, ORIGIN, keys).await?,
        "compare" | "clarify" => {
            keys.entry("output").or_insert(DEFAULT_OUTPUT_MARKER.into());
            analysis::parse_step(ORIGIN, kind, keys)?
        }
        "register" => registry::to_step(&registry::parse_table(ORIGIN, &keys)?),
        "approve" => {
            let registry::ReviewArgs { model, reason } =
                table::parse_options_with_model(ORIGIN, "approve", &keys)?;
            let edit = ModelEdit::review(Approval::Approved, &reason.unwrap_or_default());
            ChildSpec::Record(
                ModelEdit { is_automatic: true, ..edit }
                    .into_request(TEMPORARY_NAME.parse()?, &model),
            )
        }
        // The remaining action is `deploy`.
        _ if !keys.contains_key("name") => {
            return Err(CliError::usage("expected the `name` of the endpoint"));
        }
        _ => endpoints::to_child_record(global, &endpoints::parse_table(ORIGIN, &keys)?).await?,
    };
    Ok((child, Vec::new()))
}

/// Builds a job spec from a table of job file keys, which override those in its `file`, if any.
async fn build_job_spec(global: &GlobalArgs, mut keys: toml::Table) -> Result<JobSpec> {
    fn merge(base: &mut toml::Table, keys: toml::Table) {
        for (key, value) in keys {
            match (base.get_mut(&key), value) {
                (Some(toml::Value::Table(inner)), toml::Value::Table(overrides)) => {
                    merge(inner, overrides)
                }
                (_, value) => drop(base.insert(key, value)),
            }
        }
    }

    let mut merged_keys = toml::Table::new();
    let file = keys.remove("file");
    let file = file.as_ref().map(|file| Path::new(file.as_str().unwrap_or_default()));
    if let Some(file) = file {
        merged_keys =
            api::document::parse(&api::document::read_text(file)?, &file.to_string_lossy())?;
    }
    merge(&mut merged_keys, keys);

    let folder = Path::new(".").join(file.and_then(Path::parent).unwrap_or(Path::new("")));
    // Validate the table first: errors from the serialized text below would cite lines that match
    // no file.
    api::document::from_table::<JobSpec>(merged_keys.clone(), "job")?;
    let mut job =
        JobSpec::parse(&toml::to_string(&merged_keys).or_usage("job")?, "job", &folder, &[])?;

    job_file::apply_defaults(global, &mut job, Some(&folder)).await?;
    let mut job = job_file::finalize_job(global, job).await?;
    crate::ignored::warn_about_ignored(&job.origin.ignored_settings);
    data::check_local_data(&job, Some(MAX_CHECKED_BYTES))?;
    Box::pin(models::kept_base::keep_base_model(global, &mut job)).await?;
    Ok(job)
}
