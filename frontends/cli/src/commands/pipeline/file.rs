//! Parses and validates `pipeline.toml`, and uploads the pipeline's code.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use api::config::StoreSection;
use api::ignored::IgnoredSetting;
use api::records::WorkerView;
use api::spec::buckets::is_object_uri;
use api::spec::command::CommandSpec;
use api::units::TimeSpan;
use api::{Name, document};
use client::ClusterClient;
use coordinator_core::kinds::pipeline::{
    self, Branch, CachePolicy, ParameterType, PipelineDefinition, PipelineParameter, PipelineSpec,
    PipelineStep, RetryPolicy, StepAction, get_expr, join_expr, runs_folder,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::placeholders;
use super::tables::{self, PendingCommand};
use crate::args::GlobalArgs;
use crate::commands::{run, source};
use crate::context::{ClusterAccess, cluster_dir};
use crate::error::{CliError, ErrorContext, Result};

/// The keys that define a step's action. Each step has exactly one of them.
const ACTION_KEYS: [&str; 17] = [
    "run",
    "train",
    "flow",
    "job",
    "tune",
    "transform",
    "optimize",
    "combine",
    "register",
    "approve",
    "deploy",
    "monitor",
    "compare",
    "clarify",
    "condition",
    "fail",
    "callback",
];
/// The optional keys of a step.
const OPTION_KEYS: [&str; 11] = [
    "after",
    "if",
    "unless",
    "each",
    "cache",
    "code",
    "files",
    "retries",
    "retry-interval",
    "retry-backoff",
    "description",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PipelineFile {
    name: Option<Name>,
    #[serde(default)]
    description: String,
    parallel: Option<u32>,
    outputs: Option<String>,
    cache: Option<CacheSetting>,
    #[serde(default)]
    parameters: toml::Table,
    steps: BTreeMap<String, toml::Table>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(untagged, expecting = "`cache`: expected true, false, or a time such as \"7d\"")]
enum CacheSetting {
    Enabled(bool),
    MaxAge(TimeSpan),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum StringOrList {
    One(String),
    Many(Vec<String>),
}

impl StringOrList {
    fn into_vec(self) -> Vec<String> {
        match self {
            Self::One(text) => vec![text],
            Self::Many(strings) => strings,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ParameterDeclaration {
    #[serde(rename = "type")]
    value_type: Option<ParameterType>,
    default: Option<toml::Value>,
    #[serde(default)]
    choices: Vec<toml::Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CallbackTable {
    message: Option<toml::Value>,
    #[serde(default)]
    outputs: toml::Table,
    timeout: Option<TimeSpan>,
}

/// A validated pipeline whose folder has not been uploaded yet.
#[derive(Debug)]
pub(super) struct ValidatedPipeline {
    pub(super) name: Name,
    pub(super) spec: PipelineSpec,
    folder: PathBuf,
    /// The commands that still need their code and secrets, by step name.
    commands: BTreeMap<String, Vec<PendingCommand>>,
    /// The names of the `train` steps, which use all workers.
    training_steps: Vec<String>,
    /// The keys of the steps that have no effect.
    pub(super) ignored_settings: Vec<IgnoredSetting>,
}

/// Reads and validates a pipeline file. Paths in the file are relative to its folder.
pub(super) async fn read_pipeline(
    global: &GlobalArgs,
    path: &Path,
    overrides: &[String],
) -> Result<ValidatedPipeline> {
    #[derive(Deserialize)]
    struct StepOrder {
        steps: BTreeMap<toml::Spanned<String>, IgnoredAny>,
    }

    let text = document::read_text(path)?;
    let origin = path.display().to_string();
    let mut file: PipelineFile = document::parse(&text, &origin)?;
    if !overrides.is_empty() {
        let mut table = document::parse(&text, &origin)?;
        api::job::apply_overrides(&mut table, overrides)?;
        file = document::from_table(table, &format!("{origin} with --set"))?;
    }

    // The map sorts the steps by name, so recover their order from their offsets in the file.
    let step_offsets = document::parse::<StepOrder>(&text, &origin)?.steps.into_keys();
    let step_offsets: BTreeMap<_, _> =
        step_offsets.map(|key| (key.get_ref().clone(), key.span().start)).collect();
    let mut steps = Vec::from_iter(std::mem::take(&mut file.steps));
    steps.sort_by_key(|(name, _)| step_offsets.get(name).copied().unwrap_or(usize::MAX));

    let path = path.canonicalize().or_usage(format!("cannot read `{origin}`"))?;
    let current_dir = std::env::current_dir().or_usage("cannot find the current folder")?;
    let mut global = global.clone();
    global.dir = Some(current_dir.join(cluster_dir(&global)));
    global.config = global.config.map(|config| current_dir.join(config));

    // The parsers for step options resolve paths against the current folder, so switch to the
    // pipeline's folder while they run.
    std::env::set_current_dir(path.parent().unwrap_or(&current_dir))
        .or_usage(format!("`{origin}`"))?;
    let validated = build_pipeline(&global, &path, file, steps).await;
    std::env::set_current_dir(&current_dir).or_usage("cannot return to the current folder")?;
    validated.map_err(|error| error.map_message(|text| format!("`{origin}`: {text}")))
}

async fn build_pipeline(
    global: &GlobalArgs,
    path: &Path,
    file: PipelineFile,
    steps: Vec<(String, toml::Table)>,
) -> Result<ValidatedPipeline> {
    if !(1..=pipeline::MAX_STEPS).contains(&steps.len()) {
        let step_count = steps.len();
        let max_steps = pipeline::MAX_STEPS;
        return Err(CliError::usage(format!(
            "it has {step_count} steps, expected 1 to {max_steps}"
        )));
    }

    let folder = path.parent().unwrap_or(path);
    let name_source =
        if path.ends_with("pipeline.toml") { folder.file_name() } else { path.file_stem() };
    let default_name = name_source
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
        .replace(['_', ' ', '.'], "-");
    let name = file.name.map_or_else(|| default_name.parse().or_usage("add a `name`"), Ok)?;

    if let Some(uri) =
        file.outputs.as_ref().filter(|it| !is_object_uri(it) && !it.starts_with("file:///"))
    {
        return Err(CliError::usage(format!(
            "`outputs` is `{uri}`, expected s3://bucket/key or file:///folder"
        )));
    }

    let mut definition = PipelineDefinition {
        parameters: parse_declarations(file.parameters, "parameter")?,
        parallel: file.parallel,
        outputs: file.outputs,
        non_code_paths: Vec::from_iter(
            path.file_name().map(|name| name.to_string_lossy().into_owned()),
        ),
        ..PipelineDefinition::default()
    };

    let mut commands = BTreeMap::new();
    let mut training_steps = Vec::new();
    let mut ignored_settings = Vec::new();
    for (name, keys) in steps {
        training_steps.extend(keys.contains_key("train").then(|| name.clone()));
        let written_keys = Vec::from_iter(keys.keys().cloned());
        let parsed_step =
            parse_step(global, &name, keys, folder, file.cache, &definition.parameters).await;
        let (step, pending_commands) =
            parsed_step.map_err(|it| it.map_message(|text| format!("step `{name}`: {text}")))?;
        for path in tables::missing_input_paths(&step.action, &pending_commands) {
            let path = crate::output::sanitize(path);
            eprintln!("warning: step `{name}` reads `{path}`, which does not exist here yet");
        }
        ignored_settings.extend(super::ignored::of_step(&step, &written_keys));
        definition.steps.push(step);
        commands.insert(name, pending_commands);
    }

    // Exclude the steps' outputs from the code, or writing them would count as a code change.
    let output_paths = definition.steps.iter().filter_map(|step| match &step.action {
        StepAction::Start { child: record_template, .. } => record_template
            .pointer("/spec/batch/output")
            .or(record_template.pointer("/spec/output"))?
            .as_str(),
        _ => None,
    });
    let output_paths = output_paths.chain(definition.outputs.as_deref());
    let output_paths = output_paths.filter_map(|uri| uri.strip_prefix("file://"));
    let output_paths =
        output_paths.filter_map(|path| Path::new(path).strip_prefix(folder).ok()?.to_str());
    let output_paths =
        Vec::from_iter(output_paths.filter(|path| !path.is_empty()).map(str::to_owned));
    definition.non_code_paths.extend(output_paths);

    let mut spec = PipelineSpec { definition, description: file.description, ..Default::default() };
    pipeline::check(&mut spec).map_err(CliError::usage)?;
    Ok(ValidatedPipeline {
        name,
        spec,
        folder: folder.to_owned(),
        commands,
        training_steps,
        ignored_settings,
    })
}

/// Parses declarations of the form `NAME = DEFAULT` or
/// `NAME = { type = …, default = …, choices = […] }`. `noun` is the word for a declaration in error
/// messages, such as "parameter".
fn parse_declarations(table: toml::Table, noun: &str) -> Result<Vec<PipelineParameter>> {
    let parse_declaration = |(name, value): (String, toml::Value)| {
        let ParameterDeclaration { value_type, default, choices } = match value {
            toml::Value::Table(keys) => document::from_table(keys, &format!("{noun} {name}"))?,
            default => ParameterDeclaration {
                value_type: None,
                default: Some(default),
                choices: Vec::new(),
            },
        };
        let to_json = |value: &toml::Value| {
            value.as_datetime().map_or(json!(value), |it| json!(it.to_string()))
        };
        let default = default.as_ref().map(to_json);
        let choices = Vec::from_iter(choices.iter().map(to_json));

        let value_type =
            value_type.or_else(|| ParameterType::of_value(default.as_ref().or(choices.first())?));
        let value_type = value_type.ok_or_else(|| {
            CliError::usage(format!("{noun} `{name}` needs a `type` or a `default`"))
        })?;
        Ok(PipelineParameter { name, value_type, default, choices })
    };

    table.into_iter().map(parse_declaration).collect()
}

async fn parse_step(
    global: &GlobalArgs,
    name: &str,
    mut keys: toml::Table,
    folder: &Path,
    default_cache: Option<CacheSetting>,
    parameters: &[PipelineParameter],
) -> Result<(PipelineStep, Vec<PendingCommand>)> {
    fn take_key<T: for<'a> Deserialize<'a>>(
        keys: &mut toml::Table,
        key: &str,
    ) -> Result<Option<T>> {
        let usage_error = |error: toml::de::Error| {
            let text = document::with_suggestion(error.message());
            CliError::usage(format!("`{key}`: {}", text.trim_start_matches("`cache`: ")))
        };
        keys.remove(key).map(|value| value.try_into().map_err(usage_error)).transpose()
    }

    let known_keys = [ACTION_KEYS.as_slice(), &OPTION_KEYS].concat();
    if let Some(key) = keys.keys().find(|key| !known_keys.contains(&key.as_str())) {
        return Err(CliError::usage(document::unknown_name_message("key", key, &known_keys)));
    }

    let action_keys =
        Vec::from_iter(ACTION_KEYS.into_iter().filter(|action_key| keys.contains_key(*action_key)));
    let [action_key] = action_keys[..] else {
        let found_keys =
            if action_keys.is_empty() { "none".into() } else { action_keys.join(" and ") };
        return Err(CliError::usage(format!(
            "expected one of {}; found {found_keys}",
            ACTION_KEYS.join(", ")
        )));
    };

    let parse_value =
        |value: &toml::Value| placeholders::to_json_expression(value).map_err(CliError::usage);
    let each = keys.get("each").map(parse_value).transpose()?;
    let (action, pending_commands) = match (action_key, keys[action_key].clone()) {
        ("condition", _) => {
            let strings = take_key::<StringOrList>(&mut keys, action_key)?
                .map_or_else(Vec::new, StringOrList::into_vec);
            let conditions: Result<Vec<_>, _> =
                strings.iter().map(|it| placeholders::parse_conditions(it)).collect();
            (StepAction::Condition(conditions.map_err(CliError::usage)?.concat()), Vec::new())
        }
        ("fail", message) => (StepAction::Fail(parse_value(&message)?), Vec::new()),
        ("callback", action_value) => {
            let CallbackTable { message, outputs, timeout } = match action_value {
                toml::Value::Table(keys) => document::from_table(keys, action_key)?,
                message => CallbackTable {
                    message: Some(message),
                    outputs: toml::Table::new(),
                    timeout: None,
                },
            };
            let arguments = message.as_ref().map(parse_value).transpose()?.unwrap_or_default();
            let outputs = parse_declarations(outputs, "output")?;
            let timeout_ms = timeout.map(TimeSpan::as_millis);
            (StepAction::Callback { arguments, outputs, timeout_ms }, Vec::new())
        }
        (_, action_value) => {
            let table = match (action_key, action_value) {
                (_, toml::Value::Table(table)) => table,
                ("run", command) => toml::Table::from_iter([("command".to_owned(), command)]),
                ("job" | "flow", file) => toml::Table::from_iter([("file".to_owned(), file)]),
                _ => return Err(CliError::usage(format!("`{action_key}` must be a table"))),
            };
            let example_for =
                |expression: &Value| example_number(expression, each.as_ref(), parameters);
            tables::build_action(global, action_key, table, folder, example_for).await?
        }
    };

    let mut step = PipelineStep { each, ..PipelineStep::new(name.to_owned(), action) };
    step.after =
        take_key::<StringOrList>(&mut keys, "after")?.map_or_else(Vec::new, StringOrList::into_vec);
    step.description = take_key(&mut keys, "description")?.unwrap_or_default();
    step.branch = match (take_key(&mut keys, "if")?, take_key(&mut keys, "unless")?) {
        (Some(_), Some(_)) => return Err(CliError::usage("expected `if` or `unless`, found both")),
        (Some(step), None) => Some(Branch { step, outcome: true }),
        (None, unless) => unless.map(|step| Branch { step, outcome: false }),
    };

    let files: BTreeMap<String, String> = take_key(&mut keys, "files")?.unwrap_or_default();
    if !files.is_empty()
        && !matches!(action_key, "compare" | "clarify" | "run" | "flow" | "train" | "transform")
    {
        return Err(CliError::usage("only a step with an output folder can have `files`"));
    }
    let file_uri = |path| {
        join_expr(vec![get_expr(&format!("Steps.{name}.output")), json!(format!("/{path}"))])
    };
    step.files = files.into_iter().map(|(name, path)| (name, file_uri(path))).collect();

    let interval = take_key(&mut keys, "retry-interval")?.unwrap_or(TimeSpan::seconds(1));
    let backoff = take_key(&mut keys, "retry-backoff")?.unwrap_or(2.0);
    step.retry = take_key::<u32>(&mut keys, "retries")?.map(|retries| RetryPolicy {
        attempts: retries.saturating_add(1),
        interval_ms: interval.as_millis(),
        backoff,
        expire_ms: None,
        only_infrastructure_errors: false,
    });

    let code = take_key::<StringOrList>(&mut keys, "code")?
        .map(|paths| normalize_code_paths(&paths.into_vec()))
        .transpose()?;
    step.cache = match take_key(&mut keys, "cache")?.or(default_cache) {
        // With a shared folder the code is not uploaded, so the cache cannot detect changes to it.
        _ if pending_commands.iter().any(|command| command.args.shared_folder) => None,
        Some(CacheSetting::Enabled(false)) => None,
        Some(CacheSetting::MaxAge(age)) => {
            Some(CachePolicy { expire_ms: Some(age.as_millis()), code })
        }
        Some(CacheSetting::Enabled(true)) | None => Some(CachePolicy { expire_ms: None, code }),
    };
    Ok((step, pending_commands))
}

/// Returns an example value for a parameter or an `each` item, or `None` if it is not numeric.
fn example_number(
    expression: &Value,
    each: Option<&Value>,
    parameters: &[PipelineParameter],
) -> Option<Value> {
    let example_for_parameter = |expression: &Value| {
        let name = expression["Get"].as_str()?.strip_prefix("Parameters.")?;
        let declaration = parameters.iter().find(|parameter| parameter.name == name)?;
        let fallbacks =
            [(ParameterType::Integer, json!(1)), (ParameterType::Float, json!(0.5))].into_iter();
        let fallbacks = fallbacks
            .filter(|(value_type, _)| *value_type == declaration.value_type)
            .map(|(_, number)| number);
        declaration.default.iter().chain(&declaration.choices).cloned().chain(fallbacks).next()
    };

    let example = match *expression == get_expr("Item") {
        true => {
            each.map(|list| example_for_parameter(list).unwrap_or(list.clone()))?.get(0).cloned()
        }
        false => example_for_parameter(expression),
    };
    example.filter(Value::is_number)
}

/// Validates and normalizes a step's `code` key: the paths whose changes invalidate its cached
/// result. The leader adds the paths that the step's commands mention.
fn normalize_code_paths(paths: &[String]) -> Result<Vec<String>> {
    let normalize = |path: &Path| {
        let parts = path.components().filter(|part| *part != Component::CurDir);
        let is_inside = parts.clone().all(|part| matches!(part, Component::Normal(_)));
        (is_inside && path.exists())
            .then(|| parts.collect::<PathBuf>().to_string_lossy().into_owned())
    };
    let usage_error =
        |path| CliError::usage(format!("`code`: there is no `{path}` in the pipeline's folder"));
    paths.iter().map(|path| normalize(Path::new(path)).ok_or_else(|| usage_error(path))).collect()
}

/// Sizes a command's processes and threads for `workers`. The command is JSON because it can
/// contain expressions.
fn size_for_workers(record_template: &mut Value, name: &Name, workers: &[WorkerView]) {
    let mut sized_spec = CommandSpec::new(name.clone(), Vec::new());
    python::automl::spread_across_workers(&mut sized_spec, workers);

    record_template["ranks"] = json!(sized_spec.ranks);
    if let Some(instance) = sized_spec.instance {
        record_template["instance"] = json!(instance);
    }
    for (variable, value) in sized_spec.environment {
        record_template["environment"][variable] = value.into();
    }
}

impl ValidatedPipeline {
    /// Uploads the folder and returns the completed spec. The folder is uploaded even for a cluster
    /// on this machine, so that a run keeps the code that it started with.
    pub(super) async fn upload(
        &self,
        global: &GlobalArgs,
        access: &ClusterAccess,
        store: &StoreSection,
        client: &ClusterClient,
    ) -> Result<PipelineSpec> {
        let mut spec = self.spec.clone();
        let PipelineDefinition { steps, outputs, sources, shell, .. } = &mut spec.definition;

        // A user with a personal key has no direct access to the store, unlike a holder of the
        // cluster token. Their outputs default to the cluster's files URI instead.
        if outputs.is_none() && access.credential()?.is_some() {
            *outputs =
                Some(crate::context::default_files_uri(global).await + &runs_folder(&self.name));
        }
        if outputs.is_none() && store.encryption != Default::default() {
            return Err(CliError::usage(
                "the store is encrypted, but the files passed between steps are not",
            )
            .with_hint("set a location for them, for example: outputs = \"s3://bucket/folder\""));
        }
        outputs.get_or_insert_with(|| {
            format!("{}/{}", store.uri.trim_end_matches('/'), runs_folder(&self.name))
        });

        let git = store::git_state(&self.folder).await;
        let mut uploaded_sources = BTreeMap::new();
        for step in steps {
            let StepAction::Start { child: record_template, .. } = &mut step.action else {
                continue;
            };
            if self.training_steps.contains(&step.name) {
                size_for_workers(record_template, &self.name, &client.workers().await?);
            }

            for PendingCommand { pointer, args, secrets } in &self.commands[&step.name] {
                // Skip entries without a user command or image, such as tuning trials from a job
                // file. They need neither secrets nor code.
                let is_command = !args.command.is_empty() || args.image.is_some();
                let Some(command) = record_template.pointer_mut(pointer).filter(|_| is_command)
                else {
                    continue;
                };

                if !secrets.is_empty() {
                    command["secrets"] = json!(run::encrypt_secrets(access, secrets).await?);
                }
                match Some(run::shell_variables(args))
                    .filter(|it| access.is_local() && !it.is_empty())
                {
                    // An empty pointer means that the step itself is the command. Such steps share
                    // one shell environment, which is stored in the definition.
                    Some(step_shell) if pointer.is_empty() => *shell = step_shell,
                    Some(step_shell) => {
                        command["shell"] = json!(step_shell);
                        *shell = step_shell;
                    }
                    None => {}
                }

                if args.shared_folder {
                    continue;
                }
                let image =
                    command["image"]["name"].as_str().and_then(|name| name.strip_prefix("./"));
                let image = image.map(|path| self.folder.join(path));
                if !uploaded_sources.contains_key(&image) {
                    let id = source::upload_folder(
                        global,
                        &self.folder,
                        image.as_deref(),
                        None,
                        access,
                        store,
                    )
                    .await?;
                    uploaded_sources.insert(image.clone(), id);
                }

                command["source"] = json!(uploaded_sources[&image]);
                if git.is_some() {
                    command["origin"]["git"] = json!(git);
                }
            }
        }

        *sources = uploaded_sources.into_values().collect();
        Ok(spec)
    }
}
