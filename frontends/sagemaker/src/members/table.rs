//! Reads the tables of request members, and classifies a request with them.
//!
//! Each service has one table, named like botocore's model of the service. It has an [`Entry`] for
//! every offered operation, and for every structure that an applied member holds. Tests compare the
//! tables with the services' models, so a member cannot lack a class.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{LazyLock, OnceLock};

use api::ignored::{IgnoredSetting, MAX_IGNORED_SETTINGS};
use coordinator_core::kinds::pipeline::is_expression;
use serde::Deserialize;
use serde_json::Value;

use crate::sizes::truncate_for_display;

const UNKNOWN_MEMBER: &str = "this release does not know it; it may come from a newer SDK";
/// An unknown member counts as a protection if its name contains one of these words.
const PROTECTION_WORDS: [&str; 4] = ["encrypt", "isolation", "kms", "vpc"];

static SHARED_REASONS: LazyLock<BTreeMap<String, String>> =
    LazyLock::new(|| toml::from_str(include_str!("reasons.toml")).expect("a test reads this file"));

/// Lists the services, each as its name in botocore and its name in request signatures.
macro_rules! services {
    ($($name:literal: $signing_name:literal,)*) => {
        pub(super) static SERVICES: [Service; [$($name),*].len()] = [$(Service {
            name: $name,
            signing_name: $signing_name,
            source: include_str!(concat!($name, ".toml")),
            table: OnceLock::new(),
        }),*];
    };
}

services! {
    "sagemaker": "sagemaker",
    "sagemaker-runtime": "sagemaker",
    "sagemaker-featurestore-runtime": "sagemaker",
    "sagemaker-metrics": "sagemaker",
    "application-autoscaling": "application-autoscaling",
    "athena": "athena",
    "cloudwatch": "monitoring",
    "codebuild": "codebuild",
    "ecr": "ecr",
    "iam": "iam",
    "lambda": "lambda",
    "logs": "logs",
    "s3": "s3",
    "scheduler": "scheduler",
    "sns": "sns",
    "sts": "sts",
}

/// One of AWS's services.
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) signing_name: &'static str,
    source: &'static str,
    table: OnceLock<Table>,
}

impl Service {
    pub(super) fn table(&self) -> &Table {
        self.table.get_or_init(|| toml::from_str(self.source).expect("a test reads this file"))
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Table {
    pub(super) operations: BTreeMap<String, Entry>,
    pub(super) structures: BTreeMap<String, Entry>,
}

/// The classes of the members of one operation or structure.
///
/// The last four classes cover everything below a member, and map it to a short reason. A reason
/// that starts with `@` names a text in `reasons.toml`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Entry {
    /// The code acts on these members, and refuses the values that it cannot honour.
    pub(super) applied: BTreeSet<String>,
    /// Applied members that hold a structure or a list of them, each with the structure's name.
    pub(super) nested: BTreeMap<String, String>,
    /// Like `nested`, for members that map the user's own keys to structures.
    pub(super) maps: BTreeMap<String, String>,
    /// Members that cannot change a result, or whose promise is kept anyway.
    pub(super) harmless: BTreeMap<String, String>,
    /// Members that have no effect, which the user is told.
    pub(super) reported: BTreeMap<String, String>,
    /// Reported members that `coordinator.refuse_ignored_protections` refuses.
    pub(super) protections: BTreeMap<String, String>,
    /// Members that make the request fail.
    pub(super) refused: BTreeMap<String, String>,
    /// The values of a member that are neither reported nor refused, such as AWS's default.
    pub(super) unless: BTreeMap<String, Vec<Value>>,

    /// The kinds of record that keep the operation's report.
    pub(super) records: Vec<String>,
    /// Whether the operation replaces all settings of an existing record.
    pub(super) replaces: bool,
    /// The members of earlier requests that the operation takes back.
    pub(super) removes: Vec<String>,

    /// The method and path of a REST operation. `*` stands for one segment.
    pub(super) route: Option<String>,
    /// Whether the body of a REST operation is the user's data instead of members.
    pub(super) has_payload: bool,
    /// The HTTP headers of those reported members that travel in one.
    pub(super) headers: BTreeMap<String, String>,
}

impl Entry {
    /// Returns whether a report can name this member, or one below it.
    pub(super) fn can_report(&self, member: &str) -> bool {
        !self.applied.contains(member) && !self.harmless.contains_key(member)
    }
}

/// The members of a request that are set to an effective value, but not applied.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) reported: Vec<IgnoredSetting>,
    pub(super) refused: Vec<IgnoredSetting>,
}

fn find_table(service: &str) -> Option<&'static Table> {
    SERVICES.iter().find(|candidate| candidate.name == service).map(Service::table)
}

/// Returns the entry of an offered operation.
pub(super) fn operation(service: &str, operation: &str) -> Option<&'static Entry> {
    find_table(service)?.operations.get(operation)
}

/// Resolves a reference to a shared reason.
pub(super) fn reason_text(reason: &str) -> &str {
    let shared_reason = reason.strip_prefix('@').and_then(|name| SHARED_REASONS.get(name));
    shared_reason.map_or(reason, String::as_str)
}

/// Classifies a request. An operation that is not offered has no findings, as it fails anyway.
pub(super) fn classify(service: &str, operation: &str, request: &Value) -> Findings {
    let mut findings = Findings::default();
    if let Some(table) = find_table(service)
        && let Some(entry) = table.operations.get(operation)
    {
        table.visit(entry, "", request, &mut findings);
    }
    findings
}

impl Table {
    /// Classifies the members of a structure, or of each structure in a list.
    fn visit(&self, entry: &Entry, path: &str, value: &Value, findings: &mut Findings) {
        match value {
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.visit(entry, &format!("{path}[{index}]"), item, findings);
                }
            }
            Value::Object(members) if !is_expression(value) => {
                for (name, member) in members {
                    self.visit_member(entry, path, name, member, findings);
                }
            }
            _ => {}
        }
    }

    fn visit_member(
        &self,
        entry: &Entry,
        parent_path: &str,
        name: &str,
        value: &Value,
        findings: &mut Findings,
    ) {
        if !entry.can_report(name) {
            return;
        }

        let path = join_path(parent_path, name);
        if let Some(structure) = entry.nested.get(name).and_then(|it| self.structures.get(it)) {
            return self.visit(structure, &path, value, findings);
        }
        if let Some(structure) = entry.maps.get(name).and_then(|it| self.structures.get(it)) {
            for (key, item) in value.as_object().into_iter().flatten() {
                self.visit(structure, &join_path(&path, key), item, findings);
            }
            return;
        }

        // A pipeline's expression gets its value when the step runs, which is checked again then.
        let is_default = entry.unless.get(name).is_some_and(|defaults| defaults.contains(value));
        if is_default || !is_effective(value) || is_expression(value) {
            return;
        }

        if let Some(reason) = entry.refused.get(name) {
            findings.refused.push(IgnoredSetting::new(path, reason_text(reason)));
        } else if let Some(reason) = entry.protections.get(name) {
            findings.reported.push(IgnoredSetting::protection(path, reason_text(reason)));
        } else if let Some(reason) = entry.reported.get(name) {
            findings.reported.push(IgnoredSetting::new(path, reason_text(reason)));
        } else {
            let lowercase_name = name.to_lowercase();
            let protection = PROTECTION_WORDS.iter().any(|word| lowercase_name.contains(word));
            // A request can have any number of unknown members.
            if protection || findings.reported.len() < MAX_IGNORED_SETTINGS {
                let setting = IgnoredSetting::new(path, UNKNOWN_MEMBER);
                findings.reported.push(IgnoredSetting { protection, ..setting });
            }
        }
    }
}

fn join_path(parent_path: &str, name: &str) -> String {
    let name = printable_name(name);
    if parent_path.is_empty() { name } else { format!("{parent_path}.{name}") }
}

/// Makes a name from a request fit into one line of a log.
pub(super) fn printable_name(name: &str) -> String {
    truncate_for_display(name).replace(char::is_control, " ")
}

/// Returns whether a value asks for anything, unlike `false` or an empty list.
pub(super) fn is_effective(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(is_effective),
        Value::Object(members) => members.values().any(is_effective),
    }
}
