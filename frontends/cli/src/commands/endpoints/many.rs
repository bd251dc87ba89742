//! `cluster deploy --many`: one endpoint for all the models in a folder.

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

/// Where handlers look for their script and its requirements.
const SCRIPT: &str = "code/inference.py";
const REQUIREMENTS: &str = "code/requirements.txt";

#[derive(Debug, Args)]
pub(super) struct Many {
    /// MODEL is a folder or s3://BUCKET/PREFIX with many models: files, archives or folders. Each request names one.
    #[arg(long)]
    pub(super) many: bool,
    /// With --many: the script for all of them, or a folder with inference.py and requirements.txt.
    #[arg(long, value_name = "PATH", requires = "many")]
    code: Option<PathBuf>,
    /// The memory in which each replica keeps many models, with their program; 0: half of its share of the host
    /// [default: unchanged].
    #[arg(long, value_name = "SIZE")]
    model_memory: Option<ByteSize>,
    /// The disk on which it keeps their files; 0: a quarter of what is free [default: unchanged].
    #[arg(long, value_name = "SIZE")]
    model_disk: Option<ByteSize>,
}

impl Many {
    /// The changes of [`api::spec::serving::Serving`].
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

    /// Makes the model that stands for all those in a place. The same place and code are the same version.
    pub(super) async fn register(
        &self,
        (access, section): (&Access, &StoreSection),
        client: &ClusterClient,
        (name, place): (&Name, &str),
    ) -> Result<ModelId> {
        let prefix = self.prefix(place)?;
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

    /// The address of the models, as replicas need it.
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

/// The name of the endpoint for the models in a place.
pub(super) fn name(place: &str) -> Result<Name> {
    let last = place.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    last.parse().map_err(|_| {
        CliError::usage(format!("`{last}` cannot be the name of an endpoint: give one with --name"))
    })
}

/// Puts a script, or the files of a folder that are not ignored, in their place in the folder `to`.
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
