//! Downloads models from the Hugging Face hub. The cache is shared with `huggingface_hub`, so a
//! file is downloaded only once for both.

mod client;
mod download;
pub mod pretrained;
mod uri;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use algorithms::import::{self, HubSource, PICKLE_FILES, PICKLE_ONLY_MESSAGE};
use api::{ExitClass, Name};
use serde_json::Value;

use crate::error::{CliError, ErrorContext, Result};
use client::HubClient;
pub use uri::HubUri;
use uri::{is_commit, is_safe_relative_path};

/// The files that an import reads besides config.json and the weights. The first is required.
const METADATA_FILES: [&str; 5] = [
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "generation_config.json",
    "chat_template.jinja",
];
const WEIGHTS_FILE: &str = "model.safetensors";
const INDEX_FILE: &str = "model.safetensors.index.json";
/// The hint for a model that the built-in engine does not support.
pub const UNSUPPORTED_MODEL_HINT: &str =
    "`cluster serve` and `cluster deploy` run it without an import, with vLLM or transformers";

/// Access to the Hugging Face hub and its local cache.
pub struct HuggingFaceHub {
    /// The client, or the reason why the hub may not be contacted.
    client: Result<HubClient, String>,
    cache: PathBuf,
}

/// A hub model resolved to one commit.
pub struct PinnedModel {
    /// The URI that the user requested.
    pub uri: HubUri,
    /// The repository, commit and file that the URI currently resolves to.
    pub source: HubSource,
}

/// A model in the cache.
pub struct CachedModel {
    /// The model's folder or GGUF file.
    pub path: PathBuf,
    /// Optional files that are not in the cache. The hub was unreachable, so it is unknown whether
    /// the model has them.
    pub possibly_missing: Vec<&'static str>,
}

impl CachedModel {
    /// Returns the model's path, unless the cache may lack a file that decides its special tokens.
    /// A missing chat template is no such risk, because chats are refused without one.
    pub fn into_complete_path(self) -> Result<PathBuf> {
        let mut missing = self.possibly_missing;
        missing.retain(|name| ["tokenizer_config.json", "generation_config.json"].contains(name));
        if missing.is_empty() || pretrained::folder_needs_python(&self.path) {
            return Ok(self.path);
        }

        let message = format!(
            "the hub is not available, and its cache lacks {}, which may name the model's special \
             tokens",
            missing.join(" and ")
        );
        Err(CliError::new(ExitClass::NotFound, message).with_hint(format!(
            "download the whole model with `hf download`, or, if it has no such file, run \
             `cluster import {} --name NAME`",
            self.path.display()
        )))
    }
}

fn env_var(name: &str) -> Option<String> {
    Some(std::env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns `HF_HOME`, or its default.
pub fn hf_home() -> Result<PathBuf> {
    let default_home =
        || Some(env_var("XDG_CACHE_HOME").unwrap_or("~/.cache".into()) + "/huggingface");
    expand_path(&env_var("HF_HOME").or_else(default_home).unwrap_or_default())
}

/// Expands `~/` in a path and makes it absolute, as `huggingface_hub` does.
fn expand_path(text: &str) -> Result<PathBuf> {
    let path = match text.strip_prefix("~/") {
        None => PathBuf::from(text),
        Some(rest) => std::env::home_dir()
            .ok_or_else(|| CliError::usage("there is no home folder for downloads: set HF_HOME"))?
            .join(rest),
    };
    std::path::absolute(path).or_usage(format!("cannot use the folder `{text}`"))
}

impl HuggingFaceHub {
    /// Opens the hub with the current user's token and cache.
    pub fn for_current_user() -> Result<Self> {
        let read_saved_token = || {
            let path = env_var("HF_TOKEN_PATH").map(|path| expand_path(&path));
            let path = path.unwrap_or_else(|| Ok(hf_home()?.join("token")));
            std::fs::read_to_string(path.ok()?).ok()
        };
        let token = env_var("HF_TOKEN").or_else(|| env_var("HUGGING_FACE_HUB_TOKEN"));
        Self::new(token.or_else(read_saved_token).as_deref(), None)
    }

    /// Opens the hub with an explicit token and cache, as a coordinator does for a user's request.
    /// The host's own token and cache could expose gated models to that user. `cache` therefore
    /// replaces the host's cache, unless HF_HUB_OFFLINE is set.
    pub fn new(token: Option<&str>, cache: Option<&Path>) -> Result<Self> {
        let is_truthy = |text: String| ["1", "on", "yes", "true"].contains(&&*text.to_lowercase());
        let is_online = !env_var("HF_HUB_OFFLINE").is_some_and(is_truthy);
        let remedy = "set a mirror with HF_ENDPOINT, or use a folder with the model";
        let client =
            match (env_var("HF_ENDPOINT"), api::offline::check_host_allowed("the hub", remedy)) {
                _ if !is_online => Err("HF_HUB_OFFLINE is set".to_owned()),
                (Some(endpoint), _) => Ok(HubClient::new(&endpoint, token)?),
                (None, Ok(())) => Ok(HubClient::new("https://huggingface.co", token)?),
                (None, Err(forbidden)) => Err(forbidden.to_string()),
            };

        let cache = match (cache.filter(|_| is_online), env_var("HF_HUB_CACHE")) {
            (Some(cache), _) => cache.to_owned(),
            (None, Some(cache)) => expand_path(&cache)?,
            (None, None) => hf_home()?.join("hub"),
        };
        Ok(Self { client, cache })
    }

    /// Returns a repository's folder in the cache.
    fn repository_dir(&self, repository: &str) -> PathBuf {
        self.cache.join(format!("models--{}", repository.replace('/', "--")))
    }

    /// Resolves a URI to a commit. If the hub is unavailable, the last downloaded commit is used.
    pub async fn pin(&self, uri: HubUri) -> Result<PinnedModel> {
        let HubUri { repository, revision, file } = uri.clone();
        let cached_commit =
            std::fs::read_to_string(self.repository_dir(&repository).join("refs").join(&revision));
        let cached_commit =
            cached_commit.ok().map(|it| it.trim().to_owned()).filter(|it| is_commit(it));

        let commit = match (&self.client, cached_commit) {
            _ if is_commit(&revision) => revision,
            (Err(reason), cached_commit) => {
                cached_commit.ok_or_else(|| self.not_cached_error(&uri, reason))?
            }
            (Ok(client), cached_commit) => {
                match (
                    client.list_files(&repository, &revision, cached_commit.is_some()).await,
                    cached_commit,
                ) {
                    (Err(error), Some(cached_commit))
                        if error.class() == ExitClass::Unavailable =>
                    {
                        eprintln!("warning: {}; using the commit {cached_commit}", error.message());
                        cached_commit
                    }
                    (listing, _) => listing?.commit,
                }
            }
        };
        Ok(PinnedModel { uri, source: HubSource { repository, commit, file } })
    }

    fn not_cached_error(&self, uri: &HubUri, reason: &str) -> CliError {
        let cache = self.cache.display();
        let text = format!("`{uri}` is not in `{cache}`, and {reason}");
        CliError::new(ExitClass::NotFound, text)
    }

    /// Downloads the files that an import needs. With `allow_python`, a model that cannot be
    /// imported is downloaded for Python to serve instead.
    pub async fn fetch(
        &self,
        PinnedModel { uri, source }: &PinnedModel,
        allow_python: bool,
    ) -> Result<CachedModel> {
        let repository_dir = self.repository_dir(&source.repository);
        let snapshot = repository_dir.join("snapshots").join(&source.commit);
        let path = source.file.as_ref().map_or_else(|| snapshot.clone(), |it| snapshot.join(it));
        // As in `huggingface_hub`, an empty file here records that the commit has no file of that
        // name.
        let missing_markers_dir = repository_dir.join(".no_exist").join(&source.commit);

        let is_cached =
            path.is_file() || [WEIGHTS_FILE, INDEX_FILE].iter().any(|it| path.join(it).exists());
        // A download that was interrupted between two shards is incomplete, and must continue.
        let cached_shards = || shard_files(uri, &read_json(&path.join(INDEX_FILE)).ok()?).ok();
        let is_complete =
            is_cached && cached_shards().into_iter().flatten().all(|it| path.join(it).exists());

        let listing = match &self.client {
            Ok(client) => client
                .list_files(&source.repository, &source.commit, is_complete)
                .await
                .map(|it| (client, it)),
            Err(reason) => Err(self.not_cached_error(uri, reason)),
        };
        let (client, files) = match listing {
            Ok((client, listing)) => (client, listing.files),
            Err(error) => {
                let is_offline = self.client.is_err() || error.class() == ExitClass::Unavailable;
                if !(is_offline && is_cached) {
                    return Err(error);
                }

                let is_cached_or_known_absent = |name: &&str| {
                    [&path, &missing_markers_dir].iter().any(|it| it.join(name).exists())
                };
                // `hf download` leaves no markers, but only a download of the whole repository
                // includes this file.
                let is_partial = path.is_dir() && !path.join(".gitattributes").exists();
                let possibly_missing = METADATA_FILES
                    .into_iter()
                    .filter(|it| is_partial && !is_cached_or_known_absent(it));
                let possibly_missing = Vec::from_iter(possibly_missing);
                if !possibly_missing.is_empty() {
                    eprintln!(
                        "warning: the cache is missing {}: if `{uri}` has them, its responses may differ",
                        possibly_missing.join(", ")
                    );
                }
                return Ok(CachedModel { path, possibly_missing });
            }
        };

        let download_named =
            |name: &str| download::download_file(client, source, name.to_owned(), &repository_dir);
        if source.file.is_none() {
            check_files(uri, &files)?;
            download_named("config.json").await?;
        }
        match &source.file {
            None if allow_python && pretrained::needs_python(&snapshot, &files) => {
                for name in pretrained::required_files(&files) {
                    download_named(name).await?;
                }
            }
            Some(file) if files.contains(file) => download_named(file).await?,
            Some(file) => {
                return Err(missing_file_error(uri, &format!("the file `{file}`"), &files));
            }
            None => {
                let config = read_json(&snapshot.join("config.json"))?;
                import::check_config(&config).map_err(|error| {
                    CliError::usage(format!("`{uri}`: {error}")).with_hint(UNSUPPORTED_MODEL_HINT)
                })?;
                check_weights(uri, &files)?;

                for name in METADATA_FILES {
                    match files.contains(name) {
                        true => download_named(name).await?,
                        // Ignore errors, because the cache may be read-only.
                        false => {
                            download::write_cache_metadata(&missing_markers_dir.join(name), "")
                                .unwrap_or_default()
                        }
                    }
                }
                for name in [import::TOOL_TEMPLATE_FILE, import::JSON_TEMPLATE_FILE] {
                    if files.contains(name) {
                        download_named(name).await?;
                    }
                }

                let weights_entry =
                    if files.contains(WEIGHTS_FILE) { WEIGHTS_FILE } else { INDEX_FILE };
                download_named(weights_entry).await?;
                if weights_entry == INDEX_FILE {
                    let shards = shard_files(uri, &read_json(&snapshot.join(INDEX_FILE))?)?;
                    if let Some(shard) = shards.difference(&files).next() {
                        let missing = format!("the shard `{shard}`, which {INDEX_FILE} lists");
                        return Err(missing_file_error(uri, &missing, &files));
                    }
                    for shard in shards {
                        download_named(&shard).await?;
                    }
                }
            }
        }

        if !is_commit(&uri.revision) {
            download::write_cache_metadata(
                &repository_dir.join("refs").join(&uri.revision),
                &source.commit,
            )?;
        }
        Ok(CachedModel { path, possibly_missing: Vec::new() })
    }
}

fn read_json(path: &Path) -> Result<Value> {
    let bytes = std::fs::read(path).or_usage(format!("cannot read `{}`", path.display()))?;
    serde_json::from_slice(&bytes).or_usage(format!("`{}` is not JSON", path.display()))
}

/// Returns the shard files that a safetensors index lists.
fn shard_files(uri: &HubUri, index: &Value) -> Result<BTreeSet<String>> {
    let names = index["weight_map"].as_object().into_iter().flat_map(|map| map.values());
    let validate_name = |name: &Value| match name.as_str() {
        Some(name) if is_safe_relative_path(name) && !name.contains('/') => Ok(name.to_owned()),
        _ => Err(CliError::usage(format!(
            "`{uri}`: {INDEX_FILE} references the file {name}, expected one in the same folder"
        ))),
    };
    names.map(validate_name).collect()
}

/// Rejects a repository that does not hold a `transformers` model.
fn check_files(uri: &HubUri, files: &BTreeSet<String>) -> Result<()> {
    if files.contains("adapter_config.json") {
        return Err(CliError::usage(format!("`{uri}` is an adapter, not a model")).with_hint(
            "import the model that it was trained for, download the adapter, and add it with `cluster adapt`",
        ));
    }
    if files.contains("config.json") {
        Ok(())
    } else {
        Err(missing_file_error(uri, "config.json", files))
    }
}

/// Rejects a model that lacks the weights or tokenizer for an import, before they are downloaded.
fn check_weights(uri: &HubUri, files: &BTreeSet<String>) -> Result<()> {
    if !files.contains(WEIGHTS_FILE) && !files.contains(INDEX_FILE) {
        return Err(match PICKLE_FILES.into_iter().find(|name| files.contains(*name)) {
            Some(name) => CliError::usage(format!("`{uri}`: `{name}` {PICKLE_ONLY_MESSAGE}")),
            None => missing_file_error(uri, WEIGHTS_FILE, files),
        });
    }
    // `METADATA_FILES[0]` is tokenizer.json.
    if files.contains(METADATA_FILES[0]) {
        Ok(())
    } else {
        Err(missing_file_error(uri, METADATA_FILES[0], files))
    }
}

fn missing_file_error(uri: &HubUri, missing: &str, files: &BTreeSet<String>) -> CliError {
    let repository = HubUri { file: None, ..uri.clone() };
    let error = CliError::new(ExitClass::NotFound, format!("`{repository}` is missing {missing}"));
    let gguf = files.iter().map(String::as_str).filter(|name| name.ends_with(".gguf"));
    match Vec::from_iter(gguf.take(30)).join(", ") {
        names if names.is_empty() => error,
        names => error.with_hint(format!("specify one of its files as {repository}/FILE: {names}")),
    }
}

/// Derives a valid model name: `SmolLM2-135M-Instruct` becomes `smollm2-135m-instruct`.
pub(crate) fn model_name_from_stem(stem: &str) -> Result<Name> {
    let to_name_char =
        |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let name: String = stem.chars().take(63).map(to_name_char).collect();
    name.trim_matches('-').parse().map_err(|_| {
        CliError::usage(format!("cannot derive a model name from `{stem}`"))
            .with_hint("give it a name with `cluster import --name`")
    })
}
