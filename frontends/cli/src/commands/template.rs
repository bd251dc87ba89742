//! Builds the template from which a schedule or a trigger creates each run.

use api::spec::command::Apart;
use coordinator_core::kinds::child::Child;

use super::{job_file, library, run, transform, tune};
use crate::args::{Global, Run, Submit};
use crate::commands::submitted_file::SubmittedFile;
use crate::context::Access;
use crate::error::{CliError, Result};

/// Builds the template for a file, or for the saved pipeline of that name. Only pipelines accept
/// `parameters`.
pub async fn of_file(global: &Global, args: &Submit, parameters: &[String]) -> Result<Child> {
    let (path, text) = (&args.job.path, args.job.path.to_string_lossy());
    let is_name = !path.is_file() && text.parse::<api::Name>().is_ok();
    let submitted = if is_name { SubmittedFile::Pipeline } else { SubmittedFile::read(path) };
    if submitted.is_pipeline() {
        if args.experiment.is_some() {
            return Err(CliError::usage("a pipeline takes no --experiment: name it in its steps"));
        }
        return super::pipeline::child(global, &text, &args.job.overrides, parameters).await;
    }

    if !parameters.is_empty() {
        return Err(CliError::usage(format!(
            "--param: `{text}` is no pipeline; --set changes a value of it"
        )));
    }

    match submitted {
        SubmittedFile::Flow => super::flow::child(&super::flow::of_file(args)),
        SubmittedFile::Search => tune::child(global, &tune::of_file(args)?).await,
        SubmittedFile::Transform(file) => {
            transform::child(global, &transform::of_file(args, file)?).await
        }
        // A trigger cannot be scheduled, so `[trigger]` next to `[run]` is reported as a stray section.
        SubmittedFile::Run(file) | SubmittedFile::Trigger(file) if file.contains_key("run") => {
            of_command(global, &run::of_file(args, file)?).await
        }
        _ => job_template(global, args).await,
    }
}

async fn job_template(global: &Global, args: &Submit) -> Result<Child> {
    let mut job = job_file::load_job(global, &args.job).await?;
    job.experiment = args.experiment.clone().or(job.experiment);
    Ok(Child::Workload(library::workload(job)?))
}

/// Builds the template for a command, given the options of `cluster run`.
pub async fn of_command(global: &Global, args: &Run) -> Result<Child> {
    if args.local {
        return Err(CliError::usage("a schedule needs a cluster: leave out --local"));
    }
    if args.name.is_none() {
        return Err(CliError::usage("its runs need a name: add --name NAME, or `name` in [run]"));
    }

    let (command, (access, store)) = (run::read(args)?, Access::find(global)?);
    let mut command = run::for_cluster(global, args, command, &access, &store).await?;
    command.apart = (command.source.is_none() && !args.shared_folder).then_some(Apart::Run);
    Ok(Child::Workload(command.into()))
}
