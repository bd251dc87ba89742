//! Builds a hyperparameter search from the options and files of `cluster tune`. Each job file or
//! command becomes one *definition*: a workload template with its own search space.

use std::collections::BTreeMap;

use api::config::StoreSection;
use api::protocol::command::{ApplyRequest, Precondition};
use api::schema::MetricDirection;
use api::space::SearchSpace;
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, FolderIsolation};
use api::{Name, Secret};
use coordinator_core::kinds::tuning::{
    self, CompletionCriteria, HyperbandResource, TrialDefinition, TrialTemplate, TuningSpec,
    WarmStart,
};
use requests::search::{DEFAULT_OBJECTIVE, default_trials};
use serde_json::{Value, json};

use super::options::resolve_option;
use super::{TuneArgs, file};
use crate::args::{GlobalArgs, RunArgs};
use crate::commands::check::requirements;
use crate::commands::{job_file, library, run};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::native_algorithms::LinkedAlgorithms;

/// The options of a command, and its secrets.
pub type RunOptions = (RunArgs, Vec<(String, Secret)>);

/// A validated search whose code has not been uploaded yet.
pub(super) struct SearchPlan {
    pub(super) name: Name,
    tags: BTreeMap<String, String>,
    spec: TuningSpec,
    /// The options and the secrets of each definition.
    run_options: Vec<RunOptions>,
}

impl SearchPlan {
    pub(super) async fn read(global: &GlobalArgs, args: &TuneArgs) -> Result<Self> {
        let has_command = !args.run.command.is_empty() || args.run.image.is_some();
        if has_command != args.files.is_empty() {
            let provided = if has_command { "both" } else { "neither" };
            return Err(CliError::usage(format!(
                "expected a job file or a command, found {provided}"
            ))
            .with_hint(
                "cluster tune --minimize loss --param lr=log:1e-5..1 -- python3 train.py --lr {lr}",
            ));
        }

        // Each source is `(options, job)`. The job is `None` for a command.
        let mut sources = Vec::from_iter(has_command.then(|| (args.clone(), None)));
        for path in &args.files {
            sources.push(file::read_search_file(global, path, &args.overrides).await?);
        }
        let files = Vec::from_iter(sources.iter().map(|(tune, _)| tune));
        let mut spec = search_wide_spec(args, &files).map_err(CliError::usage)?;

        let mut run_options = Vec::new();
        let mut directions = Vec::new();
        let mut tags =
            if has_command { BTreeMap::new() } else { tags_from_run_options(&args.run)? };
        for (index, (source_args, job)) in sources.iter().enumerate() {
            let (template, secrets): (WorkloadSpec, _) = match job {
                Some(job) => {
                    tags =
                        tags_from_run_options(&source_args.run)?.into_iter().chain(tags).collect();
                    (job.clone().into(), Vec::new())
                }
                None => run::read_command(&source_args.run)
                    .map(|(command, secrets)| (command.into(), secrets))?,
            };
            let (mut definition, direction) = build_definition(args, source_args, template)?;
            if let Some(path) = args.files.get(index).filter(|_| sources.len() > 1) {
                definition.name = path.with_extension("").display().to_string();
            }
            spec.definitions.push(definition);
            directions.push(direction);
            run_options.push((source_args.run.clone(), secrets));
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

        for (index, (_, job)) in sources.iter().enumerate() {
            let Some(job) = job else { continue };
            let note = requests::search::set_trial_template(
                &LinkedAlgorithms,
                &mut spec,
                index,
                job,
                library::to_workload(job.clone())?,
            )?;
            job_file::print_notes(note);
        }
        tuning::validate_spec(&spec).map_err(CliError::usage)?;
        crate::ignored::warn_about_ignored(&requests::search::ignored_settings(&spec));

        let explicit_name = resolve_option("name", args, &files, |it| it.run.name.clone());
        let name = match (
            explicit_name.map_err(CliError::usage)?,
            workload_template(&spec.definitions[0]),
        ) {
            (Some(name), _) => name.parse()?,
            // A search's record stays after it ends, so add a random suffix to the job's name. A
            // command's default name already has a suffix.
            (None, job) if sources[0].1.is_some() => {
                let suffix =
                    api::random::random_hex::<4>().or_internal("cannot generate a name")?;
                format!("{:.40}-{suffix}", job.name().as_str()).parse()?
            }
            (None, command) => command.name().clone(),
        };
        Ok(Self { name, tags, spec, run_options })
    }

    /// Returns the request that creates the search, and each definition's options and secrets.
    pub(super) fn into_parts(self) -> (ApplyRequest, Vec<RunOptions>) {
        (
            ApplyRequest {
                tags: self.tags,
                ..requests::search::apply_request(self.name, &self.spec)
            },
            self.run_options,
        )
    }

    /// Returns the most slots that the trials can use at once.
    pub(super) fn max_slots(&self) -> u32 {
        let ranks = |definition| match workload_template(definition) {
            WorkloadSpec::Job(job) => job.resources.ranks.max(),
            WorkloadSpec::Command(command) => command.ranks.max(),
            WorkloadSpec::Replicas(_) => 1,
        };
        let max_ranks = self.spec.definitions.iter().map(ranks).max().unwrap_or(1);
        max_ranks.saturating_mul(self.spec.parallel)
    }

    /// Rejects jobs that need GPUs which this host lacks.
    pub(super) async fn check_local_gpus(&self) -> Result<()> {
        requirements::check_gpu_requirements(&self.spec).await
    }

    /// Encrypts the commands' secrets, uploads their folder if the cluster is remote, and returns
    /// the request that creates the search.
    pub(super) async fn prepare_for_cluster(
        &self,
        global: &GlobalArgs,
        access: &ClusterAccess,
        store: &StoreSection,
    ) -> Result<ApplyRequest> {
        let mut spec = self.spec.clone();
        for (definition, (args, secrets)) in spec.definitions.iter_mut().zip(&self.run_options) {
            if let TrialTemplate::Workload(template) = &mut definition.template
                && let WorkloadSpec::Command(command) = &mut **template
                && command.module().is_none()
            {
                *command = run::prepare_for_cluster(
                    global,
                    args,
                    command.clone(),
                    secrets.clone(),
                    access,
                    store,
                )
                .await?;
                let runs_in_user_folder = command.source.is_none() && !args.shared_folder;
                command.folder_isolation = runs_in_user_folder.then_some(FolderIsolation::Trial);
            }
        }

        let apply = requests::search::apply_request(self.name.clone(), &spec);
        Ok(ApplyRequest { expected: Precondition::Absent, tags: self.tags.clone(), ..apply })
    }
}

fn workload_template(definition: &TrialDefinition) -> &WorkloadSpec {
    match &definition.template {
        TrialTemplate::Workload(spec) => spec,
        TrialTemplate::Request(_) => unreachable!("only SageMaker's API makes requests"),
    }
}

/// Builds a spec with the search-wide settings and no definitions. `trials` is 0 if it was not set.
fn search_wide_spec(args: &TuneArgs, files: &[&TuneArgs]) -> Result<TuningSpec, String> {
    macro_rules! value {
        ($key:literal, $field:ident) => {
            resolve_option($key, args, files, |options| options.settings.$field)?
        };
    }

    let all_settings = || files.iter().copied().chain([args]).map(|it| &it.settings);
    let parents = resolve_option("warm-start", args, files, |it| {
        Some(it.settings.warm_start.clone()).filter(|parents| !parents.is_empty())
    })?;
    let is_transfer = all_settings().any(|it| it.transfer);
    if is_transfer && parents.is_none() {
        return Err("--transfer needs --warm-start NAME".into());
    }

    Ok(TuningSpec {
        strategy: value!("strategy", strategy).unwrap_or_default(),
        parallel: value!("parallel", parallel).unwrap_or(1),
        seed: value!("seed", seed),
        early_stopping: all_settings().any(|it| it.early_stopping),
        resource: HyperbandResource {
            min: value!("min-resource", min_resource),
            max: value!("max-resource", max_resource),
        },
        completion: CompletionCriteria {
            target: value!("target", target),
            patience: value!("patience", patience),
            convergence: all_settings().any(|it| it.until_converged),
            max_time: value!("max-search-time", max_search_time),
        },
        warm_start: parents.map(|parents| WarmStart { parents, is_transfer }),
        ..TuningSpec::new(
            Vec::new(),
            MetricDirection::Minimize,
            value!("trials", trials).unwrap_or(0),
        )
    })
}

/// Returns the tags among the `cluster run` options. Rejects options that describe a process, which
/// cannot be combined with a job file.
fn tags_from_run_options(args: &RunArgs) -> Result<BTreeMap<String, String>> {
    let (command, secrets) = run::read_command(args)?;
    let default_command = CommandSpec {
        experiment: command.experiment.clone(),
        folder: command.folder.clone(),
        tags: command.tags.clone(),
        ..CommandSpec::new(command.name.clone(), Vec::new())
    };
    if command != default_command || !secrets.is_empty() || args.shared_folder {
        let text =
            "the only `cluster run` options that a job file accepts are name, experiment and tag";
        return Err(CliError::usage(text).with_hint(
            "--set changes the file, as in `--set resources.ranks=2` or `--set run.gpus=1`",
        ));
    }
    Ok(command.tags)
}

/// Builds one definition from a file's `source_args`, which the command-line `args` override.
fn build_definition(
    args: &TuneArgs,
    source_args: &TuneArgs,
    mut template: WorkloadSpec,
) -> Result<(TrialDefinition, MetricDirection)> {
    let objective_of = |options: &TuneArgs| {
        let maximized = options.maximize.clone().map(|metric| (metric, MetricDirection::Maximize));
        maximized.or(options.minimize.clone().map(|metric| (metric, MetricDirection::Minimize)))
    };
    let default_objective = matches!(template, WorkloadSpec::Job(_))
        .then(|| (DEFAULT_OBJECTIVE.into(), MetricDirection::Minimize));
    let (objective, direction) = objective_of(args)
        .or(objective_of(source_args))
        .or(default_objective)
        .ok_or_else(|| {
            CliError::usage(
                "the search has no objective: add --minimize METRIC or --maximize METRIC",
            )
        })?;

    if let Some(title) = args.run.experiment.as_ref().or(source_args.run.experiment.as_ref()) {
        match &mut template {
            WorkloadSpec::Job(job) => job.experiment = Some(title.clone()),
            WorkloadSpec::Command(command) => command.experiment = Some(title.clone()),
            WorkloadSpec::Replicas(_) => {}
        }
    }

    let mut space = parse_space(&args.param)?;
    let file_space = parse_space(&source_args.param)?;
    for (name, range) in file_space.ranges() {
        if !space.ranges().contains_key(name) {
            space.add(name, Ok(range.clone())).map_err(CliError::usage)?;
        }
    }

    let template = TrialTemplate::Workload(Box::new(template));
    Ok((TrialDefinition { name: String::new(), objective, space, template }, direction))
}

/// Parses `NAME=RANGE` parameters. A range from a file can also be TOML: a list, or the table
/// created by a dotted key such as `batch.global`.
fn parse_space(parameters: &[String]) -> Result<SearchSpace> {
    fn add_range(space: &mut SearchSpace, name: &str, range: Value) -> Result<(), String> {
        let Value::Object(keys) = range else { return Ok(space.add(name, range.try_into())?) };
        keys.into_iter()
            .try_for_each(|(key, range)| add_range(space, &format!("{name}.{key}"), range))
    }

    let parse_toml_range = |text: &String| {
        let (name, range) = text.split_once('=').filter(|(_, it)| it.starts_with(['[', '{']))?;
        let mut parsed = format!("range = {range}").parse::<toml::Table>().ok()?;
        Some((name.to_owned(), json!(parsed.remove("range")?)))
    };

    let text_ranges =
        Vec::from_iter(parameters.iter().filter(|text| parse_toml_range(text).is_none()));
    let mut space = SearchSpace::parse(&text_ranges).map_err(CliError::usage)?;
    for (name, range) in parameters.iter().filter_map(parse_toml_range) {
        add_range(&mut space, &name, range).map_err(CliError::usage)?;
    }
    Ok(space)
}
