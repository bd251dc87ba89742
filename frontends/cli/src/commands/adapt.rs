//! `cluster adapt` creates a new version of a language model by adding or removing LoRA adapters,
//! or by merging one into the weights.

use std::path::Path;

use algorithms::{Adapting, AlgorithmError, Loose, is_peft_folder};
use api::Name;
use clap::Args;
use coordinator_core::kinds::model;
use store::keys::MODEL_DESCRIPTOR;

use super::import::{self, staging};
use super::models;
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::hub::{Address, name_after};
use crate::output;
use crate::reader::Reader;

/// Arguments of `cluster adapt`.
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("changes").required(true).multiple(true)))]
pub struct Adapt {
    /// A registered language model, or a folder with model.safetensors and model.json.
    model: String,
    /// Add a LoRA adapter under this name. SOURCE is a folder saved by PEFT, or a model. From a
    /// model, the adapter with this name is taken, or else its default adapter.
    #[arg(long, value_name = "NAME=SOURCE", value_parser = named_source, group = "changes")]
    add: Vec<(String, String)>,
    /// Remove an adapter, before any is added.
    #[arg(long, value_name = "NAME", group = "changes")]
    remove: Vec<String>,
    /// The adapter for requests that do not name one, or `base` for no adapter.
    #[arg(long, value_name = "NAME", group = "changes")]
    default: Option<String>,
    /// Merge this adapter into the weights and drop all adapters. `base` only drops them.
    #[arg(long, value_name = "NAME", group = "changes", conflicts_with = "default")]
    merge: Option<String>,
    /// The name of the new model [default: MODEL's name].
    #[arg(long)]
    name: Option<Name>,
    /// Add adapters even if they were trained on another model with the same shapes.
    #[arg(long)]
    ignore_base: bool,
}

fn named_source(text: &str) -> Result<(String, String), &'static str> {
    let (name, source) = text.split_once('=').ok_or("expected NAME=SOURCE")?;
    Ok((name.into(), source.into()))
}

/// Runs `cluster adapt MODEL`.
pub async fn adapt(global: &Global, args: &Adapt) -> Result<()> {
    let (access, section) = Access::find(global)?;
    let mut model = open(global, &args.model).await?;

    let is_folder = models::is_path(&args.model, Path::new(&args.model));
    let own = model::name_in(&args.model).ok().filter(|_| !is_folder);
    let own = own.or(Address::parse(&args.model)?.and_then(|it| name_after(it.stem()).ok()));
    let name = args.name.clone().or(own).ok_or_else(|| {
        CliError::usage(format!("cannot name a model after `{}`", args.model))
            .with_hint("give it a name with --name")
    })?;

    let default = model.chosen().to_owned();
    args.remove.iter().try_for_each(|name| model.remove(name))?;
    for (name, source) in &args.add {
        let loose = read(global, &model, name, source).await?;
        match model.is_base_of(&loose) {
            Ok(false) if !args.ignore_base => eprintln!(
                "warning: the shapes of `{source}` fit, but nothing shows that it was trained on this model"
            ),
            Err(error) if !args.ignore_base => {
                let hint = "add it to that model, or use --ignore-base if the weights are the same; \
                            they are not after --merge, and an adapter that is merged in would be applied twice";
                return Err(about(source, &error).with_hint(hint));
            }
            _ => {}
        }

        loose.warnings.iter().for_each(|warning| eprintln!("warning: `{source}`: {warning}"));
        model.add(name, loose)?;
    }

    // If the default adapter was replaced under the same name, its replacement is the default.
    let default = Some(&default).filter(|name| model.names().contains(name));
    if let Some(name) = args.merge.as_ref().or(args.default.as_ref()).or(default) {
        model.choose(name)?;
    }

    let (names, chosen) = (model.names(), model.chosen().to_owned());
    let contents = match &args.merge {
        None if names.is_empty() => "without adapters".into(),
        None => format!("with the adapters {}; the default is `{chosen}`", names.join(", ")),
        Some(_) => format!("with the weights of `{chosen}`, without adapters"),
    };

    let folder = staging(global, &access)?;
    let weights = folder.path().join("model.safetensors");
    let unwritable = || format!("cannot write `{}`", weights.display());
    let mut file = std::fs::File::create(&weights).or_internal(unwritable())?;
    let write = if args.merge.is_some() { Adapting::write_merged } else { Adapting::write };
    let descriptor = write(model, &mut file)?;
    let json = serde_json::to_vec_pretty(&descriptor).or_internal(unwritable())?;
    std::fs::write(folder.path().join(MODEL_DESCRIPTOR), json).or_internal(unwritable())?;

    let cluster = Reader::open(global, &access).await?;
    let files = import::store(&cluster, &section, &name, folder.path()).await?;
    let size = output::bytes(files.fact.bytes);
    let record = import::register_copy(&cluster, &section, name, (files, folder.path())).await?;

    let text = format!("made `{}` ({size}) {contents}", record.id);
    output::result(global, &super::versions::document(&record, None), &text);
    Ok(())
}

async fn open(global: &Global, model: &str) -> Result<Adapting> {
    let files = models::find(global, model).await?;
    Adapting::new(&files.descriptor, &files.weights).map_err(|error| about(model, &error))
}

/// Loads the adapter that `--add NAME=SOURCE` refers to.
async fn read(global: &Global, model: &Adapting, name: &str, source: &str) -> Result<Loose> {
    let path = Path::new(source);
    let is_part =
        path.ends_with("adapter_model.safetensors") || path.ends_with("adapter_config.json");
    let folder = path.parent().filter(|_| is_part).unwrap_or(path);
    if is_peft_folder(folder) {
        return Ok(model.read_peft(folder)?);
    }

    let hint = "SOURCE is a folder with PEFT's adapter_config.json, or a model with an adapter";
    let mut other = open(global, source).await.map_err(|error| error.with_hint(hint))?;
    if other.names().iter().any(|own| own == name) {
        other.choose(name)?;
    }
    model.read_model(&other).map_err(|error| about(source, &error))
}

fn about(name: &str, error: &AlgorithmError) -> CliError {
    CliError::usage(format!("`{name}`: {error}"))
}
