//! What a record may name besides other records: buckets, folders and the files of models. The cluster reads and writes them
//! with its own rights, so while roles are on, they must be those of the record's project.
//!
//! The type of an [`Address`] says how it is checked. Hyperparameters, variables and the requests of SageMaker's API have no types,
//! so each of their texts that has the form of an address counts as one that is read.

use std::path::Path;

use api::caller::Role;
use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_MODEL};
use api::spec::address::{self, Address};
use api::spec::buckets::is_object;
use api::spec::prefix;
use api::tracking::KIND_LOGGED_MODEL;
use serde_json::{Value, json};

use super::address::{project_of_address, project_of_outputs};
use super::{Rights, project_of, project_of_workload, stored};
use crate::decision::{Denied, Refusal, Task};
use crate::kinds::analysis::READ_FINDINGS;
use crate::kinds::feature_group::{FeatureGroup, name_of};
use crate::kinds::model::{self, Model};
use crate::kinds::optimization::Optimization;
use crate::kinds::pipeline::{KEEP, KIND_PIPELINE, KIND_PIPELINE_COPY, KIND_PIPELINE_RUN, LOOK_UP};
use crate::kinds::publish::PUBLISH;
use crate::kinds::team::places::{self, below};
use crate::kinds::team::{self, OWN_BUCKET, Project, are_on, removed, store};
use crate::kinds::trigger::Trigger;
use crate::kinds::{self, Envelope, Kind, RecordOf, alarm};
use crate::records::Records;
use crate::tenant;
use crate::text::quoted;

/// The work that stands for a task which is not allowed. It fails with its input.
pub const REFUSE: &str = "refuse a task";
/// The hexadecimal digits of a nonce. A time in milliseconds has fewer.
const NONCE_DIGITS: usize = 16;

/// The key of an address in one of the buckets in which SageMaker's SDK looks for the files of JumpStart.
pub fn jumpstart_key(uri: &str) -> Option<&str> {
    let (bucket, key) = uri.strip_prefix("s3://")?.split_once('/')?;
    (bucket == OWN_BUCKET || bucket.starts_with("jumpstart-cache-prod-")).then_some(key)
}

/// Whether it is what the SDK names as the code of a built-in algorithm, or as a model of the catalogue. No bucket has these
/// archives: SageMaker's API makes them from their keys.
pub fn is_built_in(uri: &str) -> bool {
    let is_plain = |part: &str| {
        part.starts_with(|it: char| it.is_ascii_alphanumeric())
            && part.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    match Vec::from_iter(jumpstart_key(uri).unwrap_or_default().split('/'))[..] {
        ["built-in", "sourcedir.tar.gz"] => true,
        ["built-in", "hub", task, owner, name, "model.tar.gz"] => {
            [task, owner, name].into_iter().all(is_plain)
        }
        _ => false,
    }
}

/// Whether the name of a folder ends in what cannot be guessed.
fn is_secret(folder: &str) -> bool {
    let end = folder.rsplit('-').next().unwrap_or_default();
    end.len() >= NONCE_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The names in a path.
fn parts(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect()
}

/// Checks the addresses of a record. `caller`: who asks for it, unless another record does.
pub(crate) fn check_references(
    records: &Records,
    project: &str,
    caller: Option<&Rights>,
    kind: &str,
    addresses: &dyn Fn() -> serde_json::Result<Vec<Address>>,
) -> Result<(), Refusal> {
    if !are_on(records) || team::has_kind(kind) {
        return Ok(());
    }
    let mut all = addresses().map_err(|error| Refusal::Invalid(error.to_string()))?;
    // These have parts of addresses. Their steps are checked when they start.
    if [KIND_PIPELINE, KIND_PIPELINE_RUN, KIND_PIPELINE_COPY].contains(&kind) {
        all.retain(|it| matches!(it, Address::Source(_)));
    }
    let scope = Scope { caller, ..Scope::of(records, project) };
    let checked = scope.check_all(&all).and_then(|()| scope.check_serving(kind, &all));
    let checked = checked.and_then(|()| check_whole(kind, &all));
    records.sound()?;
    Ok(checked.map_err(Denied::because)?)
}

/// Checks an address that a task of the leader has found by itself, as in a manifest or a step that has not started.
///
/// # Errors
/// A message for the user.
pub fn check_address(records: &Records, project: &str, address: &Address) -> Result<(), String> {
    let checked = Scope::of(records, project).check(address);
    records.sound().map_err(|fault| fault.to_string()).and(checked)
}

/// A version takes its folder with it when it is deleted. A part of a folder may be another project's, too.
fn check_whole(kind: &str, addresses: &[Address]) -> Result<(), String> {
    let is_part = |key: &str| key.strip_prefix("imported/").is_some_and(|it| it.contains('/'));
    // The folders of its containers follow its own.
    match addresses.iter().find(|it| matches!(it, Address::Model(_))) {
        Some(Address::Model(key)) if kind == KIND_MODEL && is_part(key) => {
            Err(format!("the files {} are only a part of a model", quoted(key)))
        }
        _ => Ok(()),
    }
}

/// Tells a new task its project, or replaces it if it names what belongs to another one. `kind`: that of its record.
pub(crate) fn confine(records: &Records, project: &str, kind: &str, task: &mut Task) {
    // A client may have written the sender.
    if let Some(Value::Object(sender)) = task.input.get_mut("sender") {
        sender.remove("project");
        sender.extend((project != DEFAULT_PROJECT).then(|| ("project".to_owned(), json!(project))));
    }
    if [alarm::READ.work, READ_FINDINGS.work].contains(&task.work)
        && project != DEFAULT_PROJECT
        && let Some(input) = task.input.as_object_mut()
    {
        input.insert("project".to_owned(), json!(project));
    }
    if [LOOK_UP.work, KEEP.work].contains(&task.work) {
        let mut subfolder = crate::ownership::cache_subfolder(records);
        // A run outlives its pipeline, whose name another project may have by now.
        if project != DEFAULT_PROJECT {
            let since = removed::read(records, Project::NAME, project).map_or(0, |it| it.ms);
            subfolder.push_str(&format!("projects/{project}.{since}/"));
        }
        if !subfolder.is_empty() {
            task.input["part"] = json!(subfolder);
        }
    }
    // The tasks of the other kinds work for the cluster itself.
    if !are_on(records) || team::has_kind(kind) {
        return;
    }
    task.tenant = Some(Box::new(tenant::of_project(records, project)));
    if task.work == PUBLISH.work {
        task.input["is_shared"] = json!(true);
    }
    // Outputs were checked with their workload. The cache has parts of addresses, and asks when it has put them together.
    // Without strict roles, a result that it keeps can name where links lead.
    if ![PUBLISH.work, LOOK_UP.work].contains(&task.work)
        && (task.work != KEEP.work || team::is_strict(records))
        && let Err(why) = Scope::of(records, project).check_all(&task.addresses)
    {
        (task.work, task.input) = (REFUSE, json!(why));
    }
}

/// What the records of one project may name. Errors are messages for the user.
struct Scope<'a> {
    records: &'a Records,
    project: &'a str,
    /// It may bring sources and imported models of its other projects along, as for a rerun.
    caller: Option<&'a Rights>,
    store: String,
}

impl<'a> Scope<'a> {
    fn of(records: &'a Records, project: &'a str) -> Self {
        Self { records, project, caller: None, store: store(records) }
    }

    fn sees(&self, project: &str) -> bool {
        project == self.project || self.caller.is_some_and(|it| it.has(Role::Viewer, project))
    }

    fn check_all(&self, addresses: &[Address]) -> Result<(), String> {
        addresses.iter().try_for_each(|address| self.check(address))
    }

    fn check(&self, address: &Address) -> Result<(), String> {
        let (records, project, sees) = (self.records, self.project, |it: &str| self.sees(it));
        let is_administrator = self.caller.is_some_and(|it| it.is_administrator);
        match address {
            Address::Read(uri) | Address::Text(uri) => self.check_read(uri),
            Address::Written(uri) => self.check_read(uri).and_then(|()| self.check_written(uri)),
            Address::Subfolder(path) if parts(path).contains(&"..") => {
                Err(format!("found the folder {}, expected one without `..`", quoted(path)))
            }
            Address::Buckets(folder) if format!("file://{folder}") != self.buckets() => {
                Err(format!("the buckets of this cluster are not in {folder:?}"))
            }
            Address::Model(key) => self.check_files(key),
            Address::Source(digest)
                if !is_administrator && !stored::has_source(records, digest, &sees) =>
            {
                Err(format!(
                    "the source folder {} does not belong to project `{project}`: send the folder again, with this \
                     release of `cluster`",
                    quoted(digest)
                ))
            }
            Address::Packages { run, digest }
                if !is_administrator && !stored::has_packages(records, digest, run, &sees) =>
            {
                Err(format!(
                    "no run of project `{project}` has had the packages {}",
                    quoted(digest)
                ))
            }
            // Its kind says what is wrong with it when it is created.
            Address::Record(apply) => {
                let typed = kinds::named(&apply.kind).map(|kind| kind.addresses(&apply.spec));
                let all = typed.and_then(Result::ok).or_else(|| address::of(&apply.spec).ok());
                self.check_all(&all.unwrap_or_default())
            }
            Address::Subfolder(_)
            | Address::Buckets(_)
            | Address::Source(_)
            | Address::Packages { .. }
            | Address::FeatureGroup(_)
            | Address::Topic(_) => Ok(()),
        }
    }

    fn check_read(&self, text: &str) -> Result<(), String> {
        // SageMaker's SDK passes texts in quotes.
        match serde_json::from_str::<String>(text) {
            Ok(decoded) => self.check_text(&decoded),
            Err(_) => self.check_text(text.trim().trim_matches('"')),
        }
    }

    /// The files of jobs and models can be read, but only the cluster writes them: it trusts what is there.
    fn check_written(&self, uri: &str) -> Result<(), String> {
        let plain = places::plain(uri);
        match below(&plain, &self.store).and_then(|key| key.split('/').next()) {
            Some("jobs" | "imported") => Err(format!(
                "{} is among the cluster's own files: write to a bucket or a folder of project `{}`",
                quoted(uri),
                self.project
            )),
            _ => Ok(()),
        }
    }

    /// Where they are if the store is a folder.
    fn buckets(&self) -> String {
        format!("{}/buckets", self.store)
    }

    /// The place that the project always has.
    fn files(&self) -> String {
        match self.store.starts_with("s3://") {
            true => format!("`{}/files/projects/{}/`", self.store, self.project),
            false => format!("`s3://{OWN_BUCKET}/projects/{}/`", self.project),
        }
    }

    fn check_text(&self, text: &str) -> Result<(), String> {
        let project = self.project;
        let is_own = match text.split_once(':') {
            _ if is_object(text) => is_built_in(text) || self.has_object(text),
            Some(("file", rest)) if rest.starts_with("//") => {
                return self.check_path(text, &rest[2..]);
            }
            Some(("mlflow-artifacts", rest)) => self.has_artifacts(rest),
            _ => true,
        };
        if !is_own && let Some(refusal) = places::refusal(self.records, text) {
            return Err(refusal);
        }
        is_own.then_some(()).ok_or_else(|| {
            format!(
                "{} does not belong to project `{project}`: use {} or one of its buckets; an administrator adds one with \
                 `cluster project set {project} --bucket NAME`",
                quoted(text),
                self.files()
            )
        })
    }

    fn has_object(&self, uri: &str) -> bool {
        project_of_address(self.records, uri) == self.project
            || below(uri, &self.store).is_some_and(|key| self.has_key(key))
    }

    fn check_path(&self, uri: &str, path: &str) -> Result<(), String> {
        let project = self.project;
        let parts = parts(path);
        let path = format!("/{}", parts.join("/"));
        let plain = format!("file://{path}");
        if parts.contains(&"..") || !uri.starts_with("file:///") {
            return Err(format!("found {}, expected an absolute path without `..`", quoted(uri)));
        }
        if let Some(refusal) = places::refusal(self.records, &plain) {
            return Err(refusal);
        }
        let is_own = match (below(&plain, &self.buckets()), below(&plain, &self.store)) {
            (Some(object), _) => self.has_object(&format!("s3://{object}/")),
            (_, Some(key)) => self.has_key(key),
            // It contains the store.
            _ if below(&self.store, plain.trim_end_matches('/')).is_some() || path == "/" => false,
            _ => team::project(self.records, project)
                .folders
                .iter()
                .any(|it| Path::new(&path).starts_with(it)),
        };
        is_own.then_some(()).ok_or_else(|| {
            format!(
                "{} is not in a folder of project `{project}`: put the data into {} or a bucket, or have an administrator run \
                 `cluster project set {project} --folder FOLDER`",
                quoted(uri),
                self.files()
            )
        })
    }

    /// Whether the objects at a key of the store are the project's.
    fn has_key(&self, key: &str) -> bool {
        let is_own = |owner: Option<String>| owner.is_some_and(|owner| owner == self.project);
        let parts = Vec::from_iter(key.trim_end_matches('/').split('/'));
        match parts[..] {
            _ if parts.iter().any(|part| matches!(*part, "" | "." | "..")) => false,
            ["pipelines", name, "runs", ..] => {
                project_of_outputs(self.records, name, &parts[2..]) == self.project
            }
            ["jobs", id, _, ..] if is_own(project_of_workload(self.records, id)) => true,
            // Models outlive their jobs.
            ["jobs" | "imported", _, ..] => self.holders(key).iter().any(|it| it == self.project),
            _ => false,
        }
    }

    /// The projects of the models that have the objects at a key.
    fn holders(&self, key: &str) -> Vec<String> {
        let all = self.records.list(KIND_MODEL, "");
        let all =
            all.filter_map(|(_, it)| serde_json::from_slice::<RecordOf<Model>>(&it.json).ok());
        let holders = all.filter(|it| below(key, &model::flat(it).fact.key).is_some());
        holders.map(|it| it.project().to_owned()).collect()
    }

    /// Checks the folder of a model. Whoever may read the model reads all below it, and what its lists of files name.
    fn check_files(&self, key: &str) -> Result<(), String> {
        let is_new = |folder: &str| match folder.rsplit_once("-compiled-") {
            Some((id, ms)) if ms.len() < NONCE_DIGITS && ms.parse::<u64>().is_ok() => {
                // Another project may have had an optimization of this name.
                let found = self.records.read::<Envelope>(Optimization::NAME, id).ok().flatten();
                found.is_some_and(|(_, it)| {
                    it.project() == self.project && it.created_ms.to_string() == ms
                })
            }
            _ => match prefix::split(folder).0 {
                // Clients of earlier releases name a folder after its content alone. Others end in a nonce.
                "" if is_secret(folder) => {
                    let is_open = model::may_be_shared(key) && !team::is_strict(self.records);
                    is_open || {
                        let holders = self.holders(key);
                        holders.is_empty() || holders.iter().any(|it| self.sees(it))
                    }
                }
                found => {
                    stored::project_of_prefix(self.records, found).is_some_and(|it| self.sees(&it))
                }
            },
        };
        let is_own = match Vec::from_iter(key.split('/'))[..] {
            _ if key.split('/').any(|part| matches!(part, "" | "." | "..")) => false,
            ["imported", folder, ..] => is_new(folder) || self.has_key(key),
            ["jobs", _, "model", ..] => self.has_key(key),
            _ => false,
        };
        match is_own {
            true => Ok(()),
            false => {
                Err(format!("the files {} are no model of project `{}`", quoted(key), self.project))
            }
        }
    }

    fn has_artifacts(&self, address: &str) -> bool {
        let owner = match Vec::from_iter(address.split('/').filter(|part| !part.is_empty()))[..] {
            [_, id, "artifacts", ..] => project_of_workload(self.records, id),
            [_, "models", id, "artifacts", ..] => project_of(self.records, KIND_LOGGED_MODEL, id),
            ["registry", name, version, "artifacts", ..] => {
                project_of(self.records, KIND_MODEL, &format!("{name}:{version}"))
            }
            _ => None,
        };
        owner.is_some_and(|owner| owner == self.project)
    }

    /// Gateways and queues find feature groups and topics by their names.
    fn check_serving(&self, kind: &str, addresses: &[Address]) -> Result<(), String> {
        if ![KIND_ENDPOINT, Trigger::NAME].contains(&kind) {
            return Ok(());
        }
        for address in addresses {
            let Address::FeatureGroup(text) = address else { continue };
            // `GROUP=FIELD` names the field with the id.
            let group = text.split('=').next().unwrap_or_default();
            let (kind, name) = (FeatureGroup::NAME, name_of(group));
            let id = crate::full_name::live(self.records, kind, name.as_str(), self.project);
            let owner = project_of(self.records, kind, &id);
            if owner.is_none_or(|owner| owner != self.project) {
                return Err(format!(
                    "project `{}` has no feature group {}",
                    self.project,
                    quoted(group)
                ));
            }
        }
        let own = Vec::from_iter(topics(addresses));
        let kinds = [KIND_ENDPOINT, Trigger::NAME].into_iter().filter(|_| !own.is_empty());
        for (key, found) in kinds.flat_map(|kind| self.records.live(kind, "")) {
            let other: Value = serde_json::from_slice(&found.json).unwrap_or_default();
            let theirs = kinds::named(&key.kind).and_then(|it| it.addresses(&other["spec"]).ok());
            let theirs = theirs.unwrap_or_default();
            if other["project"].as_str().unwrap_or(DEFAULT_PROJECT) != self.project
                && let Some(topic) = topics(&theirs).find(|it| own.contains(it))
            {
                return Err(format!(
                    "another project uses the topic {}: choose another name",
                    quoted(topic)
                ));
            }
        }
        Ok(())
    }
}

fn topics(addresses: &[Address]) -> impl Iterator<Item = &String> {
    addresses
        .iter()
        .filter_map(|it| if let Address::Topic(topic) = it { Some(topic) } else { None })
}
