//! `cluster flow` runs a *flow*: a TOML file of data preparation steps that are applied to a table.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use api::records::Workload;
use api::spec::buckets::is_object_uri;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::units::ByteSize;
use api::{Name, Secret, document};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::publish::is_unpublished;
use python::flow::{FieldSchema, Flow, SOURCE_CHANNEL, URI_FORMS, is_database_uri, schema};
use serde_json::{Value, json};

use super::monitor::analysis::check_path_exists;
use super::run::{self, SubmittedCommand};
use super::table;
use super::transform::absolute_uri;
use crate::args::{GlobalArgs, SubmitArgs, parse_count};
use crate::context::{ClusterAccess, load_config};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, ErrorContext, Result};
use crate::signals::Signals;
use crate::{context, follow, output, waiting};

/// Subcommands of `cluster flow`.
#[derive(Debug, Subcommand)]
pub enum FlowCommand {
    /// Run a flow, write its tables, and save its fitted steps as a model.
    Run(Box<FlowRunArgs>),
    /// List the step types, or describe one.
    Steps {
        /// A step type, or `source` for the keys of a table.
        name: Option<String>,
    },
}

/// Arguments of `cluster flow run`.
#[derive(Debug, Default, Args)]
pub struct FlowRunArgs {
    /// The flow file. Paths in it are relative to its folder.
    #[arg(value_name = "FLOW.toml")]
    file: PathBuf,
    /// The name of the run and of its model [default: the flow's name].
    #[arg(long)]
    name: Option<Name>,
    /// The folder to write the tables to, as a path or as s3://bucket/key [default: none;
    /// `cluster download` fetches them].
    #[arg(long, value_name = "URI")]
    output: Option<String>,
    /// Read a table from a different URI. The main table is named `source`.
    #[arg(long, value_name = "TABLE=URI")]
    data: Vec<String>,
    /// Change a value of the file, such as `--set seed=2`. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The password of a database: NAME takes its value from this shell, NAME=FILE from a file.
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Memory for each process, such as 2GiB; more speeds up large tables [default: about 500MB; with --ranks, the host's].
    #[arg(long)]
    memory: Option<ByteSize>,
    /// Split the tables among N processes, on different hosts if possible. More than one needs Java [default: 1].
    #[arg(long, value_name = "N", value_parser = parse_count)]
    ranks: Option<NonZeroU32>,
    /// The experiment that the run belongs to. A new experiment is created automatically.
    #[arg(long, value_name = "NAME")]
    experiment: Option<String>,
    /// Print the run's name and return at once.
    #[arg(long, short, conflicts_with = "local")]
    detach: bool,
    /// Run the flow on this machine without a cluster.
    #[arg(long)]
    local: bool,
}

/// A validated flow, converted to a command (a program that the cluster runs). Its secrets are not
/// encrypted yet.
pub struct ValidatedFlow {
    /// The command that runs the flow.
    pub command: CommandSpec,
    /// The name and value of each secret.
    pub secrets: Vec<(String, Secret)>,
    /// Whether the flow reads from a database server, whose changes a cache cannot detect.
    pub reads_database_server: bool,
}

/// Runs a `cluster flow` subcommand.
pub async fn execute(global: &GlobalArgs, command: FlowCommand) -> Result<()> {
    match command {
        FlowCommand::Run(args) => run_flow(global, &args).await,
        FlowCommand::Steps { name } => show_steps(global, name.as_deref()),
    }
}

/// Returns the run options for a flow file that was passed to `cluster submit`.
pub fn args_from_submit(args: &SubmitArgs) -> FlowRunArgs {
    FlowRunArgs {
        file: args.job.path.clone(),
        set: args.job.overrides.clone(),
        experiment: args.experiment.clone(),
        detach: !args.follow && !args.local,
        local: args.local,
        ..FlowRunArgs::default()
    }
}

/// Returns the flow as a workload for a schedule or a trigger to start.
pub fn to_child_workload(args: &FlowRunArgs) -> Result<ChildSpec> {
    // Validation fails if the flow needs a secret that `args` lacks. A pipeline step can supply it.
    let add_pipeline_hint =
        |error: CliError| error.with_hint("a flow can also be a pipeline step, with `secret`");
    Ok(ChildSpec::Workload(args.validate().map_err(add_pipeline_hint)?.command.into()))
}

/// Parses the `flow` table of a pipeline step.
pub fn parse_step(origin: &str, mut step_settings: toml::Table) -> Result<ValidatedFlow> {
    let Some(toml::Value::String(file)) = step_settings.remove("file") else {
        return Err(CliError::usage("expected file = \"flow.toml\""));
    };
    if step_settings.contains_key("output") {
        return Err(CliError::usage("remove `output`: a step has an output folder of its own"));
    }
    table::parse_options::<FlowRunArgs>(origin, "flow run", &step_settings, vec![file])?.validate()
}

/// Loads a flow file and makes its URIs absolute. `data` overrides them, as `TABLE=URI`.
pub fn load_resolved_flow(file: PathBuf, data: Vec<String>) -> Result<Flow> {
    // The `./` prefix keeps a table's file name from being mistaken for a placeholder.
    let args = FlowRunArgs { file: Path::new(".").join(file), data, ..FlowRunArgs::default() };
    args.resolve_uris(args.read_flow()?)
}

/// Resolves the `--secret` options. Fails if the flow needs a secret that is not among them.
pub fn resolve_secrets(flow: &Flow, secret_flags: &[String]) -> Result<Vec<(String, Secret)>> {
    let secrets =
        secret_flags.iter().map(|text| run::read_secret(text)).collect::<Result<Vec<_>>>()?;
    let is_missing = |name: &String| secrets.iter().all(|(secret_name, _)| secret_name != name);
    if let Some(name) = flow.secrets().into_iter().find(is_missing) {
        let name = output::sanitize(&name);
        return Err(CliError::usage(format!("the flow needs the secret `{name}`"))
            .with_hint(format!("`--secret {name}` reads it from your shell environment")));
    }
    Ok(secrets)
}

/// Refuses the step that needs all rows in one process, before anything is installed or read.
fn check_partitionable(flow: &Flow) -> Result<()> {
    let Some(index) = flow.steps.iter().position(|step| step["type"] == "sql") else {
        return Ok(());
    };

    let number = index + 1;
    let message =
        format!("step {number} (sql) cannot be split among ranks, because a query can use any row");
    Err(CliError::usage(message)
        .with_hint("omit --ranks, or use the steps `formula`, `filter`, `join` and `aggregate`"))
}

impl FlowRunArgs {
    fn read_flow(&self) -> Result<Flow> {
        let text = document::read_text(&self.file)?;
        let origin = self.file.display().to_string();
        let mut flow: Flow = document::parse(&text, &origin)?;
        if !self.set.is_empty() {
            let mut table = document::parse(&text, &origin)?;
            api::job::apply_overrides(&mut table, &self.set)?;
            flow = document::from_table(table, &format!("{origin} with --set"))?;
        }

        // Validate before the URIs are used, so that no later error message can reveal a password.
        flow.validate().map_err(|reason| CliError::usage(format!("`{origin}`: {reason}")))?;
        Ok(flow)
    }

    /// Applies `--data`, and makes all of the flow's URIs absolute.
    fn resolve_uris(&self, mut flow: Flow) -> Result<Flow> {
        let folder = self.file.parent().unwrap_or(Path::new(""));
        let declared_uris =
            flow.file_uris().into_iter().map(|(name, uri)| match uri.contains("://") {
                true => (name, uri),
                false => (name, folder.join(uri).to_string_lossy().into_owned()),
            });
        let mut uris = Vec::from_iter(declared_uris);
        for text in &self.data {
            let usage_error =
                || CliError::usage("--data: expected TABLE=URI, such as source=table.csv");
            let (name, uri) = text.split_once('=').ok_or_else(usage_error)?;
            uris.push((name.to_owned(), uri.to_owned()));
        }

        let names = Vec::from_iter(flow.sources().map(|(name, _)| name.to_owned()));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        for (name, uri) in uris {
            let table_settings = if name == SOURCE_CHANNEL {
                Some(&mut flow.source)
            } else {
                flow.tables.get_mut(&name)
            };
            let table_settings = table_settings.ok_or_else(|| {
                CliError::usage(document::unknown_name_message("table", &name, &names))
            })?;

            let is_file = uri.starts_with("file://") || is_object_uri(&uri);
            if uri.contains("://") && !is_file && !is_database_uri(&uri) {
                return Err(CliError::usage(format!(
                    "table `{name}`: expected a path, {URI_FORMS}"
                )));
            }
            let uri = if is_database_uri(&uri) { uri } else { absolute_uri(&name, &uri)? };
            table_settings.insert("uri".into(), uri.into());
        }
        Ok(flow)
    }

    fn run_name(&self, flow: &Flow) -> Result<Name> {
        if let Some(name) = self.name.as_ref().or(flow.name.as_ref()) {
            return Ok(name.clone());
        }
        let stem = self.file.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        stem.replace(['_', ' ', '.'], "-").parse().or_usage("add a `name` to the flow")
    }

    fn validate(&self) -> Result<ValidatedFlow> {
        let flow = self.resolve_uris(self.read_flow()?)?;
        let output = self.output.as_deref().map(|uri| absolute_uri("output", uri)).transpose()?;
        let mut command = flow
            .build_command(self.run_name(&flow)?, output.as_deref())
            .map_err(CliError::usage)?;

        command.experiment.clone_from(&self.experiment);
        command.partition_over(self.ranks.unwrap_or(NonZeroU32::MIN), self.memory);
        if command.engine.is_some() {
            check_partitionable(&flow)?;
        }

        let secrets = resolve_secrets(&flow, &self.secret)?;
        // Each file source has an input channel, but a database server has none.
        let reads_database_server = command.channels.len() < flow.sources().count();
        Ok(ValidatedFlow { command, secrets, reads_database_server })
    }
}

/// Runs `cluster flow run`.
pub async fn run_flow(global: &GlobalArgs, args: &FlowRunArgs) -> Result<()> {
    let ValidatedFlow { command, secrets, .. } = args.validate()?;
    let mut signals = Signals::new()?;
    let with_encrypted_secrets = async |access: &ClusterAccess| {
        Ok::<_, CliError>(CommandSpec {
            secrets: run::encrypt_secrets(access, &secrets).await?,
            ..command.clone()
        })
    };
    let name = command.name.as_str();

    if args.local {
        command.channels.values().try_for_each(|uri| check_path_exists(uri))?;
        let dir = global.dir.clone().unwrap_or_else(|| context::free_run_folder(name));
        let slots = command.ranks.max();
        let options = EmbeddedOptions::local(global, dir.clone(), load_config(global)?, slots);
        let work = async |access: ClusterAccess, client: ClusterClient, signals: &mut Signals| {
            submit_and_wait(global, &client, &with_encrypted_secrets(&access).await?, signals).await
        };
        let (id, model) = EmbeddedCluster::run(options, &mut signals, work).await?;
        print_result(global, &command, id.as_str(), model, &format!(" --dir {}", dir.display()));
        return Ok(());
    }

    let (access, _) = ClusterAccess::find(global)?;
    if access.is_local() {
        command.channels.values().try_for_each(|uri| check_path_exists(uri))?;
    }

    let client = access.connect().await?;
    if args.detach {
        let id = client.submit(&with_encrypted_secrets(&access).await?).await?.id;
        let text = format!("started flow `{name}`; `cluster logs {name} -f` shows its progress");
        output::print_result(global, &json!({ "flow": name, "id": id, "state": "queued" }), &text);
        return Ok(());
    }

    let (id, model) =
        submit_and_wait(global, &client, &with_encrypted_secrets(&access).await?, &mut signals)
            .await?;
    print_result(global, &command, id.as_str(), model, "");
    Ok(())
}

/// Submits the command, prints its output, and waits until its files have been copied to the output
/// URI. Returns the command's id, and NAME:VERSION of its model, if any.
async fn submit_and_wait(
    global: &GlobalArgs,
    client: &ClusterClient,
    command: &CommandSpec,
    signals: &mut Signals,
) -> Result<(String, Option<String>)> {
    let submission = SubmittedCommand::submit(client, command).await?;
    // `false` is `can_detach`: Ctrl-C stops the flow without asking.
    let final_status = run::follow_output(global, client, &submission, signals, false).await?;
    let id = submission.id();
    let name = command.name.as_str();
    follow::job_outcome(
        name,
        &final_status.unwrap_or_else(|error| output::exit_on_write_error(&error)),
    )?;

    let is_published = |it: &Workload<CommandSpec>| !is_unpublished(&it.spec.outputs, &it.status);
    let publication = client.wait_until(KIND_COMMAND, id, is_published);
    let final_record =
        waiting::announce_if_slow("the results to be copied to the output", publication).await?;
    let status =
        final_record.ok_or_else(|| ClientError::NotFound(format!("`{id}` was deleted")))?.status;
    follow::job_outcome(name, &status)?;

    let version = status.model_version.unwrap_or(1);
    Ok((id.to_owned(), status.model.map(|_| format!("{name}:{version}"))))
}

/// Prints where the results are. For a local run, `dir_flag` is the `--dir` option that other
/// commands need to find it.
fn print_result(
    global: &GlobalArgs,
    command: &CommandSpec,
    id: &str,
    model: Option<String>,
    dir_flag: &str,
) {
    let name = &command.name;
    let uri = command.outputs.first().map(|it| it.uri.as_str());
    let mut text = match uri {
        Some(uri) => format!("the tables are in {}", uri.trim_start_matches("file://")),
        None => format!("`cluster download {name}{dir_flag}` fetches the tables"),
    };
    if let Some(model) = model.as_ref().filter(|_| dir_flag.is_empty()) {
        text += &format!(
            "\n`cluster combine {model} MODEL --name NAME` puts the flow in front of a model"
        );
    }

    let document =
        json!({ "flow": name, "id": id, "state": "succeeded", "output": uri, "model": model });
    output::print_result(global, &document, &text);
}

fn show_steps(global: &GlobalArgs, name: Option<&str>) -> Result<()> {
    let step_types = &schema().steps;
    let Some(name) = name else {
        let header = ["type", "what it does"];
        output::print_list(
            global,
            step_types,
            &header,
            |it| vec![it.name.clone(), it.description.clone()],
            "",
        );
        return Ok(());
    };

    let fields = match step_types.iter().find(|step| step.name == name) {
        Some(step) => &step.fields,
        None if name == SOURCE_CHANNEL => &schema().source,
        None => {
            let names = Vec::from_iter(step_types.iter().map(|it| it.name.as_str()));
            return Err(CliError::usage(document::unknown_name_message("type", name, &names)));
        }
    };

    let format_row = |field: &FieldSchema| {
        let value =
            if field.options.is_empty() { field.kind.clone() } else { field.options.join(", ") };
        let placeholder = if field.required { "required" } else { "" };
        let default =
            field.default.as_ref().map_or_else(|| placeholder.to_owned(), Value::to_string);
        let conditions = field
            .when
            .iter()
            .map(|(key, values)| format!(" If `{key}` is {}.", values.join(" or ")));
        vec![
            field.name.clone(),
            value,
            default,
            field.description.clone() + &String::from_iter(conditions),
        ]
    };
    output::print_list(global, fields, &["key", "value", "default", "meaning"], format_row, "");
    Ok(())
}
