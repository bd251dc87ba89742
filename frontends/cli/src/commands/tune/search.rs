//! Builds a hyperparameter search from the options and files of `cluster tune`. Each job file or
//! command becomes one *definition*: a workload template with its own search space.

use std::collections::BTreeMap;

use api::config::StoreSection;
use api::protocol::command::{Apply, Expected};
use api::schema::Direction;
use api::space::Space;
use api::spec::Spec;
use api::spec::command::{Apart, CommandSpec};
use api::{Name, Secret};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::tuning::{
    self, Completion, Definition, Resource, Template, Tuning, TuningSpec, WarmStart,
};
use requests::search::{JOB_OBJECTIVE, default_trials};
use serde_json::{Value, json};

use super::options::agreed;
use super::{Tune, file};
use crate::args::{Global, Run};
use crate::commands::check::needs;
use crate::commands::{library, run};
use crate::context::Access;
use crate::error::{CliError, Context, Result};

/// The options of a command, and its secrets.
pub type RunOptions = (Run, Vec<(String, Secret)>);

/// A validated search whose code has not been uploaded yet.
pub(super) struct Search {
    pub(super) name: Name,
    tags: BTreeMap<String, String>,
    spec: TuningSpec,
    /// The options and the secrets of each definition.
    runs: Vec<RunOptions>,
}

impl Search {
    pub(super) async fn read(global: &Global, args: &Tune) -> Result<Self> {
        let has_command = !args.run.command.is_empty() || args.run.image.is_some();
        if has_command != args.files.is_empty() {
            let found = if has_command { "both" } else { "neither" };
            return Err(CliError::usage(format!(
                "expected a job file or a command, found {found}"
            ))
            .with_hint(
                "cluster tune --minimize loss --param lr=log:1e-5..1 -- python3 train.py --lr {lr}",
            ));
        }

        let mut parts = Vec::from_iter(has_command.then(|| (args.clone(), None)));
        for path in &args.files {
            parts.push(file::read(global, path, &args.overrides).await?);
        }
        let files = Vec::from_iter(parts.iter().map(|(tune, _)| tune));
        let mut spec = settings(args, &files).map_err(CliError::usage)?;

        let (mut runs, mut directions) = (Vec::new(), Vec::new());
        let mut tags = if has_command { BTreeMap::new() } else { only_tags(&args.run)? };
        for (at, (own, job)) in parts.iter().enumerate() {
            let (template, secrets): (Spec, _) = match job {
                Some(job) => {
                    tags = only_tags(&own.run)?.into_iter().chain(tags).collect();
                    (job.clone().into(), Vec::new())
                }
                None => run::read(&own.run).map(|(command, secrets)| (command.into(), secrets))?,
            };
            let (mut definition, direction) = definition(args, own, template)?;
            if let Some(path) = args.files.get(at).filter(|_| parts.len() > 1) {
                definition.name = path.with_extension("").display().to_string();
            }
            spec.definitions.push(definition);
            directions.push(direction);
            runs.push((own.run.clone(), secrets));
        }

        if directions.iter().any(|direction| *direction != directions[0]) {
            return Err(CliError::usage(
                "one file has `maximize` and another `minimize`: use the same in all",
            ));
        }
        spec.direction = directions[0];
        if spec.trials == 0 && files.iter().chain([&args]).all(|it| it.settings.trials.is_none()) {
            spec.trials = default_trials(&spec)?;
        }

        for (at, (_, job)) in parts.iter().enumerate() {
            let Some(job) = job else { continue };
            requests::search::define(&mut spec, at, job, library::workload(job.clone())?)?;
        }
        tuning::check(&spec).map_err(CliError::usage)?;

        let named = agreed("name", args, &files, |it| it.run.name.clone());
        let name = match (named.map_err(CliError::usage)?, workload(&spec.definitions[0])) {
            (Some(name), _) => name.parse()?,
            // A search's record outlives it, so each new search needs a different name.
            (None, job) if parts[0].1.is_some() => {
                let number = api::random::random_hex::<4>().or_internal("cannot choose a name")?;
                format!("{:.40}-{number}", job.name().as_str()).parse()?
            }
            (None, command) => command.name().clone(),
        };
        Ok(Self { name, tags, spec, runs })
    }

    /// Returns the request that creates the search, and each definition's options and secrets.
    pub(super) fn into_parts(self) -> (Apply, Vec<RunOptions>) {
        (
            Apply { tags: self.tags, ..Apply::new(Tuning::NAME, self.name, json!(self.spec)) },
            self.runs,
        )
    }

    /// Returns the most slots that the trials can use at once.
    pub(super) fn slots(&self) -> u32 {
        let ranks = |definition| match workload(definition) {
            Spec::Job(job) => job.resources.ranks.max(),
            Spec::Command(command) => command.ranks.max(),
            Spec::Replicas(_) => 1,
        };
        let most = self.spec.definitions.iter().map(ranks).max().unwrap_or(1);
        most.saturating_mul(self.spec.parallel)
    }

    /// Refuses jobs that need GPUs which this host lacks.
    pub(super) async fn admit(&self) -> Result<()> {
        needs::admit(&self.spec).await
    }

    /// Encrypts the commands' secrets, uploads their folder if the cluster is remote, and returns
    /// the request that creates the search.
    pub(super) async fn for_cluster(
        &self,
        global: &Global,
        access: &Access,
        store: &StoreSection,
    ) -> Result<Apply> {
        let mut spec = self.spec.clone();
        for (definition, (args, secrets)) in spec.definitions.iter_mut().zip(&self.runs) {
            if let Template::Workload(template) = &mut definition.template
                && let Spec::Command(command) = &mut **template
                && command.module().is_none()
            {
                let unsealed = (command.clone(), secrets.clone());
                *command = run::for_cluster(global, args, unsealed, access, store).await?;
                let is_in_folder = command.source.is_none() && !args.shared_folder;
                command.apart = is_in_folder.then_some(Apart::Trial);
            }
        }

        let apply = Apply::new(Tuning::NAME, self.name.clone(), json!(spec));
        Ok(Apply { expected: Expected::Absent, tags: self.tags.clone(), ..apply })
    }
}

fn workload(definition: &Definition) -> &Spec {
    match &definition.template {
        Template::Workload(spec) => spec,
        Template::Request(_) => unreachable!("only SageMaker's API makes requests"),
    }
}

/// Builds a spec with the search-wide settings and no definitions. `trials` is 0 if it was not set.
fn settings(args: &Tune, files: &[&Tune]) -> Result<TuningSpec, String> {
    macro_rules! value {
        ($key:literal, $field:ident) => {
            agreed($key, args, files, |options| options.settings.$field)?
        };
    }

    let all = || files.iter().copied().chain([args]).map(|it| &it.settings);
    let parents = agreed("warm-start", args, files, |it| {
        Some(it.settings.warm_start.clone()).filter(|parents| !parents.is_empty())
    })?;
    let is_transfer = all().any(|it| it.transfer);
    if is_transfer && parents.is_none() {
        return Err("--transfer needs --warm-start NAME".into());
    }

    Ok(TuningSpec {
        strategy: value!("strategy", strategy).unwrap_or_default(),
        parallel: value!("parallel", parallel).unwrap_or(1),
        seed: value!("seed", seed),
        early_stopping: all().any(|it| it.early_stopping),
        resource: Resource {
            min: value!("min-resource", min_resource),
            max: value!("max-resource", max_resource),
        },
        completion: Completion {
            target: value!("target", target),
            patience: value!("patience", patience),
            convergence: all().any(|it| it.until_converged),
            max_time: value!("max-search-time", max_search_time),
        },
        warm_start: parents.map(|parents| WarmStart { parents, is_transfer }),
        ..TuningSpec::new(Vec::new(), Direction::Minimize, value!("trials", trials).unwrap_or(0))
    })
}

/// Returns the tags among the `cluster run` options. Rejects options that describe a process, which
/// cannot be combined with a job file.
fn only_tags(args: &Run) -> Result<BTreeMap<String, String>> {
    let (found, secrets) = run::read(args)?;
    let plain = CommandSpec {
        experiment: found.experiment.clone(),
        folder: found.folder.clone(),
        tags: found.tags.clone(),
        ..CommandSpec::new(found.name.clone(), Vec::new())
    };
    if found != plain || !secrets.is_empty() || args.shared_folder {
        let text =
            "of the options of `cluster run`, a job file takes only name, experiment and tag";
        return Err(CliError::usage(text).with_hint(
            "--set changes the file, as in `--set resources.ranks=2` or `--set run.gpus=1`",
        ));
    }
    Ok(found.tags)
}

/// Builds one definition from a file's `source_args`, which the command-line `args` override.
fn definition(args: &Tune, own: &Tune, mut template: Spec) -> Result<(Definition, Direction)> {
    let goal = |of: &Tune| {
        let most = of.maximize.clone().map(|metric| (metric, Direction::Maximize));
        most.or(of.minimize.clone().map(|metric| (metric, Direction::Minimize)))
    };
    let usual =
        matches!(template, Spec::Job(_)).then(|| (JOB_OBJECTIVE.into(), Direction::Minimize));
    let (objective, direction) = goal(args).or(goal(own)).or(usual).ok_or_else(|| {
        CliError::usage("the search has no objective: add --minimize METRIC or --maximize METRIC")
    })?;

    if let Some(title) = args.run.experiment.as_ref().or(own.run.experiment.as_ref()) {
        match &mut template {
            Spec::Job(job) => job.experiment = Some(title.clone()),
            Spec::Command(command) => command.experiment = Some(title.clone()),
            Spec::Replicas(_) => {}
        }
    }

    let (mut space, theirs) = (space(&args.param)?, space(&own.param)?);
    for (name, range) in theirs.ranges() {
        if !space.ranges().contains_key(name) {
            space.add(name, Ok(range.clone())).map_err(CliError::usage)?;
        }
    }

    let template = Template::Workload(Box::new(template));
    Ok((Definition { name: String::new(), objective, space, template }, direction))
}

/// Parses `NAME=RANGE` parameters. A range from a file can also be TOML: a list, or the table
/// created by a dotted key such as `batch.global`.
fn space(parameters: &[String]) -> Result<Space> {
    fn add(space: &mut Space, name: &str, range: Value) -> Result<(), String> {
        let Value::Object(keys) = range else { return Ok(space.add(name, range.try_into())?) };
        keys.into_iter().try_for_each(|(key, range)| add(space, &format!("{name}.{key}"), range))
    }

    let as_toml = |text: &String| {
        let (name, range) = text.split_once('=').filter(|(_, it)| it.starts_with(['[', '{']))?;
        let mut parsed = format!("range = {range}").parse::<toml::Table>().ok()?;
        Some((name.to_owned(), json!(parsed.remove("range")?)))
    };

    let plain = Vec::from_iter(parameters.iter().filter(|text| as_toml(text).is_none()));
    let mut space = Space::parse(&plain).map_err(CliError::usage)?;
    for (name, range) in parameters.iter().filter_map(as_toml) {
        add(&mut space, &name, range).map_err(CliError::usage)?;
    }
    Ok(space)
}
