//! Builds the pipeline steps that create a record, such as a job, a model version or an endpoint. A
//! step's TOML table takes the same options as the matching CLI command. The record to create is
//! called the step's *child*.

use std::path::Path;

use api::{JobSpec, Secret};
use client::models::is_address;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model::{Approval, Edit};
use coordinator_core::kinds::pipeline::{OWN_OUTPUT, StepAction, get, join};
use serde_json::{Value, json};

use super::placeholders::Marks;
use crate::args::{Global, Run};
use crate::commands::job_file::CHECKED_BYTES_MAX;
use crate::commands::monitor::{analysis, create};
use crate::commands::{
    data, endpoints, flow, job_file, library, models, registry, run, table, transform, tune,
};
use crate::error::{CliError, Context, Result};

/// A record's temporary name, until the pipeline run names it.
const UNNAMED: &str = "step";
/// Stands for the step's default output URI until an expression replaces it.
const OWN_ADDRESS: &str = "s3://the-step/output";
/// The keys under which every value is a string, even if it looks like a number.
const TEXTS: [&str; 18] = [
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
pub(super) struct Unsent {
    /// The JSON pointer to the command within the child.
    pub(super) pointer: String,
    pub(super) args: Run,
    pub(super) secrets: Vec<(String, Secret)>,
}

/// Builds a step's action from its `kind` table. `example` returns a sample value for an expression
/// that is known to be numeric.
pub(super) async fn action(
    global: &Global,
    kind: &str,
    mut keys: toml::Table,
    folder: &Path,
    example: impl Fn(&Value) -> Option<Value>,
) -> Result<(StepAction, Vec<Unsent>)> {
    name_models(global, &mut keys).await?;

    let (mut marks, mut numbers) = (Marks::default(), Vec::new());
    for (key, value) in &mut keys {
        mark(kind, folder, &mut vec![key.clone()], value, &mut marks, &mut numbers)
            .map_err(CliError::usage)?;
    }

    let numbers = numbers.into_iter().filter_map(|(path, it)| Some((path, example(&it)?, it)));
    let numbers: Vec<_> = numbers.collect();
    numbers.iter().for_each(|(path, example, _)| set(&mut keys, path, example));

    let (child, unsent) = build(global, kind, keys.clone())
        .await
        .map_err(|error| error.reworded(|text| marks.unmark(text)))?;
    let (first, mut template) = (json!(child), json!(child));
    marks.insert(&mut template).map_err(CliError::usage)?;

    // To find where a number ends up in the child, rebuild it with another number and compare.
    for (path, example, expression) in &numbers {
        let mut is_placed = false;
        for other in others(example) {
            let mut keys = keys.clone();
            set(&mut keys, path, &other);
            if let Ok((second, _)) = build(global, kind, keys).await {
                let second = json!(second);
                is_placed =
                    first != second && place(&mut template, &first, &second, &other, expression);
                break;
            }
        }
        if !is_placed {
            let key = path.join(".");
            return Err(CliError::usage(format!(
                "`{key}` cannot be a placeholder: write a number"
            )));
        }
    }

    for place in ["/spec/batch/output", "/spec/output"] {
        if let Some(output) = template.pointer_mut(place).filter(|it| *it == OWN_ADDRESS) {
            *output = get(&format!("Execution.{OWN_OUTPUT}"));
        }
    }

    let is_unowned = matches!(kind, "combine" | "register" | "approve" | "deploy" | "monitor");
    Ok((StepAction::Start { kind: child.kind().to_owned(), child: template, is_unowned }, unsent))
}

/// Replaces MLflow model URIs with names that the leader can resolve.
async fn name_models(global: &Global, keys: &mut toml::Table) -> Result<()> {
    for (_, value) in keys.iter_mut().filter(|(key, _)| matches!(key.as_str(), "model" | "models"))
    {
        let all = match value {
            toml::Value::Array(all) => all.as_mut_slice(),
            one => std::slice::from_mut(one),
        };

        for one in all {
            let toml::Value::String(text) = one else { continue };
            // `combine` also takes CONTAINER=MODEL.
            let start = text.find('=').filter(|_| !is_address(text)).map_or(0, |at| at + 1);
            if is_address(&text[start..]) {
                let name = models::for_step(global, &text[start..]).await?;
                text.replace_range(start.., &name);
            }
        }
    }
    Ok(())
}

/// Returns the step's local input paths that have no placeholders and do not exist. An earlier step
/// may still create them.
pub(super) fn missing_data<'a>(action: &'a StepAction, commands: &[Unsent]) -> Vec<&'a str> {
    let StepAction::Start { child, .. } = action else { return Vec::new() };
    let channels = |it: &Unsent| child.pointer(&it.pointer)?.get("channels")?.as_object();
    let uris = commands.iter().filter_map(channels).flat_map(|all| all.values());
    let uris = uris.chain(child.pointer("/spec/batch/data")).chain(child.pointer("/spec/data"));
    let paths = uris.filter_map(|uri| uri.as_str()?.strip_prefix("file://"));
    paths.filter(|path| !Path::new(path).exists()).collect()
}

/// Replaces the placeholders in `value` with markers, and collects those that may stand for a
/// number.
fn mark(
    kind: &str,
    folder: &Path,
    path: &mut Vec<String>,
    value: &mut toml::Value,
    marks: &mut Marks,
    numbers: &mut Vec<(Vec<String>, Value)>,
) -> Result<(), String> {
    match value {
        toml::Value::String(text) => {
            let is_pair = path.len() == 1
                && !matches!(
                    kind,
                    "train" | "transform" | "optimize" | "monitor" | "compare" | "clarify"
                );
            let (name, rest) =
                text.split_at(text.find('=').filter(|_| is_pair).map_or(0, |at| at + 1));
            let is_address = matches!(&*path[0], "baseline" | "data" | "output")
                || (kind == "train" && matches!(&*path[0], "test" | "tables"))
                || (path.iter().any(|key| key.starts_with("channels"))
                    && path.join(".").ends_with(".uri"))
                || (path[0] == "set" && name.ends_with(".uri="));
            *text = match is_address {
                true => marks.mark(name)? + &marks.mark_address(rest, folder)?,
                false => marks.mark(text)?,
            };

            let whole = marks.whole(text).filter(|_| !TEXTS.contains(&&*path[0]));
            numbers.extend(whole.map(|expression| (path.clone(), expression.clone())));
        }
        toml::Value::Array(all) => {
            all.iter_mut().try_for_each(|item| mark(kind, folder, path, item, marks, &mut Vec::new()))?;
        }
        toml::Value::Table(table) => {
            for (key, inner) in table {
                path.push(key.clone());
                mark(kind, folder, path, inner, marks, numbers)?;
                path.pop();
            }
        }
        _ => {}
    }
    Ok(())
}

fn set(keys: &mut toml::Table, path: &[String], number: &Value) {
    let place = path[1..].iter().fold(keys.get_mut(&path[0]), |value, key| value?.get_mut(key));
    if let Some((place, number)) = place.zip(toml::Value::try_from(number).ok()) {
        *place = number;
    }
}

/// Returns other numbers that are likely to be valid wherever `number` is.
fn others(number: &Value) -> Vec<Value> {
    match (number.as_i64(), number.as_f64().unwrap_or_default()) {
        (Some(whole), _) => {
            [whole.saturating_add(1), whole.saturating_mul(2), whole / 2].map(Value::from).into()
        }
        (None, 0.0) => vec![json!(0.5)],
        (None, real) => [real / 2.0, real * 2.0].map(Value::from).into(),
    }
}

/// Writes `expression` into `template` wherever `probed` differs from `baseline`. Returns whether
/// every differing value equals `number`.
fn place(
    template: &mut Value,
    first: &Value,
    second: &Value,
    number: &Value,
    expression: &Value,
) -> bool {
    match (second, template) {
        _ if first == second => true,
        (Value::Number(found), template) => {
            template.clone_from(expression);
            found.as_f64() == number.as_f64()
        }
        // A command's hyperparameters are strings.
        (Value::String(found), template) if first.is_string() => {
            *template = join(vec![expression.clone()]);
            found.parse().ok() == number.as_f64()
        }
        (Value::Object(members), Value::Object(own)) => members.iter().all(|(name, second)| {
            place(own.entry(name).or_insert(Value::Null), &first[name], second, number, expression)
        }),
        (Value::Array(all), Value::Array(own)) if all.len() == own.len() => {
            let mut pairs = own.iter_mut().zip(all).enumerate();
            pairs.all(|(at, (own, second))| place(own, &first[at], second, number, expression))
        }
        _ => false,
    }
}

/// Builds the child from a table without placeholders. A cluster is needed only if a job starts
/// from a model.
async fn build(global: &Global, kind: &str, mut keys: toml::Table) -> Result<(Child, Vec<Unsent>)> {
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
    ) && keys.insert("name".into(), UNNAMED.into()).is_some()
    {
        return Err(CliError::usage(
            "remove `name`: each run names the record after itself and the step",
        ));
    }

    let child = match kind {
        "run" => {
            let args = run::of_table(ORIGIN, keys)?;
            let (command, secrets) = run::read(&args)?;
            if command.argv.is_empty() && command.image.is_none() {
                return Err(CliError::usage("expected a `command`"));
            }
            let unsent = Unsent { pointer: String::new(), args, secrets };
            return Ok((Child::Workload(command.into()), vec![unsent]));
        }
        "flow" | "train" => {
            let flow::Checked { command, secrets, reads_server } = match kind {
                "flow" => flow::step(ORIGIN, keys)?,
                _ => crate::commands::train::options::step(ORIGIN, &keys)?,
            };
            let mut args = run::of_table(
                ORIGIN,
                toml::Table::from_iter([("command".to_owned(), toml::Value::from(kind))]),
            )?;

            // These steps need no code folder. Only one that reads from a server needs secrets, and
            // the cache cannot see that server's rows.
            args.command.truncate(reads_server.into());
            args.shared_folder = reads_server;
            let unsent = Unsent { pointer: String::new(), args, secrets };
            return Ok((Child::Workload(command.into()), vec![unsent]));
        }
        "tune" => {
            let (apply, runs) = tune::unsent(global, &tune::of_table(ORIGIN, keys)?).await?;
            let unsent = runs.into_iter().enumerate().map(|(at, (args, secrets))| Unsent {
                pointer: format!("/spec/definitions/{at}/template/workload"),
                args,
                secrets,
            });
            return Ok((Child::Record(apply), unsent.collect()));
        }
        "job" => Child::Workload(library::workload(job(global, keys).await?)?),
        "transform" => {
            keys.entry("output").or_insert(OWN_ADDRESS.into());
            transform::child(global, &transform::of_table(ORIGIN, &keys)?).await?
        }
        "optimize" => crate::commands::optimize::step(ORIGIN, &keys)?,
        "combine" => crate::commands::combine::step(ORIGIN, keys)?,
        "monitor" => create::step(global, ORIGIN, keys).await?,
        "compare" | "clarify" => {
            keys.entry("output").or_insert(OWN_ADDRESS.into());
            analysis::step(ORIGIN, kind, keys)?
        }
        "register" => registry::step(&registry::of_table(ORIGIN, &keys)?),
        "approve" => {
            let registry::Review { model, reason } = table::with_model(ORIGIN, "approve", &keys)?;
            let edit = Edit::review(Approval::Approved, &reason.unwrap_or_default());
            Child::Record(Edit { is_automatic: true, ..edit }.of(UNNAMED.parse()?, &model))
        }
        _ if !keys.contains_key("name") => {
            return Err(CliError::usage("expected the `name` of the endpoint"));
        }
        _ => endpoints::child(global, &endpoints::of_table(ORIGIN, &keys)?).await?,
    };
    Ok((child, Vec::new()))
}

/// Builds a job spec from a table of job file keys, which override those in its `file`, if any.
async fn job(global: &Global, mut keys: toml::Table) -> Result<JobSpec> {
    fn merge(into: &mut toml::Table, keys: toml::Table) {
        for (key, value) in keys {
            match (into.get_mut(&key), value) {
                (Some(toml::Value::Table(inner)), toml::Value::Table(more)) => merge(inner, more),
                (_, value) => drop(into.insert(key, value)),
            }
        }
    }

    let (mut all, file) = (toml::Table::new(), keys.remove("file"));
    let file = file.as_ref().map(|file| Path::new(file.as_str().unwrap_or_default()));
    if let Some(file) = file {
        all = api::document::parse(&api::document::read_text(file)?, &file.to_string_lossy())?;
    }
    merge(&mut all, keys);

    let folder = Path::new(".").join(file.and_then(Path::parent).unwrap_or(Path::new("")));
    // Validate the table first: errors from the serialized text below would cite lines that match
    // no file.
    api::document::from_table::<JobSpec>(all.clone(), "job")?;
    let mut job = JobSpec::parse(&toml::to_string(&all).or_usage("job")?, "job", &folder, &[])?;

    job_file::resolve(global, &mut job, Some(&folder)).await?;
    let job = job_file::check(job)?;
    data::read(&job, Some(CHECKED_BYTES_MAX))?;
    Ok(job)
}
