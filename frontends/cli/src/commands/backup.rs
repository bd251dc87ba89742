//! `cluster backup` copies a cluster's records (its metadata) and its object store, even while the
//! cluster runs.

mod buckets;
mod copy;
mod folder;
mod foreign;
mod losses;
mod moving;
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

use self::copy::{Copied, Target};
use self::folder::{Folder, MANIFEST, Manifest, RECORDS, Sum, open_raw};
use super::team;
use crate::args::Global;
use crate::certificates::make_private_folder;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// Arguments of `cluster backup`.
#[derive(Debug, Args)]
pub struct Backup {
    /// A new or empty folder, or s3://BUCKET/PREFIX.
    pub to: String,
    /// Copy only the records, without checkpoints, models, logs and buckets. Restore it with the same store.
    #[arg(long)]
    pub without_store: bool,
}

/// Runs `cluster backup`.
pub async fn backup(global: &Global, args: &Backup) -> Result<()> {
    let (access, section) = Access::find(global)?;
    // Require the cluster token, because a user's key can read only parts of the store.
    let token = access.cluster_token()?;
    let client = Reader::open(global, &access).await?;

    let from = open_raw(&section, &access.store_uri)?;
    let folder = open_place(&section, &from, &access.store_uri, &args.to)?;
    if !is_empty(&folder.top, &args.to).await? {
        let text = format!("`{}` is not empty: each backup needs a folder of its own", args.to);
        return Err(CliError::new(ExitClass::Conflict, text));
    }

    let is_closed = close(&client.in_project(""), &args.to).await?;
    let (key, to) = (StoreKey::load(&section.encryption)?, folder.objects(&section, "")?);
    let Copied { reply, count, objects, buckets, missing } =
        copy::copy(&client, (from, key), Target::Folder(to), !args.without_store).await?;

    let manifest = Manifest {
        created_ms: output::now_ms(),
        term: reply.term,
        coordinators: access.coordinators.clone(),
        store_uri: access.store_uri.clone(),
        token_id: token_id(&token),
        has_store: !args.without_store,
        records: Sum::of(&reply.records),
        objects,
        buckets,
    };
    folder.top.put(RECORDS, reply.records.into()).await?;
    let (id, packed) = manifest.pack()?;
    folder.top.put(MANIFEST, packed.into()).await?;

    let (objects, bytes) = (manifest.objects.len(), size(&manifest));
    let document = json!({
        "id": id, "backup": args.to, "records": count, "objects": objects, "bytes": bytes, "missing": missing,
        "closed": is_closed,
    });
    let text = format!(
        "backup {id} in `{}`: the records and {} of the store, {}\n\
         it does not have the token, the certificates and the store's key: keep a copy of these",
        args.to,
        output::count(objects, "object"),
        output::bytes(bytes)
    );
    output::result(global, &document, &text);

    if missing.is_empty() {
        return Ok(());
    }
    let text = format!("the backup lacks {}", missing.join(", "));
    let hint = "the store lacks them too, or replaces them faster than they are copied: stop the job, and make another backup";
    Err(CliError::new(ExitClass::Corrupt, text).with_hint(hint).told_by_result())
}

/// Blocks project members from reading `location`, before anything is written there. Returns
/// whether that succeeded.
///
/// A leader running an older release cannot do this. The backup then continues with a warning, but
/// only if no project can read the location anyway.
async fn close(client: &ClusterClient, place: &str) -> Result<bool> {
    let uri = team::address_of(place)?;
    let Err(error) = team::close(client, &uri).await else { return Ok(true) };

    let is_reached = match uri.strip_prefix("file://").map(Path::new) {
        _ if !client.whoami().await?.are_roles_on => false,
        None => true,
        Some(path) => {
            let folders = client.all::<Project>().await?.into_iter().flat_map(|it| it.spec.folders);
            folders.map(|it| store::reach::without_links(&it)).any(|it| path.starts_with(it))
        }
    };

    let text = format!("cannot close `{place}` to the members of projects: {}", error.message());
    if is_reached {
        let hint = "nothing was copied, because they could read it there: choose a folder that belongs to no project";
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(hint));
    }

    eprintln!(
        "warning: {text}; before roles let a project reach it, run `cluster roles close {place}`"
    );
    Ok(false)
}

fn size(manifest: &Manifest) -> u64 {
    manifest.objects.values().map(|sum| sum.bytes).sum::<u64>() + manifest.records.bytes
}

/// Opens the destination for a backup of `store`, and creates it if it is a local folder.
fn open_place(
    section: &api::config::StoreSection,
    store: &Store,
    store_uri: &str,
    name: &str,
) -> Result<Folder> {
    let is_inside = match (Folder::path(name), store.folder()) {
        (Some(path), Some(root)) => {
            let path = std::path::absolute(path).or_usage(name)?;
            let existing = path.ancestors().find_map(|folder| folder.canonicalize().ok());
            existing.is_some_and(|folder| folder.starts_with(root))
        }
        // If the store is not in S3, the bucket `cohort` is a folder inside the store.
        _ if is_outside_s3(store_uri) && Path::new(name).starts_with("s3://cohort") => true,
        _ => Path::new(name).starts_with(store_uri),
    };
    if is_inside {
        return Err(CliError::usage(format!("`{name}` is inside the store: choose another place")));
    }

    Folder::path(name).into_iter().try_for_each(make_private_folder)?;
    Folder::open(section, name)
}

async fn is_empty(place: &Store, name: &str) -> Result<bool> {
    Ok(match place.folder() {
        Some(path) => path
            .read_dir()
            .or_usage(name)?
            .all(|it| it.is_ok_and(|it| it.file_name() == "lost+found")),
        None => place.list("").await?.is_empty(),
    })
}
