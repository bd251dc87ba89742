//! The commands. Each file has the commands of one subject.

mod algorithms;
pub mod bench;
mod certs;
mod chaos;
mod checkpoints;
mod cost;
mod data;
mod delete;
mod down;
mod example;
mod export;
mod flight;
mod import;
mod jobs;
mod join;
mod launch;
mod manual;
mod models;
mod plan;
mod roles;
mod run;
mod source;
mod submit;
mod up;
mod workers;

pub use self::roles::own_program;
pub use self::run::{exec, start_on_host};
use crate::args::{Cli, Command, DataCommand};
use crate::aws;
use crate::error::Result;

/// Runs a command to its end.
pub async fn run(cli: Cli) -> Result<()> {
    let global = &cli.global;
    match cli.command {
        Command::Example(args) => example::example(global, &args),
        Command::Up(args) => up::up(global, &args).await,
        Command::Down => down::down(global).await,
        Command::Submit(args) => submit::submit(global, &args).await,
        Command::Plan(args) => plan::show(global, &args).await,
        Command::Resume(args) => submit::resume(global, &args).await,
        Command::Run(args) => run::run(global, &args).await,
        Command::Jobs(args) => jobs::list(global, &args).await,
        Command::Job(args) => jobs::show(global, &args.name).await,
        Command::Logs(args) => jobs::logs(global, &args).await,
        Command::Follow(args) => jobs::watch(global, &args.name).await,
        Command::Flight(args) => flight::show(global, &args).await,
        Command::Stop(args) => jobs::stop(global, &args).await,
        Command::Delete(args) => delete::delete(global, &args).await,
        Command::Workers => workers::list(global).await,
        Command::Drain(args) => workers::drain(global, &args).await,
        Command::Undrain(args) => workers::undrain(global, &args).await,
        Command::Status => jobs::status(global).await,
        Command::Checkpoints(args) => checkpoints::list(global, &args.name).await,
        Command::Checkpoint(command) => checkpoints::run(global, command).await,
        Command::Models => models::list(global).await,
        Command::Import(args) => import::import(global, &args).await,
        Command::Endpoints => models::endpoints(global).await,
        Command::Deploy(args) => models::deploy(global, &args).await,
        Command::Serve(args) => models::serve(global, &args).await,
        Command::Predict(args) => models::predict(global, &args).await,
        Command::Export(args) => export::export(global, &args).await,
        Command::Download(args) => export::download(global, &args).await,
        Command::Data(DataCommand::Check(args)) => data::check(global, &args).await,
        Command::Data(DataCommand::Pack(args)) => data::pack(global, &args),
        Command::Algorithms(args) => algorithms::show(global, &args),
        Command::Certs(args) => certs::create(global, &args),
        Command::Env(args) => aws::env(global, &args).await,
        Command::Invite(args) => join::invite(global, &args),
        Command::Join(args) => join::join(global, &args).await,
        Command::Launch(args) => launch::launch(global, &args),
        Command::Coordinator(args) => roles::coordinator(global, &args).await,
        Command::Worker(args) => roles::worker(global, &args).await,
        Command::Bench(command) => bench::run(global, command).await,
        Command::Chaos(command) => chaos::run(global, command).await,
        Command::Completions(args) => manual::completions(global, &args),
        Command::Manual(args) => manual::pages(global, &args),
        // `main` runs these itself, before it starts the runtime.
        Command::Exec
        | Command::StartOnHost(_)
        | Command::Rank
        | Command::Replica
        | Command::SelfTest => Ok(()),
    }
}
