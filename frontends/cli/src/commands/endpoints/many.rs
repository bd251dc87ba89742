//! `cluster deploy --many` creates a multi-model endpoint, which serves all the models in a folder.

use std::fs;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::protocol::events::ModelFact;
use api::spec::command::{CommandSpec, PythonSpec};
use api::units::ByteSize;
use api::{ModelId, Name};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::model;
use serde_json::{Value, json};

use crate::commands::{import, run, source};
use crate::context::Access;
use crate::error::{CliError, Context, Result};

/// The paths at which inference handlers expect the script and its requirements.
const SCRIPT: &str = "code/inference.py";
const REQUIREMENTS: &str = "code/requirements.txt";

#[derive(Debug, Args)]
pub(super) struct Many {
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

impl Many {
    /// Returns the JSON patch entries for [`api::spec::serving::Serving`].
    pub(super) fn patch(&self) -> impl Iterator<Item = (String, Value)> {
        let limits = [("model_memory", self.model_memory), ("model_disk", self.model_disk)];
        let value = |size: ByteSize| json!((size.0 > 0).then_some(size));
        limits.into_iter().filter_map(move |(name, size)| Some((name.into(), value(size?))))
    }

    /// Refuses limits that would have no effect.
    pub(super) fn check(&self, id: &ModelId, fact: &ModelFact) -> Result<()> {
        if fact.places().next().is_some() || self.patch().all(|(_, value)| value.is_null()) {
            return Ok(());
        }
        let text =
            format!("`{id}` is a single model, so --model-memory and --model-disk have no effect");
        Err(CliError::usage(text).with_hint("they are for `cluster deploy FOLDER --many`"))
    }

    /// Registers one model that represents all the models at `location`. The same location and code
    /// give the same version.
    pub(super) async fn register(
        &self,
        access: &Access,
        section: &StoreSection,
        client: &ClusterClient,
        name: &Name,
        location: &str,
    ) -> Result<ModelId> {
        let prefix = self.prefix(location)?;
        let files = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
        if let Some(code) = &self.code {
            copy_code(code, files.path(), access)?;
        }

        let mut program =
            CommandSpec { sagemaker: true, ..CommandSpec::new(name.clone(), Vec::new()) };
        if files.path().join(REQUIREMENTS).is_file() {
            program.python =
                Some(PythonSpec { requirements: REQUIREMENTS.into(), is_fresh: false });
        } else if access.is_here() {
            program.shell = run::active_shell();
        }

        let fact = import::store_files(client, section, files.path()).await?;
        let fact = ModelFact { program: Some(program.into()), many: Some(prefix), ..fact };
        let copy = (model::Files { algorithm: String::new(), fact }, files.path());
        Ok(model::id(&import::register_copy(client, section, name.clone(), copy).await?))
    }

    /// Validates `location`, and returns it as the URI prefix that replicas load models from.
    fn prefix(&self, place: &str) -> Result<String> {
        let wrong = |found: &str| {
            CliError::usage(format!("--many: `{place}` {found}"))
                .with_hint("give a folder or s3://BUCKET/PREFIX that contains the models")
        };
        if place.contains("://") {
            store::buckets::split(place).ok_or_else(|| wrong("is no prefix of S3"))?;
            return Ok(format!("{}/", place.trim_end_matches('/')));
        }

        let folder = Path::new(place).canonicalize().ok();
        let folder = folder.filter(|folder| folder.is_dir() && folder.parent().is_some());
        let folder = folder.ok_or_else(|| wrong("is no folder"))?;

        let mut scripts = ["inference.py", SCRIPT].into_iter().map(|it| Path::new(place).join(it));
        if let Some(script) = scripts.find(|script| self.code.is_none() && script.is_file()) {
            let text = format!("found {}, which no model would use", script.display());
            return Err(CliError::usage(text).with_hint("name it, or its folder, with --code"));
        }

        Ok(format!("file://{}/", folder.to_str().ok_or_else(|| wrong("is not UTF-8"))?))
    }
}

/// Derives the endpoint's name from the last component of `location`.
pub(super) fn name(place: &str) -> Result<Name> {
    let last = place.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    last.parse().map_err(|_| {
        CliError::usage(format!("`{last}` cannot be the name of an endpoint: give one with --name"))
    })
}

/// Copies a script, or the non-ignored files of a folder, to `code/` in `model_dir`.
fn copy_code(code: &Path, to: &Path, access: &Access) -> Result<()> {
    let script = to.join(SCRIPT);
    let files: Vec<(PathBuf, PathBuf)> = if code.is_dir() {
        let (tree, _) = source::list_for(code, access)?.without_links();
        tree.files().map(|(path, _)| (code.join(path), script.with_file_name(path))).collect()
    } else {
        vec![(code.to_owned(), script.clone())]
    };

    for (from, to) in files {
        let copied =
            fs::create_dir_all(to.parent().unwrap_or(&to)).and_then(|()| fs::copy(&from, to));
        copied.or_usage(format!("--code: cannot read `{}`", from.display()))?;
    }

    match script.exists() || to.join(REQUIREMENTS).exists() {
        true => Ok(()),
        false => Err(CliError::usage(format!(
            "--code: `{}` has neither inference.py nor requirements.txt",
            code.display()
        ))),
    }
}
