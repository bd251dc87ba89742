//! `cluster team`: applies and exports a file that declares users, projects and quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::budget::Budget;
use api::caller::{Proof, Role};
use api::cleanup::Rules;
use api::protocol::command::Expected;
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

use super::{project, whole};
use crate::args::Global;
use crate::error::{CliError, Context, Result};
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
    },
    /// Print the users and projects as a file for `cluster team apply`.
    Export,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Team {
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
    #[serde(skip_serializing_if = "Rules::is_empty")]
    cleanup: Rules,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserEntry {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    administrator: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    title: String,
    /// The OpenID Connect subject. If `None`, the user keeps the one from their first sign-in.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "deserialize_roles")]
    roles: BTreeMap<String, Role>,
}

/// Deserializes project roles. Serde's own error would suggest `administrator`, which is not a
/// project role.
fn deserialize_roles<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, Role>, D::Error> {
    let all = BTreeMap::<String, String>::deserialize(from)?.into_iter();
    all.map(|(project, role)| Ok((project, role.parse::<Role>().map_err(D::Error::custom)?)))
        .collect()
}

impl ProjectEntry {
    fn of(spec: &ProjectSpec) -> Self {
        let ProjectSpec { description, folders, queue, budget, cleanup } = spec.clone();
        Self { description, buckets: Vec::new(), folders, quota: queue, budget, cleanup }
    }

    fn spec(&self) -> ProjectSpec {
        let (description, folders) = (self.description.clone(), self.folders.clone());
        let (queue, budget, cleanup) = (self.quota, self.budget, self.cleanup.clone());
        ProjectSpec { description, folders, queue, budget, cleanup }
    }
}

impl UserEntry {
    fn of(spec: &UserSpec) -> Self {
        let UserSpec { is_administrator, roles, subject, title } = spec.clone();
        let subject = (!subject.is_empty()).then_some(subject);
        Self { administrator: is_administrator, title, subject, roles }
    }

    fn spec(&self, former: Option<&UserSpec>) -> UserSpec {
        let subject = self.subject.as_ref().or(former.map(|it| &it.subject));
        UserSpec {
            is_administrator: self.administrator,
            roles: self.roles.clone(),
            subject: subject.cloned().unwrap_or_default(),
            title: self.title.clone(),
        }
    }
}

/// The users, projects and buckets that the cluster currently has.
struct Found {
    projects: BTreeMap<Name, RecordOf<Project>>,
    users: BTreeMap<Name, RecordOf<User>>,
    /// The project that owns each bucket, by bucket name.
    buckets: BTreeMap<String, String>,
}

impl Found {
    async fn read(client: &ClusterClient) -> Result<Self> {
        let (projects, users) = (client.all::<Project>().await?, client.all::<User>().await?);
        let buckets = client.all::<Bucket>().await?;
        Ok(Self {
            projects: projects.into_iter().map(|it| (it.name.clone(), it)).collect(),
            users: users.into_iter().map(|it| (it.name.clone(), it)).collect(),
            buckets: buckets.iter().map(|it| (it.id.clone(), it.project().to_owned())).collect(),
        })
    }

    /// Returns the kind and name of each user and project that the file lacks. Users come first,
    /// because a project can be removed only once nobody has a role in it.
    fn beyond(&self, team: &Team) -> Vec<(&'static str, &Name)> {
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
struct Change {
    action: &'static str,
    kind: &'static str,
    name: String,
    details: Vec<String>,
    #[serde(skip)]
    step: Step,
}

enum Step {
    Project(Name, Box<ProjectSpec>, Expected),
    User(Name, UserSpec, Expected),
    /// Gives a bucket to this project.
    Claim(Name),
    Remove,
}

/// Collects the leaf values of `value` under dotted paths, such as `quota.gpus`.
fn flatten(path: &str, value: Value, into: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(
                    &if path.is_empty() { name } else { format!("{path}.{name}") },
                    field,
                    into,
                );
            }
        }
        Value::Null => {}
        other => drop(into.insert(path.to_owned(), other.to_string())),
    }
}

/// Returns the change from `previous` (an entry and its revision) to `desired`, or `None` if they
/// are equal.
fn compare<T: Serialize>(
    kind: &'static str,
    name: &Name,
    former: Option<(T, u64)>,
    wanted: T,
    step: impl FnOnce(Expected) -> Step,
) -> Option<Change> {
    let (mut old, mut new) = (BTreeMap::new(), BTreeMap::new());
    flatten("", json!(former.as_ref().map(|(entry, _)| entry)), &mut old);
    flatten("", json!(wanted), &mut new);

    let detail = |path: &String| match (old.get(path), new.get(path)) {
        (None, Some(new)) => Some(format!("{path} = {new}")),
        (Some(old), None) => Some(format!("no {path} (was {old})")),
        (Some(old), Some(new)) if old != new => Some(format!("{path} = {new} (was {old})")),
        _ => None,
    };
    let paths = BTreeSet::from_iter(old.keys().chain(new.keys()));
    let details = Vec::from_iter(paths.into_iter().filter_map(detail));

    let (action, expected) = match former {
        None => ("add", Expected::Absent),
        Some(_) if details.is_empty() => return None,
        Some((_, revision)) => ("change", Expected::Revision(revision)),
    };
    Some(Change { action, kind, name: name.to_string(), details, step: step(expected) })
}

/// Returns the changes in an order that the cluster accepts.
fn plan(team: &Team, found: &Found, prune: bool) -> Vec<Change> {
    let mut changes = Vec::new();
    for (name, entry) in &team.projects {
        let former = found.projects.get(name).map(|it| (ProjectEntry::of(&it.spec), it.revision));
        let step = |expected| Step::Project(name.clone(), Box::new(entry.spec()), expected);
        let change = compare(Project::NAME, name, former, ProjectEntry::of(&entry.spec()), step);
        // The default project exists without a record.
        changes
            .extend(change.filter(|it| name.as_str() != DEFAULT_PROJECT || !it.details.is_empty()));

        for bucket in &entry.buckets {
            let (action, was) = match found.buckets.get(bucket) {
                Some(owner) if owner == name.as_str() => continue,
                Some(owner) => ("change", format!(" (was \"{owner}\")")),
                None => ("add", String::new()),
            };
            let (details, step) =
                (vec![format!("project = \"{name}\"{was}")], Step::Claim(name.clone()));
            changes.push(Change {
                action,
                kind: Bucket::NAME,
                name: bucket.clone(),
                details,
                step,
            });
        }
    }

    // Apply administrators first: the last one can step down only once there is another.
    let mut users = Vec::from_iter(&team.users);
    users.sort_by_key(|(_, entry)| !entry.administrator);
    for (name, entry) in users {
        let record = found.users.get(name);
        let (former, spec) = (
            record.map(|it| (UserEntry::of(&it.spec), it.revision)),
            entry.spec(record.map(|it| &it.spec)),
        );
        let wanted = UserEntry::of(&spec);
        changes.extend(compare(User::NAME, name, former, wanted, |expected| {
            Step::User(name.clone(), spec, expected)
        }));
    }

    for (kind, name) in found.beyond(team).into_iter().filter(|_| prune) {
        let (name, details) = (name.to_string(), Vec::new());
        changes.push(Change { action: "remove", kind, name, details, step: Step::Remove });
    }
    changes
}

/// Validates the file before anything is changed.
fn check(team: &Team, found: &Found, prune: bool, store: &str) -> Result<(), String> {
    if prune && team.users.is_empty() && team.projects.is_empty() {
        return Err("it has no users and no projects, so --prune would remove all".into());
    }

    let mut owners = BTreeMap::new();
    for (name, entry) in &team.projects {
        entry.spec().check(store).map_err(|why| format!("projects.{name}: {why}"))?;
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

    let kept = found.projects.keys().filter(|_| !prune);
    let projects =
        Vec::from_iter(team.projects.keys().chain(kept).map(Name::as_str).chain([DEFAULT_PROJECT]));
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

async fn carry_out(client: &ClusterClient, change: &Change) -> Result<()> {
    let tags = BTreeMap::new();
    match &change.step {
        Step::Project(name, spec, expected) => {
            drop(client.apply::<Project>(name.clone(), spec, tags, *expected).await?)
        }
        Step::User(name, spec, expected) => {
            drop(client.apply::<User>(name.clone(), spec, tags, *expected).await?)
        }
        Step::Claim(name) => project::take_bucket(client, name, &change.name).await?,
        Step::Remove => drop(client.delete(change.kind, &change.name).await?),
    }
    Ok(())
}

async fn apply(global: &Global, file: &Path, dry_run: bool, prune: bool) -> Result<()> {
    let origin = file.display().to_string();
    let team: Team = document::parse(&document::read_text(file)?, &origin)?;
    let client = whole(global).await?;
    let (found, rights) = (Found::read(&client).await?, client.whoami().await?);
    check(&team, &found, prune, &rights.store_uri).or_usage(&origin)?;

    let own = team.users.iter().find(|(name, _)| name.as_str() == rights.caller.user);
    let stays = own.map_or(!prune, |(_, entry)| entry.administrator);
    if rights.is_administrator && matches!(rights.caller.proof, Proof::Key(_)) && !stays {
        let text =
            format!("{origin}: you, `{}`, would no longer be an administrator", rights.caller.user);
        return Err(CliError::usage(text)
            .with_hint("let another administrator apply it, or use the cluster's token"));
    }

    warn_of_partial_view(rights.is_administrator || !dry_run);
    let changes = plan(&team, &found, prune);
    for change in &changes {
        let Change { action, kind, name, details, .. } = change;
        if !dry_run {
            let what = |why: &str| format!("cannot {action} {kind} `{name}`: {why}");
            carry_out(&client, change).await.map_err(|error| error.reworded(what))?;
        }
        let colon = if details.is_empty() { "" } else { ": " };
        let text = format!("{action} {kind} `{name}`{colon}{}", details.join(", "));
        output::result(global, change, &output::cell(&text));
    }

    if !global.json {
        let done = if dry_run { "would make" } else { "made" };
        output::line(&format!("{done} {}", output::count(changes.len(), "change")));
    }
    for (kind, name) in found.beyond(&team).into_iter().filter(|_| !prune) {
        eprintln!("note: {kind} `{name}` is not in the file, and stays; --prune removes it");
    }
    Ok(())
}

fn warn_of_partial_view(is_whole: bool) {
    if !is_whole {
        eprintln!("warning: you are not an administrator, so this covers only what you may see");
    }
}

async fn export(global: &Global) -> Result<()> {
    let client = whole(global).await?;
    let (found, mut team) = (Found::read(&client).await?, Team::default());
    warn_of_partial_view(client.whoami().await?.is_administrator);

    team.users.extend(found.users.into_iter().map(|(name, it)| (name, UserEntry::of(&it.spec))));
    team.projects
        .extend(found.projects.into_iter().map(|(name, it)| (name, ProjectEntry::of(&it.spec))));
    for (bucket, project) in found.buckets {
        team.projects.entry(project.parse()?).or_default().buckets.push(bucket);
    }

    let text = toml::to_string(&team).or_internal("cannot write the file")?;
    output::result(global, &team, text.trim_end());
    Ok(())
}

/// Runs a `cluster team` subcommand.
pub async fn execute(global: &Global, command: TeamCommand) -> Result<()> {
    match command {
        TeamCommand::Apply { file, dry_run, prune } => apply(global, &file, dry_run, prune).await,
        TeamCommand::Export => export(global).await,
    }
}
