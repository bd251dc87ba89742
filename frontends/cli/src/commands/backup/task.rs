//! The Raft leader's task that makes a scheduled backup, and then deletes the backups that the
//! retention rules no longer keep.

use std::collections::BTreeMap;

use api::ExitClass;
use api::protocol::offload::TaskError;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::backup::{BackupInfo, BackupResult, BackupSchedule, KEY_NAME};
use coordinator_core::kinds::team::closed_locations;
use coordinator_core::store_move::StoreBase;
use sagemaker::ApiOptions;
use store::repository::{BackupHead, BackupList, BackupRepository, BackupWriter};
use store::signing::token_id;
use store::{Store, StoreKey};

use super::copy::{CopyDestination, copy_store};
use super::folder::{
    BUCKETS_FILE, BackupManifest, MANIFEST_FILE, ObjectChecksum, RECORDS_FILE, open_raw_store,
};
use super::losses::PreviousBackup;
use super::{is_empty, open_destination};
use crate::commands::team;
use crate::error::{CliError, ErrorContext, Result};

/// Handles the [`BACK_UP`](coordinator_core::kinds::backup::BACK_UP) task. After a failure, the
/// schedule shows the error and retries the task.
pub async fn back_up(
    (options, client): (ApiOptions, ClusterClient),
    id: String,
) -> Result<BackupResult, TaskError> {
    let result = create_backup(&options, &client, &id).await;
    result.map_err(|error| TaskError::permanent(error.to_string().replace("\nhint: ", "; ")))
}

async fn create_backup(
    options: &ApiOptions,
    client: &ClusterClient,
    id: &str,
) -> Result<BackupResult> {
    let schedule = client.record::<BackupSchedule>(id).await?;
    let spec = &schedule.spec;
    let store_config = &options.store;
    let source = open_raw_store(store_config, &store_config.uri)?;
    let repository = open_repository(options, &source, &schedule).await?;

    let records = client.backup().await?.records;
    let records = coordinator::unpack_records(&records).map_err(CliError::internal)?;
    let store_base = StoreBase::from_records(&records);
    let cluster_marker =
        store_base.as_ref().map(|store_base| store_base.marker.clone()).unwrap_or_default();
    let mut backup_list = repository.list_backups().await?;
    check_location(&schedule, &backup_list, &cluster_marker)?;

    let previous_backup =
        PreviousBackup::read(&repository, &backup_list, store_base.as_ref()).await?;
    if spec.without_store && previous_backup.as_ref().is_some_and(PreviousBackup::has_store) {
        let message = format!(
            "`{}` has backups that include the store, which backups without it would replace: \
             choose another location, or set --without-store=false",
            spec.destination
        );
        return Err(CliError::new(ExitClass::Conflict, message));
    }

    // Block project members from the location only if they are not blocked yet, because every
    // change is written to the audit log.
    let uri = team::location_uri(&spec.destination)?;
    let restricted_locations = closed_locations::list(&records);
    let mut updated_locations = restricted_locations.clone();
    closed_locations::close(&mut updated_locations, &uri);
    if updated_locations != restricted_locations {
        team::close_location(client, &uri).await?;
    }

    let mut writer = BackupWriter::start(&repository, &backup_list).await?;
    let store_key = StoreKey::load(&store_config.encryption)?;
    let include_store = !spec.without_store;
    let mut copy_result = copy_store(
        client,
        source,
        store_key,
        CopyDestination::Repository(&mut writer),
        include_store,
    )
    .await?;
    if let Some(previous_backup) =
        previous_backup.filter(|_| include_store && copy_result.missing.is_empty())
    {
        copy_result
            .missing
            .extend(previous_backup.describe_lost_data(client, &copy_result.objects).await?);
    }

    let manifest = BackupManifest {
        created_ms: api::now_ms(),
        term: copy_result.reply.term,
        coordinators: options.coordinators.clone(),
        store_uri: store_config.uri.clone(),
        token_id: token_id(&options.keys.current_token()),
        has_store: include_store,
        records: ObjectChecksum::from_content(&copy_result.reply.records),
        // The object list and the bucket metadata are stored outside the manifest, so that the
        // repository writes only what has changed.
        objects: BTreeMap::new(),
        buckets: Default::default(),
    };

    writer
        .put(BUCKETS_FILE, &serde_json::to_vec(&copy_result.buckets).or_internal(BUCKETS_FILE)?)
        .await?;
    writer.put(RECORDS_FILE, &copy_result.reply.records).await?;
    writer.put(MANIFEST_FILE, &manifest.encode()?.1).await?;
    let (backup_header, bytes_written) =
        writer.finish(cluster_marker, manifest.token_id, copy_result.missing).await?;

    let number = backup_header.number;
    let missing = backup_header.missing.join(", ");
    backup_list.readable.push(backup_header);
    if !missing.is_empty() {
        let problem = Some(format!("backup {number} is missing {missing}"));
        return Ok(BackupResult {
            backups: summarize_backups(&backup_list),
            bytes_written,
            problem,
        });
    }

    // The first backup after a change to the schedule deletes nothing, which gives the user time to
    // correct the retention rules. Read the schedule again, because it may have changed during this
    // backup.
    let current_schedule = client.record::<BackupSchedule>(id).await?;
    let may_delete = schedule.status.has_run_since_change && current_schedule.spec == *spec;
    let select_expired = |backup_list: &BackupList| {
        let backups = if may_delete { summarize_backups(backup_list) } else { Vec::new() };
        Vec::from_iter(spec.backups_to_delete(&backups, &[]).iter().map(|it| it.number))
    };

    Ok(match repository.prune(number, select_expired).await {
        Ok(remaining_backups) => {
            let read_error = |error| format!("backup {number} cannot be read: {error}");
            BackupResult {
                backups: summarize_backups(&remaining_backups),
                bytes_written,
                problem: remaining_backups.damaged.get(&number).map(read_error),
            }
        }
        Err(error) => {
            let message =
                format!("backup {number} was made, but older ones cannot be deleted: {error}");
            BackupResult {
                backups: summarize_backups(&backup_list),
                bytes_written,
                problem: Some(message),
            }
        }
    })
}

/// Returns a summary of each backup for the schedule's status, oldest first.
pub(super) fn summarize_backups(backup_list: &BackupList) -> Vec<BackupInfo> {
    let readable = backup_list.readable.iter().map(|backup_header| {
        let BackupHead { number, created_ms, bytes, .. } = *backup_header;
        BackupInfo {
            number,
            created_ms,
            bytes,
            is_complete: backup_header.missing.is_empty(),
            damage: None,
        }
    });
    let damaged = backup_list.damaged.iter().map(|(&number, error)| BackupInfo {
        number,
        damage: Some(error.to_string()),
        ..BackupInfo::default()
    });

    let mut backups = Vec::from_iter(readable.chain(damaged));
    backups.sort_by_key(|it| it.number);
    backups
}

/// Opens the schedule's repository. The first backup creates it, and requires an empty location.
async fn open_repository(
    options: &ApiOptions,
    store: &Store,
    schedule: &RecordOf<BackupSchedule>,
) -> Result<BackupRepository> {
    let location = schedule.spec.destination.as_str();
    let decryption_error = || {
        let message = "the backup key cannot be decrypted: set it again with `cluster backup-schedule set --key-file FILE`";
        CliError::usage(message)
    };
    let key = store::decrypt_for_project(None, &options.keys, KEY_NAME, &schedule.spec.key);
    let key = key.ok_or_else(decryption_error)?;

    let root = open_destination(&options.store, store, &options.store.uri, location)?.root;
    if BackupRepository::exists_in(&root).await? {
        let advice = "pass the key of the existing backups; a new key needs a new location";
        return Ok(BackupRepository::open(root, &key, advice).await?);
    }

    // There is no repository here, so fail if the schedule has already written backups.
    check_location(schedule, &BackupList::default(), "")?;
    if !is_empty(&root, location).await? {
        let message = format!("`{location}` has other files: a schedule needs its own location");
        return Err(CliError::new(ExitClass::Conflict, message));
    }
    Ok(BackupRepository::create(root, &key).await?)
}

/// Fails if the location belongs to another cluster, or lacks the schedule's last backup.
fn check_location(
    schedule: &RecordOf<BackupSchedule>,
    backup_list: &BackupList,
    cluster_marker: &str,
) -> Result<()> {
    let location = &schedule.spec.destination;
    let last_number = schedule.status.backups.last().map(|it| it.number);
    let message = match last_number {
        _ if backup_list.readable.last().is_some_and(|it| it.cluster != cluster_marker) => {
            format!("`{location}` contains backups of another cluster: choose another location")
        }
        Some(number) if backup_list.newest_number() < Some(number) => format!(
            "`{location}` is missing backup {number}, which was written there: a folder must be \
             mounted on all coordinators; if it was deleted on purpose, run `cluster \
             backup-schedule set --key-file FILE`"
        ),
        _ => return Ok(()),
    };
    Err(CliError::new(ExitClass::Conflict, message))
}
