//! `cluster combine` joins several registered models into one multi-container model.

use api::protocol::command::Apply;
use api::records::KIND_MODEL;
use api::spec::model::Chain;
use api::{Name, now_ms};
use clap::Args;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model::{self, Combination, ModelSpec};
use serde_json::json;
use store::{Store, keys};

use super::{import, models, table, versions};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;
use crate::task_handlers::combine::join;

/// Arguments of `cluster combine`.
#[derive(Debug, Args)]
pub struct Combine {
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

/// Registers the combined model. The source models' files are copied, so it does not depend on
/// them.
pub async fn combine(global: &Global, args: &Combine) -> Result<()> {
    let asked = Combination { models: args.models.clone(), is_direct: args.direct };
    let containers = asked.containers().map_err(CliError::usage)?;
    let (access, section) = Access::find(global)?;
    let client = Reader::open(global, &access).await?;

    let mut chain = Chain { is_direct: args.direct, containers: Vec::new() };
    for (name, text) in containers {
        let found = models::ready(global, &client, text, client.is_live()).await?;
        chain.containers.push(model::member(&name, found).map_err(CliError::usage)?);
    }

    let (store, names) = (Store::open(&section, &section.uri)?, chain.to_string());
    let key = keys::imported_model(&format!("{}-{}-{}", args.name, now_ms(), store::nonce()));
    let (name, staging) = (args.name.clone(), import::staging(global, &access)?);
    let fact = join(&store, staging.path(), model::Combine { name, key, chain }).await?;
    let record = client.register(args.name.clone(), "", fact).await?;

    let id = &record.id;
    let text = format!("combined `{id}`: {names}; serve it with: cluster deploy {id}");
    output::result(global, &versions::document(&record, None), &text);
    Ok(())
}

/// Parses a pipeline's `combine` step.
pub(super) fn step(origin: &str, mut keys: toml::Table) -> Result<Child> {
    let models = keys.remove("models").and_then(|it| it.try_into::<Vec<String>>().ok());
    let models =
        models.ok_or_else(|| CliError::usage("expected models = [\"FIRST\", \"SECOND\"]"))?;
    let Combine { models, name, direct } = table::options(origin, "combine", &keys, models)?;

    let asked = Combination { models, is_direct: direct };
    asked.containers().map_err(CliError::usage)?;
    let spec = ModelSpec { combines: Some(asked), ..ModelSpec::default() };
    Ok(Child::Record(Apply::new(KIND_MODEL, name, json!(spec))))
}
