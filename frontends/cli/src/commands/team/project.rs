//! `cluster project`: projects, with their buckets, folders and limits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use api::protocol::command::Expected;
use api::records::{DEFAULT_PROJECT, Desired};
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::team::{self, Bucket, Leftovers, Project, ProjectSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::{or_dash, whole};
use crate::args::{BudgetFlags, CleanupFlags, Global, QuotaFlags};
use crate::error::{CliError, Result};
use crate::{output, waiting};

/// How often to check whether a project has been removed.
const POLL: Duration = Duration::from_millis(50);

/// `cluster project …`.
#[derive(Debug, Subcommand)]
pub enum ProjectCommand {
    /// Add a project. `cluster user set NAME --role PROJECT=member` then lets a user work in it.
    Add(Box<Settings>),
    /// Change a project, including the `default` project.
    Set(Box<Settings>),
    /// List your projects.
    List,
    /// Remove a project that has no records or users left. Its files are set aside for
    /// administrators.
    Remove {
        /// The project's name.
        name: String,
    },
}

/// Arguments of `cluster project add` and `cluster project set`.
#[derive(Debug, Args)]
pub struct Settings {
    /// The project's name.
    name: Name,
    /// A description of the project.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Assign this bucket to the project, even if another project owns it. May be repeated.
    #[arg(long, value_name = "NAME")]
    bucket: Vec<String>,
    /// Let the project's jobs use files under this host folder while roles are on. May be repeated.
    #[arg(long, value_name = "PATH")]
    folder: Vec<PathBuf>,
    /// Remove a folder that was added with --folder. May be repeated.
    #[arg(long, value_name = "PATH")]
    remove_folder: Vec<PathBuf>,
    #[command(flatten)]
    quota: QuotaFlags,
    #[command(flatten)]
    spending: BudgetFlags,
    #[command(flatten)]
    cleanup: CleanupFlags,
}

impl Settings {
    fn change(&self, spec: &mut ProjectSpec) -> Result<()> {
        self.description.iter().for_each(|text| spec.description.clone_from(text));

        if let Some(other) = self.remove_folder.iter().find(|it| !spec.folders.contains(it)) {
            let text = format!("project `{}` has no folder `{}`", self.name, other.display());
            return Err(CliError::usage(text).with_hint("`cluster project list` shows its folders"));
        }
        spec.folders.retain(|it| !self.remove_folder.contains(it) && !self.folder.contains(it));
        spec.folders.extend(self.folder.iter().cloned());

        self.quota.apply(&mut spec.queue);
        self.spending.apply(&mut spec.budget);
        self.cleanup.apply(&mut spec.cleanup);
        Ok(())
    }

    async fn create(&self, client: &ClusterClient) -> Result<RecordOf<Project>> {
        let (name, mut spec) = (self.name.clone(), ProjectSpec::default());
        self.change(&mut spec)?;
        Ok(client.apply::<Project>(name, &spec, BTreeMap::new(), Expected::Absent).await?)
    }

    async fn take_buckets(&self, client: &ClusterClient) -> Result<()> {
        for bucket in &self.bucket {
            let bucket = bucket.trim_start_matches("s3://").trim_end_matches('/');
            take_bucket(client, &self.name, bucket).await?;
        }
        Ok(())
    }
}

/// Assigns a bucket to a project, even if another project owns it.
pub(super) async fn take_bucket(
    client: &ClusterClient,
    project: &Name,
    bucket: &str,
) -> Result<()> {
    match client.record::<Bucket>(bucket).await {
        Ok(known) if known.project() == project.as_str() => return Ok(()),
        Ok(known) => {
            client.delete(Bucket::NAME, bucket).await?;
            eprintln!("note: project `{}` loses the bucket `{bucket}`", known.project());
        }
        Err(ClientError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }

    client.in_project(project.as_str()).applied::<Bucket>(team::claim(bucket)).await?;
    Ok(())
}

fn buckets_of<'a>(name: &str, buckets: &'a [RecordOf<Bucket>]) -> Vec<&'a str> {
    buckets.iter().filter(|it| it.project() == name).map(|it| it.id.as_str()).collect()
}

fn document(name: &str, spec: &ProjectSpec, buckets: &[RecordOf<Bucket>]) -> Value {
    let mut document = json!(spec);
    document["name"] = name.into();
    document["buckets"] = buckets_of(name, buckets).into();
    document
}

/// Runs a `cluster project` subcommand.
pub async fn execute(global: &Global, command: ProjectCommand) -> Result<()> {
    let client = whole(global).await?;
    let (project, args, done) = match command {
        ProjectCommand::List => return list(global, &client).await,
        ProjectCommand::Remove { name } => return remove(global, &client, &name).await,
        ProjectCommand::Add(args) => (args.create(&client).await?, args, "added"),
        ProjectCommand::Set(args) => {
            let name = args.name.as_str();
            let changed = match client
                .update::<Project, CliError>(name, |it| args.change(&mut it.spec))
                .await
            {
                Err(error) if name == DEFAULT_PROJECT && error.class() == ExitClass::NotFound => {
                    args.create(&client).await?
                }
                changed => changed?,
            };
            (changed, args, "changed")
        }
    };
    args.take_buckets(&client).await?;

    let document = document(&project.id, &project.spec, &client.all::<Bucket>().await?);
    output::result(global, &document, &format!("{done} project `{}`", project.id));
    if args.quota.guarantee() && !global.json {
        warn_of_unlimited(client.all::<Project>().await?);
    }
    Ok(())
}

/// Waits until the leader has set the project's files aside and its name is free.
async fn wait_for_removal(client: &ClusterClient, id: &str) -> Result<()> {
    loop {
        match client.record::<Project>(id).await {
            Ok(found) if found.desired == Desired::Deleted => {
                if let Some(why) = found.status.warning {
                    let text = format!("project `{id}` is not removed yet: {why}");
                    let hint = "the leader keeps trying, and the name stays taken until then";
                    return Err(CliError::new(ExitClass::Unavailable, text).with_hint(hint));
                }
            }
            Ok(_) | Err(ClientError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn remove(global: &Global, client: &ClusterClient, name: &str) -> Result<()> {
    let known = client.record::<Project>(name).await.ok();
    let id = client.delete(Project::NAME, name).await?;
    waiting::announce("the project's files to be moved", wait_for_removal(client, &id)).await?;

    let mut text = format!("removed project `{id}`");
    if let Some(known) = known {
        let (store, folder) = (client.whoami().await?.store_uri, Leftovers::of(&known).folder);
        let place = store::buckets::default_uri(&store, &format!("projects/{folder}/"));
        text += &format!(
            "; any files that it had are now in {place}, for administrators only (if other clusters use the store, they stay in place)"
        );
    }
    output::result(global, &json!({ "kind": Project::NAME, "id": id }), &text);
    Ok(())
}

/// Warns about projects without a quota. A resource guarantee holds only against projects that have
/// one, or against preemptible work.
fn warn_of_unlimited(projects: Vec<RecordOf<Project>>) {
    let mut quotas = BTreeMap::from_iter(projects.into_iter().map(|it| (it.id, it.spec.queue)));
    quotas.entry(DEFAULT_PROJECT.to_owned()).or_default();
    quotas.retain(|_, quota| quota.cpus.or(quota.gpus).is_none());

    if let Some(first) = quotas.keys().next() {
        let others = match quotas.len() - 1 {
            0 => "has".to_owned(),
            others => format!("and {} have", output::count(others, "other project")),
        };
        eprintln!(
            "warning: `{first}` {others} no quota, so endpoints and work that is not preemptible there can keep \
             what others are guaranteed: `cluster project set {first} --gpus N --cpus N` limits them"
        );
    }
}

async fn list(global: &Global, client: &ClusterClient) -> Result<()> {
    let (buckets, found) = (client.all::<Bucket>().await?, client.all::<Project>().await?);
    let mut projects = BTreeMap::from_iter(found.into_iter().map(|it| (it.id, it.spec)));
    if client.whoami().await?.has(api::caller::Role::Viewer, DEFAULT_PROJECT) {
        projects.entry(DEFAULT_PROJECT.to_owned()).or_default();
    }

    if global.json {
        projects.iter().for_each(|(name, spec)| output::json(&document(name, spec, &buckets)));
        return Ok(());
    }

    let row = |(name, spec): (&String, &ProjectSpec)| {
        let folders = Vec::from_iter(spec.folders.iter().map(|it| it.to_string_lossy())).join(", ");
        let buckets = buckets_of(name, &buckets).join(", ");
        [
            name.clone(),
            spec.queue.to_string(),
            spec.budget.to_string(),
            buckets,
            folders,
            spec.description.clone(),
        ]
        .map(or_dash)
        .to_vec()
    };
    let header = ["project", "quota", "budget", "buckets", "folders", "description"];
    output::table(&header, projects.iter().map(row).collect(), "you have a role in no project");
    Ok(())
}
