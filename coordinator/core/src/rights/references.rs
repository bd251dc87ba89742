//! What a record may name besides other records: buckets, folders and the files of models. The cluster reads and writes them
//! with its own rights, so while roles are on, they must be those of the record's project.
//!
//! Every text of a specification is looked at, whatever its key is, so that no new field goes unchecked.

use std::path::Path;

use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_MODEL};
use api::spec::buckets::is_object;
use api::tracking::KIND_LOGGED_MODEL;
use serde::Serialize;
use serde_json::{Value, json};

use super::address::{project_of_address, project_of_outputs};
use super::{project_of, project_of_workload};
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
use crate::kinds::{Envelope, Kind, RecordOf, alarm};
use crate::records::Records;
use crate::tenant;
use crate::text::quoted;

/// The work that stands for a task which is not allowed. It fails with its input.
pub const REFUSE: &str = "refuse a task";
/// What SageMaker's SDK names as the code of built-in algorithms. Nobody reads it.
const BUILT_IN: &str = "s3://cohort/built-in/sourcedir.tar.gz";
/// The hexadecimal digits of a nonce. A time in milliseconds has fewer.
const NONCE_DIGITS: usize = 16;

/// Whether the name of a folder ends in what cannot be guessed.
fn is_secret(folder: &str) -> bool {
    let end = folder.rsplit('-').next().unwrap_or_default();
    end.len() >= NONCE_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The names in a path.
fn parts(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect()
}

/// Checks the specification of a record.
pub(crate) fn check_references(
    records: &Records,
    project: &str,
    kind: &str,
    spec: &impl Serialize,
) -> Result<(), Refusal> {
    // These have parts of addresses. Their steps are checked when they start.
    let is_template = [KIND_PIPELINE, KIND_PIPELINE_RUN, KIND_PIPELINE_COPY].contains(&kind);
    if !are_on(records) || is_template || team::has_kind(kind) {
        return Ok(());
    }
    let (scope, spec) = (Scope { records, project, store: store(records) }, json!(spec));
    let checked = scope.check("", &spec).and_then(|()| scope.check_outputs(&spec));
    let checked = checked.and_then(|()| scope.check_serving(kind, &spec));
    let checked = checked.and_then(|()| check_whole(kind, &spec));
    records.sound()?;
    Ok(checked.map_err(Denied::because)?)
}

/// A version takes its folder with it when it is deleted. A part of a folder may be another project's, too.
fn check_whole(kind: &str, spec: &Value) -> Result<(), String> {
    let key = spec["files"]["fact"]["key"].as_str().filter(|_| kind == KIND_MODEL);
    match key.filter(|key| key.strip_prefix("imported/").is_some_and(|it| it.contains('/'))) {
        Some(key) => Err(format!("the files {} are only a part of a model", quoted(key))),
        None => Ok(()),
    }
}

/// Tells a new task its project, or replaces it if it names what belongs to another one.
pub(crate) fn confine(records: &Records, project: &str, task: &mut Task) {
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
    // A run outlives its pipeline, whose name another project may have by now.
    if [LOOK_UP.work, KEEP.work].contains(&task.work) && project != DEFAULT_PROJECT {
        let since = removed::read(records, Project::NAME, project).map_or(0, |it| it.ms);
        task.input["part"] = json!(format!("projects/{project}.{since}/"));
    }
    // The cache has parts of addresses, and checks the files that it reads itself.
    if task.work == LOOK_UP.work
        && are_on(records)
        && let Some(input) = task.input.as_object_mut()
    {
        input.insert("tenant".to_owned(), json!(tenant::of_project(records, project)));
    }
    if task.work == PUBLISH.work && are_on(records) {
        task.input["is_shared"] = json!(true);
    }
    // Outputs were checked with their workload.
    if are_on(records)
        && ![PUBLISH.work, LOOK_UP.work].contains(&task.work)
        && let Err(why) = (Scope { records, project, store: store(records) }).check("", &task.input)
    {
        (task.work, task.input) = (REFUSE, json!(why));
    }
}

/// What the records of one project may name. Errors are messages for the user.
struct Scope<'a> {
    records: &'a Records,
    project: &'a str,
    store: String,
}

impl Scope<'_> {
    fn check(&self, key: &str, value: &Value) -> Result<(), String> {
        match value {
            // Only the program reads these, with its own rights.
            Value::Array(words) if key == "argv" && words.iter().all(Value::is_string) => Ok(()),
            Value::Array(all) => all.iter().try_for_each(|one| self.check("", one)),
            Value::Object(members) => {
                if let (Some(Value::String(folder)), true) =
                    (members.get("key"), members.contains_key("sha256"))
                {
                    self.check_files(folder)?;
                }
                if let (Some(folder), true) = (members.get("buckets"), members.contains_key("rule"))
                    && folder.as_str().is_some_and(|it| format!("file://{it}") != self.buckets())
                {
                    return Err(format!("the buckets of this cluster are not in {folder}"));
                }
                members.iter().try_for_each(|(key, value)| self.check(key, value))
            }
            // It is appended to an address, as in a capture.
            Value::String(text) if key == "folder" && parts(text).contains(&"..") => {
                Err(format!("found the folder {}, expected one without `..`", quoted(text)))
            }
            // SageMaker's SDK passes texts in quotes.
            Value::String(text) => match serde_json::from_str::<String>(text) {
                Ok(decoded) => self.check_text(&decoded),
                Err(_) => self.check_text(text.trim().trim_matches('"')),
            },
            _ => Ok(()),
        }
    }

    /// The files of jobs and models can be read, but only the cluster writes them: it trusts what is there.
    fn check_outputs(&self, spec: &Value) -> Result<(), String> {
        let is_ours = |uri: &&str| {
            let plain = places::plain(uri);
            let top = below(&plain, &self.store).and_then(|key| key.split('/').next());
            matches!(top, Some("jobs" | "imported"))
        };
        match texts(spec, &OUTPUTS).into_iter().find(is_ours) {
            Some(uri) => Err(format!(
                "{} is among the cluster's own files: write to a bucket or a folder of project `{}`",
                quoted(uri),
                self.project
            )),
            None => Ok(()),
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
            _ if is_object(text) => text == BUILT_IN || self.has_object(text),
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
            // Only who has the files knows their digest, or the nonce of their folder.
            _ => is_secret(folder) && (model::may_be_shared(key) || self.holders(key).is_empty()),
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
    fn check_serving(&self, kind: &str, spec: &Value) -> Result<(), String> {
        if ![KIND_ENDPOINT, Trigger::NAME].contains(&kind) {
            return Ok(());
        }
        let groups = if kind == KIND_ENDPOINT { texts(spec, &["features"]) } else { Vec::new() };
        // `GROUP=FIELD` names the field with the id.
        for group in groups.iter().filter_map(|text| text.split('=').next()) {
            let owner = project_of(self.records, FeatureGroup::NAME, name_of(group).as_str());
            if owner.is_none_or(|owner| owner != self.project) {
                return Err(format!(
                    "project `{}` has no feature group {}",
                    self.project,
                    quoted(group)
                ));
            }
        }
        let topics = texts(spec, &TOPICS);
        let kinds = [KIND_ENDPOINT, Trigger::NAME].into_iter().filter(|_| !topics.is_empty());
        for (_, found) in kinds.flat_map(|kind| self.records.live(kind, "")) {
            let other: Value = serde_json::from_slice(&found.json).unwrap_or_default();
            if other["project"].as_str().unwrap_or(DEFAULT_PROJECT) != self.project
                && let Some(topic) =
                    texts(&other["spec"], &TOPICS).iter().find(|it| topics.contains(it))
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

/// The keys of the addresses at which the cluster writes for a record.
const OUTPUTS: [&str; 6] = ["capture", "failures", "manifests", "offline", "output", "outputs"];
/// The keys of topics, in triggers and in endpoints.
const TOPICS: [&str; 2] = ["topic", "topics"];

/// All texts that are anywhere below one of these keys. Without keys: all texts.
fn texts<'a>(value: &'a Value, keys: &[&str]) -> Vec<&'a str> {
    match value {
        Value::String(text) if keys.is_empty() => vec![text.as_str()],
        Value::Array(all) => all.iter().flat_map(|one| texts(one, keys)).collect(),
        Value::Object(members) => {
            let of = |(key, one): (&String, &'a Value)| {
                texts(one, if keys.contains(&key.as_str()) { &[] } else { keys })
            };
            members.iter().flat_map(of).collect()
        }
        _ => Vec::new(),
    }
}
