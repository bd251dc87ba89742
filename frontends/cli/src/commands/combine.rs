//! `cluster combine` joins several registered models into one multi-container model.

use api::protocol::command::ApplyRequest;
use api::records::KIND_MODEL;
use api::spec::model::ContainerChain;
use api::{Name, now_ms};
use clap::Args;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::model::{self, ModelCombination, ModelSpec};
use serde_json::json;
use store::{Store, keys};

use super::{import, models, table, versions};
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;
use crate::task_handlers::combine::combine_models;

/// Arguments of `cluster combine`.
#[derive(Debug, Args)]
pub struct CombineArgs {
    /// The models in order, at most 15. CONTAINER=MODEL names the container differently from its
    /// model.
    #[arg(required = true, num_args = 2.., value_name = "MODEL")]
    models: Vec<String>,
    /// Name of the new model.
    #[arg(long)]
    name: Name,
    /// Let each request choose one container (`cluster predict --container`) [default: each
    /// container's response is the next one's request].
    #[arg(long)]
    direct: bool,
}

/// Registers the combined model. It gets copies of the source models' files, and so does not depend
/// on those models.
pub async fn combine(global: &GlobalArgs, args: &CombineArgs) -> Result<()> {
    let combination = ModelCombination { models: args.models.clone(), is_direct: args.direct };
    let containers = combination.containers().map_err(CliError::usage)?;
    let (access, store_config) = ClusterAccess::find(global)?;
    let client = RecordReader::open(global, &access).await?;

    let mut chain = ContainerChain { is_direct: args.direct, containers: Vec::new() };
    for (name, reference) in containers {
        let record =
            models::resolve_ready_version(global, &client, reference, client.is_live()).await?;
        chain.containers.push(model::to_container(&name, record).map_err(CliError::usage)?);
    }

    let store = Store::open(&store_config, &store_config.uri)?;
    let chain_description = chain.to_string();
    let key = keys::imported_model(&format!("{}-{}-{}", args.name, now_ms(), store::nonce()));
    let name = args.name.clone();
    let staging = import::create_staging_dir(global, &access)?;
    let model_info =
        combine_models(&store, staging.path(), model::CombineInput { name, key, chain }).await?;
    let record = client.register(args.name.clone(), "", model_info).await?;

    let id = &record.id;
    let message =
        format!("combined `{id}`: {chain_description}; serve it with: cluster deploy {id}");
    output::print_result(global, &versions::version_to_json(&record, None), &message);
    Ok(())
}

/// Parses a pipeline's `combine` step.
pub(super) fn parse_step(origin: &str, mut step_settings: toml::Table) -> Result<ChildSpec> {
    let models = step_settings.remove("models").and_then(|it| it.try_into::<Vec<String>>().ok());
    let models =
        models.ok_or_else(|| CliError::usage("expected models = [\"FIRST\", \"SECOND\"]"))?;
    let CombineArgs { models, name, direct } =
        table::parse_options(origin, "combine", &step_settings, models)?;

    let combination = ModelCombination { models, is_direct: direct };
    combination.containers().map_err(CliError::usage)?;
    let spec = ModelSpec { combination: Some(combination), ..ModelSpec::default() };
    Ok(ChildSpec::Record(ApplyRequest::new(KIND_MODEL, name, json!(spec))))
}
