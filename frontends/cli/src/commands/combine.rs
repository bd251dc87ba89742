//! `cluster combine`: makes one model with several containers from registered ones.

use std::path::Path;

use api::protocol::events::ModelFact;
use api::records::ModelRecord;
use api::spec::model::{CONTAINERS_MAX, Chain, Member};
use api::{Name, now_ms};
use clap::Args;
use coordinator_core::kinds::model::name_in;
use store::{Store, Tree, keys};

use super::{import, models, versions};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// `cluster combine`.
#[derive(Debug, Args)]
pub struct Combine {
    /// The models in their order, at most 15. CONTAINER=MODEL gives one another name than its own.
    #[arg(required = true, num_args = 2.., value_name = "MODEL")]
    models: Vec<String>,
    /// Name of the new model.
    #[arg(long)]
    name: Name,
    /// Each request names one of them (`cluster predict --container`) [default: the answer of each is the request of the next].
    #[arg(long)]
    direct: bool,
}

/// Copies the files of the models, so the new one does not depend on them.
pub async fn combine(global: &Global, args: &Combine) -> Result<()> {
    let count = args.models.len();
    if count > CONTAINERS_MAX {
        let text = format!("found {count} models, expected at most {CONTAINERS_MAX}");
        return Err(CliError::usage(text));
    }
    let (access, section) = Access::find(global)?;
    let client = Reader::open(global, &access).await?;
    let mut found: Vec<(Name, ModelRecord)> = Vec::new();
    for text in &args.models {
        let (name, model) = text.split_once('=').unwrap_or((text, text));
        let name = name_in(name).or_usage(format!("`{text}`"))?;
        if found.iter().any(|(other, _)| *other == name) {
            return Err(CliError::usage(format!("two containers have the name `{name}`"))
                .with_hint(format!("give one its own name, as in second={model}")));
        }
        let model = models::ready(global, &client, model, client.is_live()).await?;
        found.push((name, usable(model)?));
    }
    let store = Store::open(&section, &section.uri)?;
    let key = keys::imported_model(&format!("{}-{}-{}", args.name, now_ms(), store::nonce()));
    let mut chain = Chain { is_direct: args.direct, containers: Vec::new() };
    for (index, (name, model)) in found.into_iter().enumerate() {
        let (from, folder) = (Some(model.id().to_string()), import::staging(global, &access)?);
        let fact = copy(&store, model.fact, Chain::key(&key, index), folder.path()).await?;
        chain.containers.push(Member { name: name.to_string(), from, fact });
    }
    let names = chain.to_string();
    let fact = store::join_models(&args.name, key, chain);
    let record = client.register(args.name.clone(), "", fact).await?;
    let id = &record.id;
    let text = format!("combined `{id}`: {names}; serve it with: cluster deploy {id}");
    output::result(global, &versions::document(&record, None), &text);
    Ok(())
}

fn usable(model: ModelRecord) -> Result<ModelRecord> {
    let why = match &model.fact {
        ModelFact { chain: Some(_), .. } => "it has several itself; name their models",
        ModelFact { program: None, .. } if model.algorithm.is_empty() => {
            "it was made in a container image, or by an older version"
        }
        _ => return Ok(model),
    };
    Err(CliError::usage(format!("model `{}` cannot be a container: {why}", model.id())))
}

/// Copies the files of a model to the folder `key` of the store. `staging`: an empty folder of this host.
async fn copy(store: &Store, fact: ModelFact, key: String, staging: &Path) -> Result<ModelFact> {
    if fact.program.is_some() {
        Tree::of_model(store, &fact.key).await?.restore(store, staging, false).await?;
        store::import_model(store, staging, key.clone()).await?;
    } else {
        for name in [keys::MODEL_WEIGHTS, keys::MODEL_DESCRIPTOR] {
            let file = store.open_object(&format!("{}/{name}", fact.key)).await?;
            store
                .put_stream(&format!("{key}/{name}"), Some(file.bytes), file.read(0..file.bytes))
                .await?;
        }
    }
    Ok(ModelFact { key, ..fact })
}
