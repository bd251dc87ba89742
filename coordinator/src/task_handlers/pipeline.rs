//! The tasks of pipelines that read content: the cache of steps, and property files.
//!
//! ```text
//! pipelines/NAME/cache/KEY.json         a result, by the digest of what it depends on
//! pipelines/NAME/cache/last/STEP.json   the newest result of a step, to explain a miss
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use api::Name;
use api::config::StoreSection;
use api::json_path::JsonPath;
use api::protocol::offload::TaskError;
use api::protocol::tenant::Reach;
use api::spec::buckets::{Rule, Selection};
use api::spec::command::SourceId;
use coordinator_core::kinds::pipeline::{
    CacheEntry, Candidate, Data, Found, InFile, Inputs, KEEP, Keep, LOOK_UP, Lookup, READ, Scope,
    StepState, StepStatus, Unresolved, cache_folder, digest, runs_folder,
};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use store::buckets::{folder_of, path_of, split};
use store::{Bucket, Buckets, Entry, Store, StoreError, Tree, digest_content, reach};

use super::{TaskHandlers, of_store};

/// Steps that are looked up at the same time.
const AT_ONCE: usize = 16;
/// Largest property file, and largest entry of the cache.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The digests of the files in a source folder, by their paths.
type Code = BTreeMap<String, String>;

/// Adds the handlers that runs of pipelines need.
pub(super) fn add(handlers: &mut TaskHandlers, section: &StoreSection) {
    handlers.add(&LOOK_UP, section, look_up);
    handlers.add(&KEEP, section, async |section, keep| {
        Ok(Content::open(section)?.keep(keep).await.err())
    });
    handlers.add(&READ, section, async |section, file: InFile| {
        Content::open(section)?.read(&file).await
    });
}

async fn look_up(section: StoreSection, lookup: Lookup) -> Result<Vec<Found>, TaskError> {
    let mut content = Content::open(section)?;
    content.reach = lookup.tenant.as_ref().map(|tenant| {
        let store = content.section.uri.trim_end_matches('/');
        let folder = store.strip_prefix("file://").map(PathBuf::from);
        let (mut own, runs) =
            (reach::of(tenant, store, folder.as_slice()), runs_folder(&lookup.pipeline));
        own.allowed
            .push(folder.map_or(format!("{store}/{runs}/"), |it| reach::address(&it.join(&runs))));
        own
    });
    Ok(content.look_up(lookup).await)
}

/// The store, and what one task has read of it.
struct Content {
    section: StoreSection,
    store: Store,
    /// The files that may be read, unless the leader has checked their addresses.
    reach: Option<Reach>,
    /// The output of one step is the input of the next.
    digests: RefCell<BTreeMap<String, String>>,
    code: RefCell<BTreeMap<String, Rc<Code>>>,
}

impl Content {
    fn open(section: StoreSection) -> Result<Self, TaskError> {
        let store = Store::open(&section, &section.uri).map_err(of_store)?;
        let (digests, code) = Default::default();
        Ok(Self { section, store, reach: None, digests, code })
    }

    /// Looks up the steps that are ready, then those that their hits have made ready, and so on.
    async fn look_up(&self, mut lookup: Lookup) -> Vec<Found> {
        let (mut left, mut all) = (std::mem::take(&mut lookup.steps), Vec::new());
        loop {
            let is_ready =
                |step: &mut Candidate| step.after.iter().all(|it| lookup.before.contains_key(it));
            let ready: Vec<_> = left.extract_if(.., is_ready).collect();
            if ready.is_empty() {
                return all;
            }
            let found = stream::iter(&ready).map(|step| self.find(step, &lookup));
            for found in found.buffered(AT_ONCE).collect::<Vec<_>>().await {
                if let Ok(CacheEntry { properties, .. }) = &found.entry {
                    let (state, properties) = (StepState::Cached, properties.clone());
                    let status = StepStatus { state, properties, ..StepStatus::default() };
                    lookup.before.insert(found.name.clone(), status);
                }
                all.push(found);
            }
        }
    }

    async fn find(&self, step: &Candidate, lookup: &Lookup) -> Found {
        let step = &mut step.clone();
        let inputs = self.inputs(step, lookup).await;
        let entry = match &inputs {
            Ok(inputs) => self.result(step, inputs, lookup).await,
            Err(why) => Err(why.clone()),
        };
        Found { name: step.name.clone(), inputs: inputs.ok(), entry }
    }

    /// Also adds the paths that the step names to its code.
    async fn inputs(&self, step: &mut Candidate, lookup: &Lookup) -> Result<Inputs, String> {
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
        if let Some(code) = &mut step.cache.code {
            code.extend(paths_in(&action, false).into_iter().map(str::to_owned));
        }
        let mut inputs = Inputs::of(step, action, lookup);
        if let Some(source) = &inputs.source {
            let all =
                self.code(source).await.map_err(|e| format!("its code cannot be read: {e}"))?;
            inputs.code = digest(&json!(code_of(&all, step, lookup).collect::<Vec<_>>()));
        }
        for data in &mut inputs.data {
            data.digest = self.digest(data).await?;
            if data.digest.is_empty() {
                return Err(format!("the leader finds nothing at {}", data.uri));
            }
        }
        Ok(inputs)
    }

    /// The entry for these inputs, or why there is none.
    async fn result(
        &self,
        step: &Candidate,
        inputs: &Inputs,
        lookup: &Lookup,
    ) -> Result<CacheEntry, String> {
        if lookup.is_fresh {
            return Err("the run does not use the cache".into());
        }
        let Some(entry) = self.entry(&key(&lookup.pipeline, &inputs.key())).await? else {
            let last = self.entry(&last_key(&lookup.pipeline, &step.name)).await?;
            let last = last.ok_or("it has no earlier result")?;
            let changes = self.changes(step, inputs, &last.inputs, lookup).await;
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
        Ok(entry)
    }

    async fn changes(
        &self,
        step: &Candidate,
        now: &Inputs,
        last: &Inputs,
        lookup: &Lookup,
    ) -> Vec<String> {
        let mut changes = Vec::new();
        changes.extend((now.settings != last.settings).then(|| "its settings".to_owned()));
        if now.code != last.code {
            let mut files = Vec::new();
            for source in now.source.iter().chain(&last.source) {
                let all = self.code(source).await.ok();
                let own = |all: Rc<Code>| -> BTreeSet<_> {
                    code_of(&all, step, lookup)
                        .map(|(path, it)| (path.clone(), it.clone()))
                        .collect()
                };
                files.extend(all.map(own));
            }
            let paths: BTreeSet<&str> = match files.as_slice() {
                [now, last] => now.symmetric_difference(last).map(|(path, _)| &**path).collect(),
                _ => BTreeSet::new(),
            };
            let shown: Vec<&str> = paths.iter().copied().take(3).collect();
            changes.push(match paths.len() {
                0 => "its code".to_owned(),
                1..=3 => format!("its code ({})", shown.join(", ")),
                _ => format!("its code ({}, …)", shown.join(", ")),
            });
        }
        let differ =
            now.data.iter().zip(&last.data).filter(|(now, last)| now.digest != last.digest);
        changes.extend(differ.take(3).map(|(now, _)| format!("its data ({})", now.uri)));
        changes
    }

    /// The error says why the result is not kept.
    async fn keep(&self, Keep { pipeline, step, mut entry }: Keep) -> Result<(), String> {
        // Otherwise it is not known which content the step has read.
        for data in &entry.inputs.data {
            if self.digest(data).await? != data.digest {
                return Err(format!("{} has changed while it ran", data.uri));
            }
        }
        for output in &mut entry.outputs {
            output.digest = self.digest(output).await?;
        }
        let (json, keys) = (
            json!(entry).to_string(),
            [key(&pipeline, &entry.inputs.key()), last_key(&pipeline, &step)],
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

    /// Empty if nothing is there.
    async fn digest(&self, Data { uri, rule, .. }: &Data) -> Result<String, String> {
        let known = format!("{rule:?} {uri}");
        if let Some(digest) = self.digests.borrow().get(&known) {
            return Ok(digest.clone());
        }
        let buckets = match (Buckets::of(&self.section), rule) {
            (Buckets::Folder(all), Some(_)) => Some(all),
            _ => folder_of(uri, &self.section),
        };
        let rule = rule.or(buckets.as_ref().map(|_| Rule::Prefix));
        let selection = rule.map(|rule| Selection { rule, buckets });
        let path = uri.strip_prefix("file://").map(Path::new);
        let is_absent = path.is_some_and(|path| !path.exists());
        let digest = match digest_content(uri.clone(), selection, self.section.clone()).await {
            // A program sees the name of a single file, too, and a transform names its output after it.
            Ok(found) if found.files == 1 && !path.is_some_and(Path::is_dir) => {
                digest(&json!([found.digest, uri.rsplit('/').next()]))
            }
            Ok(found) if found.files > 0 => found.digest,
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
        let tree = Tree::of_source(&self.store, source).await?;
        // The code of a step can be a link to files that it does not name.
        let followed = tree.without_links().0.entries;
        let entries = tree.entries.into_iter().chain(followed);
        let code = entries.filter_map(|(path, entry)| match entry {
            Entry::File(file) => Some((path, format!("{} {}", file.hash(), file.mode & 0o100))),
            Entry::Link { target } => Some((path, target)),
            Entry::Folder => None,
        });
        let code = Rc::new(code.collect());
        self.code.borrow_mut().insert(source.digest.clone(), Rc::clone(&code));
        Ok(code)
    }

    /// A value in a JSON file.
    async fn read(&self, InFile { uri, path }: &InFile) -> Result<Value, TaskError> {
        // An address that ends with a slash and the name of a file were joined with another one.
        let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
        let uri = &format!("{scheme}://{}", rest.replace("//", "/"));
        let wrong =
            |problem: &dyn std::fmt::Display| TaskError::lasting(format!("{uri}: {problem}"));
        self.reach.iter().try_for_each(|own| reach::check(own, uri)).map_err(of_store)?;
        let in_bucket = folder_of(uri, &self.section).and_then(|all| path_of(&all, uri));
        let mut json = Vec::new();
        if let Some(file) = uri.strip_prefix("file://").map(PathBuf::from).or(in_bucket) {
            if !file.is_file() {
                return Err(wrong(&"there is no such file"));
            }
            let read = store::bucket_files::Reader::open(&file)
                .and_then(|it| it.read(0..it.bytes.min(FILE_BYTES_MAX + 1)));
            json = read.map_err(|error| wrong(&error))?.into();
        } else {
            let (bucket, key) =
                split(uri).ok_or_else(|| wrong(&"expected the address of a file"))?;
            let bucket = Bucket::open(&self.section.s3, bucket).map_err(of_store)?;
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

/// The words of a resolved action that may be paths in its folder, as in `--config=a.yaml` or `sh -c './a.sh; ./b.sh'`.
fn paths_in(value: &Value, has_paths: bool) -> Vec<&str> {
    const WITH_PATHS: [&str; 5] = ["argv", "environment", "image", "python", "space"];
    match value {
        Value::String(text) if has_paths => {
            let words = text.split(|it: char| it.is_whitespace() || "=,:;&|<>()'\"".contains(it));
            let words = words.chain([text.as_str()]).map(|word| word.trim_start_matches("./"));
            words.filter(|word| !word.is_empty()).collect()
        }
        Value::Array(all) => all.iter().flat_map(|it| paths_in(it, has_paths)).collect(),
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, it)| paths_in(it, has_paths || WITH_PATHS.contains(&name.as_str())))
            .collect(),
        _ => Vec::new(),
    }
}

/// The files of a source folder that are the code of a step.
fn code_of<'a>(
    all: &'a Code,
    step: &'a Candidate,
    lookup: &'a Lookup,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    let is_among =
        |path: &str, places: &[String]| places.iter().any(|it| Path::new(path).starts_with(it));
    all.iter().filter(move |(path, _)| match &step.cache.code {
        Some(code) => is_among(path, code),
        None => !is_among(path, &lookup.not_code),
    })
}

fn key(pipeline: &Name, name: &str) -> String {
    format!("{}/{name}.json", cache_folder(pipeline))
}

fn last_key(pipeline: &Name, step: &str) -> String {
    key(pipeline, &format!("last/{}", step.replace('[', ".").replace(']', "")))
}
