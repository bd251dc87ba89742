//! `cluster adapt` creates a new version of a language model by adding or removing LoRA adapters,
//! or by merging one into the weights.

use std::path::Path;

use algorithms::{AdapterEditor, AlgorithmError, DetachedAdapter, is_peft_folder};
use api::Name;
use clap::Args;
use coordinator_core::kinds::model;
use store::keys::MODEL_DESCRIPTOR;

use super::import::{self, create_staging_dir};
use super::models;
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::hub::{HubUri, model_name_from_stem};
use crate::output;
use crate::reader::RecordReader;

/// Arguments of `cluster adapt`.
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("changes").required(true).multiple(true)))]
pub struct AdaptArgs {
    /// A registered language model, or a folder with model.json and the weights.
    model: String,
    /// Add a LoRA adapter under this name. SOURCE is a folder saved by PEFT, or a model. From a
    /// model, the adapter with this name is taken, or else its default adapter.
    #[arg(long, value_name = "NAME=SOURCE", value_parser = parse_named_source, group = "changes")]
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
    /// Add adapters even if they come with extra weights, or with another tokenizer or chat
    /// template. These are not used.
    #[arg(long)]
    ignore_files: bool,
}

fn parse_named_source(text: &str) -> Result<(String, String), &'static str> {
    let (name, source) = text.split_once('=').ok_or("expected NAME=SOURCE")?;
    Ok((name.into(), source.into()))
}

/// Runs `cluster adapt MODEL`.
pub async fn adapt(global: &GlobalArgs, args: &AdaptArgs) -> Result<()> {
    let (access, store_config) = ClusterAccess::find(global)?;
    let mut model = open_model(global, &args.model).await?;

    let is_folder = models::is_path(&args.model, Path::new(&args.model));
    let base_name = model::parse_name(&args.model).ok().filter(|_| !is_folder);
    let base_name = base_name
        .or(HubUri::parse(&args.model)?.and_then(|it| model_name_from_stem(it.stem()).ok()));
    let name = args.name.clone().or(base_name).ok_or_else(|| {
        CliError::usage(format!("cannot derive a model name from `{}`", args.model))
            .with_hint("give it a name with --name")
    })?;

    let original_default = model.default_adapter().to_owned();
    args.remove.iter().try_for_each(|name| model.remove(name))?;
    for (name, source) in &args.add {
        let adapter = load_adapter(global, &model, name, source).await?;
        // `Ok(false)` means that the adapter's base model is unknown, and an error that it is a
        // different model.
        match model.is_base_of(&adapter) {
            Ok(false) if !args.ignore_base => eprintln!(
                "warning: the shapes of `{source}` match, but nothing shows that it was trained on this model"
            ),
            Err(error) if !args.ignore_base => {
                let hint = "add it to that model, or use --ignore-base if the weights are the \
                            same; they differ after --merge, and an adapter that is merged in \
                            would be applied twice";
                return Err(model_error(source, &error).with_hint(hint));
            }
            _ => {}
        }

        if !adapter.mismatches.is_empty() && !args.ignore_files {
            let message = format!(
                "the adapter `{source}` may not respond as it did in training: {}",
                adapter.mismatches.join("; ")
            );
            let hint = "merge the adapter into the model that it was trained on and import the \
                        result with these files, or add --ignore-files to go without them";
            return Err(CliError::usage(message).with_hint(hint));
        }

        for warning in adapter.mismatches.iter().chain(&adapter.warnings) {
            eprintln!("warning: `{source}`: {warning}");
        }
        model.add(name, adapter)?;
    }

    // If the default adapter was replaced under the same name, its replacement is the default.
    let surviving_default =
        Some(&original_default).filter(|name| model.adapter_names().contains(name));
    if let Some(name) = args.merge.as_ref().or(args.default.as_ref()).or(surviving_default) {
        model.set_default_adapter(name)?;
    }

    let adapter_names = model.adapter_names();
    let selected_adapter = model.default_adapter().to_owned();
    let adapter_summary = match &args.merge {
        None if adapter_names.is_empty() => "without adapters".into(),
        None => format!(
            "with the adapters {}; the default is `{selected_adapter}`",
            adapter_names.join(", ")
        ),
        Some(_) => format!("with the weights of `{selected_adapter}`, without adapters"),
    };

    let staging_dir = create_staging_dir(global, &access)?;
    let bytes = if args.merge.is_some() {
        model.estimated_merged_bytes()?
    } else {
        model.estimated_bytes()
    };
    import::check_staging_space(staging_dir.path(), Some(&store_config), bytes)?;

    let weights_path = staging_dir.path().join("model.safetensors");
    let write_error = || format!("cannot write `{}`", weights_path.display());
    let file = std::fs::File::create(&weights_path).or_internal(write_error())?;
    let write_weights =
        if args.merge.is_some() { AdapterEditor::write_merged } else { AdapterEditor::write };
    let bar = output::progress_bar("writing the model");
    bar.set_length(bytes);
    let write_result = write_weights(model, &mut bar.wrap_write(&file));
    bar.finish_and_clear();

    let descriptor = write_result?;
    let json = serde_json::to_vec_pretty(&descriptor).or_internal(write_error())?;
    std::fs::write(staging_dir.path().join(MODEL_DESCRIPTOR), json).or_internal(write_error())?;

    let cluster = RecordReader::open(global, &access).await?;
    let files =
        import::upload_converted_model(&cluster, &store_config, &name, staging_dir.path()).await?;
    let size = output::format_bytes(files.artifact.bytes);
    let record =
        import::register_upload(&cluster, &store_config, name, files, staging_dir.path()).await?;

    let message = format!("created `{}` ({size}) {adapter_summary}", record.id);
    output::print_result(global, &super::versions::version_to_json(&record, None), &message);
    Ok(())
}

async fn open_model(global: &GlobalArgs, model: &str) -> Result<AdapterEditor> {
    let files = models::load_built_in_files(global, model).await?;
    files.verify_shards()?;
    AdapterEditor::new(&files.descriptor, &files.weights)
        .map_err(|error| model_error(model, &error))
}

/// Loads the adapter that `--add NAME=SOURCE` refers to.
async fn load_adapter(
    global: &GlobalArgs,
    model: &AdapterEditor,
    name: &str,
    source: &str,
) -> Result<DetachedAdapter> {
    let path = Path::new(source);
    let is_peft_file =
        path.ends_with("adapter_model.safetensors") || path.ends_with("adapter_config.json");
    let folder = path.parent().filter(|_| is_peft_file).unwrap_or(path);
    if is_peft_folder(folder) {
        return Ok(model.read_peft(folder)?);
    }

    let hint = "SOURCE is a folder with PEFT's adapter_config.json, or a model with an adapter";
    let mut source_model =
        open_model(global, source).await.map_err(|error| error.with_hint(hint))?;
    if source_model.adapter_names().iter().any(|adapter_name| adapter_name == name) {
        source_model.set_default_adapter(name)?;
    }
    model.read_from_model(&source_model).map_err(|error| model_error(source, &error))
}

fn model_error(name: &str, error: &AlgorithmError) -> CliError {
    CliError::usage(format!("`{name}`: {error}"))
}
