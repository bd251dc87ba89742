//! The model registry: `register`, `approve`, `reject`, `alias` and `model-group`.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::{ApplyRequest, Precondition};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::model::{self, Approval, Model, ModelEdit, ModelSpec};
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use serde_json::json;

use super::tag::parse_tag;
use super::{models, table, versions};
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster register`, and the keys of `[register]`.
#[derive(Debug, Args)]
pub struct RegisterArgs {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; or `hf://ORG/NAME`.
    pub model: String,
    /// The group in which to register the model as a new version. Created if necessary.
    #[arg(long, value_name = "NAME")]
    pub group: Name,
    /// A description of this version.
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
    /// A metric to record in addition to the training metrics; can be repeated.
    #[arg(long, value_name = "NAME=NUMBER", value_parser = parse_tag)]
    pub metric: Vec<(String, String)>,
    /// A metadata entry; can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_tag)]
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
pub struct ReviewArgs {
    /// The version, as NAME:VERSION, NAME@ALIAS, or NAME for the newest one.
    pub model: String,
    /// The reason, which is recorded with your name and the time.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

/// Arguments of `cluster alias`.
#[derive(Debug, Args)]
pub struct AliasArgs {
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
pub struct ModelGroupArgs {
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
pub fn parse_table(origin: &str, table: &toml::Table) -> Result<RegisterArgs> {
    table::parse_options_with_model(origin, "register", table)
}

/// Builds the pipeline step that registers a model. The leader resolves the model's name.
pub fn to_step(args: &RegisterArgs) -> ChildSpec {
    ChildSpec::Record(register_request(args, args.model.clone(), true))
}

/// Builds the registration request. `is_automatic` is set when a pipeline step sends it.
fn register_request(args: &RegisterArgs, source_model: String, is_automatic: bool) -> ApplyRequest {
    let edit = ModelEdit {
        is_automatic,
        approval: args.approve.then_some(Approval::Approved),
        reason: args.reason.clone().unwrap_or_default(),
        description: args.description.clone(),
        metrics: args.metric.iter().map(|(name, value)| (name.clone(), json!(value))).collect(),
        metadata: args
            .metadata
            .iter()
            .map(|(key, value)| (key.clone(), Some(value.clone())))
            .collect(),
        // `true` sets an alias, and `false` would remove it.
        aliases: args.alias.iter().map(|alias| (alias.clone(), true)).collect(),
        requires_approval: args.require_approval,
        ..ModelEdit::default()
    };
    edit.into_register_request(
        args.group.clone(),
        ModelSpec { from: Some(source_model), ..ModelSpec::default() },
    )
}

/// Runs `cluster register MODEL --group NAME`.
pub async fn register(global: &GlobalArgs, args: &RegisterArgs) -> Result<()> {
    let client = connect(global).await?;
    let source_model =
        models::resolve_for_registration(global, &client, &args.model, &args.group).await?;
    let version = client
        .apply_request::<Model>(register_request(args, source_model.to_string(), false))
        .await?;

    let group = client.model_group_by_name(&version.name).await?;
    let next_step = match (args.approve, group.is_some_and(|it| it.spec.requires_approval)) {
        (true, _) => ", and approved it".to_owned(),
        (false, true) => format!("; `cluster approve {}` allows its deployment", version.id),
        (false, false) => String::new(),
    };
    print_version(
        global,
        &client,
        &version,
        &format!("registered `{source_model}` as `{}`{next_step}", version.id),
    )
    .await
}

/// Runs `cluster approve VERSION` or `cluster reject VERSION`.
pub async fn review(global: &GlobalArgs, args: &ReviewArgs, approval: Approval) -> Result<()> {
    let client = connect(global).await?;
    let id = models::find_registered_version(&client, &args.model).await?.id;
    let edit = ModelEdit::review(approval, args.reason.as_deref().unwrap_or_default());
    let version = client.edit_model(&id, edit).await?;
    print_version(global, &client, &version, &format!("{approval} `{id}`")).await?;

    for endpoint in
        model::serving_endpoints(&version).iter().filter(|_| approval == Approval::Rejected)
    {
        eprintln!(
            "warning: endpoint `{endpoint}` still serves it; `cluster rollback {endpoint}` returns to the previous model"
        );
    }
    Ok(())
}

/// Runs `cluster alias VERSION ALIAS`.
pub async fn set_alias(global: &GlobalArgs, args: &AliasArgs) -> Result<()> {
    let client = connect(global).await?;
    let named_version = models::find_registered_version(&client, &args.model).await?;
    let alias_reference = format!("{}@{}", named_version.name, args.alias);
    let id = if args.remove {
        client.model_version(&alias_reference).await?.id
    } else {
        named_version.id.clone()
    };
    if id != named_version.id && args.model != named_version.name.as_str() {
        return Err(CliError::usage(format!(
            "`{alias_reference}` points to `{id}`, not `{}`",
            named_version.id
        )));
    }

    let edit =
        ModelEdit { aliases: [(args.alias.clone(), !args.remove)].into(), ..ModelEdit::default() };
    let version = client.edit_model(&id, edit).await?;

    let message = match args.remove {
        true => format!("`{alias_reference}` no longer points to `{id}`"),
        false => format!("`{alias_reference}` now points to `{id}`"),
    };
    print_version(global, &client, &version, &message).await
}

/// Runs `cluster model-group NAME`.
pub async fn update_group(global: &GlobalArgs, args: &ModelGroupArgs) -> Result<()> {
    let client = connect(global).await?;
    // With `for_name_check`, a name that only another project uses is "not found" rather than
    // denied, so this project can create its own group.
    let (mut spec, precondition) =
        match client.for_name_check().model_group_by_name(&args.name).await? {
            Some(existing_group) => {
                (existing_group.spec, Precondition::Revision(existing_group.revision))
            }
            None => (ModelGroupSpec::default(), Precondition::Absent),
        };

    spec.requires_approval = args.require_approval.unwrap_or(spec.requires_approval);
    spec.description = args.description.clone().unwrap_or(spec.description);
    let group =
        client.apply::<ModelGroup>(args.name.clone(), &spec, BTreeMap::new(), precondition).await?;

    let document = json!({
        "name": group.name,
        "title": group.spec.title,
        "description": group.spec.description,
        "requires_approval": group.spec.requires_approval,
        "aliases": group.status.aliases,
    });
    output::print_result(global, &document, &versions::describe_group(&group));
    Ok(())
}

async fn print_version(
    global: &GlobalArgs,
    client: &ClusterClient,
    version: &RecordOf<Model>,
    message: &str,
) -> Result<()> {
    let group = client.model_group_by_name(&version.name).await?;
    output::print_result(global, &versions::version_to_json(version, group.as_ref()), message);

    let is_rejected = model::approval(version) == Approval::Rejected;
    let warning = model::to_flat_record(version).fact.failed_check_warning(&version.id);
    if let Some(warning) = warning.filter(|_| !is_rejected) {
        eprintln!("warning: {}", output::sanitize(&warning));
    }
    Ok(())
}
