//! Converts a model from Cohort's format to Hugging Face's for vLLM, once per host.
//!
//! A `cluster export` process does the work, because the worker does not depend on a tensor
//! library. It parses the project's files, so it starts after `cluster exec` has dropped its
//! privileges.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use api::spec::engine::WEIGHTS_VARIABLE;
use serde_json::Value;
use sha2::{Digest, Sha256};
use store::keys;
use store::model_files::DISK_TOO_SMALL_CODE;

use super::progress::ensure_with_progress;
use super::{FILES_FOLDER, StoredModel};
use crate::exec::cache::EntryRecipe;
use crate::exec::seccomp::kill_on_parent_exit;
use crate::exec::{ExecError, file_error};

/// Starts the names of cache entries. Change it when older conversions must not be reused.
const ENTRY_PREFIX: &str = "huggingface-1";
const ACTIVITY: &str = "building a copy of the model for vLLM";
/// Has one PEFT folder per adapter, if the weights are the base model's. `vllm_settings.py` reads it.
const ADAPTERS_FOLDER: &str = "cohort_adapters";

impl StoredModel {
    /// Returns the folder that the program reads, given the folder with the stored files.
    pub(in crate::exec) fn convert_if_needed(&self, source: &Path) -> Result<PathBuf, ExecError> {
        let Some(cache) = &self.conversion_cache else { return Ok(source.to_owned()) };

        // The descriptor selects the tokenizer and the adapters.
        let descriptor_path = source.join(keys::MODEL_DESCRIPTOR);
        let descriptor = fs::read(&descriptor_path).map_err(file_error(&descriptor_path))?;
        let weight_format = std::env::var(WEIGHTS_VARIABLE).unwrap_or_default();
        let adapters = unmerged_adapters(&descriptor, &weight_format);
        let digest = Sha256::new().chain_update(&self.sha256).chain_update(descriptor).finalize();

        // A detour through bf16 would lose precision that these two types have.
        let dtype = match weight_format.as_str() {
            "f32" | "f16" => "f32",
            _ => "bf16",
        };
        let layout = if adapters.is_empty() { "" } else { "-lora" };
        let name = format!("{ENTRY_PREFIX}{layout}-{dtype}-{}", api::hex(digest));

        let convert =
            |entry: &Path| export(source, entry, dtype, &adapters).map_err(ExecError::Conversion);
        let entry = ensure_with_progress(cache, &name, &EntryRecipe::new(&convert), ACTIVITY)?;
        Ok(entry.join(FILES_FOLDER))
    }
}

/// Returns the model's adapters if vLLM can apply all of them per request, and otherwise none.
fn unmerged_adapters(descriptor: &[u8], weight_format: &str) -> Vec<String> {
    // `cluster export` reports a damaged descriptor.
    let descriptor: Value = serde_json::from_slice(descriptor).unwrap_or_default();
    python::vllm::supported_adapters(&descriptor["parameters"], weight_format)
}

/// Exports the model into a cache entry. Without `adapters`, the default adapter is merged.
fn export(source: &Path, entry: &Path, dtype: &str, adapters: &[String]) -> io::Result<()> {
    fs::create_dir_all(entry)?;
    let folder = entry.join(FILES_FOLDER);

    let mut options = vec!["--format", "safetensors", "--dtype", dtype, "--max-shard-size", "5GB"];
    if adapters.is_empty() {
        return run_export(source, &folder, &options);
    }

    // This export also validates the adapters' names, before they are used in paths.
    options.push("--adapter=base");
    run_export(source, &folder, &options)?;

    let adapters_folder = folder.join(ADAPTERS_FOLDER);
    fs::create_dir(&adapters_folder)?;
    for name in adapters {
        let adapter_option = format!("--adapter={name}");
        run_export(
            source,
            &adapters_folder.join(name),
            &["--format", "peft", adapter_option.as_str()],
        )?;
    }
    Ok(())
}

fn run_export(source: &Path, destination: &Path, options: &[&str]) -> io::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--json", "export"]).arg(source).args(options);
    command.arg("--output").arg(destination);
    kill_on_parent_exit(&mut command);

    let output = command.output()?;
    if output.status.success() {
        // These notes say which adapter was merged.
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        return Ok(());
    }

    // A killed process prints no error.
    let error: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let message = error["error"].as_str().map_or_else(|| output.status.to_string(), str::to_owned);
    if error["code"] == DISK_TOO_SMALL_CODE {
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Err(io::Error::other(message))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn adapters_stay_unmerged_only_within_the_limits_of_vllm() {
        for (rank, target, vocabulary, weight_format, expected_count) in [
            (512, "q_proj", 258_048, "f16", 2),
            (513, "q_proj", 100, "", 0),
            (8, "c_attn", 100, "", 0),
            (8, "q_proj", 258_049, "", 0),
            (8, "q_proj", 100, "f32", 0),
        ] {
            let descriptor = json!({ "parameters": {
                "architecture": { "vocabulary": vocabulary },
                "adapters": {
                    "legal": { "rank": 4, "targets": [target] },
                    "medical": { "rank": rank, "targets": [target] },
                },
            }});
            let adapters = unmerged_adapters(descriptor.to_string().as_bytes(), weight_format);
            assert_eq!(adapters.len(), expected_count, "{descriptor}");
        }
    }
}
