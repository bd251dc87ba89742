//! The form for a new job or hyperparameter search. It starts from an algorithm, a pasted job file,
//! or an earlier run.
//!
//! A *command* is a workload that runs a program. *Library* algorithms are implemented in Python,
//! and run as commands.

use std::collections::BTreeMap;

use api::caller::Role;
use api::schema::{AlgorithmSchema, Engine};
use api::spec::command::CommandSpec;
use api::{JobSpec, WorkloadSpec};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use coordinator_core::kinds::model::{self, ModelState};
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::kinds::tuning::{TRIAL_TAG, TUNING_TAG};
use coordinator_core::kinds::{Kind, workload};
use coordinator_core::permissions::{self, AccessRequest};
use maud::{Html, html};
use python::LibraryAlgorithm;
use requests::options::name_with_random_suffix;
use requests::rerun::{self, RerunRequest};
use requests::{NativeAlgorithms, library};

use super::inputs::{self, FormInput, HYPERPARAMETER_PREFIX, render_grid};
use super::search::SearchInputs;
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, record_path};

/// The field for additional `--set` values, one per line.
const OVERRIDES_FIELD: &str = "more";
const FILE_FIELD: &str = "file";
/// A hidden field that is present once the user has seen the warnings.
const WARNED_FIELD: &str = "warned";
const EXAMPLE_JOB_FILE: &str = "name = \"churn\"\nalgorithm = \"xgboost\"\n\n[channels]\ntrain = { uri = \"s3://bucket/train.csv\" }\n\n[hyperparameters]\nlabel = \"churned\"";

/// Renders a run's "Rerun" and "Tune" buttons.
pub(crate) fn rerun_buttons(context: &RequestContext, run: &Run) -> Html {
    let form_url = |path| FormFields::default().with("run", Some(&run.id)).to_url(path);
    let can_rerun = match &run.workload {
        Some((WorkloadSpec::Command(command), _)) => {
            !command.app
                && command.transform.is_none()
                && (command.module().is_none() || LibraryAlgorithm::from_command(command).is_some())
        }
        workload => workload.is_some(),
    };
    html! {
        @if can_rerun && context.may_change(run.kind, &run.id) {
            a.button href=(form_url("/new/job")) { "Rerun" }
            @if can_tune(run) { a.button href=(form_url("/new/search")) { "Tune" } }
        }
    }
}

/// Returns whether a search can start from this run. Runs from the SageMaker API are excluded: the
/// request fixes the output locations, which all trials would share.
fn can_tune(run: &Run) -> bool {
    match &run.workload {
        Some((WorkloadSpec::Job(job), _)) => job.requested.is_none(),
        Some((WorkloadSpec::Command(command), _)) => library_algorithm_of(command).is_some(),
        _ => false,
    }
}

fn library_algorithm_of(command: &CommandSpec) -> Option<&'static LibraryAlgorithm> {
    LibraryAlgorithm::from_command(command).filter(|_| command.request.is_none())
}

/// The starting point of the form.
enum FormSource {
    Algorithm(AlgorithmSchema),
    File,
    Run(Box<Run>),
}

struct JobForm {
    /// The request context, scoped to the new record's project.
    context: RequestContext,
    source: FormSource,
    /// The name, experiment and project inputs.
    header_inputs: Vec<FormInput>,
    channel_inputs: Vec<FormInput>,
    hyperparameters: Vec<FormInput>,
    settings: Vec<FormInput>,
    search: Option<SearchInputs>,
}

impl JobForm {
    /// Builds the form. `form_type` is `job` or `search`. Returns `None` if the URL names no
    /// starting point.
    async fn open(context: RequestContext, form_type: &str) -> Result<Option<Self>> {
        if !["job", "search"].contains(&form_type) {
            return Err(PageError::not_found(format!(
                "there is no form for a new `{form_type:.40}`"
            )));
        }

        let query = context.query.clone();
        let is_search = form_type == "search";
        if let Some(id) = query.get("run") {
            context.authorization.authorize(AccessRequest::Workload(Role::Member, id)).await?;
            let run = context.client.run(&format!("@{id}")).await?;
            let project =
                permissions::project_of_workload(&context.authorization.records(), &run.id);
            return Self::from_run(
                context.in_project(&project.unwrap_or_default()),
                run,
                is_search,
            )
            .await
            .map(Some);
        }

        context.authorization.require_write_access().await?;
        let projects = context.selectable_projects();
        let no_values = BTreeMap::new();
        let project = (!projects.is_empty())
            .then(|| FormInput::new("project", "Project", "").with_options(projects).required());
        let Some(name) = query.get("algorithm") else {
            let is_file = query.get(FILE_FIELD).is_some() && !is_search;
            return Ok(
                is_file.then(|| Self::new(context, FormSource::File, Vec::from_iter(project)))
            );
        };

        let mut schemas = library::schemas_named(context.options.native_algorithms, name)?;
        // A built-in and a library algorithm can share a name. The library algorithm comes last.
        let schema =
            schemas.swap_remove(if query.get("library").is_some() { schemas.len() - 1 } else { 0 });
        let mut header_inputs = build_header_inputs(
            name_with_random_suffix(name, if is_search { "-search-" } else { "-" })?.as_str(),
            "",
        );
        header_inputs.extend(project);
        Ok(Some(Self {
            channel_inputs: inputs::channel_inputs(&schema, &no_values),
            hyperparameters: inputs::hyperparameter_inputs(&schema, &no_values),
            settings: inputs::job_setting_inputs(&schema, None),
            search: is_search.then(|| SearchInputs::new(&schema, &no_values, &BTreeMap::new())),
            ..Self::new(context, FormSource::Algorithm(schema), header_inputs)
        }))
    }

    fn new(context: RequestContext, source: FormSource, header_inputs: Vec<FormInput>) -> Self {
        let (channel_inputs, hyperparameters, settings) = Default::default();
        Self {
            context,
            source,
            header_inputs,
            channel_inputs,
            hyperparameters,
            settings,
            search: None,
        }
    }

    async fn from_run(context: RequestContext, run: Run, is_search: bool) -> Result<Self> {
        let Some((spec, _)) = &run.workload else {
            let message = "this run was created outside the cluster, so it cannot be rerun";
            return Err(PageError::invalid(message));
        };
        if is_search && !can_tune(&run) {
            let message =
                "the console can only tune built-in algorithms: `cluster tune` accepts any program";
            return Err(PageError::invalid(message));
        }

        let name = if is_search {
            name_with_random_suffix(spec.name().as_str(), "-search-")?
        } else {
            rerun::new_name(&run)?
        };
        let header_inputs = build_header_inputs(
            name.as_str(),
            &context.client.experiment(&run.experiment).await?.title,
        );

        let mut channel_inputs = Vec::new();
        let mut settings = Vec::new();
        let (schema, values): (_, BTreeMap<String, String>) = match spec {
            WorkloadSpec::Command(command) => (
                library_algorithm_of(command).map(|it| it.schema.clone()),
                workload::command_parameters(command),
            ),
            WorkloadSpec::Job(job) => {
                let schema = library::schema_for_job(context.options.native_algorithms, job)?;
                channel_inputs = inputs::channel_inputs(&schema, &job.channel_uris());
                settings = inputs::job_setting_inputs(&schema, Some(job));
                let values =
                    job.hyperparameters.iter().map(|(name, it)| (name.clone(), it.to_string()));
                (Some(schema), values.collect())
            }
            WorkloadSpec::Replicas(_) => (None, BTreeMap::new()),
        };

        let to_input = |name: &String| FormInput {
            // Use the run's parameters, in which secrets are redacted, rather than the command's.
            value: run.parameters.get(name).cloned().unwrap_or_default(),
            ..FormInput::new(&format!("{HYPERPARAMETER_PREFIX}{name}"), name, "")
        };
        let hyperparameters = match &schema {
            Some(schema) => inputs::hyperparameter_inputs(schema, &values),
            None => {
                values.keys().filter(|it| !it.starts_with("sagemaker_")).map(to_input).collect()
            }
        };

        let search =
            schema.filter(|_| is_search).map(|it| SearchInputs::new(&it, &values, &run.metrics));
        Ok(Self {
            channel_inputs,
            hyperparameters,
            settings,
            search,
            ..Self::new(context, FormSource::Run(Box::new(run)), header_inputs)
        })
    }

    fn override_inputs(&self) -> impl Iterator<Item = &FormInput> {
        self.channel_inputs.iter().chain(&self.hyperparameters).chain(&self.settings)
    }

    /// Returns the values of a new form. URL parameters override them.
    fn initial_values(&self) -> FormFields {
        let mut form =
            inputs::initial_values(self.header_inputs.iter().chain(self.override_inputs()));
        form.0.extend(self.search.iter().flat_map(|search| search.initial_values().0));
        // Preset the hyperparameter that selects the library algorithm over its built-in namesake.
        if let FormSource::Algorithm(schema) = &self.source
            && schema.engine == Engine::Library
            && let Some(name) =
                LibraryAlgorithm::find_by_name(&schema.name).and_then(|it| it.chosen_by.first())
        {
            form.0.push((format!("{HYPERPARAMETER_PREFIX}{name}"), "1".into()));
        }

        for input in self.override_inputs() {
            if let Some(value) = self.context.query.get(&input.key) {
                form = form.with(&input.key, Some(value));
            }
        }
        form
    }

    fn command(&self) -> Option<&CommandSpec> {
        let FormSource::Run(run) = &self.source else { return None };
        let Some((WorkloadSpec::Command(command), _)) = &run.workload else { return None };
        Some(command)
    }

    fn render_page(&self, form: &FormFields, error: Option<&str>, warnings: &[String]) -> Page {
        let is_search = self.search.is_some();
        let section = if is_search { "/records/tuning" } else { "/runs" };
        let (title, lead, command_args) = match &self.source {
            FormSource::Algorithm(schema) => (
                format!(
                    "New {} with {}",
                    if is_search { "tuning job" } else { "job" },
                    schema.name
                ),
                parts::render_message(&schema.description),
                vec!["algorithms".to_owned(), schema.name.clone()],
            ),
            FormSource::File => (
                "New job from a file".to_owned(),
                html! { "Paths and URIs for its data are resolved on the workers." },
                vec!["submit".to_owned(), "job.toml".to_owned()],
            ),
            FormSource::Run(run) if is_search => (
                format!("Tune {}", run.name),
                html! { "Each trial repeats this run with different hyperparameters." },
                vec!["tune".to_owned(), "--help".to_owned()],
            ),
            FormSource::Run(run) => (
                format!("Rerun {}", run.name),
                html! { "The new run has the code, the data and the settings of this one, except for what you change." },
                vec!["rerun".to_owned(), format!("@{}", run.id)],
            ),
        };

        let is_command = self.command().is_some();
        let fields = html! {
            @for warning in warnings { p.notice.warning { (parts::render_message(warning)) } }
            @if !warnings.is_empty() || form.get(WARNED_FIELD).is_some() { input type="hidden" name=(WARNED_FIELD) value="1"; }
            (render_grid(&self.header_inputs, form, ""))
            @if let Some(search) = &self.search { (search.render(form)) }
            @if !self.channel_inputs.is_empty() { h2 { "Data" } (render_grid(&self.channel_inputs, form, "")) }
            @if let Some(command) = self.command().filter(|it| !it.channels.is_empty()) { h2 { "Data" } (parts::definition_list(&command.channels)) }
            @if !self.hyperparameters.is_empty() {
                h2 { (if is_search { "Fixed hyperparameters" } else { "Hyperparameters" }) }
                (render_grid(&self.hyperparameters, form, "More hyperparameters"))
            }
            @if !self.settings.is_empty() { h2 { "Settings" } (render_grid(&self.settings, form, "")) }
            @if matches!(self.source, FormSource::File) {
                label { "Job file contents"
                    textarea name=(FILE_FIELD) rows="18" spellcheck="false" required placeholder=(EXAMPLE_JOB_FILE) { (form.get(FILE_FIELD).unwrap_or_default()) }
                }
            } @else {
                details open[form.get(OVERRIDES_FIELD).is_some()] {
                    summary { (if is_command { "Variables" } else { "Other job file keys" }) }
                    label { "One KEY=VALUE per line"
                        textarea name=(OVERRIDES_FIELD) rows="3" spellcheck="false"
                            placeholder=(if is_command { "environment.NAME=value" } else { "seed=1\nstop.max_time=2h" }) { (form.get(OVERRIDES_FIELD).unwrap_or_default()) }
                    }
                }
            }
        };

        let cancel_url = match &self.source {
            FormSource::Run(run) => record_path(run.kind, &run.id),
            _ => section.to_owned(),
        };
        let submit_label = match (is_search, warnings) {
            (true, _) => "Start tuning",
            (_, []) => "Submit",
            _ => "Submit anyway",
        };

        let body = html! { p.lead { (lead) } (super::render_form(fields, error, submit_label, &cancel_url)) };
        Page::new(title, body).with_section_and_command(section, command_args)
    }

    /// Converts the submitted form to `--set` arguments.
    fn overrides(&self, form: &FormFields) -> Result<Vec<String>> {
        let mut arguments = Vec::new();
        for input in self.override_inputs() {
            arguments.extend(input.to_override(form, self.command().is_none())?);
        }

        let extra_lines = form
            .get(OVERRIDES_FIELD)
            .unwrap_or_default()
            .lines()
            .filter(|line| !line.trim().is_empty());
        for line in extra_lines {
            let syntax_error =
                || PageError::invalid(format!("found `{line:.80}`, expected KEY=VALUE"));
            let (key, value) = line.split_once('=').ok_or_else(syntax_error)?;
            arguments.push(format!("{}={}", key.trim(), value.trim()));
        }
        Ok(arguments)
    }

    /// Builds the job or command from the submitted form. Also returns warnings, such as
    /// differences from the original run.
    async fn build_spec(
        &self,
        context: &RequestContext,
        form: &FormFields,
    ) -> Result<(WorkloadSpec, Vec<String>)> {
        let overrides = self.overrides(form)?;
        let current_dir = std::path::Path::new(".");
        let experiment = form.get("experiment").map(|it| it.trim().to_owned());
        let parsed_job = match &self.source {
            FormSource::Algorithm(schema) => {
                let name = super::required_name(form, "name")?;
                let algorithm = &schema.name;
                let text = format!("name = \"{name}\"\nalgorithm = \"{algorithm}\"");
                JobSpec::parse(&text, "the job", current_dir, &overrides)
                    .map(|job| JobSpec { experiment, ..job })
            }
            FormSource::File => {
                let text = form.get(FILE_FIELD).unwrap_or_default();
                let has_key =
                    |key: &&str| text.parse::<toml::Table>().is_ok_and(|it| it.contains_key(*key));
                if let Some(key) = ["run", "tune", "steps"].into_iter().find(has_key) {
                    let message = format!(
                        "the file has `{key}`, but this form takes only a job: start it with `cluster submit`"
                    );
                    return Err(PageError::invalid(message));
                }
                JobSpec::parse(text, "job.toml", current_dir, &[])
            }
            FormSource::Run(original) => {
                // Header input 1 holds the original run's experiment.
                let experiment = experiment.unwrap_or_else(|| self.header_inputs[1].value.clone());
                let rerun_request = RerunRequest {
                    original,
                    name: super::required_name(form, "name")?,
                    experiment,
                    overrides: &overrides,
                };
                return build_rerun_spec(context, rerun_request).await;
            }
        };

        let mut job = parsed_job.map_err(requests::job::explain_parse_error)?;
        // `true`: the base model still has to be looked up.
        resolve_defaults(context, &mut job, true).await?;
        finalize_job(context, job).await
    }

    /// Starts the job or search and returns its page's path, or returns the warnings that the user
    /// must see first.
    async fn start(&self, form: &FormFields) -> Result<Result<String, Vec<String>>> {
        let context = form
            .get("project")
            .map_or_else(|| self.context.clone(), |it| self.context.in_project(it));
        let (mut spec, mut warnings) = self.build_spec(&context, form).await?;
        let is_warned = form.get(WARNED_FIELD).is_some();

        let client = context.idempotent_client(form, "start");
        let Some(search) = &self.search else {
            if !warnings.is_empty() && !is_warned {
                return Ok(Err(warnings));
            }

            let spec =
                if let WorkloadSpec::Job(job) = spec { library::to_workload(job)? } else { spec };
            return Ok(Ok(record_path(spec.kind(), client.submit(&spec).await?.id.as_str())));
        };

        // Trials are not reruns, so drop the link to the original run.
        let (job, workload) = match &mut spec {
            WorkloadSpec::Job(job) => {
                job.origin.repeats = None;
                (job.clone(), library::to_workload(job.clone())?)
            }
            WorkloadSpec::Command(command) => {
                command.origin.repeats = None;
                let library = library_algorithm_of(command)
                    .ok_or_else(|| PageError::invalid("it has no schema"))?;
                (library::job_from_command(library, command)?, command.clone().into())
            }
            WorkloadSpec::Replicas(_) => {
                return Err(PageError::invalid("an endpoint cannot be tuned"));
            }
        };

        let name = super::required_name(form, "name")?;
        let (apply, note) =
            search.build_request(context.options.native_algorithms, form, name, &job, workload)?;
        warnings.extend(note);
        if !warnings.is_empty() && !is_warned {
            return Ok(Err(warnings));
        }
        Ok(Ok(record_path(Tuning::NAME, &client.apply_request::<Tuning>(apply).await?.id)))
    }
}

fn build_header_inputs(name: &str, experiment: &str) -> Vec<FormInput> {
    let experiment =
        FormInput { value: experiment.into(), ..FormInput::new("experiment", "Experiment", "") };
    vec![
        FormInput { value: name.into(), ..FormInput::new("name", "Name", "").required() },
        experiment,
    ]
}

async fn build_rerun_spec(
    context: &RequestContext,
    rerun_request: RerunRequest<'_>,
) -> Result<(WorkloadSpec, Vec<String>)> {
    let original = rerun_request.original;
    match &original.workload {
        Some((WorkloadSpec::Job(job), status)) => {
            let mut rerun_job = rerun_request.build_job(&context.client, job, status).await?;
            resolve_defaults(context, &mut rerun_job.job, rerun_job.base_model_changed).await?;
            remove_trial_tags(&mut rerun_job.job.tags);
            finalize_job(context, rerun_job.finish()).await
        }
        Some((WorkloadSpec::Command(command), status)) => {
            // Reading the command's folder uses the coordinator's permissions, so only
            // administrators may do it.
            let may_read = context.authorization.permissions().is_administrator;
            if !may_read && command.folder.is_some() && command.source.is_none() {
                return Err(PageError::invalid(format!(
                    "this command ran in a folder on its host: rerun it there with `cluster rerun @{}`",
                    original.id
                )));
            }

            let permitted_command = CommandSpec {
                folder: command.folder.clone().filter(|_| may_read),
                ..command.clone()
            };
            let (mut new_command, restore_report) = rerun_request
                .build_command(
                    &context.client,
                    &permitted_command,
                    status,
                    &context.options.store_config,
                    context.is_single_host_cluster(),
                )
                .await?;

            remove_trial_tags(&mut new_command.tags);
            Ok((
                CommandSpec { folder: command.folder.clone(), ..new_command }.into(),
                restore_report.warnings,
            ))
        }
        _ => Err(PageError::invalid("only jobs and commands can be rerun")),
    }
}

/// Removes the tags that mark a run as a tuning trial, because the models page hides the models of
/// trials. `cluster rerun` retains these tags for compatibility.
fn remove_trial_tags(tags: &mut BTreeMap<String, String>) {
    if tags.contains_key(TUNING_TAG) && tags.remove(TRIAL_TAG).is_some() {
        tags.remove(TUNING_TAG);
    }
}

/// Fills in the job's defaults. `needs_model_lookup` is true if the base model has not been
/// resolved yet.
async fn resolve_defaults(
    context: &RequestContext,
    job: &mut JobSpec,
    needs_model_lookup: bool,
) -> Result<()> {
    let native = context.options.native_algorithms;
    let accepts_base_model = requests::job::accepts_base_model(native, job)?;
    let mut base_model = None;
    if let Some(section) = job.model.as_mut().filter(|_| accepts_base_model && needs_model_lookup) {
        if model::parse_name(&section.from).is_err() {
            return Err(PageError::invalid(format!(
                "model.from = `{:.80}`: expected a model in the cluster; `cluster import` adds one",
                section.from
            )));
        }

        let version = context.client.model_version(&section.from).await?;
        if !matches!(model::state(&version), ModelState::Ready(_)) {
            return Err(PageError::invalid(format!("model `{}` has no files yet", version.id)));
        }

        let store = &context.options.store_config;
        base_model = Some(
            requests::job::load_base_model(&model::to_flat_record(&version), store, &store.uri)
                .await?,
        );
        section.from = version.id;
    }
    Ok(requests::job::resolve(native, job, base_model)?)
}

async fn finalize_job(
    context: &RequestContext,
    mut job: JobSpec,
) -> Result<(WorkloadSpec, Vec<String>)> {
    let native = context.options.native_algorithms;
    let capacity = requests::job::capacity_for(native, &context.client, &job).await?;
    let notes = requests::job::plan_and_validate(native, &mut job, &capacity)?;
    for (name, channel) in &job.channels {
        super::check_path_exists(context, &format!("channel `{name}`"), &channel.uri)?;
    }
    Ok((job.into(), notes))
}

/// Renders the first page, on which the user picks a starting point.
fn algorithm_picker(native: &dyn NativeAlgorithms, form_type: &str) -> Page {
    let path = format!("/new/{form_type}");
    let schemas = library::all_schemas(native);
    let link = |schema: &AlgorithmSchema| {
        let is_pretrained_variant = schema.engine == Engine::Library
            && schemas.iter().filter(|it| it.name == schema.name).count() > 1;
        let fields = FormFields::default().with("algorithm", Some(&schema.name));
        let target = fields.with("library", is_pretrained_variant.then_some("1")).to_url(&path);
        html! {
            a.card.tile href=(target) {
                strong { (schema.name) @if is_pretrained_variant { ", pretrained" } }
                span.muted { (parts::render_message(&schema.description)) }
            }
        }
    };

    let lead = match form_type {
        "job" => "Choose a built-in algorithm. To change an earlier run, open it and press Rerun.",
        _ => {
            "Choose a built-in algorithm. To begin with the data and settings of a run, open it and press Tune."
        }
    };

    let body = html! { p.lead { (lead) } .tiles { @for schema in &schemas { (link(schema)) } } };
    let actions = html! { @if form_type == "job" { a.button href={ (path) "?" (FILE_FIELD) "=1" } { "Paste a job file" } } };
    let (section, title) = if form_type == "job" {
        ("/runs", "New job")
    } else {
        ("/records/tuning", "New tuning job")
    };
    Page { actions, ..Page::new(title, body) }.with_section_and_command(section, ["algorithms"])
}

pub(crate) async fn show_form(
    context: RequestContext,
    Path(form_type): Path<String>,
) -> Result<Page> {
    let native = context.options.native_algorithms;
    let job_form = JobForm::open(context, &form_type).await?;
    Ok(job_form.map_or_else(
        || algorithm_picker(native, &form_type),
        |job_form| job_form.render_page(&job_form.initial_values(), None, &[]),
    ))
}

pub(crate) async fn submit(
    context: RequestContext,
    Path(form_type): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let no_source_error = || PageError::invalid("the address specifies no algorithm, file or run");
    let job_form = JobForm::open(context, &form_type).await?.ok_or_else(no_source_error)?;
    let form = FormFields::parse(&form);

    let result = match job_form.start(&form).await {
        Ok(Err(warnings)) => {
            return Ok(job_form.render_page(&form, None, &warnings).into_response());
        }
        Ok(Ok(path)) => Ok(path),
        Err(error) => Err(error),
    };
    Ok(super::redirect_or_show_error(result, |error| job_form.render_page(&form, Some(error), &[])))
}
