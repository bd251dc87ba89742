//! The list of commands. Each file beside it has the commands of one subject; a new one is entered here, and in a group of help.rs.

mod adapt;
mod alarm;
mod algorithms;
mod audit;
pub mod backup;
pub mod bench;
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
mod named;
mod notebook;
#[cfg(test)]
mod offered;
mod packages;
mod pipeline;
mod plan;
mod queue;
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
use crate::args::{self, DataCommand, Global};
use crate::error::Result;

/// When a name means a record of a kind, without `--kind`.
#[derive(Clone, Copy, PartialEq)]
enum ByName {
    Stop,
    StopAndDelete,
}

/// Lists kinds in the order in which a name is looked for. A kind can bring a command: its module, and there its
/// arguments and its function. Without a comment here, that of the arguments is its help.
macro_rules! kinds {
    ($($kind:literal: $by_name:ident $(, $(#[$help:meta])* mod $module:ident: $args:ident => $run:ident)?;)*) => {
        $($(pub mod $module;)?)*

        const BY_NAME: &[(&str, ByName)] = &[$(($kind, ByName::$by_name),)*];

        #[derive(Debug, Subcommand)]
        pub enum KindCommand {
            $($($(#[$help])* $args(Box<$module::$args>),)?)*
        }

        impl KindCommand {
            async fn execute(self, global: &Global) -> Result<()> {
                match self {
                    $($(Self::$args(args) => $module::$run(global, &args).await,)?)*
                }
            }
        }
    };
}

// Deleting a job twice must not delete its model or its schedule, so these are not here.
kinds! {
    "job": StopAndDelete;
    "notebook": Stop;
    "transform": StopAndDelete,
        /// Let a model answer all records of some files, and write its answers.
        mod transform: Transform => transform;
    "labeling": StopAndDelete,
        /// Let people label texts, images or videos in Label Studio, with the help of a model if you like.
        mod label: Label => label;
    "optimization": StopAndDelete,
        /// Make a faster version of a model with ONNX Runtime, if its answers to your data stay the same.
        mod optimize: Optimize => optimize;
    "endpoint": StopAndDelete;
    "replicas": StopAndDelete;
    "command": StopAndDelete;
    "tuning": Stop;
    "pipeline-run": Stop;
    "recommendation": Stop,
        /// Find the cheapest way to deploy a model for a load, with load tests.
        mod recommend: Recommend => recommend;
}

/// Train models on many processes and machines, recover from failures, and serve the results.
#[derive(Debug, Parser)]
#[command(name = "cluster", version = env!("COHORT_VERSION"))]
#[command(propagate_version = true, max_term_width = 100)]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: Global,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Train the best model for a table, and report how good it is. It needs no running cluster.
    ///
    /// It prepares the columns, warns of ids and leaks, keeps rows apart for a test, and combines the best of linear models and
    /// boosted trees. It writes a flow and a pipeline to the folder NAME, which you can edit, run again and schedule.
    Train(Box<train::Train>),
    /// List the examples, or write one to a folder.
    Example(args::Example),
    /// Run a cluster on this machine until Ctrl-C.
    Up(args::Up),
    /// Stop the cluster that `cluster up` runs in this folder or above, and wait until it has ended. Jobs save a checkpoint first.
    Down,
    /// Open the console in a browser, signed in.
    Console(console::Console),
    /// Open JupyterLab on a worker. It starts with a copy of this folder, and keeps its files when it stops.
    Notebook(notebook::Notebook),
    /// Submit a job; with --local, run it on this machine without a cluster.
    Submit(args::Submit),
    /// Estimate the memory and time of a job on some GPUs, and recommend how to divide it among them.
    Plan(args::Plan),
    /// Run any command on the cluster, print its output and return its exit code.
    Run(args::RunOnce),
    /// Build a Dockerfile on a worker, and keep the image in the cluster.
    Build(Box<build::Build>),
    /// Prepare a table with the steps of a flow.toml: clean, join, encode, scale and split it.
    #[command(subcommand)]
    Flow(flow::FlowCommand),
    /// Search for the best hyperparameters of a job or of any command.
    Tune(Box<tune::Tune>),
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
    Jobs(jobs::Jobs),
    /// Show a job, a command or another run with its state, its ranks and its first failure.
    Job(args::Named),
    /// List runs with their metrics and parameters: jobs, commands, and programs that log from outside the cluster.
    Runs(runs::Runs),
    /// List the experiments, which group runs.
    Experiments(runs::Experiments),
    /// Print the output of a job, an endpoint or a command.
    Logs(logs::Logs),
    /// Show the metrics of jobs, commands or endpoints as a table, as charts or as CSV. Also works while the
    /// cluster is stopped.
    Metrics(metrics::Metrics),
    /// Show what differs between runs: parameters, data, source, packages, metrics, cost and model. Also works while
    /// the cluster is stopped.
    Compare(compare::Compare),
    /// Show what an endpoint, a model, a run or data were made from, and what has used them. Also works while the
    /// cluster is stopped.
    Lineage(lineage::Show),
    /// Repeat a job or a command from its record, with the same source and packages.
    Rerun(rerun::Rerun),
    /// Show the progress of a job, a tuning job, a transform or a run of a pipeline until it ends.
    Follow(args::Named),
    /// Show what each rank of a job is doing, and which rank the others wait for.
    Flight(args::Flight),
    /// Stop a job, an endpoint, a command or anything else. A job saves a checkpoint first.
    Stop(stop::Stop),
    /// Continue a stopped or failed job or command from its last checkpoint, also one of a lost cluster, or train a finished job further.
    Resume(args::Resume),
    /// Show, add or remove the tags of a job, a model or anything else.
    Tag(tag::Tag),
    /// List the records of any kind, or show one.
    Get(get::Get),
    /// Show what waits and why, and what the projects use of their quotas.
    Queue,
    /// Show what the projects have spent, their budgets, and the endpoints and notebooks that are idle.
    Cost(spending::Cost),
    /// Show what the rules for old runs and models would delete or move. With flags, it tries other rules. It changes nothing.
    Cleanup(args::CleanupFlags),
    /// List workers.
    Workers(workers::Workers),
    /// Move tasks off a worker and schedule no new ones on it. A job for which no other worker has
    /// room saves a checkpoint and waits.
    Drain(args::Drain),
    /// Schedule tasks on a drained worker again.
    Undrain(args::WorkerName),
    /// List the checkpoints of a job or command.
    Checkpoints(args::Named),
    /// Verify, compare or export checkpoints of a job, or delete files that none of them needs.
    #[command(subcommand)]
    Checkpoint(args::CheckpointCommand),
    /// List models, or the versions of one, or show a version with its history.
    Models(versions::Models),
    /// Add a model to a group of the registry, as its next version.
    Register(registry::Register),
    /// Approve a version of a model for deployment.
    Approve(registry::Review),
    /// Reject a version of a model, so that it cannot be deployed. Endpoints that serve it go on.
    Reject(registry::Review),
    /// Give a version of a model an alias, so that NAME@ALIAS means it.
    Alias(registry::Alias),
    /// Create or change a group of the registry.
    ModelGroup(registry::Group),
    /// Add a language model from Hugging Face or llama.cpp to the cluster's models.
    Import(args::Import),
    /// Make a new version of a language model with other LoRA adapters, or with one merged into its weights.
    Adapt(adapt::Adapt),
    /// Make one model of several, which answer in series or are called by their names.
    Combine(combine::Combine),
    /// List endpoints.
    Endpoints,
    /// Serve a registered model on the cluster, or change the model that an endpoint serves.
    Deploy(endpoints::Deploy),
    /// Return an endpoint to the model that it served before. Repeat it to go further back.
    Rollback(endpoints::Rollback),
    /// Compare the answers of an endpoint's shadow with those that its callers get.
    Shadow(endpoints::Shadow),
    /// Watch metrics with alarms, which can roll an update back, start a pipeline or call a webhook.
    #[command(subcommand)]
    Alarm(alarm::AlarmCommand),
    /// Show or change how the replicas of an endpoint follow a metric, alarms or the time.
    Scale(Box<scale::Scale>),
    /// Delete jobs, endpoints or commands that have ended, models, or anything else.
    Delete(delete::Delete),
    /// Serve a model on this machine, without a cluster.
    Serve(args::Serve),
    /// Send a request to a model or an endpoint.
    Predict(args::Predict),
    /// Talk to a language model. Each line of standard input is a message.
    Chat(models::chat::Chat),
    /// The commands of the table `kinds!`.
    #[command(flatten)]
    Kind(KindCommand),
    /// Watch an endpoint for drift, and for changes of its quality, its bias and its attributions.
    #[command(subcommand)]
    Monitor(monitor::MonitorCommand),
    /// Measure the bias of data and of a model, and explain the model's answers.
    Clarify(Box<monitor::analysis::Clarify>),
    /// Convert a model for PyTorch, transformers or ONNX Runtime.
    Export(args::Export),
    /// Copy the files of a run to this machine: a command's checkpoints and other output, and MLflow's artifacts.
    Download(args::Download),
    /// Keep features for training and serving: load tables, look records up, run SQL and make training sets.
    #[command(subcommand)]
    Features(features::FeaturesCommand),
    /// Check or pack training data.
    #[command(subcommand)]
    Data(DataCommand),
    /// List the built-in algorithms, or describe one.
    Algorithms(args::Algorithms),
    /// List the pretrained models that can be deployed and fine-tuned, or describe one.
    Catalogue(args::Catalogue),
    /// Search the log of all changes and refusals, or verify it. Also works while the cluster is stopped.
    Audit(audit::Audit),
    /// Make the last key in the key file the one with which the store encrypts, while the cluster runs.
    RenewKey,
    /// Replace the cluster's token while it runs.
    #[command(subcommand)]
    Token(renewal::TokenCommand),
    /// Replace the key from which the keys of users and the credentials of jobs follow.
    #[command(subcommand)]
    SigningKey(renewal::SigningKeyCommand),
    /// Show the coordinators and which one is the leader.
    Status,
    /// Print the variables with which MLflow, boto3, the aws command and the SageMaker SDK use this cluster, for
    /// `eval "$(cluster env)"`.
    Env(args::Env),
    /// Use a cluster with a key, which is read from standard input.
    Login(login::Login),
    /// Forget the key of `cluster login`.
    Logout,
    /// Show who you are for the cluster, and your roles.
    Whoami,
    /// Add users and give them roles.
    #[command(subcommand)]
    User(team::user::UserCommand),
    /// Add projects, and give them buckets, folders and limits.
    #[command(subcommand)]
    Project(team::project::ProjectCommand),
    /// Keep users, projects and quotas in a file.
    #[command(subcommand)]
    Team(team::file::TeamCommand),
    /// Create and revoke the keys of users and programs.
    #[command(subcommand)]
    Key(team::key::KeyCommand),
    /// Turn the check of roles on or off.
    #[command(subcommand)]
    Roles(team::RolesCommand),
    /// Create certificates and a token for a cluster of several hosts.
    Certs(args::Certs),
    /// Print an invitation with which other hosts can join the cluster.
    Invite(args::Invite),
    /// Revoke the certificate and the key of a worker, and end the open invitations. Its session ends at once, and its tasks
    /// start again elsewhere.
    Revoke(args::WorkerName),
    /// Join a cluster with an invitation, and run a worker.
    Join(args::Join),
    /// Start a cluster with Slurm, ssh or Kubernetes.
    Launch(args::Launch),
    /// Start workers while work waits and give idle ones back, with Slurm, Kubernetes or your own program.
    Capacity(Box<capacity::Capacity>),
    /// Copy the records and the store of a cluster to a folder, also while it runs.
    Backup(backup::Backup),
    /// Have the cluster make encrypted, incremental backups at regular times.
    #[command(subcommand)]
    BackupSchedule(backup::schedule::Schedule),
    /// Make a new cluster from a backup, or check a backup.
    Restore(backup::restore::Restore),
    /// List the runs that other clusters have left in the store, or delete a dead cluster's objects.
    #[command(subcommand)]
    Store(stored::StoreCommand),
    /// Run one coordinator, with --config; or list, add, remove or replace the coordinators of a running cluster.
    Coordinator(args::CoordinatorArgs),
    /// Run one worker; needs --config.
    Worker(args::WorkerArgs),
    /// Check this host and the cluster, and say what to do about each problem.
    Doctor(doctor::Doctor),
    /// Test the hardware of this machine.
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Run benchmarks on this machine.
    #[command(subcommand)]
    Bench(args::BenchCommand),
    /// Inject faults into a running cluster, or replay a trace of spot nodes.
    #[command(subcommand)]
    Chaos(args::ChaosCommand),
    /// Fill a folder with the Python packages that a cluster without the internet needs.
    Packages(packages::Packages),
    /// Print the script with which a shell completes commands and flags.
    Completions(args::Completions),
    /// Write the manual pages to a folder.
    Manual(args::Manual),
    /// The program `docker` of `cluster env --docker`.
    #[command(hide = true)]
    Docker(build::docker::Words),
    /// One process of a command; started by a worker.
    #[command(hide = true)]
    Exec,
    /// Start a program on another host of a command; started by mpirun.
    #[command(hide = true)]
    StartOnHost(args::StartOnHost),
    /// One heavy task of the leader; started by a worker or a coordinator.
    #[command(hide = true)]
    LeaderTask,
    /// One rank of a job; started by a worker.
    #[command(hide = true)]
    Rank,
    /// One replica of an endpoint; started by a worker.
    #[command(hide = true)]
    Replica,
    /// Test memory, arithmetic and devices of this host; started by a worker.
    #[command(hide = true)]
    SelfTest {
        /// Test the first GPU that it sees.
        #[arg(long)]
        gpu: bool,
    },
    /// One part of `cluster check gpu`, which starts it.
    #[command(hide = true)]
    CheckPart,
    /// Read tables for the Python code that has started it.
    #[command(hide = true)]
    TableReader,
}

/// Runs a command to its end.
pub async fn run(cli: Cli) -> Result<()> {
    let global = &cli.global;
    // This reads whether the cluster is offline, before anything is downloaded. A new cluster has only its own settings.
    if global.config.is_some() || !matches!(cli.command, Command::Up(_)) {
        // Commands that need the cluster report its errors.
        let _ = crate::context::Access::find(global);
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
        Command::Runs(args) => runs::list(global, &args).await,
        Command::Experiments(args) => runs::experiments(global, &args).await,
        Command::Logs(args) => logs::logs(global, &args).await,
        Command::Metrics(args) => metrics::show(global, &args).await,
        Command::Compare(args) => compare::compare(global, &args).await,
        Command::Lineage(args) => lineage::show(global, &args).await,
        Command::Rerun(args) => rerun::rerun(global, &args).await,
        Command::Follow(args) => jobs::watch(global, &args.name).await,
        Command::Flight(args) => flight::show(global, &args).await,
        Command::Stop(args) => stop::stop(global, &args).await,
        Command::Delete(args) => delete::delete(global, &args).await,
        Command::Tag(args) => tag::tag(global, args).await,
        Command::Get(args) => get::get(global, &args).await,
        Command::Queue => queue::show(global).await,
        Command::Cost(args) => spending::cost(global, args).await,
        Command::Cleanup(args) => spending::cleanup(global, &args).await,
        Command::Capacity(args) => capacity::run(global, &args).await,
        Command::Workers(args) => workers::list(global, args).await,
        Command::Drain(args) => workers::drain(global, &args).await,
        Command::Undrain(args) => workers::undrain(global, &args).await,
        Command::Audit(args) => audit::audit(global, args).await,
        Command::Token(command) => renewal::token(global, command).await,
        Command::SigningKey(command) => renewal::signing_key(global, command).await,
        Command::RenewKey => audit::renew_key(global).await,
        Command::Status => jobs::status(global).await,
        Command::Checkpoints(args) => checkpoints::list(global, &args.name).await,
        Command::Checkpoint(command) => checkpoints::run(global, command).await,
        Command::Models(args) => versions::list(global, &args).await,
        Command::Register(args) => registry::register(global, &args).await,
        Command::Approve(args) => registry::review(global, &args, Approval::Approved).await,
        Command::Reject(args) => registry::review(global, &args, Approval::Rejected).await,
        Command::Alias(args) => registry::alias(global, &args).await,
        Command::ModelGroup(args) => registry::group(global, &args).await,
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
        Command::Data(DataCommand::Pack(args)) => data::pack(global, &args),
        Command::Algorithms(args) => algorithms::show(global, &args),
        Command::Catalogue(args) => catalogue::show(global, &args).await,
        Command::Login(args) => login::login(global, args).await,
        Command::Logout => login::logout(global),
        Command::Whoami => login::whoami(global).await,
        Command::User(command) => team::user::execute(global, command).await,
        Command::Project(command) => team::project::execute(global, command).await,
        Command::Team(command) => team::file::execute(global, command).await,
        Command::Key(command) => team::key::execute(global, command).await,
        Command::Roles(command) => team::roles(global, command).await,
        Command::Certs(args) if !args.workers.is_empty() => identities::issue(global, &args).await,
        Command::Revoke(args) => identities::revoke(global, &args).await,
        Command::Certs(args) => certs::create(global, &args),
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
            None => roles::coordinator(global, &args).await,
        },
        Command::Worker(args) => roles::worker(global, &args).await,
        Command::Doctor(args) => doctor::doctor(global, &args).await,
        Command::Check(command) => check::run(global, command).await,
        Command::Bench(command) => bench::run(global, command).await,
        Command::Chaos(command) => chaos::run(global, command).await,
        Command::Packages(args) => packages::fill(global, &args),
        Command::Completions(args) => manual::completions(global, &args, spelling::command()),
        Command::Manual(args) => manual::pages(global, &args, spelling::command()),
        // `main` runs these itself, before it starts the runtime.
        Command::Exec
        | Command::StartOnHost(_)
        | Command::LeaderTask
        | Command::Rank
        | Command::Replica
        | Command::SelfTest { .. }
        | Command::TableReader
        | Command::CheckPart => Ok(()),
    }
}
