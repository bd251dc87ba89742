//! `cluster train`: trains a model on a table, and optionally deploys it to a monitored endpoint.
//!
//! A short *draft* run first checks the table and proposes a *flow* (the data preparation steps).
//! The command then writes that flow and a pipeline to a folder, and runs the pipeline.

mod draft;
mod files;
pub(super) mod options;
mod place;
mod report;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::protocol::command::{Command, Recorded};
use api::spec::command::CommandSpec;
use api::{ExitClass, Name, Secret};
use clap::Args;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Pipeline, PipelineRun, StepState, runs_folder,
};
use python::automl::{FLOW_FILE, MODULE, Training};
use python::flow::SOURCE;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use store::{Store, Tree};

use self::draft::Draft;
use self::files::{Folder, PAGE_FILE, PIPELINE_FILE, word};
use self::options::{Options, address};
use self::place::Uploads;
use super::{flow, named, pipeline, run};
use crate::args::Global;
use crate::context::{Access, cluster_dir, is_running};
use crate::embedded::Embedded;
use crate::error::{CliError, Context, Result};
use crate::signals::Signals;
use crate::{http, output};

/// The shortest allowed --time. Startup and shutdown alone take several seconds.
const SECONDS_MIN: u64 = 10;
/// The time needed to start the job, store and register its model, and stop the cluster.
const AROUND_JOB: Duration = Duration::from_secs(3);
/// The minimum time that the job needs to try one model after reading the table.
const SEARCH_MIN: Duration = Duration::from_secs(2);

/// Arguments of `cluster train`.
#[derive(Debug, Args)]
pub struct Train {
    /// The table: a file or a folder of CSV, Parquet, JSON or Excel, as a path or as s3://bucket/key. Or a flow.toml.
    file: String,
    /// The name of the model, its pipeline and its endpoint, and of the folder for their files [default: from FILE].
    #[arg(long)]
    name: Option<Name>,
    /// Also serve the model as an endpoint, with a monitor for drift.
    #[arg(long)]
    deploy: bool,
    /// Only check the table, and write NAME/flow.toml and NAME/pipeline.toml.
    #[arg(long)]
    write_only: bool,
    #[command(flatten)]
    options: Options,
}

/// Everything about a training that can be worked out before connecting to a cluster.
struct Plan<'a> {
    args: &'a Train,
    begun: Instant,
    name: Name,
    folder: Folder,
    training: Training,
    /// The URI of the user's own flow file, or `None` if the flow is generated.
    flow: Option<String>,
    secrets: Vec<(String, Secret)>,
}

/// A connection to the cluster that runs the training.
struct Cluster {
    access: Access,
    section: StoreSection,
    client: ClusterClient,
    /// Whether the cluster runs inside this process.
    is_own: bool,
}

/// Trains on the existing cluster. If there is none, runs the `cluster up` cluster in this process
/// for as long as it is needed.
pub async fn train(global: &Global, args: &Train) -> Result<()> {
    let (plan, mut signals) = (Plan::new(args)?, Signals::new()?);
    let (dir, mut has_begun) = (cluster_dir(global), false);
    let mut work = async |is_own: bool, signals: &mut Signals| {
        let (access, section, client) = signals.or_exit(Access::connected(global)).await?;
        let cluster = Cluster { access, section, client, is_own };
        let Some((draft, seconds)) = plan.prepare(global, &cluster, signals).await? else {
            return Ok(());
        };
        has_begun = true;
        plan.run(global, &cluster, &draft, seconds, signals).await
    };

    let Some(options) = place::to_start(global, args.deploy)? else {
        return work(false, &mut signals).await;
    };

    let is_new = !dir.exists();
    let in_cluster = async |_, _, signals: &mut Signals| work(true, signals).await;
    let ended = Embedded::run(options, &mut signals, in_cluster).await;

    // Remove an unused new cluster's folder. It holds no records, unless a failed draft run left
    // one for its log.
    let is_empty = ended.as_ref().err().is_none_or(|it| it.class() != ExitClass::JobFailed);
    if is_new && !has_begun && is_empty && !is_running(&dir) {
        let _ = std::fs::remove_dir_all(&dir);
    }
    ended
}

/// Returns the URIs of all tables that a training reads.
fn tables(training: &Training) -> Vec<String> {
    let of_flow = training.flow.iter().flat_map(|flow| flow.channels().into_values());
    training.data.iter().chain(&training.test).cloned().chain(of_flow).collect()
}

impl<'a> Plan<'a> {
    fn new(args: &'a Train) -> Result<Self> {
        let (begun, mut training) = (Instant::now(), args.options.training()?);
        if let Some(seconds) = training.seconds.filter(|it| *it < SECONDS_MIN) {
            return Err(CliError::usage(format!(
                "--time {seconds}s is too short to start a job and train: expected at least {SECONDS_MIN}s"
            )));
        }

        let uri = address("table", &args.file)?;
        let own_flow =
            uri.strip_prefix("file://").filter(|it| it.ends_with(".toml")).map(Path::new);
        training.flow = own_flow.map(|path| flow::located(path.to_owned(), vec![])).transpose()?;
        training.data =
            training.flow.as_ref().map_or(Some(uri.clone()), |flow| flow.channels().remove(SOURCE));

        let tables = tables(&training);
        for path in tables.iter().filter_map(|uri| uri.strip_prefix("file://")) {
            Path::new(path).metadata().or_usage(format!("cannot read `{}`", output::cell(path)))?;
        }

        let parent = own_flow.and_then(Path::parent);
        let usual = match parent.filter(|_| uri.ends_with(&format!("/{FLOW_FILE}"))) {
            Some(parent) => files::name_after(&parent.to_string_lossy()),
            None => files::name_after(&uri),
        };
        // A flow written by an earlier training keeps using the folder that has its pipeline.
        let folder_of = |name: &Name| match parent.filter(|it| it.ends_with(name.as_str())) {
            Some(_) => {
                let parent = Path::new(&args.file).parent().filter(|it| *it != Path::new(""));
                Folder::at(parent.unwrap_or(Path::new(".")).to_owned())
            }
            None => Folder::at(PathBuf::from(name.as_str())),
        };

        let given = args.name.clone().or_else(|| training.flow.as_ref()?.name.clone());
        let name = match given {
            Some(name) => name,
            None if folder_of(&usual.parse()?)?.is_taken(tables.iter()) => {
                format!("{usual}-model").parse()?
            }
            None => usual.parse()?,
        };

        let folder = folder_of(&name)?;
        if folder.is_taken(tables.iter()) {
            return Err(CliError::usage(format!(
                "cannot write to the folder `{name}`, which is a file or a part of the table: choose another --name, or \
                 another current folder"
            )));
        }

        training.command(name.clone()).map_err(CliError::usage)?;
        let secrets =
            flow::secrets(&training.flow.clone().unwrap_or_default(), &args.options.secret)?;

        let drafted = own_flow.is_none().then_some(FLOW_FILE);
        drafted
            .into_iter()
            .chain([PIPELINE_FILE, PAGE_FILE])
            .try_for_each(|it| folder.check(it))?;

        training.source = own_flow.is_none().then(|| folder.reference(&uri));
        let flow = own_flow.is_some().then(|| uri.clone());
        Ok(Self { args, begun, name, folder, training, flow, secrets })
    }

    /// Returns an error if the run would replace other work that has the same name.
    async fn check_name(&self, client: &ClusterClient) -> Result<()> {
        let (name, client) = (self.name.as_str(), client.probing());
        let taken = |what: &str, other: &str| {
            let text =
                format!("the cluster has {what} named `{name}`: choose another --name{other}");
            Err(CliError::new(ExitClass::Conflict, text))
        };

        let saved = client.record::<Pipeline>(name).await.optional()?;
        if let Some(steps) = saved.as_ref().map(|it| &it.spec.definition.steps) {
            let has_own_steps =
                steps.iter().any(|it| !requests::training::is_generated_step(&it.name));
            if has_own_steps || !json!(steps).to_string().contains(MODULE) {
                return taken("another pipeline", "");
            }
        }

        if self.args.deploy
            && let Some(endpoint) = client.record::<Endpoint>(name).await.optional()?
            && endpoint
                .spec
                .deployment
                .variants
                .iter()
                .any(|it| !coordinator_core::full_name::same(&it.model.name, &self.name))
        {
            return taken("an endpoint of another model", "");
        }

        // A default name can collide by accident, because many tables are named `data.csv` or
        // `train.csv`.
        let is_by_chance = self.args.name.is_none() && !self.folder.has_pipeline();
        if is_by_chance
            && (saved.is_some() || client.record::<ModelGroup>(name).await.optional()?.is_some())
        {
            return taken(
                "a model or a pipeline",
                &format!(", or add `--name {name}` for its next version"),
            );
        }
        Ok(())
    }

    /// Checks the table and writes the flow and the pipeline. Returns the draft and the job's time
    /// limit in seconds, or `None` with --write-only.
    async fn prepare(
        &self,
        global: &Global,
        cluster: &Cluster,
        signals: &mut Signals,
    ) -> Result<Option<(Draft, Option<u64>)>> {
        let Self { name, folder, args, .. } = self;
        self.check_name(&cluster.client).await?;

        let mut uploads = Uploads::new(global, &cluster.section, name).await;
        let (mut training, mut tables) = (self.training.clone(), BTreeMap::new());
        let checked = async {
            if !cluster.access.is_here() || cluster.client.whoami().await?.are_roles_on {
                tables = signals.or_exit(upload(&mut training, &mut uploads)).await?;
            }
            let draft = self.draft(cluster, &training, signals).await?;
            let seconds = if args.write_only { None } else { self.seconds_left(&draft)? };
            Ok::<_, CliError>((draft, seconds))
        };
        let (draft, seconds) = match checked.await {
            Ok(checked) => checked,
            Err(error) => {
                uploads.discard().await;
                return Err(error);
            }
        };

        let (problem, rows) = (report::problem(&draft.report), report::rows(&draft.report));
        eprintln!("{}", output::cell(&format!("predicting {problem}; {rows}")));
        for warning in report::warnings(&draft.report) {
            eprintln!("warning: {}", output::cell(&warning));
        }

        let outputs = match cluster.section.encryption == Default::default() {
            true => None,
            false => Some(crate::context::files(global).await + &runs_folder(name)),
        };
        let pipeline = files::Pipeline {
            name,
            folder,
            training: &training,
            flow: self.flow.as_deref(),
            tables: &tables,
            is_copy: training.data != self.training.data,
            secrets: &args.options.secret,
            outputs,
            deploys: args.deploy,
        };
        if args.deploy && !pipeline.builder().monitors() {
            let why = match training.horizon {
                Some(_) => "monitors cannot watch a forecast: schedule the pipeline instead",
                None => "its baseline must be a file",
            };
            eprintln!("warning: the endpoint gets no monitor, because {why}");
        }
        if !args.deploy && folder.deploys() {
            eprintln!(
                "warning: {} no longer deploys or monitors, so the endpoint `{name}` does not get the new model; add --deploy to keep these steps",
                output::cell(&folder.file(PIPELINE_FILE).to_string_lossy())
            );
        }

        if self.flow.is_none() {
            let note = format!(
                "# In a run of {PIPELINE_FILE}, its parameter `data` replaces the `uri` of the source.\n"
            );
            folder.write(FLOW_FILE, &(note + &draft.flow))?;
        }
        folder.write(PIPELINE_FILE, &pipeline.text())?;
        if !args.write_only {
            return Ok(Some((draft, seconds)));
        }

        let mut document = draft.report;
        document["files"] = self.files(false);
        let local = if cluster.is_own { "`cluster up` starts a cluster, and " } else { "" };
        let text = format!("wrote {}; {local}`{}` trains", self.listed(false), folder.command());
        output::result(global, &document, &text);
        Ok(None)
    }

    async fn draft(
        &self,
        cluster: &Cluster,
        training: &Training,
        signals: &mut Signals,
    ) -> Result<Draft> {
        eprintln!("checking the table; the first run on a host also installs Python packages");
        let name = named::after(&format!("check-{}", self.name), "check")?;
        let command = Training { is_draft: true, ..training.clone() }.command(name);
        let secrets = run::encrypt(&cluster.access, &self.secrets).await?;
        let mut command = CommandSpec { secrets, ..command.map_err(CliError::usage)? };

        // Use all workers, so that they install their packages now and not during the training.
        python::automl::spread(&mut command, &cluster.client.workers().await?);
        let store = Store::open(&cluster.section, &cluster.section.uri)?;
        draft::run(&cluster.client, &store, &command, signals).await
    }

    /// Returns the job's time limit, chosen so that the whole command overruns --time only
    /// slightly.
    fn seconds_left(&self, draft: &Draft) -> Result<Option<u64>> {
        let Some(limit) = requests::training::limit(&self.training).map(Duration::from_secs) else {
            return Ok(None);
        };

        let spent = self.begun.elapsed().saturating_sub(draft.waited);
        let left = limit.saturating_sub(spent + AROUND_JOB.saturating_sub(limit / 10));
        let needed = draft.reading + SEARCH_MIN;
        if left < needed {
            let enough = (spent + AROUND_JOB + needed * 2).as_secs().next_multiple_of(5);
            return Err(CliError::usage(format!(
                "--time {}s is too short: checking this table took {}; expected at least --time {enough}s",
                limit.as_secs(),
                output::span(spent)
            )));
        }
        Ok(Some(left.as_secs()))
    }

    /// Returns the paths of the flow, the pipeline and the report, as a JSON object.
    fn files(&self, has_page: bool) -> Value {
        let flow = self
            .flow
            .as_ref()
            .map_or(self.folder.file(FLOW_FILE), |_| self.args.file.as_str().into());
        let page = has_page.then(|| self.folder.file(PAGE_FILE));
        json!({ "flow": flow, "pipeline": self.folder.file(PIPELINE_FILE), "report": page })
    }

    /// Lists the generated files, separated by commas.
    fn listed(&self, has_page: bool) -> String {
        let all = [
            self.flow.is_none().then_some(FLOW_FILE),
            Some(PIPELINE_FILE),
            has_page.then_some(PAGE_FILE),
        ];
        let shown = |name| output::cell(&self.folder.file(name).to_string_lossy());
        Vec::from_iter(all.into_iter().flatten().map(shown)).join(", ")
    }

    /// Runs the pipeline and prints the report.
    async fn run(
        &self,
        global: &Global,
        cluster: &Cluster,
        draft: &Draft,
        seconds: Option<u64>,
        signals: &mut Signals,
    ) -> Result<()> {
        let (client, file) = (&cluster.client, self.folder.file(PIPELINE_FILE));
        let parameters = Vec::from_iter(seconds.map(|it| format!("seconds={it}")));
        let id = pipeline::start_fresh(global, client, &file, parameters).await?;
        eprintln!("started run `{id}` of {}", output::cell(&file.to_string_lossy()));

        // Print progress as text even with --json, so that the result is the only JSON document.
        let (plain, bar) = (Global { json: false, ..global.clone() }, pipeline::bar(global));
        let mut following = std::pin::pin!(pipeline::follow(&plain, client, &id, &bar));
        let (run, outcome) = tokio::select! {
            ended = &mut following => ended?,
            never = report::tell_trials(client, &bar, &id) => match never {},
            () = signals.wait() => {
                if !cluster.is_own {
                    pipeline::leave(&id);
                }
                eprintln!("stopping; press Ctrl-C again to exit without waiting");
                let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: id.clone() };
                client.execute::<Recorded<IgnoredAny>>(&stop).await?;
                signals.or_exit(following).await?
            }
        };

        // Report on a registered model even if a later step failed.
        let Some(model) = property(&run, "register", "model") else { return outcome };
        let document = self.report(cluster, &run, model, draft).await?;
        match global.json {
            true => output::json(&document),
            false => {
                report::show(&document);
                let is_refused =
                    run.status.steps.get("refuse").is_some_and(|it| it.state == StepState::Failed);
                // With the same time limit, the model comes from the pipeline cache.
                let time = seconds.map(|it| format!(" -p seconds={it}")).unwrap_or_default();
                let anyway =
                    is_refused.then(|| format!("{}{time} -p min_gain=-1", self.folder.command()));
                self.tell_next(cluster, &document, anyway).await?;
            }
        }

        outcome.map_err(CliError::told_by_result)?;
        if cluster.is_own && self.args.deploy {
            eprintln!(
                "\nthe cluster keeps running for the endpoint, until Ctrl-C or `cluster down`; `cluster up` starts both again"
            );
            signals.wait().await;
        }
        Ok(())
    }

    /// Returns the job's report, extended with everything that this command created. Also writes
    /// report.html.
    async fn report(
        &self,
        Cluster { access, section, client, .. }: &Cluster,
        run: &RecordOf<PipelineRun>,
        model: &str,
        draft: &Draft,
    ) -> Result<Value> {
        let store = Store::open(section, &section.uri)?;
        let key = model::flat(&client.record::<Model>(model).await?).fact.key;
        let tree = Tree::of_model(&store, &key).await?;
        let mut document = draft::report_in(&store, &tree).await?;

        report::merge(&mut document, &draft.report);
        report::warn_of_short_search(&mut document, self.training.trials);
        document["model"] = json!(model);

        let pictures = draft::text_in(&store, &tree, "pictures.json").await?;
        let written = self.folder.write(PAGE_FILE, &report::page(&document, &pictures));
        let written = written.inspect_err(|error| eprintln!("warning: {}", error.message()));
        document["files"] = self.files(written.is_ok());

        document["run"] = json!(run.id);
        document["state"] = json!(run.status.phase);
        document["reason"] = json!(run.status.reason);
        document["job"] = json!(property(run, report::STEP, "id"));
        document["endpoint"] = match property(run, "deploy", "id") {
            Some(name) => json!({
                "name": name,
                "url": http::invocations(access, client, name).await?,
                "monitor": property(run, "monitor", "id"),
            }),
            None => Value::Null,
        };
        Ok(document)
    }

    /// Returns the command that trains again from the flow file. Options that only affect the draft
    /// are omitted, because the flow now includes them.
    fn again(&self) -> String {
        let (args, options) = (self.args, &self.args.options);
        let number = |given: Option<u32>| given.map(|it| it.to_string());
        let single = [
            ("name", args.name.as_ref().map(ToString::to_string)),
            ("target", options.target.clone().filter(|_| self.flow.is_some())),
            ("time", options.time.map(|it| format!("{it}s"))),
            ("trials", number(options.trials)),
            ("problem", options.problem.clone()),
            ("metric", options.metric.clone()),
            ("seed", number(options.seed)),
            ("test", options.test.clone()),
            ("horizon", number(options.horizon)),
            ("time-column", options.time_column.clone()),
            ("frequency", options.frequency.clone()),
        ];

        let all = (single.into_iter().filter_map(|(key, value)| Some((key, value?))))
            .chain(options.series.iter().map(|it| ("series", it.clone())))
            .chain(options.secret.iter().map(|it| ("secret", it.clone())));
        let flags = String::from_iter(all.map(|(key, value)| format!(" --{key} {}", word(&value))));
        let flow = word(self.files(false)["flow"].as_str().unwrap_or_default());
        format!("cluster train {flow}{flags}{}", if args.deploy { " --deploy" } else { "" })
    }

    /// Prints the generated files, the endpoint, and commands to try next. `force_deploy_command`
    /// is set if the pipeline refused to deploy the model.
    async fn tell_next(
        &self,
        cluster: &Cluster,
        document: &Value,
        anyway: Option<String>,
    ) -> Result<()> {
        let (name, endpoint) = (&self.name, &document["endpoint"]);
        output::line(&format!("\nwrote {}", self.listed(!document["files"]["report"].is_null())));

        if let Some(url) = endpoint["url"].as_str() {
            let needs_key =
                url.starts_with("https:") || cluster.client.whoami().await?.are_roles_on;
            let key = if needs_key { " -H \"Authorization: Bearer $KEY\"" } else { "" };
            let body = word(&json!({ "instances": [document["example"]] }).to_string());
            output::line(&format!("\nendpoint `{name}` answers at {url}"));
            output::line(&format!(
                "  curl {url}{key} -H 'content-type: application/json' -d {body}"
            ));
            if needs_key {
                output::line("  `cluster key create` makes a KEY");
            }
        }

        let is_stopping = cluster.is_own && endpoint.is_null();
        // A forecast has no per-row prediction to join with the input.
        let join = if self.training.horizon.is_none() { " --join" } else { "" };
        let deploy = match anyway {
            Some(line) => (true, line, "deploy it anyway"),
            None => (endpoint.is_null(), format!("cluster deploy {name}"), "serve the model"),
        };
        let next = [
            (true, format!("cluster predict {name} --input rows.csv"), "predict for new rows"),
            (is_stopping, "cluster up".to_owned(), "start the cluster, for the commands below"),
            (
                true,
                format!("cluster transform {name} --data rows.csv --output scores.csv{join}"),
                "write the predictions to a file",
            ),
            deploy,
            (
                !endpoint["monitor"].is_null(),
                format!("cluster monitor run {name}"),
                "check the requests for drift now",
            ),
            (true, self.again(), "train again, after you have edited the flow"),
        ];

        output::line("\nnext:");
        let rows =
            next.into_iter().filter(|(applies, ..)| *applies).map(|(_, command, purpose)| vec![command, purpose.into()]);
        output::rows(rows.collect());
        Ok(())
    }
}

/// Uploads the local tables and replaces their URIs in `training` with the copies' URIs. Returns
/// the new URIs of the flow's additional tables, by name.
async fn upload(
    training: &mut Training,
    uploads: &mut Uploads<'_>,
) -> Result<BTreeMap<String, String>> {
    for uri in training.data.iter_mut().chain(&mut training.test) {
        *uri = uploads.send(uri).await?;
    }

    let mut copies = BTreeMap::new();
    for (name, keys) in training.flow.iter_mut().flat_map(|flow| &mut flow.tables) {
        if let Some(Value::String(uri)) = keys.get_mut("uri")
            && uri.starts_with("file://")
        {
            *uri = uploads.send(uri).await?;
            copies.insert(name.clone(), uri.clone());
        }
    }
    Ok(copies)
}

/// Returns a string property of a successful step.
fn property<'a>(run: &'a RecordOf<PipelineRun>, step: &str, name: &str) -> Option<&'a str> {
    run.status.steps.get(step)?.properties[name].as_str()
}
