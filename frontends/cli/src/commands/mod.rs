//! Defines the `cluster` subcommands and dispatches them. Each submodule implements the commands
//! for one subject.
//!
//! To add a command, list it here and in one of the groups in help.rs.

mod adapt;
mod alarm;
mod algorithms;
mod audit;
pub mod backup;
pub mod bench;
mod binary;
mod build;
mod capacity;
mod catalogue;
mod certs;
mod chaos;
mod check;
mod checkpoints;
pub(crate) mod combine;
mod compare;
mod console;
mod cost;
mod data;
mod delete;
mod describe;
mod doctor;
mod down;
mod endpoints;
mod env;
mod example;
mod export;
mod features;
mod flight;
mod flow;
mod get;
mod help;
mod identities;
mod images;
pub mod import;
mod job_file;
mod jobs;
mod join;
mod launch;
mod library;
mod lineage;
mod listing;
mod login;
mod logs;
mod manual;
pub mod members;
mod metrics;
mod models;
mod monitor;
mod notebook;
mod packages;
mod pipeline;
mod plan;
mod profile;
mod queue;
mod record_lookup;
#[cfg(test)]
mod reference_page;
mod registry;
mod renewal;
mod rerun;
mod results;
mod roles;
mod run;
mod runs;
mod scale;
mod schedule;
mod source;
pub mod spelling;
mod spending;
mod starter;
mod stop;
mod stored;
mod submit;
mod submitted_file;
mod table;
mod tag;
mod team;
mod template;
mod train;
mod trigger;
pub mod tune;
mod up;
mod verbs;
mod versions;
mod workers;

use clap::{Parser, Subcommand};
use coordinator_core::kinds::model::Approval;

pub use self::run::{exec, start_on_host};
use crate::args::{self, DataCommand, GlobalArgs};
use crate::error::Result;

/// Which of `cluster stop` and `cluster delete` search a record kind (such as `job`) when the user
/// gives only a name, without `--kind`.
#[derive(Clone, Copy, PartialEq)]
enum ByName {
    Stop,
    StopAndDelete,
}

/// Lists the record kinds in the order in which a name is looked up.
///
/// A kind can also declare a subcommand, as `mod MODULE: ARGS => FUNCTION`. The subcommand is named
/// after its arguments type. Its help is the doc comment given here, or else that type's doc
/// comment.
macro_rules! kinds {
    ($($kind:literal: $by_name:ident $(, $(#[$help:meta])* mod $module:ident: $args:ident => $run:ident)?;)*) => {
        $($(pub mod $module;)?)*

        const BY_NAME: &[(&str, ByName)] = &[$(($kind, ByName::$by_name),)*];

        #[derive(Debug, Subcommand)]
        pub enum KindCommand {
            $($($(#[$help])* $args(Box<$module::$args>),)?)*
        }

        impl KindCommand {
            async fn execute(self, global: &GlobalArgs) -> Result<()> {
                match self {
                    $($(Self::$args(args) => $module::$run(global, &args).await,)?)*
                }
            }
        }
    };
}

// Models and schedules are not listed, because they can share a job's name. Repeating
// `cluster delete NAME` would otherwise delete them once the job is gone.
kinds! {
    "job": StopAndDelete;
    "notebook": Stop;
    "transform": StopAndDelete,
        /// Run batch inference on all records of some files, and write the predictions.
        mod transform: Transform => transform;
    "labeling": StopAndDelete,
        /// Let people label text, images or videos in Label Studio, optionally helped by a model.
        mod label: Label => label;
    "optimization": StopAndDelete,
        /// Create a faster version of a model with ONNX Runtime, if its predictions on your data
        /// stay the same.
        mod optimize: Optimize => optimize;
    "endpoint": StopAndDelete;
    "replicas": StopAndDelete;
    "command": StopAndDelete;
    "tuning": Stop;
    "pipeline-run": Stop;
    "recommendation": Stop,
        /// Run load tests to find the cheapest way to deploy a model for a given load.
        mod recommend: Recommend => recommend;
}

/// Train models on many processes and machines, recover from failures, and serve the results.
#[derive(Debug, Parser)]
#[command(name = "cluster", version = env!("COHORT_VERSION"))]
#[command(propagate_version = true, max_term_width = 100)]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Train the best model for a table, and report its quality. No running cluster is needed.
    ///
    /// The command prepares the columns, warns about id columns and target leakage, holds out a
    /// test set, and ensembles the best linear models and boosted trees. It writes a flow and a
    /// pipeline to the folder NAME, which you can edit, run again and schedule.
    Train(Box<train::TrainArgs>),
    /// List the examples, or write one to a folder.
    Example(args::ExampleArgs),
    /// Run a cluster on this machine until Ctrl-C.
    Up(args::UpArgs),
    /// Stop the cluster that `cluster up` runs in this folder or a parent, and wait until it has
    /// exited. Jobs save a checkpoint first.
    Down,
    /// Open the console in a browser, signed in.
    Console(console::ConsoleArgs),
    /// Open JupyterLab on a worker. It starts with a copy of this folder, and keeps its files when it stops.
    Notebook(notebook::NotebookArgs),
    /// Submit a job; with --local, run it on this machine without a cluster.
    Submit(args::SubmitArgs),
    /// Estimate a job's memory and time on some GPUs, and recommend how to shard it across them.
    Plan(args::PlanArgs),
    /// Run any command on the cluster, print its output and return its exit code.
    Run(args::RunOnceArgs),
    /// Build a Dockerfile on a worker, and store the image in the cluster.
    Build(Box<build::BuildArgs>),
    /// Prepare a table with the steps of a flow.toml: clean, join, encode, scale and split it.
    #[command(subcommand)]
    Flow(flow::FlowCommand),
    /// Search for the best hyperparameters of a job or of any command.
    Tune(Box<tune::TuneArgs>),
    /// Run steps that depend on each other, from a pipeline.toml.
    #[command(subcommand)]
    Pipeline(pipeline::PipelineCommand),
    /// Start a job, a command or a pipeline at regular times.
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// Start a run or call a webhook when objects arrive, or when something changes in the cluster.
    #[command(subcommand)]
    Trigger(trigger::TriggerCommand),
    /// List jobs, and the commands of `cluster run` that have not ended. Also works while the
    /// cluster is stopped.
    Jobs(jobs::JobsArgs),
    /// Show a job, a command or another run with its state, its ranks and its first failure.
    Job(args::NameArgs),
    /// List runs with their metrics and parameters: jobs, commands, and programs that log from outside the cluster.
    Runs(runs::RunsArgs),
    /// List the experiments, which group runs.
    Experiments(runs::ExperimentsArgs),
    /// Print the output of a job, an endpoint or a command.
    Logs(logs::LogsArgs),
    /// Show the metrics of jobs, commands or endpoints as a table, as charts or as CSV. Also works while the
    /// cluster is stopped.
    Metrics(metrics::MetricsArgs),
    /// Show what differs between runs: parameters, data, source, packages, metrics, cost and model. Also works while
    /// the cluster is stopped.
    Compare(compare::CompareArgs),
    /// Show the inputs that an endpoint, a model, a run or a dataset came from, and everything
    /// derived from it. Also works while the cluster is stopped.
    Lineage(lineage::LineageArgs),
    /// Repeat a job or a command from its record, with the same source and packages.
    Rerun(rerun::RerunArgs),
    /// Show the progress of a job, a tuning job, a transform or a pipeline run until it ends.
    Follow(args::NameArgs),
    /// Show what each rank of a job is doing, and which rank the others wait for.
    Flight(args::FlightArgs),
    /// Record a few steps of a running job as a trace for Perfetto, and show where the time goes.
    Profile(profile::ProfileArgs),
    /// Stop a job, an endpoint, a command or anything else. A job saves a checkpoint first.
    Stop(stop::StopArgs),
    /// Resume a stopped or failed job or command from its last checkpoint, even if its cluster is
    /// lost, or train a finished job further.
    Resume(args::ResumeArgs),
    /// Show, add or remove the tags of a job, a model or anything else.
    Tag(tag::TagArgs),
    /// List the records of any kind, or show one.
    Get(get::GetArgs),
    /// Show the queued work and why it is waiting, and each project's quota usage.
    Queue,
    /// Show what the projects have spent, their budgets, and the endpoints and notebooks that are idle.
    Cost(spending::CostArgs),
    /// Preview what the cleanup rules for old runs and models would delete or move, without
    /// changing anything. Use the flags to try other rules.
    Cleanup(args::CleanupFlags),
    /// List workers.
    Workers(workers::WorkersArgs),
    /// Move tasks off a worker and schedule no new ones on it. A job for which no other worker has
    /// room saves a checkpoint and waits.
    Drain(args::DrainArgs),
    /// Schedule tasks on a drained worker again.
    Undrain(args::WorkerNameArgs),
    /// List the checkpoints of a job or command.
    Checkpoints(args::NameArgs),
    /// Verify, compare or export checkpoints of a job, or delete files that none of them needs.
    #[command(subcommand)]
    Checkpoint(args::CheckpointCommand),
    /// List models, or the versions of one, or show a version with its history.
    Models(versions::ModelsArgs),
    /// Add a model to a registry group, as the group's next version.
    Register(registry::RegisterArgs),
    /// Approve a model version for deployment.
    Approve(registry::ReviewArgs),
    /// Reject a model version, so that it cannot be deployed. Endpoints that already serve it keep
    /// running.
    Reject(registry::ReviewArgs),
    /// Give a model version an alias, so that NAME@ALIAS refers to it.
    Alias(registry::AliasArgs),
    /// Create or change a model group in the registry.
    ModelGroup(registry::ModelGroupArgs),
    /// Add a language model from Hugging Face or llama.cpp to the cluster's models.
    Import(args::ImportArgs),
    /// Create a new version of a language model with different LoRA adapters, or with one merged
    /// into its weights.
    Adapt(adapt::AdaptArgs),
    /// Combine several models into one, whose containers run in sequence or are called by name.
    Combine(combine::CombineArgs),
    /// List endpoints.
    Endpoints,
    /// Serve a registered model on the cluster, or change the model that an endpoint serves.
    Deploy(endpoints::DeployArgs),
    /// Return an endpoint to the model that it served before. Repeat it to go further back.
    Rollback(endpoints::RollbackArgs),
    /// Compare the responses of an endpoint's shadow model with the production responses.
    Shadow(endpoints::ShadowArgs),
    /// Watch metrics with alarms, which can roll an update back, start a pipeline or call a webhook.
    #[command(subcommand)]
    Alarm(alarm::AlarmCommand),
    /// Show or change how an endpoint autoscales: by a metric, by alarms or on a schedule.
    Scale(Box<scale::ScaleArgs>),
    /// Delete jobs, endpoints or commands that have ended, models, or anything else.
    Delete(delete::DeleteArgs),
    /// Serve a model on this machine, without a cluster.
    Serve(args::ServeArgs),
    /// Send a request to a model or an endpoint.
    Predict(args::PredictArgs),
    /// Talk to a language model. Each line of standard input is a message.
    Chat(models::chat::ChatArgs),
    /// The subcommands declared in `kinds!`.
    #[command(flatten)]
    Kind(KindCommand),
    /// Monitor an endpoint for drift in its data, quality, bias and feature attributions.
    #[command(subcommand)]
    Monitor(monitor::MonitorCommand),
    /// Measure bias in data and in a model, and explain the model's predictions.
    Clarify(Box<monitor::analysis::ClarifyArgs>),
    /// Convert a model for PyTorch, transformers or ONNX Runtime.
    Export(args::ExportArgs),
    /// Copy the files of a run to this machine: a command's checkpoints and other output, and MLflow's artifacts.
    Download(args::DownloadArgs),
    /// Manage the feature store: load tables, look up records, run SQL and build training sets.
    #[command(subcommand)]
    Features(features::FeaturesCommand),
    /// Check or pack training data.
    #[command(subcommand)]
    Data(DataCommand),
    /// List the built-in algorithms, or describe one.
    Algorithms(args::AlgorithmsArgs),
    /// List the pretrained models that can be deployed and fine-tuned, or describe one.
    Catalogue(args::CatalogueArgs),
    /// Search or verify the audit log of all changes and rejected requests. Also works while the
    /// cluster is stopped.
    Audit(audit::AuditArgs),
    /// Switch the store's encryption to the last key in the key file, while the cluster runs.
    RenewKey,
    /// Replace the cluster's token while it runs.
    #[command(subcommand)]
    Token(renewal::TokenCommand),
    /// Replace the signing key from which user keys and job credentials are derived.
    #[command(subcommand)]
    SigningKey(renewal::SigningKeyCommand),
    /// Show the coordinators and which one is the leader.
    Status,
    /// Print the environment variables that point MLflow, boto3, the aws command and the SageMaker
    /// SDK at this cluster, for `eval "$(cluster env)"`.
    Env(args::EnvArgs),
    /// Log in to a cluster with a key, which is read from standard input.
    Login(login::LoginArgs),
    /// Delete the key that `cluster login` saved.
    Logout,
    /// Show your identity and roles in the cluster.
    Whoami,
    /// Add users and give them roles.
    #[command(subcommand)]
    User(team::user::UserCommand),
    /// Add projects, and give them buckets, folders and limits.
    #[command(subcommand)]
    Project(team::project::ProjectCommand),
    /// Manage users, projects and quotas with a file.
    #[command(subcommand)]
    Team(team::file::TeamCommand),
    /// Create and revoke the keys of users and programs.
    #[command(subcommand)]
    Key(team::key::KeyCommand),
    /// Turn role-based access control on or off.
    #[command(subcommand)]
    Roles(team::RolesCommand),
    /// Create certificates and a token for a cluster of several hosts.
    Certs(args::CertsArgs),
    /// Print an invitation with which other hosts can join the cluster.
    Invite(args::InviteArgs),
    /// Revoke a worker's certificate and key, and cancel the open invitations. The worker is
    /// disconnected at once, and its tasks restart elsewhere.
    Revoke(args::WorkerNameArgs),
    /// Join a cluster with an invitation, and run a worker.
    Join(args::JoinArgs),
    /// Start a cluster with Slurm, ssh or Kubernetes.
    Launch(args::LaunchArgs),
    /// Start workers while work is queued and release idle ones, with Slurm, Kubernetes or your own
    /// program.
    Capacity(Box<capacity::CapacityArgs>),
    /// Copy a cluster's records and store to a folder, even while it runs.
    Backup(backup::BackupArgs),
    /// Schedule encrypted, incremental backups.
    #[command(subcommand)]
    BackupSchedule(backup::schedule::BackupScheduleCommand),
    /// Create a new cluster from a backup, or check a backup.
    Restore(backup::restore::RestoreArgs),
    /// List or delete prepared data, and what other clusters have left in the store.
    #[command(subcommand)]
    Store(stored::StoreCommand),
    /// Run one coordinator, with --config; or list, add, remove or replace the coordinators of a running cluster.
    Coordinator(args::CoordinatorArgs),
    /// Run one worker; needs --config.
    Worker(args::WorkerArgs),
    /// Check this host and the cluster, and say what to do about each problem.
    Doctor(doctor::DoctorArgs),
    /// Test the hardware of this machine.
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Run benchmarks on this machine.
    #[command(subcommand)]
    Bench(args::BenchCommand),
    /// Inject faults into a running cluster, or replay a trace of spot nodes.
    #[command(subcommand)]
    Chaos(args::ChaosCommand),
    /// Download the Python packages that an offline cluster needs to a folder.
    Packages(packages::PackagesArgs),
    /// Print a shell completion script for commands and flags.
    Completions(args::CompletionsArgs),
    /// Write the manual pages to a folder.
    Manual(args::ManualArgs),
    /// Run as the `docker` shim of `cluster env --docker`.
    #[command(hide = true)]
    Docker(build::docker::DockerShimArgs),
    /// Run one process of a command; started by a worker.
    #[command(hide = true)]
    Exec,
    /// Start a program on another host of a command; started by mpirun.
    #[command(hide = true)]
    StartOnHost(args::StartOnHostArgs),
    /// Run an expensive task on behalf of the leader; started by a worker or a coordinator.
    #[command(hide = true)]
    LeaderTask,
    /// Stream a program's data; started by a worker.
    #[command(hide = true)]
    ChannelServer,
    /// Try mounts, namespaces and FUSE on this host; started by a worker or the doctor.
    #[command(hide = true)]
    ProbeHost,
    /// Run one rank of a job; started by a worker.
    #[command(hide = true)]
    Rank,
    /// Run one replica of an endpoint; started by a worker.
    #[command(hide = true)]
    Replica,
    /// Test memory, arithmetic and devices of this host; started by a worker.
    #[command(hide = true)]
    SelfTest {
        /// Test the first visible GPU.
        #[arg(long)]
        gpu: bool,
    },
    /// Run one GPU check; started by `cluster check gpu`.
    #[command(hide = true)]
    CheckPart,
    /// Read tables on behalf of the parent Python process.
    #[command(hide = true)]
    TableReader,
    /// Choose a dataset's files on behalf of the parent Python process.
    #[command(hide = true)]
    DatasetFiles,
}

/// Makes `up`, `restore` and commands with --local use ./cluster.toml if there is no --config.
fn default_to_settings_file(cli: &mut Cli) -> Result<()> {
    let dir = match cli.command {
        _ if cli.global.config.is_some() || !cli.global.own_cluster.0 => return Ok(()),
        Command::Join(_) | Command::Coordinator(_) | Command::Worker(_) | Command::Bench(_) => {
            return Ok(());
        }
        Command::Restore(_) => None,
        Command::Up(_) => Some(crate::context::cluster_dir(&cli.global)),
        _ => cli.global.dir.clone(),
    };
    cli.global.config = crate::context::find_settings_file(dir.as_deref())?;

    // Without --dir, `restore` would take the file for that of a separate coordinator.
    if matches!(cli.command, Command::Restore(_)) && cli.global.config.is_some() {
        cli.global.dir = Some(crate::context::cluster_dir(&cli.global));
    }
    Ok(())
}

/// Runs the parsed command to completion.
pub async fn run(mut cli: Cli) -> Result<()> {
    default_to_settings_file(&mut cli)?;
    let global = &cli.global;

    // Loading the cluster's settings also sets offline mode, which must happen before any download.
    // A new cluster from `cluster up` uses only its own settings.
    if global.config.is_some() || !matches!(cli.command, Command::Up(_)) {
        // Ignore errors here: the commands that need the cluster report them.
        let _ = crate::context::ClusterAccess::find_without_waiting(global);
    }

    match cli.command {
        Command::Train(args) => train::train(global, &args).await,
        Command::Example(args) => example::example(global, &args),
        Command::Up(args) => up::up(global, &args).await,
        Command::Down => down::down(global).await,
        Command::Console(args) => console::open(global, &args).await,
        Command::Notebook(args) => notebook::notebook(global, &args).await,
        Command::Submit(args) => submit::submit(global, &args).await,
        Command::Plan(args) => plan::show(global, &args).await,
        Command::Resume(args) => submit::resume(global, &args).await,
        Command::Run(args) => run::run(global, &args.run, args.resume).await,
        Command::Build(args) => build::build(global, &args).await,
        Command::Docker(words) => build::docker::run(global, words).await,
        Command::Flow(command) => flow::execute(global, command).await,
        Command::Trigger(command) => trigger::execute(global, command).await,
        Command::Pipeline(command) => pipeline::execute(global, command).await,
        Command::Schedule(command) => schedule::execute(global, command).await,
        Command::Tune(args) => tune::tune(global, &args).await,
        Command::Jobs(args) => jobs::list(global, &args).await,
        Command::Job(args) => jobs::show(global, &args.name).await,
        Command::Runs(args) => runs::list_runs(global, &args).await,
        Command::Experiments(args) => runs::list_experiments(global, &args).await,
        Command::Logs(args) => logs::logs(global, &args).await,
        Command::Metrics(args) => metrics::show(global, &args).await,
        Command::Compare(args) => compare::compare(global, &args).await,
        Command::Lineage(args) => lineage::show(global, &args).await,
        Command::Rerun(args) => rerun::rerun(global, &args).await,
        Command::Follow(args) => jobs::watch(global, &args.name).await,
        Command::Flight(args) => flight::show(global, &args).await,
        Command::Profile(args) => profile::run(global, &args).await,
        Command::Stop(args) => stop::stop(global, &args).await,
        Command::Delete(args) => delete::delete(global, &args).await,
        Command::Tag(args) => tag::tag(global, args).await,
        Command::Get(args) => get::get(global, &args).await,
        Command::Queue => queue::show(global).await,
        Command::Cost(args) => spending::print_cost_report(global, args).await,
        Command::Cleanup(args) => spending::preview_cleanup(global, &args).await,
        Command::Capacity(args) => capacity::run(global, &args).await,
        Command::Workers(args) => workers::list(global, args).await,
        Command::Drain(args) => workers::drain(global, &args).await,
        Command::Undrain(args) => workers::undrain(global, &args).await,
        Command::Audit(args) => audit::audit(global, args).await,
        Command::Token(command) => renewal::run_token_command(global, command).await,
        Command::SigningKey(command) => renewal::run_signing_key_command(global, command).await,
        Command::RenewKey => audit::renew_key(global).await,
        Command::Status => jobs::status(global).await,
        Command::Checkpoints(args) => checkpoints::list(global, &args.name).await,
        Command::Checkpoint(command) => checkpoints::run(global, command).await,
        Command::Models(args) => versions::list(global, &args).await,
        Command::Register(args) => registry::register(global, &args).await,
        Command::Approve(args) => registry::review(global, &args, Approval::Approved).await,
        Command::Reject(args) => registry::review(global, &args, Approval::Rejected).await,
        Command::Alias(args) => registry::set_alias(global, &args).await,
        Command::ModelGroup(args) => registry::update_group(global, &args).await,
        Command::Scale(args) => scale::scale(global, &args).await,
        Command::Shadow(args) => endpoints::shadow(global, &args).await,
        Command::Alarm(command) => alarm::execute(global, command).await,
        Command::Rollback(args) => endpoints::rollback(global, &args).await,
        Command::Import(args) => import::import(global, &args).await,
        Command::Adapt(args) => adapt::adapt(global, &args).await,
        Command::Combine(args) => combine::combine(global, &args).await,
        Command::Endpoints => endpoints::list(global).await,
        Command::Deploy(args) => endpoints::deploy(global, &args).await,
        Command::Serve(args) => models::serve(global, &args).await,
        Command::Predict(args) => models::predict(global, &args).await,
        Command::Chat(args) => models::chat::chat(global, &args).await,
        Command::Kind(command) => command.execute(global).await,
        Command::Monitor(command) => monitor::execute(global, command).await,
        Command::Clarify(args) => monitor::analysis::clarify(global, &args).await,
        Command::Features(command) => features::execute(global, command).await,
        Command::Export(args) => export::export(global, &args).await,
        Command::Download(args) => export::download(global, &args).await,
        Command::Data(DataCommand::Check(args)) => data::check(global, &args).await,
        Command::Data(DataCommand::Scan(args)) => data::scan::run(global, &args).await,
        Command::Data(DataCommand::Pack(args)) => data::pack(global, &args),
        Command::Algorithms(args) => algorithms::show_algorithms(global, &args),
        Command::Catalogue(args) => catalogue::show(global, &args).await,
        Command::Login(args) => login::login(global, args).await,
        Command::Logout => login::logout(global),
        Command::Whoami => login::whoami(global).await,
        Command::User(command) => team::user::execute(global, command).await,
        Command::Project(command) => team::project::execute(global, command).await,
        Command::Team(command) => team::file::execute(global, command).await,
        Command::Key(command) => team::key::execute(global, command).await,
        Command::Roles(command) => team::roles(global, command).await,
        Command::Certs(args) if !args.workers.is_empty() => {
            identities::issue_identities(global, &args).await
        }
        Command::Revoke(args) => identities::revoke(global, &args).await,
        Command::Certs(args) => certs::create_certificates(global, &args),
        Command::Env(args) => env::env(global, &args).await,
        Command::Invite(args) => join::invite(global, &args).await,
        Command::Join(args) => join::join(global, &args).await,
        Command::Launch(args) => launch::launch(global, &args),
        Command::Backup(args) => backup::backup(global, &args).await,
        Command::BackupSchedule(command) => backup::schedule::execute(global, command).await,
        Command::Store(command) => stored::execute(global, command).await,
        Command::Restore(args) => backup::restore::restore(global, &args).await,
        Command::Coordinator(args) => match args.command {
            Some(command) => members::execute(global, command).await,
            None => roles::run_coordinator(global, &args).await,
        },
        Command::Worker(args) => roles::run_worker(global, &args).await,
        Command::Doctor(args) => doctor::doctor(global, &args).await,
        Command::Check(command) => check::run(global, command).await,
        Command::Bench(command) => bench::run(global, command).await,
        Command::Chaos(command) => chaos::run(global, command).await,
        Command::Packages(args) => packages::download_packages(global, &args),
        Command::Completions(args) => {
            manual::print_completions(global, &args, spelling::build_command())
        }
        Command::Manual(args) => {
            manual::write_manual_pages(global, &args, spelling::build_command())
        }
        // `main` runs these itself, before it starts the runtime.
        Command::Exec
        | Command::StartOnHost(_)
        | Command::LeaderTask
        | Command::ChannelServer
        | Command::ProbeHost
        | Command::Rank
        | Command::Replica
        | Command::SelfTest { .. }
        | Command::TableReader
        | Command::DatasetFiles
        | Command::CheckPart => Ok(()),
    }
}
