//! `cluster flow` runs a *flow*: a TOML file of data preparation steps that are applied to a table.

use std::path::{Path, PathBuf};

use api::records::Workload;
use api::spec::buckets::is_object;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::units::ByteSize;
use api::{Name, Secret, document};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::publish::is_unpublished;
use python::flow::{Field, Flow, SOURCE, description, is_server};
use serde_json::{Value, json};

use super::monitor::analysis::check_exists;
use super::run::{self, Started};
use super::table;
use super::transform::address;
use crate::args::{Global, Submit};
use crate::context::{Access, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Context, Result};
use crate::signals::Signals;
use crate::{context, follow, output, waiting};

/// Subcommands of `cluster flow`.
#[derive(Debug, Subcommand)]
pub enum FlowCommand {
    /// Run a flow, write its tables, and save its fitted steps as a model.
    Run(Box<FlowRun>),
    /// List the step types, or describe one.
    Steps {
        /// A step type, or `source` for the keys of a table.
        name: Option<String>,
    },
}

/// Arguments of `cluster flow run`.
#[derive(Debug, Default, Args)]
pub struct FlowRun {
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
    /// Memory for the run, such as 2GiB; more speeds up large tables [default: about 500MB].
    #[arg(long)]
    memory: Option<ByteSize>,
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

/// A validated flow, converted to a command. Its secrets are not encrypted yet.
pub struct Checked {
    /// The command that runs the flow.
    pub command: CommandSpec,
    /// The name and value of each secret.
    pub secrets: Vec<(String, Secret)>,
    /// Whether the flow reads from a database server, whose changes a cache cannot detect.
    pub reads_server: bool,
}

/// Runs a `cluster flow` subcommand.
pub async fn execute(global: &Global, command: FlowCommand) -> Result<()> {
    match command {
        FlowCommand::Run(args) => start(global, &args).await,
        FlowCommand::Steps { name } => steps(global, name.as_deref()),
    }
}

/// The options for a submitted flow.
pub fn of_file(args: &Submit) -> FlowRun {
    FlowRun {
        file: args.job.path.clone(),
        set: args.job.overrides.clone(),
        experiment: args.experiment.clone(),
        detach: !args.follow && !args.local,
        local: args.local,
        ..FlowRun::default()
    }
}

/// Returns the flow as a workload for a schedule or a trigger to start.
pub fn child(args: &FlowRun) -> Result<Child> {
    let in_a_pipeline =
        |error: CliError| error.with_hint("a flow can also be a step of a pipeline, with `secret`");
    Ok(Child::Workload(args.check().map_err(in_a_pipeline)?.command.into()))
}

/// Parses the `flow` table of a pipeline step.
pub fn step(origin: &str, mut keys: toml::Table) -> Result<Checked> {
    let Some(toml::Value::String(file)) = keys.remove("file") else {
        return Err(CliError::usage("expected file = \"flow.toml\""));
    };
    if keys.contains_key("output") {
        return Err(CliError::usage("remove `output`: a step has an output folder of its own"));
    }
    table::options::<FlowRun>(origin, "flow run", &keys, vec![file])?.check()
}

/// Loads a flow file and makes its URIs absolute. `data` overrides them, as `TABLE=URI`.
pub fn located(file: PathBuf, data: Vec<String>) -> Result<Flow> {
    // The `./` prefix keeps a table's file name from being mistaken for a placeholder.
    let args = FlowRun { file: Path::new(".").join(file), data, ..FlowRun::default() };
    args.locate(args.read()?)
}

/// Resolves the `--secret` options. Fails if the flow needs a secret that is not among them.
pub fn secrets(flow: &Flow, given: &[String]) -> Result<Vec<(String, Secret)>> {
    let secrets = given.iter().map(|text| run::secret(text)).collect::<Result<Vec<_>>>()?;
    let is_missing = |name: &String| secrets.iter().all(|(own, _)| own != name);
    if let Some(name) = flow.secrets().into_iter().find(is_missing) {
        let name = output::cell(&name);
        return Err(CliError::usage(format!("the flow needs the secret `{name}`"))
            .with_hint(format!("`--secret {name}` takes it from this shell")));
    }
    Ok(secrets)
}

impl FlowRun {
    fn read(&self) -> Result<Flow> {
        let (text, origin) = (document::read_text(&self.file)?, self.file.display().to_string());
        let mut flow: Flow = document::parse(&text, &origin)?;
        if !self.set.is_empty() {
            let mut table = document::parse(&text, &origin)?;
            api::job::apply(&mut table, &self.set)?;
            flow = document::from_table(table, &format!("{origin} with --set"))?;
        }

        // Validate first, so that no other error message can reveal a password.
        flow.check().map_err(|why| CliError::usage(format!("`{origin}`: {why}")))?;
        Ok(flow)
    }

    /// Applies `--data`, and makes all of the flow's URIs absolute.
    fn locate(&self, mut flow: Flow) -> Result<Flow> {
        let folder = self.file.parent().unwrap_or(Path::new(""));
        let in_file = flow.channels().into_iter().map(|(name, uri)| match uri.contains("://") {
            true => (name, uri),
            false => (name, folder.join(uri).to_string_lossy().into_owned()),
        });
        let mut uris = Vec::from_iter(in_file);
        for text in &self.data {
            let wrong = || CliError::usage("--data: expected TABLE=URI, such as source=table.csv");
            let (name, uri) = text.split_once('=').ok_or_else(wrong)?;
            uris.push((name.to_owned(), uri.to_owned()));
        }

        let names = Vec::from_iter(flow.sources().map(|(name, _)| name.to_owned()));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        for (name, uri) in uris {
            let keys =
                if name == SOURCE { Some(&mut flow.source) } else { flow.tables.get_mut(&name) };
            let keys =
                keys.ok_or_else(|| CliError::usage(document::unknown("table", &name, &names)))?;

            let is_file = uri.starts_with("file://") || is_object(&uri);
            if uri.contains("://") && !is_file && !is_server(&uri) {
                return Err(CliError::usage(format!(
                    "table `{name}`: expected a path, s3://bucket/key or postgresql://user@host/database"
                )));
            }
            let uri = if is_server(&uri) { uri } else { address(&name, &uri)? };
            keys.insert("uri".into(), uri.into());
        }
        Ok(flow)
    }

    fn name(&self, flow: &Flow) -> Result<Name> {
        if let Some(name) = self.name.as_ref().or(flow.name.as_ref()) {
            return Ok(name.clone());
        }
        let stem = self.file.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        stem.replace(['_', ' ', '.'], "-").parse().or_usage("add a `name` to the flow")
    }

    fn check(&self) -> Result<Checked> {
        let flow = self.locate(self.read()?)?;
        let output = self.output.as_deref().map(|uri| address("output", uri)).transpose()?;
        let mut command =
            flow.command(self.name(&flow)?, output.as_deref()).map_err(CliError::usage)?;

        command.experiment.clone_from(&self.experiment);
        command.resources.memory = self.memory;
        command
            .environment
            .extend(self.memory.map(|it| ("COHORT_MEMORY".to_owned(), it.0.to_string())));

        let secrets = secrets(&flow, &self.secret)?;
        let reads_server = command.channels.len() < flow.sources().count();
        Ok(Checked { command, secrets, reads_server })
    }
}

/// Runs `cluster flow run`.
pub async fn start(global: &Global, args: &FlowRun) -> Result<()> {
    let (Checked { command, secrets, .. }, mut signals) = (args.check()?, Signals::new()?);
    let sealed = async |access: &Access| {
        Ok::<_, CliError>(CommandSpec {
            secrets: run::encrypt(access, &secrets).await?,
            ..command.clone()
        })
    };
    let name = command.name.as_str();

    if args.local {
        command.channels.values().try_for_each(|uri| check_exists(uri))?;
        let dir = global.dir.clone().unwrap_or_else(|| context::free_run_folder(name));
        let options = EmbeddedOptions::local(global, dir.clone(), load_config(global)?, 1);
        let work = async |access: Access, client: ClusterClient, signals: &mut Signals| {
            finish(global, &client, &sealed(&access).await?, signals).await
        };
        let (id, model) = Embedded::run(options, &mut signals, work).await?;
        tell(global, &command, id.as_str(), model, &format!(" --dir {}", dir.display()));
        return Ok(());
    }

    let (access, _) = Access::find(global)?;
    if access.is_here() {
        command.channels.values().try_for_each(|uri| check_exists(uri))?;
    }

    let client = access.connect().await?;
    if args.detach {
        let id = client.submit(&sealed(&access).await?).await?.id;
        let text = format!("started flow `{name}`; `cluster logs {name} -f` shows its progress");
        output::result(global, &json!({ "flow": name, "id": id, "state": "queued" }), &text);
        return Ok(());
    }

    let (id, model) = finish(global, &client, &sealed(&access).await?, &mut signals).await?;
    tell(global, &command, id.as_str(), model, "");
    Ok(())
}

/// Submits the command, prints its output, and waits until its files are published. Returns its id,
/// and its model if it has one.
async fn finish(
    global: &Global,
    client: &ClusterClient,
    command: &CommandSpec,
    signals: &mut Signals,
) -> Result<(String, Option<String>)> {
    let started = Started::submit(client, command).await?;
    let followed = run::follow(global, client, &started, signals, false).await?;
    let (id, name) = (started.id(), command.name.as_str());
    follow::outcome(name, &followed.unwrap_or_else(|error| output::end_unread(&error)))?;

    let is_over = |it: &Workload<CommandSpec>| !is_unpublished(&it.spec.outputs, &it.status);
    let published = client.wait_until(KIND_COMMAND, id, is_over);
    let ended = waiting::announce("the results to be copied to the output", published).await?;
    let status = ended.ok_or_else(|| ClientError::NotFound(format!("`{id}` was deleted")))?.status;
    follow::outcome(name, &status)?;

    let version = status.model_version.unwrap_or(1);
    Ok((id.to_owned(), status.model.map(|_| format!("{name}:{version}"))))
}

/// Prints where the results are. For a local run, `dir_flag` is the `--dir` option that other
/// commands need to find it.
fn tell(global: &Global, command: &CommandSpec, id: &str, model: Option<String>, dir: &str) {
    let (name, uri) = (&command.name, command.outputs.first().map(|it| it.uri.as_str()));
    let mut text = match uri {
        Some(uri) => format!("the tables are in {}", uri.trim_start_matches("file://")),
        None => format!("`cluster download {name}{dir}` fetches the tables"),
    };
    if let Some(model) = model.as_ref().filter(|_| dir.is_empty()) {
        text += &format!(
            "\n`cluster combine {model} MODEL --name NAME` puts the flow in front of a model"
        );
    }

    let document =
        json!({ "flow": name, "id": id, "state": "succeeded", "output": uri, "model": model });
    output::result(global, &document, &text);
}

fn steps(global: &Global, name: Option<&str>) -> Result<()> {
    let all = &description().steps;
    let Some(name) = name else {
        let header = ["type", "what it does"];
        output::list(global, all, &header, |it| vec![it.name.clone(), it.description.clone()], "");
        return Ok(());
    };

    let fields = match all.iter().find(|step| step.name == name) {
        Some(step) => &step.fields,
        None if name == SOURCE => &description().source,
        None => {
            let names = Vec::from_iter(all.iter().map(|it| it.name.as_str()));
            return Err(CliError::usage(document::unknown("type", name, &names)));
        }
    };

    let row = |field: &Field| {
        let value =
            if field.options.is_empty() { field.kind.clone() } else { field.options.join(", ") };
        let usual = if field.required { "required" } else { "" };
        let default = field.default.as_ref().map_or_else(|| usual.to_owned(), Value::to_string);
        let when =
            field.when.iter().map(|(key, of)| format!(" If `{key}` is {}.", of.join(" or ")));
        vec![
            field.name.clone(),
            value,
            default,
            field.description.clone() + &String::from_iter(when),
        ]
    };
    output::list(global, fields, &["key", "value", "default", "meaning"], row, "");
    Ok(())
}
