//! The form for a job or a search. It begins with an algorithm, with the text of a job file, or with an earlier run.

use std::collections::BTreeMap;

use api::caller::Role;
use api::schema::{AlgorithmSchema, Engine};
use api::spec::command::CommandSpec;
use api::{JobSpec, Spec};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use coordinator_core::kinds::model::{self, State};
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::kinds::tuning::{TRIAL_TAG, TUNING_TAG};
use coordinator_core::kinds::{Kind, workload};
use coordinator_core::rights::{self, Action};
use maud::{Markup, html};
use python::Library;
use requests::library;
use requests::options::numbered;
use requests::rerun::{self, Wish};

use super::inputs::{self, HYPERPARAMETERS, Input, grid};
use super::search::Search;
use crate::page::{Page, Problem, Result};
use crate::parts::{self, path_of};
use crate::visit::{Fields, Visit};

/// The field with further values of `--set`, one in each line.
const MORE: &str = "more";
const FILE: &str = "file";
/// The form has this field once the user has seen the warnings about a rerun.
const WARNED: &str = "warned";
const EXAMPLE: &str = "name = \"churn\"\nalgorithm = \"xgboost\"\n\n[channels]\ntrain = { uri = \"s3://bucket/train.csv\" }\n\n[hyperparameters]\nlabel = \"churned\"";

/// Links to the forms that begin with a run.
pub(crate) fn buttons(visit: &Visit, run: &Run) -> Markup {
    let at = |path| Fields::default().with("run", Some(&run.id)).at(path);
    let can_repeat = match &run.workload {
        Some((Spec::Command(it), _)) => {
            !it.app
                && it.transform.is_none()
                && (it.module().is_none() || Library::of_command(it).is_some())
        }
        workload => workload.is_some(),
    };
    html! {
        @if can_repeat && visit.may_change(run.kind, &run.id) {
            a.button href=(at("/new/job")) { "Rerun" }
            @if can_tune(run) { a.button href=(at("/new/search")) { "Tune" } }
        }
    }
}

/// A request of SageMaker's API names the places of its results, which all trials would share.
fn can_tune(run: &Run) -> bool {
    match &run.workload {
        Some((Spec::Job(job), _)) => job.requested.is_none(),
        Some((Spec::Command(command), _)) => library_of(command).is_some(),
        _ => false,
    }
}

fn library_of(command: &CommandSpec) -> Option<&'static Library> {
    Library::of_command(command).filter(|_| command.request.is_none())
}

/// What the form begins with.
enum Source {
    Algorithm(AlgorithmSchema),
    File,
    Run(Box<Run>),
}

struct Draft {
    /// In the project of the new record.
    visit: Visit,
    source: Source,
    /// Its name, and where it belongs.
    head: Vec<Input>,
    data: Vec<Input>,
    hyperparameters: Vec<Input>,
    settings: Vec<Input>,
    search: Option<Search>,
}

impl Draft {
    /// `what`: `job` or `search`. `None`: the address does not say what it begins with.
    async fn open(visit: Visit, what: &str) -> Result<Option<Self>> {
        if !["job", "search"].contains(&what) {
            return Err(Problem::missing(format!("there is no form for a new `{what:.40}`")));
        }
        let (query, is_search) = (visit.query.clone(), what == "search");
        if let Some(id) = query.get("run") {
            visit.pass.allow(Action::Workload(Role::Member, id)).await?;
            let run = visit.client.run(&format!("@{id}")).await?;
            let project = rights::project_of_workload(&visit.pass.records(), &run.id);
            return Self::of_run(visit.in_project(&project.unwrap_or_default()), run, is_search)
                .await
                .map(Some);
        }
        visit.pass.allow_changes().await?;
        let (projects, none) = (visit.projects_to_choose(), BTreeMap::new());
        let project = (!projects.is_empty())
            .then(|| Input::new("project", "Project", "").among(projects).required());
        let Some(name) = query.get("algorithm") else {
            let is_file = query.get(FILE).is_some() && !is_search;
            return Ok(is_file.then(|| Self::new(visit, Source::File, Vec::from_iter(project))));
        };
        let mut named = library::named(name)?;
        let schema =
            named.swap_remove(if query.get("library").is_some() { named.len() - 1 } else { 0 });
        let mut head = head(numbered(name, if is_search { "-search-" } else { "-" })?.as_str(), "");
        head.extend(project);
        Ok(Some(Self {
            data: inputs::channels(&schema, &none),
            hyperparameters: inputs::hyperparameters(&schema, &none),
            settings: inputs::settings(&schema, None),
            search: is_search.then(|| Search::new(&schema, &none, &BTreeMap::new())),
            ..Self::new(visit, Source::Algorithm(schema), head)
        }))
    }

    fn new(visit: Visit, source: Source, head: Vec<Input>) -> Self {
        let (data, hyperparameters, settings) = Default::default();
        Self { visit, source, head, data, hyperparameters, settings, search: None }
    }

    async fn of_run(visit: Visit, run: Run, is_search: bool) -> Result<Self> {
        let Some((spec, _)) = &run.workload else {
            let text = "this run was made outside the cluster, which cannot repeat it";
            return Err(Problem::invalid(text));
        };
        if is_search && !can_tune(&run) {
            let text = "the console tunes only the jobs of built-in algorithms: `cluster tune` takes any program";
            return Err(Problem::invalid(text));
        }
        let name = if is_search {
            numbered(spec.name().as_str(), "-search-")?
        } else {
            rerun::new_name(&run)?
        };
        let head = head(name.as_str(), &visit.client.experiment(&run.experiment).await?.title);
        let (mut data, mut settings) = (Vec::new(), Vec::new());
        let (schema, values): (_, BTreeMap<String, String>) = match spec {
            Spec::Command(command) => {
                (library_of(command).map(|it| it.schema.clone()), workload::parameters(command))
            }
            Spec::Job(job) => {
                let schema = library::schema(job)?;
                data = inputs::channels(&schema, &job.channel_uris());
                settings = inputs::settings(&schema, Some(job));
                let values =
                    job.hyperparameters.iter().map(|(name, it)| (name.clone(), it.to_string()));
                (Some(schema), values.collect())
            }
            Spec::Replicas(_) => (None, BTreeMap::new()),
        };
        let option = |name: &String| Input {
            // Unlike the command, the run hides secrets.
            value: run.parameters.get(name).cloned().unwrap_or_default(),
            ..Input::new(&format!("{HYPERPARAMETERS}{name}"), name, "")
        };
        let hyperparameters = match &schema {
            Some(schema) => inputs::hyperparameters(schema, &values),
            None => values.keys().filter(|it| !it.starts_with("sagemaker_")).map(option).collect(),
        };
        let search = schema.filter(|_| is_search).map(|it| Search::new(&it, &values, &run.metrics));
        Ok(Self {
            data,
            hyperparameters,
            settings,
            search,
            ..Self::new(visit, Source::Run(Box::new(run)), head)
        })
    }

    fn values(&self) -> impl Iterator<Item = &Input> {
        self.data.iter().chain(&self.hyperparameters).chain(&self.settings)
    }

    /// What a new form has. The address can add values.
    fn offered(&self) -> Fields {
        let mut form = inputs::unchanged(self.head.iter().chain(self.values()));
        form.0.extend(self.search.iter().flat_map(|search| search.offered().0));
        if let Source::Algorithm(schema) = &self.source
            && schema.engine == Engine::Library
            && let Some(name) = Library::named(&schema.name).and_then(|it| it.chosen_by.first())
        {
            form.0.push((format!("{HYPERPARAMETERS}{name}"), "1".into()));
        }
        for input in self.values() {
            if let Some(value) = self.visit.query.get(&input.key) {
                form = form.with(&input.key, Some(value));
            }
        }
        form
    }

    fn command(&self) -> Option<&CommandSpec> {
        let Source::Run(run) = &self.source else { return None };
        let Some((Spec::Command(command), _)) = &run.workload else { return None };
        Some(command)
    }

    fn page(&self, form: &Fields, mistake: Option<&str>, warnings: &[String]) -> Page {
        let is_search = self.search.is_some();
        let section = if is_search { "/records/tuning" } else { "/runs" };
        let (title, lead, words) = match &self.source {
            Source::Algorithm(schema) => (
                format!(
                    "New {} with {}",
                    if is_search { "tuning job" } else { "job" },
                    schema.name
                ),
                parts::sentence(&schema.description),
                vec!["algorithms".to_owned(), schema.name.clone()],
            ),
            Source::File => (
                "New job from a file".to_owned(),
                html! { "The addresses of its data are those that the workers see." },
                vec!["submit".to_owned(), "job.toml".to_owned()],
            ),
            Source::Run(run) if is_search => (
                format!("Tune {}", run.name),
                html! { "Each trial repeats this run with other hyperparameters." },
                vec!["tune".to_owned(), "--help".to_owned()],
            ),
            Source::Run(run) => (
                format!("Rerun {}", run.name),
                html! { "The new run has the code, the data and the settings of this one, except for what you change." },
                vec!["rerun".to_owned(), format!("@{}", run.id)],
            ),
        };
        let is_command = self.command().is_some();
        let fields = html! {
            @for warning in warnings { p.notice.warning { (parts::sentence(warning)) } }
            @if !warnings.is_empty() || form.get(WARNED).is_some() { input type="hidden" name=(WARNED) value="1"; }
            (grid(&self.head, form, ""))
            @if let Some(search) = &self.search { (search.draw(form)) }
            @if !self.data.is_empty() { h2 { "Data" } (grid(&self.data, form, "")) }
            @if let Some(command) = self.command().filter(|it| !it.channels.is_empty()) { h2 { "Data" } (parts::facts(&command.channels)) }
            @if !self.hyperparameters.is_empty() {
                h2 { (if is_search { "Fixed hyperparameters" } else { "Hyperparameters" }) }
                (grid(&self.hyperparameters, form, "More hyperparameters"))
            }
            @if !self.settings.is_empty() { h2 { "Settings" } (grid(&self.settings, form, "")) }
            @if matches!(self.source, Source::File) {
                label { "Text of the job file"
                    textarea name=(FILE) rows="18" spellcheck="false" required placeholder=(EXAMPLE) { (form.get(FILE).unwrap_or_default()) }
                }
            } @else {
                details open[form.get(MORE).is_some()] {
                    summary { (if is_command { "Variables" } else { "Other keys of the job file" }) }
                    label { "One KEY=VALUE in each line"
                        textarea name=(MORE) rows="3" spellcheck="false"
                            placeholder=(if is_command { "environment.NAME=value" } else { "seed=1\nstop.max_time=2h" }) { (form.get(MORE).unwrap_or_default()) }
                    }
                }
            }
        };
        let back = match &self.source {
            Source::Run(run) => path_of(run.kind, &run.id),
            _ => section.to_owned(),
        };
        let verb = match (is_search, warnings) {
            (true, _) => "Start tuning",
            (_, []) => "Submit",
            _ => "Submit anyway",
        };
        let body = html! { p.lead { (lead) } (super::form(fields, mistake, verb, &back)) };
        Page::new(title, body).placed(section, words)
    }

    /// The values of `--set` that a form means.
    fn overrides(&self, form: &Fields) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for input in self.values() {
            all.extend(input.setting(form, self.command().is_none())?);
        }
        let more =
            form.get(MORE).unwrap_or_default().lines().filter(|line| !line.trim().is_empty());
        for line in more {
            let expected = || Problem::invalid(format!("found `{line:.80}`, expected KEY=VALUE"));
            let (key, value) = line.split_once('=').ok_or_else(expected)?;
            all.push(format!("{}={}", key.trim(), value.trim()));
        }
        Ok(all)
    }

    /// The job or the command of a form, and how it differs from the run that it repeats.
    async fn read(&self, visit: &Visit, form: &Fields) -> Result<(Spec, Vec<String>)> {
        let (overrides, here) = (self.overrides(form)?, std::path::Path::new("."));
        let experiment = form.get("experiment").map(|it| it.trim().to_owned());
        let parsed = match &self.source {
            Source::Algorithm(schema) => {
                let (name, algorithm) = (super::name(form, "name")?, &schema.name);
                let text = format!("name = \"{name}\"\nalgorithm = \"{algorithm}\"");
                JobSpec::parse(&text, "the job", here, &overrides)
                    .map(|job| JobSpec { experiment, ..job })
            }
            Source::File => {
                let text = form.get(FILE).unwrap_or_default();
                let has =
                    |key: &&str| text.parse::<toml::Table>().is_ok_and(|it| it.contains_key(*key));
                if let Some(key) = ["run", "tune", "steps"].into_iter().find(has) {
                    let text = format!(
                        "the file has `{key}`, but this form takes only a job: start it with `cluster submit`"
                    );
                    return Err(Problem::invalid(text));
                }
                JobSpec::parse(text, "job.toml", here, &[])
            }
            Source::Run(original) => {
                let experiment = experiment.unwrap_or_else(|| self.head[1].value.clone());
                let wish = Wish {
                    original,
                    name: super::name(form, "name")?,
                    experiment,
                    overrides: &overrides,
                };
                return repeat(visit, wish).await;
            }
        };
        let mut job = parsed.map_err(requests::job::unreadable)?;
        resolve(visit, &mut job, true).await?;
        settle(visit, job)
    }

    /// Returns the path of what it has started, or else the warnings that the user must see first.
    async fn start(&self, form: &Fields) -> Result<Result<String, Vec<String>>> {
        let visit =
            form.get("project").map_or_else(|| self.visit.clone(), |it| self.visit.in_project(it));
        let (mut spec, warnings) = self.read(&visit, form).await?;
        if !warnings.is_empty() && form.get(WARNED).is_none() {
            return Ok(Err(warnings));
        }
        let client = visit.once(form, "start");
        let Some(search) = &self.search else {
            let spec = if let Spec::Job(job) = spec { library::workload(job)? } else { spec };
            return Ok(Ok(path_of(spec.kind(), client.submit(&spec).await?.id.as_str())));
        };
        // A trial repeats no run.
        let (job, workload) = match &mut spec {
            Spec::Job(job) => {
                job.origin.repeats = None;
                (job.clone(), library::workload(job.clone())?)
            }
            Spec::Command(command) => {
                command.origin.repeats = None;
                let library =
                    library_of(command).ok_or_else(|| Problem::invalid("it has no schema"))?;
                (library::job_of(library, command)?, command.clone().into())
            }
            Spec::Replicas(_) => return Err(Problem::invalid("an endpoint cannot be tuned")),
        };
        let apply = search.apply(form, super::name(form, "name")?, &job, workload)?;
        Ok(Ok(path_of(Tuning::NAME, &client.applied::<Tuning>(apply).await?.id)))
    }
}

fn head(name: &str, experiment: &str) -> Vec<Input> {
    let experiment =
        Input { value: experiment.into(), ..Input::new("experiment", "Experiment", "") };
    vec![Input { value: name.into(), ..Input::new("name", "Name", "").required() }, experiment]
}

async fn repeat(visit: &Visit, wish: Wish<'_>) -> Result<(Spec, Vec<String>)> {
    let original = wish.original;
    match &original.workload {
        Some((Spec::Job(job), status)) => {
            let mut changed = wish.of_job(&visit.client, job, status).await?;
            resolve(visit, &mut changed.job, changed.has_other_model).await?;
            leave_search(&mut changed.job.tags);
            settle(visit, changed.finish())
        }
        Some((Spec::Command(command), status)) => {
            // Its folder would be read with the rights of the coordinator.
            let may_read = visit.pass.rights().is_administrator;
            if !may_read && command.folder.is_some() && command.source.is_none() {
                return Err(Problem::invalid(format!(
                    "this command has run in a folder of its host: repeat it there with `cluster rerun @{}`",
                    original.id
                )));
            }
            let shown = CommandSpec {
                folder: command.folder.clone().filter(|_| may_read),
                ..command.clone()
            };
            let (mut new, mut restored) = wish
                .of_command(
                    &visit.client,
                    &shown,
                    status,
                    &visit.options.section,
                    visit.is_on_one_host(),
                )
                .await?;
            restored
                .warnings
                .extend(restored.has_links.then(|| rerun::where_files_go(new.name.as_str())));
            leave_search(&mut new.tags);
            Ok((CommandSpec { folder: command.folder.clone(), ..new }.into(), restored.warnings))
        }
        _ => Err(Problem::invalid("only jobs and commands can be repeated")),
    }
}

/// With the tags of a trial, the page of models would leave out the new one. `cluster rerun` keeps them, as released.
fn leave_search(tags: &mut BTreeMap<String, String>) {
    if tags.contains_key(TUNING_TAG) && tags.remove(TRIAL_TAG).is_some() {
        tags.remove(TUNING_TAG);
    }
}

/// Adds the defaults. `finds_model`: the model from which it starts was not found before.
async fn resolve(visit: &Visit, job: &mut JobSpec, finds_model: bool) -> Result<()> {
    let (takes_base, mut base) = (requests::job::takes_base(job)?, None);
    if let Some(section) = job.model.as_mut().filter(|_| takes_base && finds_model) {
        if model::name_in(&section.from).is_err() {
            return Err(Problem::invalid(format!(
                "model.from = `{:.80}`: expected a model of the cluster; `cluster import` adds one",
                section.from
            )));
        }
        let version = visit.client.version(&section.from).await?;
        if !matches!(model::state(&version), State::Ready(_)) {
            return Err(Problem::invalid(format!("model `{}` has no files yet", version.id)));
        }
        let store = &visit.options.section;
        base = Some(requests::job::base(&model::flat(&version), store, &store.uri).await?);
        section.from = version.id;
    }
    Ok(requests::job::resolve(job, base)?)
}

fn settle(visit: &Visit, mut job: JobSpec) -> Result<(Spec, Vec<String>)> {
    let assumed = requests::job::settle(&mut job)?;
    for (name, channel) in &job.channels {
        super::check_exists(visit, &format!("channel `{name}`"), &channel.uri)?;
    }
    Ok((job.into(), Vec::from_iter(assumed)))
}

/// The first page: what to begin with.
fn choose(what: &str) -> Page {
    let (path, all) = (format!("/new/{what}"), library::schemas());
    let link = |schema: &AlgorithmSchema| {
        let is_second = schema.engine == Engine::Library
            && all.iter().filter(|it| it.name == schema.name).count() > 1;
        let fields = Fields::default().with("algorithm", Some(&schema.name));
        let target = fields.with("library", is_second.then_some("1")).at(&path);
        html! {
            a.card.tile href=(target) {
                strong { (schema.name) @if is_second { ", pretrained" } }
                span.muted { (parts::sentence(&schema.description)) }
            }
        }
    };
    let lead = match what {
        "job" => "Choose a built-in algorithm. To change an earlier run, open it and press Rerun.",
        _ => {
            "Choose a built-in algorithm. To begin with the data and settings of a run, open it and press Tune."
        }
    };
    let body = html! { p.lead { (lead) } .tiles { @for schema in &all { (link(schema)) } } };
    let actions = html! { @if what == "job" { a.button href={ (path) "?" (FILE) "=1" } { "Paste a job file" } } };
    let (section, title) =
        if what == "job" { ("/runs", "New job") } else { ("/records/tuning", "New tuning job") };
    Page { actions, ..Page::new(title, body) }.placed(section, ["algorithms"])
}

pub(crate) async fn ask(visit: Visit, Path(what): Path<String>) -> Result<Page> {
    let draft = Draft::open(visit, &what).await?;
    Ok(draft.map_or_else(|| choose(&what), |draft| draft.page(&draft.offered(), None, &[])))
}

pub(crate) async fn submit(
    visit: Visit,
    Path(what): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let missing = || Problem::invalid("the address names no algorithm, file or run");
    let (draft, form) =
        (Draft::open(visit, &what).await?.ok_or_else(missing)?, Fields::parse(&form));
    let started = match draft.start(&form).await {
        Ok(Err(warnings)) => return Ok(draft.page(&form, None, &warnings).into_response()),
        Ok(Ok(path)) => Ok(path),
        Err(problem) => Err(problem),
    };
    Ok(super::answer(started, |mistake| draft.page(&form, Some(mistake), &[])))
}
