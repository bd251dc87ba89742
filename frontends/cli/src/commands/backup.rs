//! `cluster backup` copies a cluster's records (its metadata) and its object store, even while the
//! cluster runs.

mod buckets;
mod copy;
mod folder;
mod foreign;
mod losses;
mod relocate;
pub mod restore;
pub mod schedule;
pub mod task;

use std::path::Path;

use api::ExitClass;
use api::spec::buckets::is_outside_s3;
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::team::Project;
use serde_json::json;
use store::signing::token_id;
use store::{Store, StoreKey};

use self::copy::{CopyDestination, CopyResult};
use self::folder::{
    BackupFolder, BackupManifest, MANIFEST_FILE, ObjectChecksum, RECORDS_FILE, open_raw_store,
};
use super::team;
use crate::args::GlobalArgs;
use crate::certificates::create_private_folder;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// Arguments of `cluster backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// A new or empty folder, or s3://BUCKET/PREFIX.
    pub to: String,
    /// Copy only the records, without checkpoints, models, logs and buckets. Restore it with the same store.
    #[arg(long)]
    pub without_store: bool,
}

/// Runs `cluster backup`.
pub async fn backup(global: &GlobalArgs, args: &BackupArgs) -> Result<()> {
    let (access, store_config) = ClusterAccess::find(global)?;
    // Require the cluster token, because a user's key can read only parts of the store.
    let token = access.cluster_token()?;
    let client = RecordReader::open(global, &access).await?;

    let source = open_raw_store(&store_config, &access.store_uri)?;
    let folder = open_destination(&store_config, &source, &access.store_uri, &args.to)?;
    if !is_empty(&folder.root, &args.to).await? {
        let message = format!("`{}` is not empty: each backup needs its own folder", args.to);
        return Err(CliError::new(ExitClass::Conflict, message));
    }

    // An empty project name means that no project is selected.
    let is_restricted = restrict_access(&client.in_project(""), &args.to).await?;
    let encryption_key = StoreKey::load(&store_config.encryption)?;
    // An empty folder name selects the backup's whole copy of the store.
    let destination = folder.open_objects(&store_config, "")?;
    let CopyResult { reply, record_count, objects, buckets, missing } = copy::copy_store(
        &client,
        source,
        encryption_key,
        CopyDestination::Folder(destination),
        !args.without_store,
    )
    .await?;

    let manifest = BackupManifest {
        created_ms: output::now_ms(),
        term: reply.term,
        coordinators: access.coordinators.clone(),
        store_uri: access.store_uri.clone(),
        token_id: token_id(&token),
        has_store: !args.without_store,
        records: ObjectChecksum::from_content(&reply.records),
        objects,
        buckets,
    };
    folder.root.put(RECORDS_FILE, reply.records.into()).await?;
    let (id, manifest_json) = manifest.encode()?;
    folder.root.put(MANIFEST_FILE, manifest_json.into()).await?;

    let object_count = manifest.objects.len();
    let bytes = total_bytes(&manifest);
    let document = json!({
        "id": id, "backup": args.to, "records": record_count, "objects": object_count, "bytes": bytes, "missing": missing,
        "closed": is_restricted,
    });
    let message = format!(
        "backup {id} in `{}`: the records and {} from the store, {}\nit does not include the \
         token, certificates or store key: back these up separately",
        args.to,
        output::format_count(object_count, "object"),
        output::format_bytes(bytes)
    );
    output::print_result(global, &document, &message);

    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("the backup lacks {}", missing.join(", "));
    let hint = "the store lacks them too, or replaces them faster than they are copied: stop the job, and back up again";
    Err(CliError::new(ExitClass::Corrupt, message).with_hint(hint).mark_reported_in_result())
}

/// Blocks project members from reading `location`, before anything is written there. Returns
/// whether that succeeded.
///
/// If that fails, the backup continues with a warning, but only if no project can read the
/// location anyway.
async fn restrict_access(client: &ClusterClient, location: &str) -> Result<bool> {
    let uri = team::location_uri(location)?;
    let Err(error) = team::close_location(client, &uri).await else { return Ok(true) };

    let is_readable_by_projects = match uri.strip_prefix("file://").map(Path::new) {
        _ if !client.whoami().await?.are_roles_on => false,
        None => true,
        Some(path) => {
            let folders = client
                .all_records::<Project>()
                .await?
                .into_iter()
                .flat_map(|project| project.spec.folders);
            folders
                .map(|folder| store::access_scope::resolve_symlinks(&folder))
                .any(|folder| path.starts_with(folder))
        }
    };

    let message =
        format!("cannot block project members from accessing `{location}`: {}", error.message());
    if is_readable_by_projects {
        let hint = "nothing was copied, because members could read the backup there: choose a folder that belongs to no project";
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(hint));
    }

    eprintln!(
        "warning: {message}; before roles give a project access to it, run `cluster roles close {location}`"
    );
    Ok(false)
}

fn total_bytes(manifest: &BackupManifest) -> u64 {
    manifest.objects.values().map(|checksum| checksum.bytes).sum::<u64>() + manifest.records.bytes
}

/// Opens the destination for a backup of `store`, and creates it if it is a local folder.
fn open_destination(
    store_config: &api::config::StoreSection,
    store: &Store,
    store_uri: &str,
    location_name: &str,
) -> Result<BackupFolder> {
    let is_inside_store = match (BackupFolder::local_path(location_name), store.folder()) {
        (Some(path), Some(root)) => {
            let path = std::path::absolute(path).or_usage(location_name)?;
            let existing_ancestor = path.ancestors().find_map(|folder| folder.canonicalize().ok());
            existing_ancestor.is_some_and(|folder| folder.starts_with(root))
        }
        // If the store is not in S3, the bucket `cohort` is a folder inside the store.
        _ if is_outside_s3(store_uri) && Path::new(location_name).starts_with("s3://cohort") => {
            true
        }
        _ => Path::new(location_name).starts_with(store_uri),
    };
    if is_inside_store {
        return Err(CliError::usage(format!(
            "`{location_name}` is inside the store: choose another location"
        )));
    }

    BackupFolder::local_path(location_name).into_iter().try_for_each(create_private_folder)?;
    BackupFolder::open(store_config, location_name)
}

async fn is_empty(location: &Store, location_name: &str) -> Result<bool> {
    Ok(match location.folder() {
        Some(path) => path
            .read_dir()
            .or_usage(location_name)?
            .all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")),
        None => location.list("").await?.is_empty(),
    })
}
