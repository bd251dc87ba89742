//! What each run of a schedule or a trigger is made from.

use api::spec::command::Apart;
use coordinator_core::kinds::child::Child;

use super::{job_file, library, run, transform, tune};
use crate::args::{Global, Run, Submit};
use crate::context::Access;
use crate::error::{CliError, Result};

/// What a file runs, or a pipeline that is saved under this name. `parameters`: those of a pipeline.
pub async fn of_file(global: &Global, args: &Submit, parameters: &[String]) -> Result<Child> {
    let (path, text) = (&args.job.path, args.job.path.to_string_lossy());
    let is_name = !path.is_file() && text.parse::<api::Name>().is_ok();
    if is_name || super::pipeline::is_file(path) {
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
    if let Some(flow) = super::flow::of_file(args) {
        return super::flow::child(&flow);
    }
    if let Some(search) = tune::of_file(args)? {
        return tune::child(global, &search).await;
    }
    if let Some(batch) = transform::of_file(args)? {
        return transform::child(global, &batch).await;
    }
    if let Some(run) = run::of_file(args)? {
        return of_command(global, &run).await;
    }
    let mut job = job_file::load_job(global, &args.job).await?;
    job.experiment = args.experiment.clone().or(job.experiment);
    Ok(Child::Workload(library::workload(job)?))
}

/// A command that runs many times.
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
