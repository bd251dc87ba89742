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
mod named;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use api::config::StoreSection;
use api::json_path::JsonPath;
use api::protocol::offload::TaskError;
use api::spec::address::Address;
use api::spec::buckets::{Rule, Selection};
use api::spec::command::SourceId;
use api::{Name, Secret};
use coordinator_core::kinds::pipeline::{
    CacheEntry, Candidate, Data, Found, InFile, Inputs, KEEP, Keep, LOOK_UP, Lookup, Parts, READ,
    Scope, StepState, StepStatus, Unresolved, cache_folder, digest,
};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use store::buckets::{folder_of, path_of, split};
use store::confined::{self, Sandbox};
use store::{Bucket, Buckets, SigningKeys, Store, StoreError, derive_secret, digest_content};

use self::code::{Chosen, Code};
use super::{TaskHandlers, of_store};

const AT_ONCE: usize = 16;
/// The size limit for property files and cache entries.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Registers the handlers that pipeline runs need.
pub(super) fn add(handlers: &mut TaskHandlers, section: &StoreSection, keys: &SigningKeys) {
    handlers.add(&LOOK_UP, &(section.clone(), keys.clone()), look_up);
    handlers.add(&KEEP, section, async |section, keep| {
        Ok(Content::open(section)?.keep(keep).await.err())
    });
    handlers.add(&READ, section, async |section, file: InFile| {
        Content::open(section)?.read(&file).await
    });
}

async fn look_up(
    (section, keys): (StoreSection, SigningKeys),
    lookup: Lookup,
) -> Result<Vec<Found>, TaskError> {
    Ok(Content::open(section)?.look_up(lookup, &keys).await)
}

/// Accesses the step cache for one task, and memoizes what it reads from the store.
struct Content {
    section: StoreSection,
    store: Store,
    /// Memoized data digests, since one step's output is often the next step's input.
    digests: RefCell<BTreeMap<String, String>>,
    code: RefCell<BTreeMap<String, Rc<Code>>>,
    packages: OnceCell<BTreeSet<String>>,
}

impl Content {
    fn open(section: StoreSection) -> Result<Self, TaskError> {
        let store = Store::open(&section, &section.uri).map_err(of_store)?;
        Ok(Self { section, store, digests: RefCell::default(), code: RefCell::default(), packages: OnceCell::new() })
    }

    /// Looks up the steps that are ready, then the steps unblocked by those cache hits, and so on.
    async fn look_up(&self, mut lookup: Lookup, keys: &SigningKeys) -> Vec<Found> {
        let (mut left, mut all) = (std::mem::take(&mut lookup.steps), Vec::new());
        loop {
            let is_ready =
                |step: &mut Candidate| step.after.iter().all(|it| lookup.before.contains_key(it));
            let ready: Vec<_> = left.extract_if(.., is_ready).collect();
            if ready.is_empty() {
                return all;
            }

            let lookups = stream::iter(&ready).map(|step| self.find(step, &lookup, keys));
            for found in lookups.buffered(AT_ONCE).collect::<Vec<_>>().await {
                if let Ok(CacheEntry { properties, record, run, .. }) = &found.entry {
                    let (state, properties) = (StepState::Cached, properties.clone());
                    let (record, from_run) = (Some(record.clone()), Some(run.clone()));
                    let status =
                        StepStatus { state, properties, record, from_run, ..StepStatus::default() };
                    lookup.before.insert(found.name.clone(), status);
                }
                all.push(found);
            }
        }
    }

    async fn find(&self, step: &Candidate, lookup: &Lookup, keys: &SigningKeys) -> Found {
        let (inputs, entry) = match self.inputs(step, lookup, keys).await {
            Ok((inputs, chosen)) => {
                let entry = self.result(step, &inputs, &chosen, lookup).await;
                (Some(inputs), entry)
            }
            Err(why) => (None, Err(why)),
        };
        Found { name: step.name.clone(), inputs, entry }
    }

    /// Returns a step's inputs, and the filter that selects its code files.
    async fn inputs(
        &self,
        step: &Candidate,
        lookup: &Lookup,
        keys: &SigningKeys,
    ) -> Result<(Inputs, Chosen), String> {
        let mut files = BTreeMap::new();
        let action = loop {
            let (steps, item) = (&lookup.before, step.item.as_ref());
            let read = |file: &InFile| files.get(file).cloned();
            let resolved =
                Scope { steps, item, read: &read, ..lookup.context.scope() }.resolve(&step.action);
            match resolved {
                Ok(action) => break action,
                Err(Unresolved::Wrong(why)) => return Err(why),
                Err(Unresolved::Needs(file)) => {
                    let value = self.read(&file).await.map_err(|error| error.message);
                    files.insert(file, value);
                }
            }
        };

        let mut chosen = Chosen::new(step.cache.code.as_ref(), &lookup.not_code, &action);
        let started = Chosen::new(Some(&Vec::new()), &[], &action);
        let mut parts = Parts::of(step, action, lookup)?;
        if let Some(source) = parts.inputs.source.clone() {
            let unreadable = |error: StoreError| format!("its code cannot be read: {error}");
            let code = self.code(&source).await.map_err(unreadable)?;
            code.add_imports(&self.store, &mut chosen).await.map_err(unreadable)?;
            let files = code.of(&chosen);
            let mut links_out = files.iter().filter(|(_, target)| target.starts_with('/'));
            links_out.try_for_each(|(_, target)| parts.mention(target))?;
            for (path, text) in code.texts(&self.store, started).await.map_err(unreadable)? {
                parts.mention_in_code(path, &text);
            }
            parts.inputs.code = digest(&json!(files));
        }

        let Parts { mut inputs, secrets, uses_shell, has_program, .. } = parts;
        // Key each secret's digest, so that nobody can test guesses against it. Always use the
        // first signing key, because switching keys would invalidate the cache.
        let secret = |(name, sealed): &(String, String)| {
            let value = keys.open(name, sealed);
            let value = value.as_ref().map_or(sealed.as_str(), Secret::reveal);
            derive_secret(&keys.at(0), &format!("cache {name} {value}")).reveal().to_owned()
        };
        let secrets = Vec::from_iter(secrets.iter().map(secret));
        let shell = uses_shell
            .then(|| (&lookup.shell, self.packages.get_or_init(|| code::packages(&lookup.shell))));
        inputs.environment = digest(&json!([secrets, shell, env!("CARGO_PKG_VERSION")]));

        for data in &mut inputs.data {
            data.digest = self.digest(data).await?;
            if data.digest.is_empty() {
                return Err(format!("the leader finds nothing at {}", data.uri));
            }
        }

        self.look_at_named(&mut inputs).await?;
        if has_program {
            inputs.leave_out(inputs.beyond());
        }
        Ok((inputs, chosen))
    }

    /// Returns the cache entry for these inputs, or the reason for the miss.
    async fn result(
        &self,
        step: &Candidate,
        inputs: &Inputs,
        chosen: &Chosen,
        lookup: &Lookup,
    ) -> Result<CacheEntry, String> {
        if lookup.is_fresh {
            return Err("the run does not use the cache".into());
        }

        let Lookup { pipeline, part, .. } = lookup;
        let Some(mut entry) = self.entry(&key(pipeline, part, &inputs.key())).await? else {
            let last = self.entry(&last_key(pipeline, part, &step.name)).await?;
            let last = last.ok_or("it has no earlier result")?;
            let changes = self.changes(inputs, &last.inputs, chosen).await;
            return Err(format!("changed since run `{}`: {}", last.run, changes.join(", ")));
        };

        if step.cache.expire_ms.is_some_and(|age| entry.time_ms.saturating_add(age) < lookup.now_ms)
        {
            return Err(format!("its result of run `{}` has expired", entry.run));
        }

        for output in &entry.outputs {
            let what = match self.digest(output).await? {
                now if now == output.digest => continue,
                now if now.is_empty() => "deleted",
                _ => "changed",
            };
            return Err(format!("its output of run `{}` was {what}: {}", entry.run, output.uri));
        }

        entry.inputs.unchecked.clone_from(&inputs.unchecked);
        if let Some(uri) = self.changed_named(&mut entry.inputs, inputs).await? {
            return Err(format!("changed since run `{}`: its data ({uri})", entry.run));
        }
        if let Some(paths) = self.edited(inputs, &entry.inputs, |it| chosen.leaves_out(it)).await {
            entry
                .inputs
                .leave_out(format!("the changed files that its `code` leaves out ({paths})"));
        }
        Ok(entry)
    }

    async fn changes(&self, now: &Inputs, last: &Inputs, chosen: &Chosen) -> Vec<String> {
        let parts = [
            ("its settings", &now.settings, &last.settings),
            ("its secrets, shell or packages", &now.environment, &last.environment),
            ("its image, model or baseline", &now.meant, &last.meant),
            ("a step that it waits for has run again", &now.waited, &last.waited),
        ];
        let parts = parts.into_iter().filter(|(_, now, last)| now != last);
        let mut changes = Vec::from_iter(parts.map(|(what, ..)| what.to_owned()));

        if now.code != last.code {
            let paths = self.edited(now, last, |it| chosen.has(it)).await;
            changes.push(paths.map_or("its code".to_owned(), |it| format!("its code ({it})")));
        }

        let pairs = now.data.iter().zip(&last.data);
        let differ =
            pairs.filter(|(now, last)| (&now.label, &now.digest) != (&last.label, &last.digest));
        changes.extend(differ.take(3).map(|(now, _)| format!("its data ({})", now.uri)));
        changes
    }

    /// Lists the first few source files that differ between two runs, or returns `None` if none are
    /// known to.
    async fn edited(
        &self,
        now: &Inputs,
        last: &Inputs,
        counts: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let (now, last) =
            now.source.as_ref().zip(last.source.as_ref()).filter(|(now, last)| now != last)?;
        let (now, last) = (self.code(now).await.ok()?, self.code(last).await.ok()?);

        let mut paths =
            Vec::from_iter(now.differences(&last).into_iter().filter(|it| counts(it)).take(4));
        if let Some(fourth) = paths.get_mut(3) {
            *fourth = "…";
        }
        (!paths.is_empty()).then(|| paths.join(", "))
    }

    /// Stores a step's result in the cache. The error explains why the result was not cached.
    async fn keep(&self, Keep { pipeline, part, step, mut entry }: Keep) -> Result<(), String> {
        // If an input changed during the run, we cannot know which version the step read.
        for data in &entry.inputs.data {
            if self.digest(data).await? != data.digest {
                return Err(format!("{} has changed while it ran", data.uri));
            }
        }

        self.settle_named(&mut entry.inputs).await?;
        for output in &mut entry.outputs {
            output.digest = self.digest(output).await?;
        }

        let (json, keys) = (
            json!(entry).to_string(),
            [key(&pipeline, &part, &entry.inputs.key()), last_key(&pipeline, &part, &step)],
        );
        let written = keys.iter().map(|key| self.store.put(key, json.clone().into()));
        futures::future::try_join_all(written).await.map(drop).map_err(|error| error.to_string())
    }

    async fn entry(&self, key: &str) -> Result<Option<CacheEntry>, String> {
        match self.store.get_bounded(key, FILE_BYTES_MAX).await {
            Ok(json) => Ok(serde_json::from_slice(&json).ok()),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(format!("the cache cannot be read: {error}")),
        }
    }

    /// Returns the digest of the data at a URI, or an empty string if there is none. A single
    /// file's digest starts with its size and a space.
    async fn digest(&self, Data { uri, rule, .. }: &Data) -> Result<String, String> {
        let known = format!("{rule:?} {uri}");
        if let Some(digest) = self.digests.borrow().get(&known) {
            return Ok(digest.clone());
        }

        let buckets = match (Buckets::at(&self.section, uri), rule) {
            (Buckets::Folder(all), Some(_)) => Some(all),
            _ => folder_of(uri, &self.section),
        };
        let rule = rule.or(buckets.as_ref().map(|_| Rule::Prefix));
        let selection = rule.map(|rule| Selection { rule, buckets });

        let path = uri.strip_prefix("file://").map(Path::new);
        let is_absent = path.is_some_and(|path| !path.exists());
        let digest = match digest_content(uri.clone(), selection, self.section.clone()).await {
            Ok(found) if found.files == 1 && !path.is_some_and(Path::is_dir) => {
                format!("{} {}", found.bytes, found.digest)
            }
            Ok(found) if found.files > 0 => found.digest,
            Err(StoreError::Foreign(why)) => return Err(why),
            Ok(_) | Err(StoreError::Address(_)) => String::new(),
            Err(error) if is_absent || error.is_not_found() => String::new(),
            Err(error) => return Err(format!("the leader cannot read {uri}: {error}")),
        };

        self.digests.borrow_mut().insert(known, digest.clone());
        Ok(digest)
    }

    async fn code(&self, source: &SourceId) -> Result<Rc<Code>, StoreError> {
        if let Some(code) = self.code.borrow().get(&source.digest) {
            return Ok(Rc::clone(code));
        }

        confined::check(&Address::Source(source.digest.clone()))?;
        let code = Rc::new(Code::read(&self.store, source).await?);
        self.code.borrow_mut().insert(source.digest.clone(), Rc::clone(&code));
        Ok(code)
    }

    /// Reads the value at a JSON path in a property file.
    async fn read(&self, InFile { uri, path }: &InFile) -> Result<Value, TaskError> {
        // Collapse the double slash that results from appending a file name to a URI with a
        // trailing slash.
        let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
        let uri = &format!("{scheme}://{}", rest.replace("//", "/"));
        let wrong =
            |problem: &dyn std::fmt::Display| TaskError::lasting(format!("{uri}: {problem}"));
        confined::check(&Address::Read(uri.clone())).map_err(of_store)?;

        let in_bucket = folder_of(uri, &self.section).and_then(|all| path_of(&all, uri));
        let mut json = Vec::new();
        if let Some(file) = uri.strip_prefix("file://").map(PathBuf::from).or(in_bucket) {
            if !file.is_file() {
                return Err(wrong(&"there is no such file"));
            }
            let sandbox = Sandbox::reading(&file).map_err(of_store)?;
            let read = sandbox
                .call(|| store::bucket_files::Reader::open(&file))
                .and_then(|it| it.read(0..it.bytes.min(FILE_BYTES_MAX + 1)));
            json = read.map_err(|error| wrong(&error))?.into();
        } else {
            let (bucket, key) =
                split(uri).ok_or_else(|| wrong(&"expected the address of a file"))?;
            let bucket = Bucket::open(&self.section, bucket).map_err(of_store)?;
            let found =
                bucket.list(key).await.map_err(of_store)?.into_iter().find(|it| it.key == key);
            let object = found.ok_or_else(|| wrong(&"there is no such object"))?;
            if object.bytes > 0 {
                let range = 0..object.bytes.min(FILE_BYTES_MAX + 1);
                json = bucket.read(&object, range).await.map_err(of_store)?.into();
            }
        }

        if json.len() as u64 > FILE_BYTES_MAX {
            return Err(wrong(&format!("expected at most {FILE_BYTES_MAX} bytes")));
        }

        let document: Value =
            serde_json::from_slice(&json).map_err(|e| wrong(&format!("it is not JSON: {e}")))?;
        let path: JsonPath = path.parse().map_err(|problem| wrong(&problem))?;
        path.get(&document).cloned().map_err(|problem| wrong(&problem))
    }
}

fn key(pipeline: &Name, part: &str, name: &str) -> String {
    format!("{}/{part}{name}.json", cache_folder(pipeline))
}

fn last_key(pipeline: &Name, part: &str, step: &str) -> String {
    key(pipeline, part, &format!("last/{}", step.replace('[', ".").replace(']', "")))
}
