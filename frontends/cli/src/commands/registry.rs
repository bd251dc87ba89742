//! The model registry: `register`, `approve`, `reject`, `alias` and `model-group`.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::{Apply, Expected};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model::{self, Approval, Edit, Model, ModelSpec};
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use serde_json::json;

use super::tag::pair;
use super::{models, table, versions};
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster register`, and the keys of `[register]`.
#[derive(Debug, Args)]
pub struct Register {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; or `hf://ORG/NAME`.
    pub model: String,
    /// The group in which to register the model as a new version. Created if necessary.
    #[arg(long, value_name = "NAME")]
    pub group: Name,
    /// A description of this version.
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
    /// A metric to record in addition to the training metrics; can be repeated.
    #[arg(long, value_name = "NAME=NUMBER", value_parser = pair)]
    pub metric: Vec<(String, String)>,
    /// A metadata entry; can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub metadata: Vec<(String, String)>,
    /// Move this alias to the new version; can be repeated.
    #[arg(long)]
    pub alias: Vec<String>,
    /// Approve the new version immediately.
    #[arg(long)]
    pub approve: bool,
    /// The reason for the approval.
    #[arg(long, value_name = "TEXT", requires = "approve")]
    pub reason: Option<String>,
    /// From now on, only approved versions of the group can be deployed or used for a transform.
    #[arg(long)]
    pub require_approval: bool,
}

/// Arguments of `cluster approve` and `cluster reject`.
#[derive(Debug, Args)]
pub struct Review {
    /// The version, as NAME:VERSION, NAME@ALIAS, or NAME for the newest one.
    pub model: String,
    /// The reason, which is recorded with your name and the time.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

/// Arguments of `cluster alias`.
#[derive(Debug, Args)]
pub struct Alias {
    /// The version, as NAME:VERSION, NAME@ALIAS, or NAME for the newest one.
    pub model: String,
    /// The alias, such as `champion`. If another version in the group has it, it is moved.
    pub alias: String,
    /// Remove the alias from the group.
    #[arg(long)]
    pub remove: bool,
}

/// Arguments of `cluster model-group`.
#[derive(Debug, Args)]
pub struct Group {
    /// The name of the group, which its versions share.
    pub name: Name,
    /// Whether only approved versions can be deployed or used for a transform [default: false for a
    /// new group, otherwise unchanged].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub require_approval: Option<bool>,
    /// A description of the group.
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
}

/// Parses a `[register]` table. `origin` locates the table in error messages.
pub fn of_table(origin: &str, table: &toml::Table) -> Result<Register> {
    table::with_model(origin, "register", table)
}

/// Builds the pipeline step that registers a model. The leader resolves the model's name.
pub fn step(args: &Register) -> Child {
    Child::Record(request(args, args.model.clone(), true))
}

fn request(args: &Register, from: String, is_automatic: bool) -> Apply {
    let edit = Edit {
        is_automatic,
        approval: args.approve.then_some(Approval::Approved),
        reason: args.reason.clone().unwrap_or_default(),
        description: args.description.clone(),
        metrics: args.metric.iter().map(|(name, it)| (name.clone(), json!(it))).collect(),
        metadata: args.metadata.iter().map(|(key, it)| (key.clone(), Some(it.clone()))).collect(),
        aliases: args.alias.iter().map(|alias| (alias.clone(), true)).collect(),
        requires_approval: args.require_approval,
        ..Edit::default()
    };
    edit.register(args.group.clone(), ModelSpec { from: Some(from), ..ModelSpec::default() })
}

/// `cluster register MODEL --group NAME`.
pub async fn register(global: &Global, args: &Register) -> Result<()> {
    let client = connect(global).await?;
    let from = models::to_register(global, &client, &args.model, &args.group).await?;
    let version = client.applied::<Model>(request(args, from.to_string(), false)).await?;

    let group = client.group_of(&version.name).await?;
    let next = match (args.approve, group.is_some_and(|it| it.spec.requires_approval)) {
        (true, _) => ", and approved it".to_owned(),
        (false, true) => format!("; `cluster approve {}` allows its deployment", version.id),
        (false, false) => String::new(),
    };
    print(global, &client, &version, &format!("registered `{from}` as `{}`{next}", version.id))
        .await
}

/// `cluster approve VERSION` and `cluster reject VERSION`.
pub async fn review(global: &Global, args: &Review, approval: Approval) -> Result<()> {
    let client = connect(global).await?;
    let id = models::registered(&client, &args.model).await?.id;
    let edit = Edit::review(approval, args.reason.as_deref().unwrap_or_default());
    let version = client.edit_model(&id, edit).await?;
    print(global, &client, &version, &format!("{approval} `{id}`")).await?;

    for endpoint in model::serving(&version).iter().filter(|_| approval == Approval::Rejected) {
        eprintln!(
            "warning: endpoint `{endpoint}` still serves it; `cluster rollback {endpoint}` returns to the model before"
        );
    }
    Ok(())
}

/// `cluster alias VERSION ALIAS`.
pub async fn alias(global: &Global, args: &Alias) -> Result<()> {
    let client = connect(global).await?;
    let named = models::registered(&client, &args.model).await?;
    let aliased = format!("{}@{}", named.name, args.alias);
    let id = if args.remove { client.version(&aliased).await?.id } else { named.id.clone() };
    if id != named.id && args.model != named.name.as_str() {
        return Err(CliError::usage(format!("`{aliased}` means `{id}`, not `{}`", named.id)));
    }

    let edit = Edit { aliases: [(args.alias.clone(), !args.remove)].into(), ..Edit::default() };
    let version = client.edit_model(&id, edit).await?;

    let text = match args.remove {
        true => format!("`{aliased}` no longer means `{id}`"),
        false => format!("`{aliased}` now means `{id}`"),
    };
    print(global, &client, &version, &text).await
}

/// `cluster model-group NAME`.
pub async fn group(global: &Global, args: &Group) -> Result<()> {
    let client = connect(global).await?;
    let (mut spec, expected) = match client.probing().group_of(&args.name).await? {
        Some(known) => (known.spec, Expected::Revision(known.revision)),
        None => (ModelGroupSpec::default(), Expected::Absent),
    };

    spec.requires_approval = args.require_approval.unwrap_or(spec.requires_approval);
    spec.description = args.description.clone().unwrap_or(spec.description);
    let group =
        client.apply::<ModelGroup>(args.name.clone(), &spec, BTreeMap::new(), expected).await?;

    let document = json!({
        "name": group.name,
        "title": group.spec.title,
        "description": group.spec.description,
        "requires_approval": group.spec.requires_approval,
        "aliases": group.status.aliases,
    });
    output::result(global, &document, &versions::headline(&group));
    Ok(())
}

async fn print(
    global: &Global,
    client: &ClusterClient,
    version: &RecordOf<Model>,
    text: &str,
) -> Result<()> {
    let group = client.group_of(&version.name).await?;
    output::result(global, &versions::document(version, group.as_ref()), text);
    Ok(())
}
