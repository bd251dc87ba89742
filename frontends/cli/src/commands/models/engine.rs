//! Chooses the engine with which `cluster serve` runs a language model.

use api::Name;
use api::spec::engine::{ENGINE_MODULE, ENGINE_VARIABLES, EngineRequest, TENSOR_PARALLEL_VARIABLE};
use cuda::Libraries;
use serve::ModelFiles;

use super::find::{LocatedModel, ModelLocation};
use crate::args::ServeArgs;
use crate::error::{ErrorContext, Result};

/// Applies the engine options. A built-in model that goes to vLLM gets a serving program.
pub(super) fn select_engine(model: &mut LocatedModel, args: &ServeArgs) -> Result<()> {
    let visible_gpus = (args.gpu || args.gpus.is_some()).then(find_visible_gpus).flatten();
    let request = EngineRequest {
        engine: args.engine,
        max_model_len: args.max_model_len.filter(|tokens| *tokens > 0),
        gpus: args.gpus,
        available_gpus: visible_gpus.map_or(u32::from(args.gpu), |(count, _)| count),
        gpu_bytes: visible_gpus.map(|(_, bytes)| bytes),
    };

    // A folder has no record with its algorithm, size and hash.
    let local_files = match &model.location {
        ModelLocation::Folder(path) if model.is_built_in => Some(ModelFiles::read(path)?),
        _ => None,
    };
    let mut algorithm = &model.kind;
    if let Some(files) = &local_files {
        algorithm = &files.descriptor.algorithm;
        model.info.bytes = files.weights.byte_len();
    }

    let name: Name = "model".parse()?;
    request.apply(&name, algorithm, &mut model.info).or_usage(format!("model `{}`", model.id))?;

    // No worker limits the visible GPUs here, so the engine always needs their number.
    if let Some((program, gpus)) = model.info.program.as_mut().zip(args.gpus)
        && program.module() == Some(ENGINE_MODULE)
    {
        program.environment.insert(TENSOR_PARALLEL_VARIABLE.into(), gpus.to_string());
    }

    if model.is_built_in && model.info.needs_conversion() {
        model.is_built_in = false;
        // The model has no code, but its author's variables could make Python run some.
        if model.untrusted_author.is_some() && !args.trust_code {
            model
                .info
                .environment_mut()
                .retain(|name, _| ENGINE_VARIABLES.contains(&name.as_str()));
            model.untrusted_author = None;
        }

        if let Some(files) = local_files {
            model.info.sha256 = files.weights.sha256()?;
        }
        if let ModelLocation::Folder(path) = &mut model.location
            && path.is_file()
        {
            *path = path.with_file_name(".");
        }
    }
    Ok(())
}

/// Returns the number of visible GPUs and the first one's memory, without opening them.
fn find_visible_gpus() -> Option<(u32, u64)> {
    let libraries = Libraries::from_environment().ok()?;
    Some((libraries.gpu_count().ok()?, libraries.properties(0).ok()?.memory as u64))
}
