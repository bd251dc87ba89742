//! `cluster monitor create`, and the `monitor` table of a pipeline step.

use api::Name;
use api::protocol::command::Apply;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::pipeline::RunSpec;
pub use requests::monitor::Create;

use crate::args::Global;
use crate::commands::table;
use crate::context::files;
use crate::error::{CliError, Result};

pub(super) async fn apply(
    global: &Global,
    args: &Create,
    on_violation: Option<Child>,
) -> Result<Apply> {
    Ok(requests::monitor::apply(args, &files(global).await, on_violation)?)
}

/// Builds the pipeline step that creates or replaces the monitor described by `table`. The
/// `on-violation` pipeline need not be saved yet, so it can be the one that contains this step.
pub async fn step(global: &Global, origin: &str, mut table: toml::Table) -> Result<Child> {
    let Some(toml::Value::String(endpoint)) = table.remove("endpoint") else {
        return Err(CliError::usage(format!("{origin}: [monitor]: expected endpoint = \"NAME\"")));
    };

    let args: Create = table::options(origin, "monitor create", &table, vec![endpoint])?;
    let run = args.on_violation.as_deref().map(str::parse::<Name>).transpose()?;
    apply(global, &args, run.map(|name| Child::Record(RunSpec::new(name).start())))
        .await
        .map(Child::Record)
}
