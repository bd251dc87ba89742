//! `cluster train`: trains a model on a table, and optionally deploys it to a monitored endpoint.
//!
//! A short *draft* run first checks the table and proposes a *flow* (the data preparation steps).
//! The command then writes that flow and a pipeline to a folder, and runs the pipeline.

mod draft;
mod files;
pub(super) mod options;
mod placement;
mod report;
pub(super) mod scores;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::protocol::command::{Command, RecordWithVersion};
use api::spec::command::CommandSpec;
use api::{ExitClass, ModelId, Name, Secret};
use clap::Args;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Pipeline, PipelineRun, StepState, runs_folder,
};
use python::automl::{AutoMlRequest, FLOW_FILE, MODULE};
use python::flow::{SOURCE_CHANNEL, has_table_format};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use store::{FileTree, Store};

use self::draft::DraftResult;
use self::files::{HTML_REPORT_FILE, OutputFolder, PIPELINE_FILE, shell_quote};
use self::options::{TrainOptions, absolute_uri};
use self::placement::TableUploader;
use super::{flow, pipeline, record_lookup, run};
use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, cluster_dir, is_running};
use crate::embedded::EmbeddedCluster;
use crate::error::{CliError, ErrorContext, Result};
use crate::signals::Signals;
use crate::{http, output};

/// The shortest allowed --time. Startup and shutdown alone take several seconds.
const MIN_TIME_LIMIT_SECS: u64 = 10;
/// The time needed to start the job, store and register its model, and stop the cluster.
const JOB_OVERHEAD: Duration = Duration::from_secs(3);
/// The minimum time that the job needs to try one model after reading the table.
const MIN_SEARCH_TIME: Duration = Duration::from_secs(2);

/// Arguments of `cluster train`.
#[derive(Debug, Args)]
pub struct TrainArgs {
    /// The table: a file or a folder of CSV, Parquet, JSON or Excel, as a path or as s3://bucket/key. Or a flow.toml.
    file: String,
    /// The name of the model, its pipeline and its endpoint, and of the folder for their files [default: from FILE].
    #[arg(long)]
    name: Option<Name>,
    /// Also serve the model as an endpoint, with a monitor for drift. The monitor needs a table in UTF-8.
    #[arg(long, conflicts_with = "encoding")]
    deploy: bool,
    /// Only check the table, and write NAME/flow.toml and NAME/pipeline.toml.
    #[arg(long)]
    write_only: bool,
    #[command(flatten)]
    options: TrainOptions,
}

/// Everything about a training that can be worked out before connecting to a cluster.
struct TrainingPlan<'a> {
    args: &'a TrainArgs,
    started_at: Instant,
    name: Name,
    folder: OutputFolder,
    training: AutoMlRequest,
    /// The URI of the user's own flow file, or `None` if the flow is generated.
    user_flow_uri: Option<String>,
    secrets: Vec<(String, Secret)>,
}

/// A connection to the cluster that runs the training.
struct ClusterConnection {
    access: ClusterAccess,
    store_config: StoreSection,
    client: ClusterClient,
    /// Whether the cluster runs inside this process.
    is_embedded: bool,
}

/// Trains on the existing cluster. If none is running, starts the local cluster of `cluster up`
/// inside this process, for as long as it is needed.
pub async fn train(global: &GlobalArgs, args: &TrainArgs) -> Result<()> {
    let plan = TrainingPlan::new(args)?;
    let mut signals = Signals::new()?;
    let dir = cluster_dir(global);
    let mut has_started_training = false;
    let mut prepare_and_run = async |is_embedded: bool, signals: &mut Signals| {
        let (access, store_config, client) =
            signals.or_exit(ClusterAccess::find_and_connect(global)).await?;
        let cluster = ClusterConnection { access, store_config, client, is_embedded };
        let Some((draft, time_limit_secs)) = plan.prepare(global, &cluster, signals).await? else {
            return Ok(());
        };
        has_started_training = true;
        plan.run_pipeline(global, &cluster, &draft, time_limit_secs, signals).await
    };

    let Some(options) = placement::embedded_cluster_options(global, args.deploy)? else {
        return prepare_and_run(false, &mut signals).await;
    };

    let is_new_cluster = !dir.exists();
    let run_embedded = async |_, _, signals: &mut Signals| prepare_and_run(true, signals).await;
    let result = EmbeddedCluster::run(options, &mut signals, run_embedded).await;

    // Remove the folder of a cluster that was created here but never trained. Keep it after a
    // failed draft run, whose log the user may want to read.
    let has_no_records = result.as_ref().err().is_none_or(|it| it.class() != ExitClass::JobFailed);
    if is_new_cluster && !has_started_training && has_no_records && !is_running(&dir) {
        let _ = std::fs::remove_dir_all(&dir);
    }
    result
}

/// Returns the URIs of all tables that a training reads.
fn table_uris(training: &AutoMlRequest) -> Vec<String> {
    let flow_tables = training.flow.iter().flat_map(|flow| flow.channels().into_values());
    training.data_uri.iter().chain(&training.test_uri).cloned().chain(flow_tables).collect()
}

impl<'a> TrainingPlan<'a> {
    fn new(args: &'a TrainArgs) -> Result<Self> {
        let started_at = Instant::now();
        let mut training = args.options.to_training()?;
        if let Some(time_limit_secs) =
            training.time_limit_seconds.filter(|it| *it < MIN_TIME_LIMIT_SECS)
        {
            return Err(CliError::usage(format!(
                "--time {time_limit_secs}s is too short to start a job and train: expected at least {MIN_TIME_LIMIT_SECS}s"
            )));
        }

        let uri = absolute_uri("table", &args.file)?;
        let user_flow_path =
            uri.strip_prefix("file://").filter(|it| it.ends_with(".toml")).map(Path::new);
        training.flow = user_flow_path
            .map(|path| flow::load_resolved_flow(path.to_owned(), vec![]))
            .transpose()?;
        training.data_uri = match &training.flow {
            None => Some(uri.clone()),
            // Only the flow can read such a table. A monitor would take it for plain files.
            Some(flow) if has_table_format(&flow.source) => None,
            Some(flow) => flow.channels().remove(SOURCE_CHANNEL),
        };

        let tables = table_uris(&training);
        for path in tables.iter().filter_map(|uri| uri.strip_prefix("file://")) {
            Path::new(path)
                .metadata()
                .or_usage(format!("cannot read `{}`", output::sanitize(path)))?;
        }

        let parent = user_flow_path.and_then(Path::parent);
        let default_name = match parent.filter(|_| uri.ends_with(&format!("/{FLOW_FILE}"))) {
            Some(parent) => files::model_name_from_file(&parent.to_string_lossy()),
            None => files::model_name_from_file(&uri),
        };
        // A flow written by an earlier training keeps using the folder that has its pipeline.
        let folder_for = |name: &Name| match parent.filter(|it| it.ends_with(name.as_str())) {
            Some(_) => {
                let parent = Path::new(&args.file).parent().filter(|it| *it != Path::new(""));
                OutputFolder::new(parent.unwrap_or(Path::new(".")).to_owned())
            }
            None => OutputFolder::new(PathBuf::from(name.as_str())),
        };

        let explicit_name = args.name.clone().or_else(|| training.flow.as_ref()?.name.clone());
        let name = match explicit_name {
            Some(name) => name,
            None if folder_for(&default_name.parse()?)?.conflicts_with_inputs(tables.iter()) => {
                format!("{default_name}-model").parse()?
            }
            None => default_name.parse()?,
        };

        let folder = folder_for(&name)?;
        if folder.conflicts_with_inputs(tables.iter()) {
            return Err(CliError::usage(format!(
                "cannot write to the folder `{name}`, which is a file or a part of the table: \
                 choose another --name, or run from another folder"
            )));
        }

        // Build the command only to validate the options.
        training.build_command(name.clone()).map_err(CliError::usage)?;
        let secrets = flow::resolve_secrets(
            &training.flow.clone().unwrap_or_default(),
            &args.options.secret,
        )?;

        let generated_flow = user_flow_path.is_none().then_some(FLOW_FILE);
        generated_flow
            .into_iter()
            .chain([PIPELINE_FILE, HTML_REPORT_FILE])
            .try_for_each(|it| folder.check_can_overwrite(it))?;

        training.source_uri = user_flow_path.is_none().then(|| folder.portable_path(&uri));
        let user_flow_uri = user_flow_path.is_some().then(|| uri.clone());
        Ok(Self { args, started_at, name, folder, training, user_flow_uri, secrets })
    }

    /// Returns an error if the run would replace other work that has the same name.
    async fn check_name_is_free(&self, client: &ClusterClient) -> Result<()> {
        let name = self.name.as_str();
        let client = client.for_name_check();
        let name_conflict = |existing: &str, alternative: &str| {
            let message = format!(
                "the cluster has {existing} named `{name}`: choose another --name{alternative}"
            );
            Err(CliError::new(ExitClass::Conflict, message))
        };

        let saved_pipeline = client.record::<Pipeline>(name).await.optional()?;
        if let Some(steps) = saved_pipeline.as_ref().map(|it| &it.spec.definition.steps) {
            let has_custom_steps =
                steps.iter().any(|it| !requests::training::is_generated_step(&it.name));
            if has_custom_steps || !json!(steps).to_string().contains(MODULE) {
                return name_conflict("another pipeline", "");
            }
        }

        if self.args.deploy
            && let Some(endpoint) = client.record::<Endpoint>(name).await.optional()?
            && endpoint
                .spec
                .deployment
                .variants
                .iter()
                .any(|it| !coordinator_core::full_name::is_same_name(&it.model.name, &self.name))
        {
            return name_conflict("an endpoint serving another model", "");
        }

        // A default name can collide by accident, because many tables are named `data.csv` or
        // `train.csv`.
        let may_collide_by_accident = self.args.name.is_none() && !self.folder.has_pipeline();
        if may_collide_by_accident
            && (saved_pipeline.is_some()
                || client.record::<ModelGroup>(name).await.optional()?.is_some())
        {
            return name_conflict(
                "a model or a pipeline",
                &format!(", or add `--name {name}` for its next version"),
            );
        }
        Ok(())
    }

    /// Returns whether the pipeline that this training replaces deploys its model. The cluster's copy
    /// counts too: it may come from the console or another folder, and schedules run it.
    async fn had_deploy_step(&self, client: &ClusterClient) -> Result<bool> {
        let saved_pipeline =
            client.for_name_check().record::<Pipeline>(self.name.as_str()).await.optional()?;
        let saved_steps = saved_pipeline.map(|it| it.spec.definition.steps).unwrap_or_default();
        Ok(self.folder.deploys() || saved_steps.iter().any(|step| step.name == "deploy"))
    }

    /// Checks the table and writes the flow and the pipeline. Returns the draft and the job's time
    /// limit in seconds, or `None` with --write-only.
    async fn prepare(
        &self,
        global: &GlobalArgs,
        cluster: &ClusterConnection,
        signals: &mut Signals,
    ) -> Result<Option<(DraftResult, Option<u64>)>> {
        let Self { name, folder, args, .. } = self;
        self.check_name_is_free(&cluster.client).await?;

        let mut uploader = TableUploader::new(global, &cluster.store_config, name).await;
        let mut training = self.training.clone();
        let mut tables = BTreeMap::new();
        let check_table = async {
            if !cluster.access.is_local() || cluster.client.whoami().await?.are_roles_on {
                tables = signals.or_exit(upload_tables(&mut training, &mut uploader)).await?;
            }
            let draft = self.run_draft(cluster, &training, signals).await?;
            let time_limit_secs =
                if args.write_only { None } else { self.job_time_limit_secs(&draft)? };
            Ok::<_, CliError>((draft, time_limit_secs))
        };
        let (draft, time_limit_secs) = match check_table.await {
            Ok(draft_and_limit) => draft_and_limit,
            Err(error) => {
                uploader.discard().await;
                return Err(error);
            }
        };

        let target_description = report::describe_target(&draft.report);
        let split_description = report::describe_split(&draft.report);
        eprintln!(
            "{}",
            output::sanitize(&format!("predicting {target_description}; {split_description}"))
        );
        for message in report::sampling_messages(&draft.report) {
            eprintln!("{}", output::sanitize(&message));
        }
        for warning in report::warnings(&draft.report) {
            eprintln!("warning: {}", output::sanitize(&warning));
        }

        let outputs = match cluster.store_config.encryption == Default::default() {
            true => None,
            false => Some(crate::context::default_files_uri(global).await + &runs_folder(name)),
        };
        let pipeline = files::PipelineTemplate {
            name,
            folder,
            training: &training,
            user_flow_uri: self.user_flow_uri.as_deref(),
            tables: &tables,
            is_uploaded_copy: training.data_uri != self.training.data_uri,
            secrets: &args.options.secret,
            outputs,
            deploys: args.deploy,
        };
        if args.deploy && !pipeline.builder().has_monitor() {
            let reason = match training.horizon {
                Some(_) => "monitors cannot watch a forecast: schedule the pipeline instead",
                None => "its baseline must be a file",
            };
            eprintln!("warning: the endpoint gets no monitor, because {reason}");
        }
        for option in pipeline.dropped_options() {
            eprintln!(
                "warning: the previous training of `{name}` used --{option}, but this one does not; repeat the flag to keep it"
            );
        }
        if !args.deploy && self.had_deploy_step(&cluster.client).await? {
            eprintln!(
                "warning: {} no longer deploys or monitors, so the endpoint `{name}` does not get the new model; add --deploy to keep these steps",
                output::sanitize(&folder.file_path(PIPELINE_FILE).to_string_lossy())
            );
        }

        if self.user_flow_uri.is_none() {
            let note = format!(
                "# In a run of {PIPELINE_FILE}, its parameter `data` replaces the `uri` of the source.\n"
            );
            folder.write(FLOW_FILE, &(note + &draft.flow))?;
        }
        folder.write(PIPELINE_FILE, &pipeline.render())?;
        if !args.write_only {
            return Ok(Some((draft, time_limit_secs)));
        }

        let mut document = draft.report;
        document["files"] = self.file_paths_json(false);
        let start_hint =
            if cluster.is_embedded { "`cluster up` starts a cluster, and " } else { "" };
        let message = format!(
            "wrote {}; {start_hint}`{}` starts training",
            self.format_generated_files(false),
            folder.run_command()
        );
        output::print_result(global, &document, &message);
        Ok(None)
    }

    async fn run_draft(
        &self,
        cluster: &ClusterConnection,
        training: &AutoMlRequest,
        signals: &mut Signals,
    ) -> Result<DraftResult> {
        eprintln!("checking the table; the first run on a host also installs Python packages");
        let name = record_lookup::generate_name(&format!("check-{}", self.name), "check")?;
        let command = AutoMlRequest { draft_only: true, ..training.clone() }.build_command(name);
        let secrets = run::encrypt_secrets(&cluster.access, &self.secrets).await?;
        let mut command = CommandSpec { secrets, ..command.map_err(CliError::usage)? };

        // Use all workers, so that they install their packages now and not during the training.
        python::automl::spread_across_workers(&mut command, &cluster.client.workers().await?);
        let store = Store::open(&cluster.store_config, &cluster.store_config.uri)?;
        draft::run(&cluster.client, &store, &command, signals).await
    }

    /// Returns the job's time limit, chosen so that the whole command overruns --time only
    /// slightly.
    fn job_time_limit_secs(&self, draft: &DraftResult) -> Result<Option<u64>> {
        let Some(limit) =
            requests::training::time_limit_seconds(&self.training).map(Duration::from_secs)
        else {
            return Ok(None);
        };

        let elapsed = self.started_at.elapsed().saturating_sub(draft.wait_time);
        // The overhead may overrun the limit by a tenth. Only the rest is taken from the job's
        // time.
        let remaining = limit.saturating_sub(elapsed + JOB_OVERHEAD.saturating_sub(limit / 10));
        let min_job_time = draft.load_time + MIN_SEARCH_TIME;
        if remaining < min_job_time {
            let suggested_secs =
                (elapsed + JOB_OVERHEAD + min_job_time * 2).as_secs().next_multiple_of(5);
            return Err(CliError::usage(format!(
                "--time {}s is too short: checking this table took {}; expected at least --time {suggested_secs}s",
                limit.as_secs(),
                output::format_duration(elapsed)
            )));
        }
        Ok(Some(remaining.as_secs()))
    }

    /// Returns the paths of the flow, the pipeline and the report, as a JSON object.
    fn file_paths_json(&self, has_report: bool) -> Value {
        let flow = self
            .user_flow_uri
            .as_ref()
            .map_or(self.folder.file_path(FLOW_FILE), |_| self.args.file.as_str().into());
        let report_path = has_report.then(|| self.folder.file_path(HTML_REPORT_FILE));
        json!({ "flow": flow, "pipeline": self.folder.file_path(PIPELINE_FILE), "report": report_path })
    }

    /// Lists the generated files, separated by commas.
    fn format_generated_files(&self, has_report: bool) -> String {
        let file_names = [
            self.user_flow_uri.is_none().then_some(FLOW_FILE),
            Some(PIPELINE_FILE),
            has_report.then_some(HTML_REPORT_FILE),
        ];
        let format_path = |name| output::sanitize(&self.folder.file_path(name).to_string_lossy());
        Vec::from_iter(file_names.into_iter().flatten().map(format_path)).join(", ")
    }

    /// Runs the pipeline and prints the report.
    async fn run_pipeline(
        &self,
        global: &GlobalArgs,
        cluster: &ClusterConnection,
        draft: &DraftResult,
        time_limit_secs: Option<u64>,
        signals: &mut Signals,
    ) -> Result<()> {
        let client = &cluster.client;
        let file = self.folder.file_path(PIPELINE_FILE);
        let parameters = Vec::from_iter(time_limit_secs.map(|it| format!("seconds={it}")));
        let id = pipeline::start_without_cache(global, client, &file, parameters).await?;
        eprintln!("started run `{id}` of {}", output::sanitize(&file.to_string_lossy()));

        // Print progress as text even with --json, so that the result is the only JSON document.
        let text_output = GlobalArgs { json: false, ..global.clone() };
        let progress_bar = pipeline::progress_bar(global);
        // The report below has the warnings of the training step.
        let quiet_step = Some(report::TRAIN_STEP);
        let follow_future =
            pipeline::follow_run(&text_output, client, &id, &progress_bar, quiet_step);
        let mut follow_future = std::pin::pin!(follow_future);
        let (run, outcome) = tokio::select! {
            result = &mut follow_future => result?,
            never = report::report_trial_progress(client, &progress_bar, &id) => match never {},
            () = signals.wait() => {
                if !cluster.is_embedded {
                    pipeline::exit_leaving_run(&id);
                }
                eprintln!("stopping; press Ctrl-C again to exit without waiting");
                let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: id.clone() };
                client.execute::<RecordWithVersion<IgnoredAny>>(&stop).await?;
                signals.or_exit(follow_future).await?
            }
        };

        // Report on a registered model even if a later step failed.
        let Some(model) = step_property(&run, "register", "model") else { return outcome };
        let document = self.build_report(cluster, &run, model, draft).await?;
        match global.json {
            true => output::print_json(&document),
            false => {
                report::print_report(&document);
                let failed_quality_check =
                    run.status.steps.get("refuse").is_some_and(|it| it.state == StepState::Failed);
                // Repeat the same time limit, so that the rerun takes the model from the pipeline
                // cache.
                let time_flag =
                    time_limit_secs.map(|it| format!(" -p seconds={it}")).unwrap_or_default();
                // `min_gain=-1` lets the model pass the quality check.
                let force_deploy_command = failed_quality_check
                    .then(|| format!("{}{time_flag} -p min_gain=-1", self.folder.run_command()));
                self.print_next_steps(cluster, &document, force_deploy_command).await?;
            }
        }

        outcome.map_err(CliError::mark_reported_in_result)?;
        if cluster.is_embedded && self.args.deploy {
            eprintln!(
                "\nthe cluster keeps running for the endpoint, until Ctrl-C or `cluster down`; `cluster up` starts both again"
            );
            signals.wait().await;
        }
        Ok(())
    }

    /// Returns the job's report, extended with everything that this command created. Also writes
    /// report.html.
    async fn build_report(
        &self,
        ClusterConnection { access, store_config, client, .. }: &ClusterConnection,
        run: &RecordOf<PipelineRun>,
        model: &str,
        draft: &DraftResult,
    ) -> Result<Value> {
        let store = Store::open(store_config, &store_config.uri)?;
        let artifact = model::to_flat_record(&client.record::<Model>(model).await?).fact;
        let tree = FileTree::load_model(&store, &artifact.key).await?;
        let mut document = draft::read_saved_report(&store, &tree).await?;

        report::merge_draft_findings(&mut document, &draft.report);
        report::warn_of_short_search(&mut document, self.training.max_trials);
        document["model"] = json!(model);
        document["failed_check"] = json!(artifact.failed_check_reason());

        let charts_json = draft::read_saved_text(&store, &tree, "pictures.json").await?;
        let write_result =
            self.folder.write(HTML_REPORT_FILE, &report::render_html(&document, &charts_json));
        let write_result =
            write_result.inspect_err(|error| eprintln!("warning: {}", error.message()));
        document["files"] = self.file_paths_json(write_result.is_ok());

        document["run"] = json!(run.id);
        document["state"] = json!(run.status.phase);
        document["reason"] = json!(run.status.reason);
        document["job"] = json!(step_property(run, report::TRAIN_STEP, "id"));
        document["endpoint"] = match step_property(run, "deploy", "id") {
            Some(name) => json!({
                "name": name,
                "url": http::invocations_url(access, client, name).await?,
                "monitor": step_property(run, "monitor", "id"),
            }),
            None => Value::Null,
        };
        Ok(document)
    }

    /// Returns the command that trains again from the flow file. Options that only affect the draft
    /// are omitted, because the flow now includes them.
    fn retrain_command(&self) -> String {
        let args = self.args;
        let options = &self.args.options;
        let format_number = |value: Option<u32>| value.map(|it| it.to_string());
        let single_value_options = [
            ("name", args.name.as_ref().map(ToString::to_string)),
            ("target", options.target.clone().filter(|_| self.user_flow_uri.is_some())),
            ("time", options.time.map(|it| format!("{it}s"))),
            ("trials", format_number(options.trials)),
            ("problem", options.problem.clone()),
            ("metric", options.metric.clone()),
            ("positive", options.positive.clone()),
            ("weight", options.weight.clone()),
            ("seed", format_number(options.seed)),
            ("test", options.test.clone()),
            ("horizon", format_number(options.horizon)),
            ("time-column", options.time_column.clone()),
            ("frequency", options.frequency.clone()),
        ];

        let all_options =
            (single_value_options.into_iter().filter_map(|(key, value)| Some((key, value?))))
                .chain(options.series.iter().map(|it| ("series", it.clone())))
                .chain(options.known.iter().map(|it| ("known", it.clone())))
                .chain(options.secret.iter().map(|it| ("secret", it.clone())));
        let flags = String::from_iter(
            all_options.map(|(key, value)| format!(" --{key} {}", shell_quote(&value))),
        );
        let flow = shell_quote(self.file_paths_json(false)["flow"].as_str().unwrap_or_default());
        format!("cluster train {flow}{flags}{}", if args.deploy { " --deploy" } else { "" })
    }

    /// Returns the version of this model that the endpoint of the same name serves, if any.
    async fn served_model(&self, client: &ClusterClient) -> Option<ModelId> {
        let endpoint = client.for_name_check().record::<Endpoint>(self.name.as_str()).await.ok()?;
        let mut models = endpoint.status.variants.into_iter().map(|variant| variant.spec.model);
        models.find(|model| coordinator_core::full_name::is_same_name(&model.name, &self.name))
    }

    /// Prints the generated files, the endpoint, and commands to try next. `force_deploy_command`
    /// is set if the pipeline refused to deploy the model.
    async fn print_next_steps(
        &self,
        cluster: &ClusterConnection,
        document: &Value,
        force_deploy_command: Option<String>,
    ) -> Result<()> {
        let name = &self.name;
        let endpoint = &document["endpoint"];
        output::print_line(&format!(
            "\nwrote {}",
            self.format_generated_files(!document["files"]["report"].is_null())
        ));

        if let Some(url) = endpoint["url"].as_str() {
            let needs_key =
                url.starts_with("https:") || cluster.client.whoami().await?.are_roles_on;
            let auth_header = if needs_key { " -H \"Authorization: Bearer $KEY\"" } else { "" };
            // A forecast with known columns needs several rows.
            let rows = document.get("example_rows").filter(|rows| rows.is_array());
            let rows = rows.cloned().unwrap_or_else(|| json!([document["example"]]));
            let body = shell_quote(&json!({ "instances": rows }).to_string());
            output::print_line(&format!("\nendpoint `{name}` answers at {url}"));
            output::print_line(&format!(
                "  curl {url}{auth_header} -H 'content-type: application/json' -d {body}"
            ));
            if needs_key {
                output::print_line("  `cluster key create` creates a KEY");
            }
        }

        let older_model = match endpoint.is_null() {
            true => self.served_model(&cluster.client).await,
            false => None,
        };
        if let Some(older_model) = &older_model {
            output::print_line(&format!("\nthe endpoint `{name}` still serves `{older_model}`"));
        }

        let will_cluster_stop = cluster.is_embedded && endpoint.is_null();
        // A forecast has no per-row prediction to join with the input.
        let join_flag = if self.training.horizon.is_none() { " --join" } else { "" };
        // Each suggestion is `(whether it applies, command, purpose)`.
        let deploy_step = match force_deploy_command {
            Some(line) => (true, line, "deploy it anyway"),
            None if !document["failed_check"].is_null() => (
                endpoint.is_null(),
                format!("cluster deploy {name} --allow-failed-check"),
                "serve the model, although it failed its check",
            ),
            None => (endpoint.is_null(), format!("cluster deploy {name}"), "serve the model"),
        };
        let next_steps = [
            (true, format!("cluster predict {name} --input rows.csv"), "predict for new rows"),
            (
                will_cluster_stop,
                "cluster up".to_owned(),
                "start the cluster for the commands below",
            ),
            (
                true,
                format!(
                    "cluster transform {name} --data rows.csv --output scores.csv --accept text/csv{join_flag}"
                ),
                "write the predictions to a file",
            ),
            deploy_step,
            (
                !endpoint["monitor"].is_null(),
                format!("cluster monitor run {name}"),
                "check the requests for drift now",
            ),
            (true, self.retrain_command(), "retrain after editing the flow"),
        ];

        output::print_line("\nnext:");
        let rows = next_steps
            .into_iter()
            .filter(|(applies, ..)| *applies)
            .map(|(_, command, purpose)| vec![command, purpose.into()]);
        output::print_rows(rows.collect());
        Ok(())
    }
}

/// Uploads the local tables and replaces their URIs in `training` with the copies' URIs. Returns
/// the new URIs of the flow's additional tables, by name.
async fn upload_tables(
    training: &mut AutoMlRequest,
    uploader: &mut TableUploader<'_>,
) -> Result<BTreeMap<String, String>> {
    for uri in training.data_uri.iter_mut().chain(&mut training.test_uri) {
        *uri = uploader.upload(uri).await?;
    }

    let mut copies = BTreeMap::new();
    for (name, keys) in training.flow.iter_mut().flat_map(|flow| &mut flow.tables) {
        if !has_table_format(keys)
            && let Some(Value::String(uri)) = keys.get_mut("uri")
            && uri.starts_with("file://")
        {
            *uri = uploader.upload(uri).await?;
            copies.insert(name.clone(), uri.clone());
        }
    }
    Ok(copies)
}

/// Returns a string property of a successful step.
fn step_property<'a>(run: &'a RecordOf<PipelineRun>, step: &str, name: &str) -> Option<&'a str> {
    run.status.steps.get(step)?.properties[name].as_str()
}
