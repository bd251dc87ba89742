//! `cluster team`: applies and exports a file that declares users, projects and quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::budget::Budget;
use api::caller::{AuthMethod, Role};
use api::cleanup::CleanupRules;
use api::protocol::command::Precondition;
use api::queue::Quota;
use api::records::DEFAULT_PROJECT;
use api::{Name, document};
use clap::Subcommand;
use client::ClusterClient;
use coordinator_core::kinds::team::{Bucket, Project, ProjectSpec, User, UserSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::{connect_without_project, first_member, project};
use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// `cluster team …`.
#[derive(Debug, Subcommand)]
pub enum TeamCommand {
    /// Update the users and projects to match a file, and print each change.
    Apply {
        /// A TOML file, as `cluster team export` prints it.
        file: PathBuf,
        /// Only print what would change.
        #[arg(long)]
        dry_run: bool,
        /// Also remove the users and projects that the file lacks. Their keys are revoked.
        #[arg(long)]
        prune: bool,
        /// Leave roles off for the first user who is not an administrator. That user's jobs can then read the cluster's token.
        #[arg(long)]
        without_roles: bool,
    },
    /// Print the users and projects as a file for `cluster team apply`.
    Export,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TeamFile {
    projects: BTreeMap<Name, ProjectEntry>,
    users: BTreeMap<Name, UserEntry>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ProjectEntry {
    #[serde(skip_serializing_if = "String::is_empty")]
    description: String,
    /// Buckets to assign to the project. Unlisted buckets are kept, because members can create
    /// their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    buckets: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    folders: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Quota::is_empty")]
    quota: Quota,
    #[serde(skip_serializing_if = "Budget::is_empty")]
    budget: Budget,
    #[serde(skip_serializing_if = "CleanupRules::is_empty")]
    cleanup: CleanupRules,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserEntry {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    administrator: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    title: String,
    /// The OpenID Connect subject. If `None`, the user keeps the subject from their first sign-in.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "deserialize_roles")]
    roles: BTreeMap<String, Role>,
}

/// Deserializes project roles with `FromStr`. The derived deserializer's error would suggest
/// `administrator`, which is not a project role.
fn deserialize_roles<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Role>, D::Error> {
    let role_names = BTreeMap::<String, String>::deserialize(deserializer)?.into_iter();
    role_names
        .map(|(project, role)| Ok((project, role.parse::<Role>().map_err(D::Error::custom)?)))
        .collect()
}

impl ProjectEntry {
    fn from_spec(spec: &ProjectSpec) -> Self {
        let ProjectSpec { description, folders, queue, budget, cleanup } = spec.clone();
        Self { description, buckets: Vec::new(), folders, quota: queue, budget, cleanup }
    }

    fn to_spec(&self) -> ProjectSpec {
        let description = self.description.clone();
        let folders = self.folders.clone();
        let queue = self.quota;
        let budget = self.budget;
        let cleanup = self.cleanup.clone();
        ProjectSpec { description, folders, queue, budget, cleanup }
    }
}

impl UserEntry {
    fn from_spec(spec: &UserSpec) -> Self {
        let UserSpec { is_administrator, roles, subject, title } = spec.clone();
        let subject = (!subject.is_empty()).then_some(subject);
        Self { administrator: is_administrator, title, subject, roles }
    }

    fn to_spec(&self, previous: Option<&UserSpec>) -> UserSpec {
        let subject = self.subject.as_ref().or(previous.map(|it| &it.subject));
        UserSpec {
            is_administrator: self.administrator,
            roles: self.roles.clone(),
            subject: subject.cloned().unwrap_or_default(),
            title: self.title.clone(),
        }
    }
}

/// The users, projects and buckets that the cluster currently has.
struct ClusterTeam {
    projects: BTreeMap<Name, RecordOf<Project>>,
    users: BTreeMap<Name, RecordOf<User>>,
    /// The project that owns each bucket, by bucket name.
    buckets: BTreeMap<String, String>,
}

impl ClusterTeam {
    async fn read(client: &ClusterClient) -> Result<Self> {
        let projects = client.all_records::<Project>().await?;
        let users = client.all_records::<User>().await?;
        let buckets = client.all_records::<Bucket>().await?;
        Ok(Self {
            projects: projects.into_iter().map(|it| (it.name.clone(), it)).collect(),
            users: users.into_iter().map(|it| (it.name.clone(), it)).collect(),
            buckets: buckets.iter().map(|it| (it.id.clone(), it.project().to_owned())).collect(),
        })
    }

    /// Returns the kind and name of each user and project that the file lacks. Users come first,
    /// because a project can be removed only once nobody has a role in it.
    fn missing_from_file(&self, team: &TeamFile) -> Vec<(&'static str, &Name)> {
        let users = self.users.keys().filter(|name| !team.users.contains_key(*name));
        let is_extra =
            |name: &&Name| !team.projects.contains_key(*name) && name.as_str() != DEFAULT_PROJECT;
        let projects = self.projects.keys().filter(is_extra);
        users
            .map(|name| (User::NAME, name))
            .chain(projects.map(|name| (Project::NAME, name)))
            .collect()
    }
}

/// One planned change, with the fields that describe it to the user.
#[derive(Serialize)]
struct PlannedChange {
    action: &'static str,
    kind: &'static str,
    name: String,
    details: Vec<String>,
    #[serde(skip)]
    operation: ChangeOperation,
}

impl PlannedChange {
    /// Returns the user's name if this change stores a user who is not an administrator.
    fn member_name(&self) -> Option<&Name> {
        match &self.operation {
            ChangeOperation::User(name, spec, _) if !spec.is_administrator => Some(name),
            _ => None,
        }
    }
}

enum ChangeOperation {
    Project(Name, Box<ProjectSpec>, Precondition),
    User(Name, UserSpec, Precondition),
    /// Gives a bucket to this project.
    AssignBucket(Name),
    Remove,
}

/// Collects the leaf values of `value` under dotted paths, such as `quota.gpus`.
fn flatten_json(path: &str, value: Value, leaves: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten_json(
                    &if path.is_empty() { name } else { format!("{path}.{name}") },
                    field,
                    leaves,
                );
            }
        }
        Value::Null => {}
        other => drop(leaves.insert(path.to_owned(), other.to_string())),
    }
}

/// Returns the change from `previous` (an entry and its revision) to `desired`, or `None` if they
/// are equal.
fn diff_entry<T: Serialize>(
    kind: &'static str,
    name: &Name,
    previous: Option<(T, u64)>,
    desired: T,
    build_operation: impl FnOnce(Precondition) -> ChangeOperation,
) -> Option<PlannedChange> {
    let mut old_values = BTreeMap::new();
    let mut new_values = BTreeMap::new();
    flatten_json("", json!(previous.as_ref().map(|(entry, _)| entry)), &mut old_values);
    flatten_json("", json!(desired), &mut new_values);

    let describe_difference = |path: &String| match (old_values.get(path), new_values.get(path)) {
        (None, Some(new)) => Some(format!("{path} = {new}")),
        (Some(old), None) => Some(format!("no {path} (was {old})")),
        (Some(old), Some(new)) if old != new => Some(format!("{path} = {new} (was {old})")),
        _ => None,
    };
    let paths = BTreeSet::from_iter(old_values.keys().chain(new_values.keys()));
    let details = Vec::from_iter(paths.into_iter().filter_map(describe_difference));

    let (action, precondition) = match previous {
        None => ("add", Precondition::Absent),
        Some(_) if details.is_empty() => return None,
        Some((_, revision)) => ("change", Precondition::Revision(revision)),
    };
    Some(PlannedChange {
        action,
        kind,
        name: name.to_string(),
        details,
        operation: build_operation(precondition),
    })
}

/// Returns the changes in an order that the cluster accepts.
fn plan_changes(team: &TeamFile, current: &ClusterTeam, prune: bool) -> Vec<PlannedChange> {
    let mut changes = Vec::new();
    for (name, entry) in &team.projects {
        let previous =
            current.projects.get(name).map(|it| (ProjectEntry::from_spec(&it.spec), it.revision));
        let build_operation = |precondition| {
            ChangeOperation::Project(name.clone(), Box::new(entry.to_spec()), precondition)
        };
        let change = diff_entry(
            Project::NAME,
            name,
            previous,
            ProjectEntry::from_spec(&entry.to_spec()),
            build_operation,
        );
        // The default project exists even without a record, so do not add it unless it has
        // settings.
        changes
            .extend(change.filter(|it| name.as_str() != DEFAULT_PROJECT || !it.details.is_empty()));

        for bucket in &entry.buckets {
            let (action, previous_owner_note) = match current.buckets.get(bucket) {
                Some(owner) if owner == name.as_str() => continue,
                Some(owner) => ("change", format!(" (was \"{owner}\")")),
                None => ("add", String::new()),
            };
            let details = vec![format!("project = \"{name}\"{previous_owner_note}")];
            let operation = ChangeOperation::AssignBucket(name.clone());
            changes.push(PlannedChange {
                action,
                kind: Bucket::NAME,
                name: bucket.clone(),
                details,
                operation,
            });
        }
    }

    // Apply administrators first: the only administrator can be demoted only after another has been
    // added.
    let mut users = Vec::from_iter(&team.users);
    users.sort_by_key(|(_, entry)| !entry.administrator);
    for (name, entry) in users {
        let record = current.users.get(name);
        let previous = record.map(|it| (UserEntry::from_spec(&it.spec), it.revision));
        let spec = entry.to_spec(record.map(|it| &it.spec));
        let desired = UserEntry::from_spec(&spec);
        changes.extend(diff_entry(User::NAME, name, previous, desired, |precondition| {
            ChangeOperation::User(name.clone(), spec, precondition)
        }));
    }

    for (kind, name) in current.missing_from_file(team).into_iter().filter(|_| prune) {
        let name = name.to_string();
        let details = Vec::new();
        changes.push(PlannedChange {
            action: "remove",
            kind,
            name,
            details,
            operation: ChangeOperation::Remove,
        });
    }
    changes
}

/// Validates the file before anything is changed.
fn validate_team_file(
    team: &TeamFile,
    current: &ClusterTeam,
    prune: bool,
    store_uri: &str,
) -> Result<(), String> {
    if prune && team.users.is_empty() && team.projects.is_empty() {
        return Err("it has no users and no projects, so --prune would remove all of them".into());
    }

    let mut owners = BTreeMap::new();
    for (name, entry) in &team.projects {
        entry
            .to_spec()
            .validate(store_uri)
            .map_err(|reason| format!("projects.{name}: {reason}"))?;
        for bucket in &entry.buckets {
            if bucket.is_empty() || bucket.contains('/') {
                return Err(format!(
                    "projects.{name}.buckets: found {bucket:?}, expected a name such as \"images\""
                ));
            }
            if let Some(other) = owners.insert(bucket, name) {
                return Err(format!(
                    "the bucket {bucket:?} is listed twice, in `{other}` and in `{name}`"
                ));
            }
        }
    }

    let retained_projects = current.projects.keys().filter(|_| !prune);
    let projects = Vec::from_iter(
        team.projects.keys().chain(retained_projects).map(Name::as_str).chain([DEFAULT_PROJECT]),
    );
    for (name, entry) in &team.users {
        for (project, role) in &entry.roles {
            if !projects.contains(&project.as_str()) {
                return Err(format!(
                    "users.{name}.roles: there is no project {project:?}: add it to the file"
                ));
            }
            if *role == Role::Administrator {
                return Err(format!(
                    "users.{name}.roles: expected viewer, member or approver; for the whole cluster, write `administrator = true`"
                ));
            }
        }
    }
    Ok(())
}

async fn apply_change(
    client: &ClusterClient,
    change: &PlannedChange,
    without_roles: bool,
) -> Result<()> {
    let tags = BTreeMap::new();
    match &change.operation {
        ChangeOperation::Project(name, spec, precondition) => {
            drop(client.apply::<Project>(name.clone(), spec, tags, *precondition).await?)
        }
        ChangeOperation::User(name, spec, precondition) => drop(
            first_member::apply_user(client, name.clone(), spec, *precondition, without_roles)
                .await?,
        ),
        ChangeOperation::AssignBucket(name) => {
            project::assign_bucket(client, name, &change.name).await?
        }
        ChangeOperation::Remove => drop(client.delete(change.kind, &change.name).await?),
    }
    Ok(())
}

async fn apply_team_file(
    global: &GlobalArgs,
    file: &Path,
    dry_run: bool,
    prune: bool,
    without_roles: bool,
) -> Result<()> {
    let origin = file.display().to_string();
    let team: TeamFile = document::parse(&document::read_text(file)?, &origin)?;
    let client = connect_without_project(global).await?;
    let current = ClusterTeam::read(&client).await?;
    let permissions = client.whoami().await?;
    validate_team_file(&team, &current, prune, &permissions.store_uri).or_usage(&origin)?;

    let caller_entry = team.users.iter().find(|(name, _)| name.as_str() == permissions.caller.user);
    let remains_administrator = caller_entry.map_or(!prune, |(_, entry)| entry.administrator);
    if permissions.is_administrator
        && matches!(permissions.caller.auth_method, AuthMethod::Key(_))
        && !remains_administrator
    {
        let text = format!(
            "{origin}: you, `{}`, would no longer be an administrator",
            permissions.caller.user
        );
        return Err(CliError::usage(text)
            .with_hint("ask another administrator to apply it, or use the cluster's token"));
    }

    // Warn only in a dry run.
    warn_if_view_is_partial(permissions.is_administrator || !dry_run);
    let changes = plan_changes(&team, &current, prune);
    let member = changes.iter().find_map(PlannedChange::member_name);
    let has_administrator = team.users.values().any(|entry| entry.administrator);
    let mut needs_roles = match member.filter(|_| !dry_run && !without_roles) {
        Some(name) => first_member::needs_roles(global, &client, name, has_administrator).await?,
        None => false,
    };

    for change in &changes {
        let PlannedChange { action, kind, name, details, .. } = change;
        // By now, the file's administrators exist.
        if needs_roles && change.member_name().is_some() {
            first_member::turn_on_roles(&client).await?;
            needs_roles = false;
        }
        if !dry_run {
            let add_context = |reason: &str| format!("cannot {action} {kind} `{name}`: {reason}");
            apply_change(&client, change, without_roles)
                .await
                .map_err(|error| error.map_message(add_context))?;
        }
        let colon = if details.is_empty() { "" } else { ": " };
        let text = format!("{action} {kind} `{name}`{colon}{}", details.join(", "));
        output::print_result(global, change, &output::sanitize(&text));
    }

    if !global.json {
        let verb = if dry_run { "would make" } else { "made" };
        output::print_line(&format!("{verb} {}", output::format_count(changes.len(), "change")));
    }
    for (kind, name) in current.missing_from_file(&team).into_iter().filter(|_| !prune) {
        eprintln!("note: {kind} `{name}` is not in the file and was kept; --prune removes it");
    }
    Ok(())
}

fn warn_if_view_is_partial(is_view_complete: bool) {
    if !is_view_complete {
        eprintln!("warning: you are not an administrator, so this covers only what you may see");
    }
}

async fn export_team_file(global: &GlobalArgs) -> Result<()> {
    let client = connect_without_project(global).await?;
    let current = ClusterTeam::read(&client).await?;
    let mut team = TeamFile::default();
    warn_if_view_is_partial(client.whoami().await?.is_administrator);

    team.users
        .extend(current.users.into_iter().map(|(name, it)| (name, UserEntry::from_spec(&it.spec))));
    team.projects.extend(
        current.projects.into_iter().map(|(name, it)| (name, ProjectEntry::from_spec(&it.spec))),
    );
    for (bucket, project) in current.buckets {
        team.projects.entry(project.parse()?).or_default().buckets.push(bucket);
    }

    let text = toml::to_string(&team).or_internal("cannot write the file")?;
    output::print_result(global, &team, text.trim_end());
    Ok(())
}

/// Runs a `cluster team` subcommand.
pub async fn execute(global: &GlobalArgs, command: TeamCommand) -> Result<()> {
    match command {
        TeamCommand::Apply { file, dry_run, prune, without_roles } => {
            apply_team_file(global, &file, dry_run, prune, without_roles).await
        }
        TeamCommand::Export => export_team_file(global).await,
    }
}
