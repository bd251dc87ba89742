//! `cluster project`: projects, with their buckets, folders and limits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use api::protocol::command::Precondition;
use api::records::{DEFAULT_PROJECT, DesiredState};
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::team::{self, Bucket, Project, ProjectSpec, RemovedProjectFiles};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::{connect_without_project, dash_if_empty};
use crate::args::{BudgetFlags, CleanupFlags, GlobalArgs, QuotaFlags};
use crate::error::{CliError, Result};
use crate::{output, waiting};

/// How often to check whether a project has been removed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `cluster project …`.
#[derive(Debug, Subcommand)]
pub enum ProjectCommand {
    /// Add a project. `cluster user set NAME --role PROJECT=member` then lets a user work in it.
    Add(Box<ProjectArgs>),
    /// Change a project, including the `default` project.
    Set(Box<ProjectArgs>),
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
pub struct ProjectArgs {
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

impl ProjectArgs {
    fn apply_to(&self, spec: &mut ProjectSpec) -> Result<()> {
        self.description.iter().for_each(|text| spec.description.clone_from(text));

        if let Some(unknown_folder) =
            self.remove_folder.iter().find(|it| !spec.folders.contains(it))
        {
            let message =
                format!("project `{}` has no folder `{}`", self.name, unknown_folder.display());
            return Err(
                CliError::usage(message).with_hint("`cluster project list` shows its folders")
            );
        }
        spec.folders.retain(|it| !self.remove_folder.contains(it) && !self.folder.contains(it));
        spec.folders.extend(self.folder.iter().cloned());

        self.quota.apply_to(&mut spec.queue);
        self.spending.apply_to(&mut spec.budget);
        self.cleanup.apply_to(&mut spec.cleanup);
        Ok(())
    }

    async fn create(&self, client: &ClusterClient) -> Result<RecordOf<Project>> {
        let name = self.name.clone();
        let mut spec = ProjectSpec::default();
        self.apply_to(&mut spec)?;
        Ok(client.apply::<Project>(name, &spec, BTreeMap::new(), Precondition::Absent).await?)
    }

    async fn assign_buckets(&self, client: &ClusterClient) -> Result<()> {
        for bucket in &self.bucket {
            let bucket = bucket.trim_start_matches("s3://").trim_end_matches('/');
            assign_bucket(client, &self.name, bucket).await?;
        }
        Ok(())
    }
}

/// Assigns a bucket to a project, even if another project owns it.
pub(super) async fn assign_bucket(
    client: &ClusterClient,
    project: &Name,
    bucket: &str,
) -> Result<()> {
    match client.record::<Bucket>(bucket).await {
        Ok(record) if record.project() == project.as_str() => return Ok(()),
        Ok(record) => {
            client.delete(Bucket::NAME, bucket).await?;
            eprintln!("note: project `{}` loses the bucket `{bucket}`", record.project());
        }
        Err(ClientError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }

    client
        .in_project(project.as_str())
        .apply_request::<Bucket>(team::claim_bucket_request(bucket))
        .await?;
    Ok(())
}

fn project_buckets<'a>(name: &str, buckets: &'a [RecordOf<Bucket>]) -> Vec<&'a str> {
    buckets.iter().filter(|it| it.project() == name).map(|it| it.id.as_str()).collect()
}

fn project_to_json(name: &str, spec: &ProjectSpec, buckets: &[RecordOf<Bucket>]) -> Value {
    let mut document = json!(spec);
    document["name"] = name.into();
    document["buckets"] = project_buckets(name, buckets).into();
    document
}

/// Runs a `cluster project` subcommand.
pub async fn execute(global: &GlobalArgs, command: ProjectCommand) -> Result<()> {
    let client = connect_without_project(global).await?;
    let (project, args, verb) = match command {
        ProjectCommand::List => return list_projects(global, &client).await,
        ProjectCommand::Remove { name } => return remove_project(global, &client, &name).await,
        ProjectCommand::Add(args) => (args.create(&client).await?, args, "added"),
        ProjectCommand::Set(args) => {
            let name = args.name.as_str();
            let updated_project = match client
                .update::<Project, CliError>(name, |it| args.apply_to(&mut it.spec))
                .await
            {
                // The default project has no record until it is first changed.
                Err(error) if name == DEFAULT_PROJECT && error.class() == ExitClass::NotFound => {
                    args.create(&client).await?
                }
                result => result?,
            };
            (updated_project, args, "changed")
        }
    };
    args.assign_buckets(&client).await?;

    let document =
        project_to_json(&project.id, &project.spec, &client.all_records::<Bucket>().await?);
    output::print_result(global, &document, &format!("{verb} project `{}`", project.id));
    if args.quota.sets_guarantee() && !global.json {
        warn_about_projects_without_quota(client.all_records::<Project>().await?);
    }
    Ok(())
}

/// Waits until the leader has set the project's files aside and its name is free.
async fn wait_for_removal(client: &ClusterClient, id: &str) -> Result<()> {
    loop {
        match client.record::<Project>(id).await {
            Ok(project) if project.desired_state == DesiredState::Deleted => {
                if let Some(reason) = project.status.warning {
                    let message = format!("project `{id}` has not been removed yet: {reason}");
                    let hint = "the leader keeps trying, and the name stays taken until then";
                    return Err(CliError::new(ExitClass::Unavailable, message).with_hint(hint));
                }
            }
            Ok(_) | Err(ClientError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn remove_project(global: &GlobalArgs, client: &ClusterClient, name: &str) -> Result<()> {
    let record = client.record::<Project>(name).await.ok();
    let id = client.delete(Project::NAME, name).await?;
    waiting::announce_if_slow("the project's files to be moved", wait_for_removal(client, &id))
        .await?;

    let mut text = format!("removed project `{id}`");
    if let Some(record) = record {
        let store = client.whoami().await?.store_uri;
        let folder = RemovedProjectFiles::from_record(&record).folder;
        let leftovers_uri = store::buckets::default_uri(&store, &format!("projects/{folder}/"));
        text += &format!(
            "; any files that it had are now in {leftovers_uri}, for administrators only (if other clusters use the store, they stay in place)"
        );
    }
    output::print_result(global, &json!({ "kind": Project::NAME, "id": id }), &text);
    Ok(())
}

/// Warns about projects without a quota. Their non-preemptible work can occupy the resources that
/// are guaranteed to other projects.
fn warn_about_projects_without_quota(projects: Vec<RecordOf<Project>>) {
    let mut quotas = BTreeMap::from_iter(projects.into_iter().map(|it| (it.id, it.spec.queue)));
    quotas.entry(DEFAULT_PROJECT.to_owned()).or_default();
    quotas.retain(|_, quota| quota.cpus.or(quota.gpus).is_none());

    if let Some(first) = quotas.keys().next() {
        let subject_suffix = match quotas.len() - 1 {
            0 => "has".to_owned(),
            other_count => {
                format!("and {} have", output::format_count(other_count, "other project"))
            }
        };
        eprintln!(
            "warning: `{first}` {subject_suffix} no quota, so endpoints and non-preemptible work \
             there can hold resources guaranteed to other projects: `cluster project set {first} \
             --gpus N --cpus N` limits them"
        );
    }
}

async fn list_projects(global: &GlobalArgs, client: &ClusterClient) -> Result<()> {
    let buckets = client.all_records::<Bucket>().await?;
    let records = client.all_records::<Project>().await?;
    let mut projects = BTreeMap::from_iter(records.into_iter().map(|it| (it.id, it.spec)));
    if client.whoami().await?.has_role(api::caller::Role::Viewer, DEFAULT_PROJECT) {
        projects.entry(DEFAULT_PROJECT.to_owned()).or_default();
    }

    if global.json {
        projects
            .iter()
            .for_each(|(name, spec)| output::print_json(&project_to_json(name, spec, &buckets)));
        return Ok(());
    }

    let format_row = |(name, spec): (&String, &ProjectSpec)| {
        let folders = Vec::from_iter(spec.folders.iter().map(|it| it.to_string_lossy())).join(", ");
        let buckets = project_buckets(name, &buckets).join(", ");
        [
            name.clone(),
            spec.queue.to_string(),
            spec.budget.to_string(),
            buckets,
            folders,
            spec.description.clone(),
        ]
        .map(dash_if_empty)
        .to_vec()
    };
    let header = ["project", "quota", "budget", "buckets", "folders", "description"];
    output::print_table(
        &header,
        projects.iter().map(format_row).collect(),
        "you have no role in any project",
    );
    Ok(())
}
