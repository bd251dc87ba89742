//! `cluster monitor create`, and the `monitor` table of a pipeline step.

use api::Name;
use api::protocol::command::ApplyRequest;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::pipeline::PipelineRunSpec;
pub use requests::monitor::CreateMonitorArgs;

use crate::args::GlobalArgs;
use crate::commands::table;
use crate::context::default_files_uri;
use crate::error::{CliError, Result};

pub(super) async fn build_request(
    global: &GlobalArgs,
    args: &CreateMonitorArgs,
    on_violation: Option<ChildSpec>,
) -> Result<ApplyRequest> {
    Ok(requests::monitor::build_request(args, &default_files_uri(global).await, on_violation)?)
}

/// Builds the pipeline step that creates or replaces the monitor described by `table`. The
/// `on-violation` pipeline need not be saved yet, so a step can name its own pipeline.
pub async fn parse_step(
    global: &GlobalArgs,
    origin: &str,
    mut table: toml::Table,
) -> Result<ChildSpec> {
    let Some(toml::Value::String(endpoint)) = table.remove("endpoint") else {
        return Err(CliError::usage(format!("{origin}: [monitor]: expected endpoint = \"NAME\"")));
    };

    let args: CreateMonitorArgs =
        table::parse_options(origin, "monitor create", &table, vec![endpoint])?;
    let pipeline_name = args.on_violation.as_deref().map(str::parse::<Name>).transpose()?;
    build_request(
        global,
        &args,
        pipeline_name.map(|name| ChildSpec::Record(PipelineRunSpec::new(name).start_request())),
    )
    .await
    .map(ChildSpec::Record)
}
