//! Parses and validates `pipeline.toml`, and uploads the pipeline's code.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use api::config::StoreSection;
use api::records::WorkerView;
use api::spec::buckets::is_object;
use api::spec::command::CommandSpec;
use api::units::Span;
use api::{Name, document};
use client::ClusterClient;
use coordinator_core::kinds::pipeline::{
    self, Branch, Cache, Definition, Parameter, PipelineSpec, Retry, Step, StepAction, Type, get,
    join, runs_folder,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::placeholders;
use super::tables::{self, Unsent};
use crate::args::Global;
use crate::commands::{run, source};
use crate::context::{Access, cluster_dir};
use crate::error::{CliError, Context, Result};

/// The keys that define a step's action. Each step has exactly one of them.
const ACTIONS: [&str; 17] = [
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
const OPTIONS: [&str; 11] = [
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
struct File {
    name: Option<Name>,
    #[serde(default)]
    description: String,
    parallel: Option<u32>,
    outputs: Option<String>,
    cache: Option<Keeps>,
    #[serde(default)]
    parameters: toml::Table,
    steps: BTreeMap<String, toml::Table>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(untagged, expecting = "`cache`: expected true, false, or a time such as \"7d\"")]
enum Keeps {
    Always(bool),
    For(Span),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a text or a list of texts")]
enum Texts {
    One(String),
    All(Vec<String>),
}

impl Texts {
    fn list(self) -> Vec<String> {
        match self {
            Self::One(text) => vec![text],
            Self::All(texts) => texts,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Declared {
    #[serde(rename = "type")]
    of: Option<Type>,
    default: Option<toml::Value>,
    #[serde(default)]
    choices: Vec<toml::Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Callback {
    message: Option<toml::Value>,
    #[serde(default)]
    outputs: toml::Table,
    timeout: Option<Span>,
}

/// A validated pipeline whose folder has not been uploaded yet.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) name: Name,
    pub(super) spec: PipelineSpec,
    folder: PathBuf,
    /// The commands that still need their code and secrets, by step name.
    commands: BTreeMap<String, Vec<Unsent>>,
    /// The names of the `train` steps, which use all workers.
    trainings: Vec<String>,
}

/// Reads and checks a file. Its paths start in its folder.
pub(super) async fn read(global: &Global, path: &Path, overrides: &[String]) -> Result<Checked> {
    #[derive(Deserialize)]
    struct Order {
        steps: BTreeMap<toml::Spanned<String>, IgnoredAny>,
    }

    let (text, origin) = (document::read_text(path)?, path.display().to_string());
    let mut file: File = document::parse(&text, &origin)?;
    if !overrides.is_empty() {
        let mut table = document::parse(&text, &origin)?;
        api::job::apply(&mut table, overrides)?;
        file = document::from_table(table, &format!("{origin} with --set"))?;
    }

    let order = document::parse::<Order>(&text, &origin)?.steps.into_keys();
    let order: BTreeMap<_, _> =
        order.map(|key| (key.get_ref().clone(), key.span().start)).collect();
    let mut steps = Vec::from_iter(std::mem::take(&mut file.steps));
    steps.sort_by_key(|(name, _)| order.get(name).copied().unwrap_or(usize::MAX));

    let path = path.canonicalize().or_usage(format!("cannot read `{origin}`"))?;
    let here = std::env::current_dir().or_usage("cannot find the current folder")?;
    let mut global = global.clone();
    global.dir = Some(here.join(cluster_dir(&global)));
    global.config = global.config.map(|config| here.join(config));

    // Command options resolve their paths against the current folder.
    std::env::set_current_dir(path.parent().unwrap_or(&here)).or_usage(format!("`{origin}`"))?;
    let checked = translate(&global, &path, file, steps).await;
    std::env::set_current_dir(&here).or_usage("cannot return to the current folder")?;
    checked.map_err(|error| error.reworded(|text| format!("`{origin}`: {text}")))
}

async fn translate(
    global: &Global,
    path: &Path,
    file: File,
    steps: Vec<(String, toml::Table)>,
) -> Result<Checked> {
    if !(1..=pipeline::STEPS_MAX).contains(&steps.len()) {
        let (found, most) = (steps.len(), pipeline::STEPS_MAX);
        return Err(CliError::usage(format!("it has {found} steps, expected 1 to {most}")));
    }

    let folder = path.parent().unwrap_or(path);
    let named = if path.ends_with("pipeline.toml") { folder.file_name() } else { path.file_stem() };
    let usual =
        named.unwrap_or_default().to_string_lossy().to_lowercase().replace(['_', ' ', '.'], "-");
    let name = file.name.map_or_else(|| usual.parse().or_usage("add a `name`"), Ok)?;

    if let Some(uri) =
        file.outputs.as_ref().filter(|it| !is_object(it) && !it.starts_with("file:///"))
    {
        return Err(CliError::usage(format!(
            "`outputs` is `{uri}`, expected s3://bucket/key or file:///folder"
        )));
    }

    let mut definition = Definition {
        parameters: declared(file.parameters, "parameter")?,
        parallel: file.parallel,
        outputs: file.outputs,
        not_code: Vec::from_iter(path.file_name().map(|name| name.to_string_lossy().into_owned())),
        ..Definition::default()
    };

    let (mut commands, mut trainings) = (BTreeMap::new(), Vec::new());
    for (name, keys) in steps {
        trainings.extend(keys.contains_key("train").then(|| name.clone()));
        let read = step(global, &name, keys, folder, file.cache, &definition.parameters).await;
        let (step, unsent) =
            read.map_err(|it| it.reworded(|text| format!("step `{name}`: {text}")))?;
        for path in tables::missing_data(&step.action, &unsent) {
            let path = crate::output::cell(path);
            eprintln!("warning: step `{name}` reads `{path}`, which does not exist here yet");
        }
        definition.steps.push(step);
        commands.insert(name, unsent);
    }

    // Exclude the steps' outputs from the code, or writing them would count as a code change.
    let written = definition.steps.iter().filter_map(|step| match &step.action {
        StepAction::Start { child, .. } => {
            child.pointer("/spec/batch/output").or(child.pointer("/spec/output"))?.as_str()
        }
        _ => None,
    });
    let written = written.chain(definition.outputs.as_deref());
    let written = written.filter_map(|uri| uri.strip_prefix("file://"));
    let written = written.filter_map(|path| Path::new(path).strip_prefix(folder).ok()?.to_str());
    let written = Vec::from_iter(written.filter(|path| !path.is_empty()).map(str::to_owned));
    definition.not_code.extend(written);

    let mut spec = PipelineSpec { definition, description: file.description, ..Default::default() };
    pipeline::check(&mut spec).map_err(CliError::usage)?;
    Ok(Checked { name, spec, folder: folder.to_owned(), commands, trainings })
}

/// Parses declarations of the form `NAME = DEFAULT` or
/// `NAME = { type = …, default = …, choices = […] }`. Error messages call each one a `noun`.
fn declared(table: toml::Table, what: &str) -> Result<Vec<Parameter>> {
    let one = |(name, value): (String, toml::Value)| {
        let Declared { of, default, choices } = match value {
            toml::Value::Table(keys) => document::from_table(keys, &format!("{what} {name}"))?,
            default => Declared { of: None, default: Some(default), choices: Vec::new() },
        };
        let plain = |value: &toml::Value| {
            value.as_datetime().map_or(json!(value), |it| json!(it.to_string()))
        };
        let (default, choices) =
            (default.as_ref().map(plain), Vec::from_iter(choices.iter().map(plain)));

        let of = of.or_else(|| Type::of(default.as_ref().or(choices.first())?));
        let of = of.ok_or_else(|| {
            CliError::usage(format!("{what} `{name}` needs a `type` or a `default`"))
        })?;
        Ok(Parameter { name, of, default, choices })
    };

    table.into_iter().map(one).collect()
}

async fn step(
    global: &Global,
    name: &str,
    mut keys: toml::Table,
    folder: &Path,
    usually_keeps: Option<Keeps>,
    parameters: &[Parameter],
) -> Result<(Step, Vec<Unsent>)> {
    fn take<T: for<'a> Deserialize<'a>>(keys: &mut toml::Table, key: &str) -> Result<Option<T>> {
        let wrong = |error: toml::de::Error| {
            let text = document::with_suggestion(error.message());
            CliError::usage(format!("`{key}`: {}", text.trim_start_matches("`cache`: ")))
        };
        keys.remove(key).map(|value| value.try_into().map_err(wrong)).transpose()
    }

    let known = [ACTIONS.as_slice(), &OPTIONS].concat();
    if let Some(key) = keys.keys().find(|key| !known.contains(&key.as_str())) {
        return Err(CliError::usage(document::unknown("key", key, &known)));
    }

    let kinds = Vec::from_iter(ACTIONS.into_iter().filter(|kind| keys.contains_key(*kind)));
    let [kind] = kinds[..] else {
        let found = if kinds.is_empty() { "none".into() } else { kinds.join(" and ") };
        return Err(CliError::usage(format!(
            "expected one of {}; found {found}",
            ACTIONS.join(", ")
        )));
    };

    let parse_value = |value: &toml::Value| placeholders::value(value).map_err(CliError::usage);
    let each = keys.get("each").map(parse_value).transpose()?;
    let (action, unsent) = match (kind, keys[kind].clone()) {
        ("condition", _) => {
            let texts = take::<Texts>(&mut keys, kind)?.map_or_else(Vec::new, Texts::list);
            let all: Result<Vec<_>, _> =
                texts.iter().map(|it| placeholders::conditions(it)).collect();
            (StepAction::Condition(all.map_err(CliError::usage)?.concat()), Vec::new())
        }
        ("fail", message) => (StepAction::Fail(parse_value(&message)?), Vec::new()),
        ("callback", given) => {
            let Callback { message, outputs, timeout } = match given {
                toml::Value::Table(keys) => document::from_table(keys, kind)?,
                message => {
                    Callback { message: Some(message), outputs: toml::Table::new(), timeout: None }
                }
            };
            let arguments = message.as_ref().map(parse_value).transpose()?.unwrap_or_default();
            let (outputs, timeout_ms) =
                (declared(outputs, "output")?, timeout.map(Span::as_millis));
            (StepAction::Callback { arguments, outputs, timeout_ms }, Vec::new())
        }
        (_, given) => {
            let table = match (kind, given) {
                (_, toml::Value::Table(table)) => table,
                ("run", command) => toml::Table::from_iter([("command".to_owned(), command)]),
                ("job" | "flow", file) => toml::Table::from_iter([("file".to_owned(), file)]),
                _ => return Err(CliError::usage(format!("`{kind}` must be a table"))),
            };
            let example = |expression: &Value| number_for(expression, each.as_ref(), parameters);
            tables::action(global, kind, table, folder, example).await?
        }
    };

    let mut step = Step { each, ..Step::new(name.to_owned(), action) };
    step.after = take::<Texts>(&mut keys, "after")?.map_or_else(Vec::new, Texts::list);
    step.description = take(&mut keys, "description")?.unwrap_or_default();
    step.branch = match (take(&mut keys, "if")?, take(&mut keys, "unless")?) {
        (Some(_), Some(_)) => return Err(CliError::usage("expected `if` or `unless`, found both")),
        (Some(step), None) => Some(Branch { step, outcome: true }),
        (None, unless) => unless.map(|step| Branch { step, outcome: false }),
    };

    let files: BTreeMap<String, String> = take(&mut keys, "files")?.unwrap_or_default();
    if !files.is_empty()
        && !matches!(kind, "compare" | "clarify" | "run" | "flow" | "train" | "transform")
    {
        return Err(CliError::usage("only a step with an output folder can have `files`"));
    }
    let address =
        |path| join(vec![get(&format!("Steps.{name}.output")), json!(format!("/{path}"))]);
    step.files = files.into_iter().map(|(name, path)| (name, address(path))).collect();

    let interval = take(&mut keys, "retry-interval")?.unwrap_or(Span::seconds(1));
    let backoff = take(&mut keys, "retry-backoff")?.unwrap_or(2.0);
    step.retry = take::<u32>(&mut keys, "retries")?.map(|retries| Retry {
        attempts: retries.saturating_add(1),
        interval_ms: interval.as_millis(),
        backoff,
        expire_ms: None,
        only_faults: false,
    });

    let code = take::<Texts>(&mut keys, "code")?.map(|paths| code(&paths.list())).transpose()?;
    step.cache = match take(&mut keys, "cache")?.or(usually_keeps) {
        // With a shared folder the code is not uploaded, so the cache cannot detect changes to it.
        _ if unsent.iter().any(|command| command.args.shared_folder) => None,
        Some(Keeps::Always(false)) => None,
        Some(Keeps::For(age)) => Some(Cache { expire_ms: Some(age.as_millis()), code }),
        Some(Keeps::Always(true)) | None => Some(Cache { expire_ms: None, code }),
    };
    Ok((step, unsent))
}

/// Returns an example value for a parameter or an `each` item, or `None` if it is not numeric.
fn number_for(expression: &Value, each: Option<&Value>, parameters: &[Parameter]) -> Option<Value> {
    let parameter = |expression: &Value| {
        let name = expression["Get"].as_str()?.strip_prefix("Parameters.")?;
        let found = parameters.iter().find(|parameter| parameter.name == name)?;
        let usual = [(Type::Integer, json!(1)), (Type::Float, json!(0.5))].into_iter();
        let usual = usual.filter(|(of, _)| *of == found.of).map(|(_, number)| number);
        found.default.iter().chain(&found.choices).cloned().chain(usual).next()
    };

    let example = match *expression == get("Item") {
        true => each.map(|list| parameter(list).unwrap_or(list.clone()))?.get(0).cloned(),
        false => parameter(expression),
    };
    example.filter(Value::is_number)
}

/// Validates and normalizes the paths in a step's `code` key. The leader adds the paths that the
/// commands mention.
fn code(paths: &[String]) -> Result<Vec<String>> {
    let plain = |path: &Path| {
        let parts = path.components().filter(|part| *part != Component::CurDir);
        let is_inside = parts.clone().all(|part| matches!(part, Component::Normal(_)));
        (is_inside && path.exists())
            .then(|| parts.collect::<PathBuf>().to_string_lossy().into_owned())
    };
    let wrong =
        |path| CliError::usage(format!("`code`: there is no `{path}` in the pipeline's folder"));
    paths.iter().map(|path| plain(Path::new(path)).ok_or_else(|| wrong(path))).collect()
}

/// Sizes a command's processes and threads for `workers`. The command is JSON because it can
/// contain expressions.
fn spread(child: &mut Value, name: &Name, workers: &[WorkerView]) {
    let mut sized = CommandSpec::new(name.clone(), Vec::new());
    python::automl::spread(&mut sized, workers);

    child["ranks"] = json!(sized.ranks);
    if let Some(instance) = sized.instance {
        child["instance"] = json!(instance);
    }
    for (variable, value) in sized.environment {
        child["environment"][variable] = value.into();
    }
}

impl Checked {
    /// Uploads the folder and returns the completed spec. This happens even for a cluster on this
    /// machine, so that a run keeps the code that it started with.
    pub(super) async fn send(
        &self,
        global: &Global,
        access: &Access,
        store: &StoreSection,
        client: &ClusterClient,
    ) -> Result<PipelineSpec> {
        let mut spec = self.spec.clone();
        let Definition { steps, outputs, sources, shell, .. } = &mut spec.definition;

        // Only the cluster token gives direct access to the store.
        if outputs.is_none() && access.credential()?.is_some() {
            *outputs = Some(crate::context::files(global).await + &runs_folder(&self.name));
        }
        if outputs.is_none() && store.encryption != Default::default() {
            return Err(CliError::usage(
                "the store is encrypted, but the files that steps pass on are not",
            )
            .with_hint("say where they may be, as in: outputs = \"s3://bucket/folder\""));
        }
        outputs.get_or_insert_with(|| {
            format!("{}/{}", store.uri.trim_end_matches('/'), runs_folder(&self.name))
        });
        let (git, mut sent) = (store::git_state(&self.folder).await, BTreeMap::new());
        for step in steps {
            let StepAction::Start { child, .. } = &mut step.action else { continue };
            if self.trainings.contains(&step.name) {
                spread(child, &self.name, &client.workers().await?);
            }

            for Unsent { pointer, args, secrets } in &self.commands[&step.name] {
                // Trials defined by a job file need neither secrets nor code, even if they are
                // commands.
                let is_command = !args.command.is_empty() || args.image.is_some();
                let Some(command) = child.pointer_mut(pointer).filter(|_| is_command) else {
                    continue;
                };

                if !secrets.is_empty() {
                    command["secrets"] = json!(run::encrypt(access, secrets).await?);
                }
                match Some(run::shell(args)).filter(|it| access.is_here() && !it.is_empty()) {
                    // The definition stores the shell environment once for all steps.
                    Some(own) if pointer.is_empty() => *shell = own,
                    Some(own) => {
                        command["shell"] = json!(own);
                        *shell = own;
                    }
                    None => {}
                }

                if args.shared_folder {
                    continue;
                }
                let image =
                    command["image"]["name"].as_str().and_then(|name| name.strip_prefix("./"));
                let image = image.map(|path| self.folder.join(path));
                if !sent.contains_key(&image) {
                    let id =
                        source::send(global, &self.folder, image.as_deref(), access, store).await?;
                    sent.insert(image.clone(), id);
                }

                command["source"] = json!(sent[&image]);
                if git.is_some() {
                    command["origin"] = json!({ "git": git });
                }
            }
        }

        *sources = sent.into_values().collect();
        Ok(spec)
    }
}
