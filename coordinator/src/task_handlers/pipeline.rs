//! The pipeline tasks that read stored content: step cache lookups and writes, and JSON property
//! files.
//!
//! ```text
//! pipelines/NAME/cache/KEY.json         a result, by the digest of what it depends on
//! pipelines/NAME/cache/last/STEP.json   the newest result of a step, to explain a miss
//! ```
//!
//! Every project except the default one keeps these files in its own subfolder of `cache`.

mod code;
mod named_files;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use api::config::StoreSection;
use api::json_path::JsonPath;
use api::protocol::offload::TaskError;
use api::spec::address::SpecAddress;
use api::spec::buckets::{ObjectSelection, SelectionRule};
use api::spec::command::SourceId;
use api::{Name, Secret};
use coordinator_core::kinds::pipeline::{
    CACHE_LOOKUP_TASK, CACHE_STORE_TASK, CacheCandidate, CacheEntry, CacheKeyParts, CacheLookup,
    CacheStoreRequest, DataLocation, FileValueRef, LookupResult, READ_PROPERTY_FILE_TASK,
    ResolveError, StepInputs, StepScope, StepState, StepStatus, cache_folder, digest,
};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use store::buckets::{buckets_root_for, object_local_path, split_uri};
use store::confined::{self, Sandbox};
use store::{
    BucketBackend, BucketReader, SigningKeys, Store, StoreError, derive_secret, digest_content,
};

use self::code::{CodeFilter, SourceIndex};
use super::{TaskHandlers, store_task_error};

const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// The size limit for property files and cache entries.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Registers the handlers that pipeline runs need.
pub(super) fn register_handlers(
    handlers: &mut TaskHandlers,
    section: &StoreSection,
    keys: &SigningKeys,
) {
    handlers.register(&CACHE_LOOKUP_TASK, &(section.clone(), keys.clone()), look_up);
    handlers.register(&CACHE_STORE_TASK, section, async |section, request| {
        Ok(StepCache::open(section)?.store_result(request).await.err())
    });
    handlers.register(&READ_PROPERTY_FILE_TASK, section, async |section, file: FileValueRef| {
        StepCache::open(section)?.read_property(&file).await
    });
}

async fn look_up(
    context: (StoreSection, SigningKeys),
    lookup: CacheLookup,
) -> Result<Vec<LookupResult>, TaskError> {
    let (section, keys) = context;
    Ok(StepCache::open(section)?.look_up(lookup, &keys).await)
}

/// Accesses the step cache for one task, and memoizes what it reads from the store.
struct StepCache {
    section: StoreSection,
    store: Store,
    /// Memoized data digests, since one step's output is often the next step's input.
    digests: RefCell<BTreeMap<String, String>>,
    source_indexes: RefCell<BTreeMap<String, Rc<SourceIndex>>>,
    packages: OnceCell<BTreeSet<String>>,
}

impl StepCache {
    fn open(section: StoreSection) -> Result<Self, TaskError> {
        let store = Store::open(&section, &section.uri).map_err(store_task_error)?;
        Ok(Self {
            section,
            store,
            digests: RefCell::default(),
            source_indexes: RefCell::default(),
            packages: OnceCell::new(),
        })
    }

    /// Looks up the steps that are ready, then the steps unblocked by those cache hits, and so on.
    async fn look_up(&self, mut lookup: CacheLookup, keys: &SigningKeys) -> Vec<LookupResult> {
        let mut remaining_steps = std::mem::take(&mut lookup.steps);
        let mut results = Vec::new();
        loop {
            let is_ready = |step: &mut CacheCandidate| {
                step.after.iter().all(|it| lookup.dependencies.contains_key(it))
            };
            let ready_steps: Vec<_> = remaining_steps.extract_if(.., is_ready).collect();
            if ready_steps.is_empty() {
                return results;
            }

            let lookups =
                stream::iter(&ready_steps).map(|step| self.look_up_step(step, &lookup, keys));
            for step_result in lookups.buffered(MAX_CONCURRENT_LOOKUPS).collect::<Vec<_>>().await {
                if let Ok(CacheEntry { properties, record, run, .. }) = &step_result.entry {
                    let state = StepState::Cached;
                    let properties = properties.clone();
                    let record = Some(record.clone());
                    let from_run = Some(run.clone());
                    let status =
                        StepStatus { state, properties, record, from_run, ..StepStatus::default() };
                    lookup.dependencies.insert(step_result.name.clone(), status);
                }
                results.push(step_result);
            }
        }
    }

    async fn look_up_step(
        &self,
        step: &CacheCandidate,
        lookup: &CacheLookup,
        keys: &SigningKeys,
    ) -> LookupResult {
        let (inputs, entry) = match self.collect_inputs(step, lookup, keys).await {
            Ok((inputs, code_filter)) => {
                let entry = self.find_valid_entry(step, &inputs, &code_filter, lookup).await;
                (Some(inputs), entry)
            }
            Err(reason) => (None, Err(reason)),
        };
        LookupResult { name: step.name.clone(), inputs, entry }
    }

    /// Returns a step's inputs, and the filter that selects its code files.
    async fn collect_inputs(
        &self,
        step: &CacheCandidate,
        lookup: &CacheLookup,
        keys: &SigningKeys,
    ) -> Result<(StepInputs, CodeFilter), String> {
        let mut property_values = BTreeMap::new();
        let action = loop {
            let steps = &lookup.dependencies;
            let item = step.item.as_ref();
            let read = |file: &FileValueRef| property_values.get(file).cloned();
            let resolution =
                StepScope { steps, item, read_file_value: &read, ..lookup.context.scope() }
                    .resolve(&step.action);
            match resolution {
                Ok(action) => break action,
                Err(ResolveError::Invalid(reason)) => return Err(reason),
                Err(ResolveError::NeedsFile(file)) => {
                    let value = self.read_property(&file).await.map_err(|error| error.message);
                    property_values.insert(file, value);
                }
            }
        };

        let mut code_filter =
            CodeFilter::new(step.cache.code.as_ref(), &lookup.non_code_paths, &action);
        // With an empty `code` list, the filter selects only the files that the action itself
        // names.
        let entry_points = CodeFilter::new(Some(&Vec::new()), &[], &action);
        let mut parts = CacheKeyParts::from_step(step, action, lookup)?;
        if let Some(source) = parts.inputs.source.clone() {
            let read_error = |error: StoreError| format!("its code cannot be read: {error}");
            let index = self.source_index(&source).await.map_err(read_error)?;
            index.add_imports(&self.store, &mut code_filter).await.map_err(read_error)?;
            let code_digests = index.selected_digests(&code_filter);
            // A symlink's digest is its target, so a leading `/` marks a link out of the source
            // folder.
            let mut external_links =
                code_digests.iter().filter(|(_, target)| target.starts_with('/'));
            external_links.try_for_each(|(_, target)| parts.add_mentions(target))?;
            for (path, text) in
                index.reachable_text_files(&self.store, entry_points).await.map_err(read_error)?
            {
                parts.add_code_mentions(path, &text);
            }
            parts.inputs.code = digest(&json!(code_digests));
        }

        let CacheKeyParts { mut inputs, secrets, uses_shell, has_program, .. } = parts;
        // Use a keyed hash for secrets, so that nobody can test guessed values against the digest.
        // Always use the first signing key, because switching keys would invalidate the cache.
        let secret_digest = |(name, ciphertext): &(String, String)| {
            let value = keys.decrypt_secret(name, ciphertext);
            let value = value.as_ref().map_or(ciphertext.as_str(), Secret::reveal);
            derive_secret(&keys.key_at(0), &format!("cache {name} {value}")).reveal().to_owned()
        };
        let secrets = Vec::from_iter(secrets.iter().map(secret_digest));
        let shell = uses_shell.then(|| {
            (&lookup.shell, self.packages.get_or_init(|| code::installed_packages(&lookup.shell)))
        });
        inputs.environment = digest(&json!([secrets, shell, env!("CARGO_PKG_VERSION")]));

        for data in &mut inputs.data {
            data.digest = self.data_digest(data).await?;
            if data.digest.is_empty() {
                return Err(format!("the leader found nothing at {}", data.uri));
            }
        }

        self.digest_named_files_before_run(&mut inputs).await?;
        if has_program {
            inputs.mark_unchecked(inputs.describe_unchecked());
        }
        Ok((inputs, code_filter))
    }

    /// Returns the cache entry for these inputs, or the reason for the miss.
    async fn find_valid_entry(
        &self,
        step: &CacheCandidate,
        inputs: &StepInputs,
        code_filter: &CodeFilter,
        lookup: &CacheLookup,
    ) -> Result<CacheEntry, String> {
        if lookup.bypass_cache {
            return Err("the cache is disabled for this run".into());
        }

        let CacheLookup { pipeline, project_prefix, .. } = lookup;
        let Some(mut entry) =
            self.read_entry(&entry_key(pipeline, project_prefix, &inputs.key())).await?
        else {
            let previous =
                self.read_entry(&latest_entry_key(pipeline, project_prefix, &step.name)).await?;
            let previous = previous.ok_or("it has no earlier result")?;
            let changes = self.describe_changes(inputs, &previous.inputs, code_filter).await;
            return Err(format!("changed since run `{}`: {}", previous.run, changes.join(", ")));
        };

        if step.cache.expire_ms.is_some_and(|age| entry.time_ms.saturating_add(age) < lookup.now_ms)
        {
            return Err(format!("its result from run `{}` has expired", entry.run));
        }

        for output in &entry.outputs {
            let change = match self.data_digest(output).await? {
                current if current == output.digest => continue,
                current if current.is_empty() => "deleted",
                _ => "changed",
            };
            return Err(format!(
                "its output from run `{}` was {change}: {}",
                entry.run, output.uri
            ));
        }

        entry.inputs.unchecked.clone_from(&inputs.unchecked);
        if let Some(uri) = self.find_changed_named_file(&mut entry.inputs, inputs).await? {
            return Err(format!("changed since run `{}`: its data ({uri})", entry.run));
        }
        if let Some(paths) = self
            .format_edited_files(inputs, &entry.inputs, |it| code_filter.is_omitted_from_list(it))
            .await
        {
            entry
                .inputs
                .mark_unchecked(format!("the changed files that its `code` excludes ({paths})"));
        }
        Ok(entry)
    }

    async fn describe_changes(
        &self,
        current: &StepInputs,
        previous: &StepInputs,
        code_filter: &CodeFilter,
    ) -> Vec<String> {
        let parts = [
            ("its settings", &current.settings, &previous.settings),
            ("its secrets, shell or packages", &current.environment, &previous.environment),
            ("its image, model or baseline", &current.resolved_names, &previous.resolved_names),
            (
                "a step that it depends on has run again",
                &current.side_effects,
                &previous.side_effects,
            ),
        ];
        let parts = parts.into_iter().filter(|(_, current, previous)| current != previous);
        let mut changes = Vec::from_iter(parts.map(|(description, ..)| description.to_owned()));

        if current.code != previous.code {
            let paths =
                self.format_edited_files(current, previous, |it| code_filter.includes(it)).await;
            changes.push(paths.map_or("its code".to_owned(), |it| format!("its code ({it})")));
        }

        let pairs = current.data.iter().zip(&previous.data);
        let changed_data = pairs.filter(|(current, previous)| {
            (&current.label, &current.digest) != (&previous.label, &previous.digest)
        });
        changes
            .extend(changed_data.take(3).map(|(current, _)| format!("its data ({})", current.uri)));
        changes
    }

    /// Lists up to three source files that differ between two runs. Returns `None` if no file
    /// differs or the sources cannot be compared.
    async fn format_edited_files(
        &self,
        current: &StepInputs,
        previous: &StepInputs,
        is_relevant: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let (current, previous) = current
            .source
            .as_ref()
            .zip(previous.source.as_ref())
            .filter(|(current, previous)| current != previous)?;
        let current = self.source_index(current).await.ok()?;
        let previous = self.source_index(previous).await.ok()?;

        let mut paths = Vec::from_iter(
            current.differences(&previous).into_iter().filter(|it| is_relevant(it)).take(4),
        );
        if let Some(fourth) = paths.get_mut(3) {
            *fourth = "…";
        }
        (!paths.is_empty()).then(|| paths.join(", "))
    }

    /// Stores a step's result in the cache. The error explains why the result was not cached.
    async fn store_result(
        &self,
        CacheStoreRequest { pipeline, project_prefix, step, mut entry }: CacheStoreRequest,
    ) -> Result<(), String> {
        // If an input changed during the run, we cannot know which version the step read.
        for data in &entry.inputs.data {
            if self.data_digest(data).await? != data.digest {
                return Err(format!("{} has changed while it ran", data.uri));
            }
        }

        self.digest_named_files_after_run(&mut entry.inputs).await?;
        for output in &mut entry.outputs {
            output.digest = self.data_digest(output).await?;
        }

        let json = json!(entry).to_string();
        let keys = [
            entry_key(&pipeline, &project_prefix, &entry.inputs.key()),
            latest_entry_key(&pipeline, &project_prefix, &step),
        ];
        let writes = keys.iter().map(|key| self.store.put(key, json.clone().into()));
        futures::future::try_join_all(writes).await.map(drop).map_err(|error| error.to_string())
    }

    async fn read_entry(&self, key: &str) -> Result<Option<CacheEntry>, String> {
        match self.store.get_bounded(key, MAX_FILE_BYTES).await {
            Ok(json) => Ok(serde_json::from_slice(&json).ok()),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(format!("the cache cannot be read: {error}")),
        }
    }

    /// Returns the digest of the data at a URI, or an empty string if there is none. A single
    /// file's digest starts with its size and a space.
    async fn data_digest(
        &self,
        DataLocation { uri, rule, .. }: &DataLocation,
    ) -> Result<String, String> {
        let memo_key = format!("{rule:?} {uri}");
        if let Some(digest) = self.digests.borrow().get(&memo_key) {
            return Ok(digest.clone());
        }

        let buckets = match (BucketBackend::for_uri(&self.section, uri), rule) {
            (BucketBackend::Folder(buckets_root), Some(_)) => Some(buckets_root),
            _ => buckets_root_for(uri, &self.section),
        };
        let rule = rule.or(buckets.as_ref().map(|_| SelectionRule::Prefix));
        let selection = rule.map(|rule| ObjectSelection { rule, buckets });

        let path = uri.strip_prefix("file://").map(Path::new);
        let is_absent = path.is_some_and(|path| !path.exists());
        let digest = match digest_content(uri.clone(), selection, self.section.clone()).await {
            Ok(content) if content.files == 1 && !path.is_some_and(Path::is_dir) => {
                format!("{} {}", content.bytes, content.digest)
            }
            Ok(content) if content.files > 0 => content.digest,
            Err(StoreError::OutsideProject(reason)) => return Err(reason),
            Ok(_) | Err(StoreError::InvalidAddress(_)) => String::new(),
            Err(error) if is_absent || error.is_not_found() => String::new(),
            Err(error) => return Err(format!("the leader cannot read {uri}: {error}")),
        };

        self.digests.borrow_mut().insert(memo_key, digest.clone());
        Ok(digest)
    }

    async fn source_index(&self, source: &SourceId) -> Result<Rc<SourceIndex>, StoreError> {
        if let Some(index) = self.source_indexes.borrow().get(&source.digest) {
            return Ok(Rc::clone(index));
        }

        confined::check_access(&SpecAddress::Source(source.digest.clone()))?;
        let index = Rc::new(SourceIndex::read(&self.store, source).await?);
        self.source_indexes.borrow_mut().insert(source.digest.clone(), Rc::clone(&index));
        Ok(index)
    }

    /// Reads the value at a JSON path in a property file.
    async fn read_property(
        &self,
        FileValueRef { uri, path }: &FileValueRef,
    ) -> Result<Value, TaskError> {
        // Collapse the double slash that results from appending a file name to a URI with a
        // trailing slash.
        let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
        let uri = &format!("{scheme}://{}", rest.replace("//", "/"));
        let file_error =
            |problem: &dyn std::fmt::Display| TaskError::permanent(format!("{uri}: {problem}"));
        confined::check_access(&SpecAddress::Read(uri.clone())).map_err(store_task_error)?;

        let bucket_path = buckets_root_for(uri, &self.section)
            .and_then(|buckets_root| object_local_path(&buckets_root, uri));
        let mut json = Vec::new();
        if let Some(file) = uri.strip_prefix("file://").map(PathBuf::from).or(bucket_path) {
            if !file.is_file() {
                return Err(file_error(&"there is no such file"));
            }
            let sandbox = Sandbox::for_reading(&file).map_err(store_task_error)?;
            let result = sandbox
                .run_blocking(|| store::bucket_files::BucketFileReader::open(&file))
                .and_then(|it| it.read(0..it.bytes.min(MAX_FILE_BYTES + 1)));
            json = result.map_err(|error| file_error(&error))?.into();
        } else {
            let (bucket, key) = split_uri(uri).ok_or_else(|| file_error(&"expected a file URI"))?;
            let bucket = BucketReader::open(&self.section, bucket).map_err(store_task_error)?;
            let matching_object = bucket
                .list(key)
                .await
                .map_err(store_task_error)?
                .into_iter()
                .find(|it| it.key == key);
            let object = matching_object.ok_or_else(|| file_error(&"there is no such object"))?;
            if object.bytes > 0 {
                let range = 0..object.bytes.min(MAX_FILE_BYTES + 1);
                json = bucket.read(&object, range).await.map_err(store_task_error)?.into();
            }
        }

        if json.len() as u64 > MAX_FILE_BYTES {
            return Err(file_error(&format!("expected at most {MAX_FILE_BYTES} bytes")));
        }

        let document: Value = serde_json::from_slice(&json)
            .map_err(|e| file_error(&format!("it is not JSON: {e}")))?;
        let path: JsonPath = path.parse().map_err(|problem| file_error(&problem))?;
        path.get(&document).cloned().map_err(|problem| file_error(&problem))
    }
}

fn entry_key(pipeline: &Name, project_prefix: &str, name: &str) -> String {
    format!("{}/{project_prefix}{name}.json", cache_folder(pipeline))
}

fn latest_entry_key(pipeline: &Name, project_prefix: &str, step: &str) -> String {
    entry_key(
        pipeline,
        project_prefix,
        &format!("last/{}", step.replace('[', ".").replace(']', "")),
    )
}
