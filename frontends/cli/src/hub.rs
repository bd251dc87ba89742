//! Downloads models from the Hugging Face hub. The cache is shared with `huggingface_hub`, so a
//! file is downloaded only once for both.

mod address;
mod client;
mod download;
pub mod saved;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use algorithms::import::{self, ONLY_PICKLES, PICKLES, Source};
use api::{ExitClass, Name};
use serde_json::Value;

use crate::error::{CliError, Context, Result};
pub use address::Address;
use address::{is_commit, is_inside};
use client::Client;

/// The files that an import reads besides config.json and the weights. The first is required.
const DOCUMENTS: [&str; 5] = [
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "generation_config.json",
    "chat_template.jinja",
];
const WEIGHTS: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";
/// The hint for a model that the built-in engine does not support.
pub const RUN_VLLM: &str =
    "`cluster serve` and `cluster deploy` run it without an import, with vLLM or transformers";

/// Access to the Hugging Face hub and its local cache.
pub struct Hub {
    /// The client, or the reason why the hub may not be contacted.
    client: Result<Client, String>,
    cache: PathBuf,
}

/// A hub model resolved to one commit.
pub struct Pinned {
    /// The URI that the user requested.
    pub address: Address,
    /// The repository, commit and file that the URI currently resolves to.
    pub source: Source,
}

/// A model in the cache.
pub struct Fetched {
    /// The model's folder or GGUF file.
    pub path: PathBuf,
    /// Files missing from the cache that the model may have, which could not be checked without the
    /// hub.
    pub doubtful: Vec<&'static str>,
}

fn variable(name: &str) -> Option<String> {
    Some(std::env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns `HF_HOME`, or its default.
pub fn home() -> Result<PathBuf> {
    let caches = || Some(variable("XDG_CACHE_HOME").unwrap_or("~/.cache".into()) + "/huggingface");
    folder(&variable("HF_HOME").or_else(caches).unwrap_or_default())
}

/// Expands `~/` in a path and makes it absolute, as `huggingface_hub` does.
fn folder(text: &str) -> Result<PathBuf> {
    let path = match text.strip_prefix("~/") {
        None => PathBuf::from(text),
        Some(rest) => std::env::home_dir()
            .ok_or_else(|| CliError::usage("there is no home folder for downloads: set HF_HOME"))?
            .join(rest),
    };
    std::path::absolute(path).or_usage(format!("cannot use the folder `{text}`"))
}

impl Hub {
    /// Opens the hub with the current user's token and cache.
    pub fn of_user() -> Result<Self> {
        let saved = || {
            let path = variable("HF_TOKEN_PATH").map(|path| folder(&path));
            let path = path.unwrap_or_else(|| Ok(home()?.join("token")));
            std::fs::read_to_string(path.ok()?).ok()
        };
        let token = variable("HF_TOKEN").or_else(|| variable("HUGGING_FACE_HUB_TOKEN"));
        Self::new(token.or_else(saved).as_deref(), None)
    }

    /// Opens the hub with an explicit token and cache, as a coordinator does for a request. The
    /// host's own token and cache do not belong to the caller, and could expose gated models.
    /// `cache` therefore replaces the host's cache, unless HF_HUB_OFFLINE is set.
    pub fn new(token: Option<&str>, cache: Option<&Path>) -> Result<Self> {
        let is_on = |text: String| ["1", "on", "yes", "true"].contains(&&*text.to_lowercase());
        let is_online = !variable("HF_HUB_OFFLINE").is_some_and(is_on);
        let remedy = "name a mirror with HF_ENDPOINT, or use a folder with the model";
        let client = match (variable("HF_ENDPOINT"), api::outside::check("the hub", remedy)) {
            _ if !is_online => Err("HF_HUB_OFFLINE is set".to_owned()),
            (Some(endpoint), _) => Ok(Client::new(&endpoint, token)?),
            (None, Ok(())) => Ok(Client::new("https://huggingface.co", token)?),
            (None, Err(forbidden)) => Err(forbidden.to_string()),
        };

        let cache = match (cache.filter(|_| is_online), variable("HF_HUB_CACHE")) {
            (Some(cache), _) => cache.to_owned(),
            (None, Some(cache)) => folder(&cache)?,
            (None, None) => home()?.join("hub"),
        };
        Ok(Self { client, cache })
    }

    /// Returns a repository's folder in the cache.
    fn place(&self, repository: &str) -> PathBuf {
        self.cache.join(format!("models--{}", repository.replace('/', "--")))
    }

    /// Resolves a URI to a commit. If the hub is unavailable, the last downloaded commit is used.
    pub async fn pin(&self, address: Address) -> Result<Pinned> {
        let Address { repository, revision, file } = address.clone();
        let known = std::fs::read_to_string(self.place(&repository).join("refs").join(&revision));
        let known = known.ok().map(|it| it.trim().to_owned()).filter(|it| is_commit(it));

        let commit = match (&self.client, known) {
            _ if is_commit(&revision) => revision,
            (Err(why), known) => known.ok_or_else(|| self.not_cached(&address, why))?,
            (Ok(client), known) => {
                match (client.list(&repository, &revision, known.is_some()).await, known) {
                    (Err(error), Some(known)) if error.class() == ExitClass::Unavailable => {
                        eprintln!("warning: {}; using the commit {known}", error.message());
                        known
                    }
                    (listed, _) => listed?.commit,
                }
            }
        };
        Ok(Pinned { address, source: Source { repository, commit, file } })
    }

    fn not_cached(&self, address: &Address, why: &str) -> CliError {
        let cache = self.cache.display();
        let text = format!("`{address}` is not in `{cache}`, and {why}");
        CliError::new(ExitClass::NotFound, text)
    }

    /// Downloads the files that an import needs. With `allow_python`, a model that cannot be
    /// imported is downloaded for Python to serve instead.
    pub async fn fetch(
        &self,
        Pinned { address, source }: &Pinned,
        takes_any: bool,
    ) -> Result<Fetched> {
        let place = self.place(&source.repository);
        let snapshot = place.join("snapshots").join(&source.commit);
        let path = source.file.as_ref().map_or_else(|| snapshot.clone(), |it| snapshot.join(it));
        // As in `huggingface_hub`, an empty file here records that the commit has no file of that
        // name.
        let absent = place.join(".no_exist").join(&source.commit);

        let is_cached = path.is_file() || [WEIGHTS, INDEX].iter().any(|it| path.join(it).exists());
        // A download that was interrupted between two shards is incomplete, and must continue.
        let shards_of = || shards(address, &read_json(&path.join(INDEX)).ok()?).ok();
        let is_whole =
            is_cached && shards_of().into_iter().flatten().all(|it| path.join(it).exists());

        let listed = match &self.client {
            Ok(client) => client
                .list(&source.repository, &source.commit, is_whole)
                .await
                .map(|it| (client, it)),
            Err(why) => Err(self.not_cached(address, why)),
        };
        let (client, files) = match listed {
            Ok((client, listed)) => (client, listed.files),
            Err(error) => {
                let is_offline = self.client.is_err() || error.class() == ExitClass::Unavailable;
                if !(is_offline && is_cached) {
                    return Err(error);
                }

                let is_known =
                    |name: &&str| [&path, &absent].iter().any(|it| it.join(name).exists());
                let doubtful = DOCUMENTS.into_iter().filter(|it| path.is_dir() && !is_known(it));
                let doubtful = Vec::from_iter(doubtful);
                if !doubtful.is_empty() {
                    eprintln!(
                        "warning: the cache lacks {}: if `{address}` has them, its answers may differ",
                        doubtful.join(", ")
                    );
                }
                return Ok(Fetched { path, doubtful });
            }
        };

        let get = |name: &str| download::file(client, source, name.to_owned(), &place);
        if source.file.is_none() {
            check_files(address, &files)?;
            get("config.json").await?;
        }
        match &source.file {
            None if takes_any && saved::needs_python(&snapshot, &files) => {
                for name in saved::needed(&files) {
                    get(name).await?;
                }
            }
            Some(file) if files.contains(file) => get(file).await?,
            Some(file) => return Err(lacks(address, &format!("the file `{file}`"), &files)),
            None => {
                let config = read_json(&snapshot.join("config.json"))?;
                import::check_config(&config).map_err(|error| {
                    CliError::usage(format!("`{address}`: {error}")).with_hint(RUN_VLLM)
                })?;
                check_weights(address, &files)?;

                for name in DOCUMENTS {
                    match files.contains(name) {
                        true => get(name).await?,
                        // Ignore errors, because the cache may be read-only.
                        false => download::remember(&absent.join(name), "").unwrap_or_default(),
                    }
                }
                if files.contains(import::TOOL_TEMPLATE) {
                    get(import::TOOL_TEMPLATE).await?;
                }

                let first = if files.contains(WEIGHTS) { WEIGHTS } else { INDEX };
                get(first).await?;
                if first == INDEX {
                    for shard in shards(address, &read_json(&snapshot.join(INDEX))?)? {
                        get(&shard).await?;
                    }
                }
            }
        }

        if !is_commit(&address.revision) {
            download::remember(&place.join("refs").join(&address.revision), &source.commit)?;
        }
        Ok(Fetched { path, doubtful: Vec::new() })
    }
}

fn read_json(path: &Path) -> Result<Value> {
    let bytes = std::fs::read(path).or_usage(format!("cannot read `{}`", path.display()))?;
    serde_json::from_slice(&bytes).or_usage(format!("`{}` is not JSON", path.display()))
}

/// Returns the shard files that a safetensors index lists.
fn shards(address: &Address, index: &Value) -> Result<BTreeSet<String>> {
    let names = index["weight_map"].as_object().into_iter().flat_map(|map| map.values());
    let plain = |name: &Value| match name.as_str() {
        Some(name) if is_inside(name) && !name.contains('/') => Ok(name.to_owned()),
        _ => Err(CliError::usage(format!(
            "`{address}`: {INDEX} names the file {name}, expected one in the same folder"
        ))),
    };
    names.map(plain).collect()
}

/// Rejects a repository that does not hold a `transformers` model.
fn check_files(address: &Address, files: &BTreeSet<String>) -> Result<()> {
    if files.contains("adapter_config.json") {
        return Err(CliError::usage(format!("`{address}` is an adapter, not a model")).with_hint(
            "import the model that it was trained for, download the adapter, and add it with `cluster adapt`",
        ));
    }
    if files.contains("config.json") { Ok(()) } else { Err(lacks(address, "config.json", files)) }
}

/// Rejects a model that lacks the weights or tokenizer for an import, before they are downloaded.
fn check_weights(address: &Address, files: &BTreeSet<String>) -> Result<()> {
    if !files.contains(WEIGHTS) && !files.contains(INDEX) {
        return Err(match PICKLES.into_iter().find(|name| files.contains(*name)) {
            Some(name) => CliError::usage(format!("`{address}`: `{name}` {ONLY_PICKLES}")),
            None => lacks(address, WEIGHTS, files),
        });
    }
    if files.contains(DOCUMENTS[0]) { Ok(()) } else { Err(lacks(address, DOCUMENTS[0], files)) }
}

fn lacks(address: &Address, what: &str, files: &BTreeSet<String>) -> CliError {
    let repository = Address { file: None, ..address.clone() };
    let error = CliError::new(ExitClass::NotFound, format!("`{repository}` lacks {what}"));
    let gguf = files.iter().map(String::as_str).filter(|name| name.ends_with(".gguf"));
    match Vec::from_iter(gguf.take(30)).join(", ") {
        none if none.is_empty() => error,
        some => error.with_hint(format!("name one of its files as {repository}/FILE: {some}")),
    }
}

/// Derives a valid model name: `SmolLM2-135M-Instruct` becomes `smollm2-135m-instruct`.
pub(crate) fn name_after(stem: &str) -> Result<Name> {
    let legal = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let name: String = stem.chars().take(63).map(legal).collect();
    name.trim_matches('-').parse().map_err(|_| {
        CliError::usage(format!("cannot name a model after `{stem}`"))
            .with_hint("give it a name with `cluster import --name`")
    })
}
