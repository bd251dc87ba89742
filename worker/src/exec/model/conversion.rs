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

impl StoredModel {
    /// Returns the folder that the program reads, given the folder with the stored files.
    pub(in crate::exec) fn convert_if_needed(&self, source: &Path) -> Result<PathBuf, ExecError> {
        let Some(cache) = &self.conversion_cache else { return Ok(source.to_owned()) };

        // The descriptor selects the tokenizer and the adapter that is merged into the weights.
        let descriptor_path = source.join(keys::MODEL_DESCRIPTOR);
        let descriptor = fs::read(&descriptor_path).map_err(file_error(&descriptor_path))?;
        let digest = Sha256::new().chain_update(&self.sha256).chain_update(descriptor).finalize();

        // A detour through bf16 would lose precision that these two types have.
        let dtype = match std::env::var(WEIGHTS_VARIABLE).as_deref() {
            Ok("f32" | "f16") => "f32",
            _ => "bf16",
        };
        let name = format!("{ENTRY_PREFIX}-{dtype}-{}", api::hex(digest));

        let convert = |entry: &Path| export(source, entry, dtype).map_err(ExecError::Conversion);
        let entry = ensure_with_progress(cache, &name, &EntryRecipe::new(&convert), ACTIVITY)?;
        Ok(entry.join(FILES_FOLDER))
    }
}

/// Exports the model into a cache entry.
fn export(source: &Path, entry: &Path, dtype: &str) -> io::Result<()> {
    fs::create_dir_all(entry)?;

    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--json", "export"]).arg(source).args(["--format", "safetensors"]);
    command.args(["--dtype", dtype, "--max-shard-size", "5GB"]);
    command.arg("--output").arg(entry.join(FILES_FOLDER));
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
