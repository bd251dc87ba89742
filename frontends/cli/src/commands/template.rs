//! Builds the template from which a schedule or a trigger creates each run.

use api::spec::command::FolderIsolation;
use coordinator_core::kinds::child::ChildSpec;

use super::{job_file, library, run, transform, tune};
use crate::args::{GlobalArgs, RunArgs, SubmitArgs};
use crate::commands::submitted_file::SubmittedFile;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};

/// Builds the template for a file, or for the saved pipeline of that name. Only pipelines accept
/// `parameters`.
pub async fn from_file(
    global: &GlobalArgs,
    args: &SubmitArgs,
    parameters: &[String],
) -> Result<ChildSpec> {
    let path = &args.job.path;
    let path_or_name = args.job.path.to_string_lossy();
    let is_name = !path.is_file() && path_or_name.parse::<api::Name>().is_ok();
    let submitted_file = if is_name { SubmittedFile::Pipeline } else { SubmittedFile::read(path) };
    if submitted_file.is_pipeline() {
        if args.experiment.is_some() {
            return Err(CliError::usage(
                "a pipeline does not accept --experiment: set it in its steps",
            ));
        }
        return super::pipeline::to_child_record(
            global,
            &path_or_name,
            &args.job.overrides,
            parameters,
        )
        .await;
    }

    if !parameters.is_empty() {
        return Err(CliError::usage(format!(
            "--param: `{path_or_name}` is not a pipeline; use --set to change its values"
        )));
    }

    match submitted_file {
        SubmittedFile::Flow => super::flow::to_child_workload(&super::flow::args_from_submit(args)),
        SubmittedFile::Search => tune::build_child(global, &tune::args_from_file(args)?).await,
        SubmittedFile::Transform(file) => {
            transform::build_child(global, &transform::args_from_file(args, file)?).await
        }
        // A trigger cannot be scheduled. Parse a file with both `[trigger]` and `[run]` as a
        // command, so that the error names `[trigger]` as a stray section.
        SubmittedFile::Run(file) | SubmittedFile::Trigger(file) if file.contains_key("run") => {
            from_command(global, &run::args_from_file(args, file)?).await
        }
        _ => job_template(global, args).await,
    }
}

async fn job_template(global: &GlobalArgs, args: &SubmitArgs) -> Result<ChildSpec> {
    let mut job = job_file::read_job_to_submit(global, &args.job).await?;
    super::data::check_local_data(&job, Some(job_file::MAX_CHECKED_BYTES))?;
    Box::pin(super::models::kept_base::keep_base_model(global, &mut job)).await?;
    job.experiment = args.experiment.clone().or(job.experiment);
    Ok(ChildSpec::Workload(library::to_workload(job)?))
}

/// Builds the template for a command, given the options of `cluster run`.
pub async fn from_command(global: &GlobalArgs, args: &RunArgs) -> Result<ChildSpec> {
    if args.local {
        return Err(CliError::usage("a schedule needs a cluster: omit --local"));
    }
    if args.name.is_none() {
        return Err(CliError::usage("its runs need a name: add --name NAME, or `name` in [run]"));
    }

    let (command, secrets) = run::read_command(args)?;
    let (access, store) = ClusterAccess::find(global)?;
    let mut command =
        run::prepare_for_cluster(global, args, command, secrets, &access, &store).await?;
    command.folder_isolation =
        (command.source.is_none() && !args.shared_folder).then_some(FolderIsolation::Run);
    Ok(ChildSpec::Workload(command.into()))
}
