//! `cluster deploy --many` creates a multi-model endpoint, which serves all the models in a folder.

use std::fs;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::protocol::events::ModelArtifact;
use api::spec::command::{CommandSpec, PythonSpec};
use api::units::ByteSize;
use api::{ModelId, Name};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::model;
use serde_json::{Value, json};

use crate::commands::{import, run, source};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};

/// The paths at which inference handlers expect the script and its requirements.
const SCRIPT_PATH: &str = "code/inference.py";
const REQUIREMENTS_PATH: &str = "code/requirements.txt";

#[derive(Debug, Args)]
pub(super) struct MultiModelFlags {
    /// MODEL is a folder or s3://BUCKET/PREFIX with many models: files, archives or folders. Each request names one.
    #[arg(long)]
    pub(super) many: bool,
    /// With --many: the inference script for all models, or a folder with inference.py and
    /// requirements.txt.
    #[arg(long, value_name = "PATH", requires = "many")]
    code: Option<PathBuf>,
    /// Memory per replica for loaded models and their program; 0 means half of the replica's share
    /// of the host [default: unchanged].
    #[arg(long, value_name = "SIZE")]
    model_memory: Option<ByteSize>,
    /// Disk space per replica for model files; 0 means a quarter of the free space [default:
    /// unchanged].
    #[arg(long, value_name = "SIZE")]
    model_disk: Option<ByteSize>,
}

impl MultiModelFlags {
    /// Returns the JSON patch entries for [`api::spec::serving::ServingOptions`].
    pub(super) fn patch_entries(&self) -> impl Iterator<Item = (String, Value)> {
        let limits = [("model_memory", self.model_memory), ("model_disk", self.model_disk)];
        let null_if_zero = |size: ByteSize| json!((size.0 > 0).then_some(size));
        limits.into_iter().filter_map(move |(name, size)| Some((name.into(), null_if_zero(size?))))
    }

    /// Rejects `--model-memory` and `--model-disk` for a single model, where they would have no
    /// effect.
    pub(super) fn check_limits_apply(
        &self,
        id: &ModelId,
        model_info: &ModelArtifact,
    ) -> Result<()> {
        if model_info.multi_model_uris().next().is_some()
            || self.patch_entries().all(|(_, value)| value.is_null())
        {
            return Ok(());
        }
        let message =
            format!("`{id}` is a single model, so --model-memory and --model-disk have no effect");
        Err(CliError::usage(message)
            .with_hint("these options apply to `cluster deploy FOLDER --many`"))
    }

    /// Registers one model that represents all the models at `location`. Registering the same
    /// location and code again returns the existing version.
    pub(super) async fn register(
        &self,
        access: &ClusterAccess,
        store_config: &StoreSection,
        client: &ClusterClient,
        name: &Name,
        location: &str,
    ) -> Result<ModelId> {
        let prefix = self.resolve_prefix(location)?;
        let model_dir = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
        if let Some(code) = &self.code {
            copy_code(code, model_dir.path(), access)?;
        }

        let mut program =
            CommandSpec { sagemaker: true, ..CommandSpec::new(name.clone(), Vec::new()) };
        if model_dir.path().join(REQUIREMENTS_PATH).is_file() {
            program.python =
                Some(PythonSpec { requirements: REQUIREMENTS_PATH.into(), force_reinstall: false });
        } else if access.is_local() {
            program.shell = run::active_shell_variables();
        }

        let model_info = import::upload_files(client, store_config, model_dir.path()).await?;
        let model_info = ModelArtifact {
            program: Some(program.into()),
            multi_model_uri: Some(prefix),
            ..model_info
        };
        let model_files = model::ModelFiles { algorithm: String::new(), artifact: model_info };
        Ok(model::id(
            &import::register_upload(
                client,
                store_config,
                name.clone(),
                model_files,
                model_dir.path(),
            )
            .await?,
        ))
    }

    /// Validates `location`, and returns it as the URI prefix that replicas load models from.
    fn resolve_prefix(&self, location: &str) -> Result<String> {
        let usage_error = |problem: &str| {
            CliError::usage(format!("--many: `{location}` {problem}"))
                .with_hint("pass a folder or s3://BUCKET/PREFIX that contains the models")
        };
        if location.contains("://") {
            store::buckets::split_uri(location)
                .ok_or_else(|| usage_error("is not an S3 prefix"))?;
            return Ok(format!("{}/", location.trim_end_matches('/')));
        }

        let folder = Path::new(location).canonicalize().ok();
        let folder = folder.filter(|folder| folder.is_dir() && folder.parent().is_some());
        let folder = folder.ok_or_else(|| usage_error("is not a folder"))?;

        let mut scripts =
            ["inference.py", SCRIPT_PATH].into_iter().map(|it| Path::new(location).join(it));
        if let Some(script) = scripts.find(|script| self.code.is_none() && script.is_file()) {
            let message = format!("found {}, which no model would use", script.display());
            return Err(CliError::usage(message).with_hint("pass it, or its folder, with --code"));
        }

        Ok(format!("file://{}/", folder.to_str().ok_or_else(|| usage_error("is not UTF-8"))?))
    }
}

/// Derives the endpoint's name from the last component of `location`.
pub(super) fn endpoint_name(location: &str) -> Result<Name> {
    let last_component = location.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    last_component.parse().map_err(|_| {
        CliError::usage(format!(
            "`{last_component}` is not a valid endpoint name: set one with --name"
        ))
    })
}

/// Copies a script, or the non-ignored files of a folder, to `code/` in `model_dir`.
fn copy_code(code: &Path, model_dir: &Path, access: &ClusterAccess) -> Result<()> {
    let script = model_dir.join(SCRIPT_PATH);
    let files: Vec<(PathBuf, PathBuf)> = if code.is_dir() {
        let (tree, _) = source::list_files_to_upload(code, access)?.dereference_links();
        tree.files().map(|(path, _)| (code.join(path), script.with_file_name(path))).collect()
    } else {
        vec![(code.to_owned(), script.clone())]
    };

    for (source_path, destination) in files {
        let result = fs::create_dir_all(destination.parent().unwrap_or(&destination))
            .and_then(|()| fs::copy(&source_path, destination));
        result.or_usage(format!("--code: cannot read `{}`", source_path.display()))?;
    }

    match script.exists() || model_dir.join(REQUIREMENTS_PATH).exists() {
        true => Ok(()),
        false => Err(CliError::usage(format!(
            "--code: `{}` has neither inference.py nor requirements.txt",
            code.display()
        ))),
    }
}
