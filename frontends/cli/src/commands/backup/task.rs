//! The Raft leader's task that makes a scheduled backup, and then deletes the backups that the
//! retention rules no longer keep.

use std::collections::BTreeMap;

use api::ExitClass;
use api::protocol::offload::TaskError;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::backup::{BackupSchedule, KEY_NAME, Kept, Made};
use coordinator_core::kinds::team::places;
use coordinator_core::moved::Base;
use sagemaker::ApiOptions;
use store::repository::{Head, Heads, Repository, Writer};
use store::signing::token_id;
use store::{Store, StoreKey};

use super::copy::{Target, copy};
use super::folder::{BUCKETS, MANIFEST, Manifest, RECORDS, Sum, open_raw};
use super::losses::Former;
use super::{is_empty, open_place};
use crate::commands::team;
use crate::error::{CliError, Context, Result};

/// Handles the [`BACK_UP`](coordinator_core::kinds::backup::BACK_UP) task. After a failure, the
/// schedule shows the error and retries the task.
pub async fn back_up(
    (options, client): (ApiOptions, ClusterClient),
    id: String,
) -> Result<Made, TaskError> {
    let made = make(&options, &client, &id).await;
    made.map_err(|error| TaskError::lasting(error.to_string().replace("\nhint: ", "; ")))
}

async fn make(options: &ApiOptions, client: &ClusterClient, id: &str) -> Result<Made> {
    let schedule = client.record::<BackupSchedule>(id).await?;
    let (spec, section) = (&schedule.spec, &options.store);
    let from = open_raw(section, &section.uri)?;
    let repository = open(options, &from, &schedule).await?;

    let records = client.backup().await?.records;
    let records = coordinator::unpack_records(&records).map_err(CliError::internal)?;
    let base = Base::of(&records);
    let cluster = base.as_ref().map(|base| base.mark.clone()).unwrap_or_default();
    let mut heads = repository.heads().await?;
    check(&schedule, &heads, &cluster)?;

    let former = Former::read(&repository, &heads, base.as_ref()).await?;
    if spec.without_store && former.as_ref().is_some_and(Former::has_store) {
        let text = format!(
            "`{}` has backups with the store, which those without it would replace: choose another place, or set \
             --without-store=false",
            spec.place
        );
        return Err(CliError::new(ExitClass::Conflict, text));
    }

    // Close the location to project members only if it is still open, because every change is
    // written to the audit log.
    let (uri, closed) = (team::address_of(&spec.place)?, places::all(&records));
    let mut needed = closed.clone();
    places::close(&mut needed, &uri);
    if needed != closed {
        team::close(client, &uri).await?;
    }

    let mut writer = Writer::begin(&repository, &heads).await?;
    let (key, has_store) = (StoreKey::load(&section.encryption)?, !spec.without_store);
    let mut copied = copy(client, (from, key), Target::Repository(&mut writer), has_store).await?;
    if let Some(former) = former.filter(|_| has_store && copied.missing.is_empty()) {
        copied.missing.extend(former.lost(client, &copied.objects).await?);
    }

    let manifest = Manifest {
        created_ms: api::now_ms(),
        term: copied.reply.term,
        coordinators: options.coordinators.clone(),
        store_uri: section.uri.clone(),
        token_id: token_id(&options.keys.token()),
        has_store,
        records: Sum::of(&copied.reply.records),
        // The repository stores these two separately, so that it writes only what has changed.
        objects: BTreeMap::new(),
        buckets: Default::default(),
    };

    writer.put(BUCKETS, &serde_json::to_vec(&copied.buckets).or_internal(BUCKETS)?).await?;
    writer.put(RECORDS, &copied.reply.records).await?;
    writer.put(MANIFEST, &manifest.pack()?.1).await?;
    let (head, written) = writer.finish((cluster, manifest.token_id), copied.missing).await?;

    let (number, missing) = (head.number, head.missing.join(", "));
    heads.readable.push(head);
    if !missing.is_empty() {
        let problem = Some(format!("backup {number} lacks {missing}"));
        return Ok(Made { kept: kept(&heads), written, problem });
    }

    // The retention rules may have changed during the backup.
    let now = client.record::<BackupSchedule>(id).await?;
    let may_delete = schedule.status.is_settled && now.spec == *spec;
    let choose = |heads: &Heads| {
        let all = if may_delete { kept(heads) } else { Vec::new() };
        Vec::from_iter(spec.doomed(&all, &[]).iter().map(|it| it.number))
    };

    Ok(match repository.prune(number, choose).await {
        Ok(left) => {
            let unread = |error| format!("backup {number} cannot be read: {error}");
            Made { kept: kept(&left), written, problem: left.damaged.get(&number).map(unread) }
        }
        Err(error) => {
            let text =
                format!("backup {number} was made, but older ones cannot be deleted: {error}");
            Made { kept: kept(&heads), written, problem: Some(text) }
        }
    })
}

/// Returns a summary of each backup for the schedule's status, oldest first.
pub(super) fn kept(heads: &Heads) -> Vec<Kept> {
    let readable = heads.readable.iter().map(|head| {
        let Head { number, created_ms, bytes, .. } = *head;
        Kept { number, created_ms, bytes, is_whole: head.missing.is_empty(), damage: None }
    });
    let damaged = heads.damaged.iter().map(|(&number, error)| Kept {
        number,
        damage: Some(error.to_string()),
        ..Kept::default()
    });

    let mut all = Vec::from_iter(readable.chain(damaged));
    all.sort_by_key(|it| it.number);
    all
}

/// Opens the schedule's repository. The first backup creates it, and requires an empty location.
async fn open(
    options: &ApiOptions,
    store: &Store,
    schedule: &RecordOf<BackupSchedule>,
) -> Result<Repository> {
    let place = schedule.spec.place.as_str();
    let unreadable = || {
        let text = "the key of the backups cannot be decrypted: give it again with `cluster backup-schedule set --key-file FILE`";
        CliError::usage(text)
    };
    let key = store::open_for(None, &options.keys, KEY_NAME, &schedule.spec.key);
    let key = key.ok_or_else(unreadable)?;

    let top = open_place(&options.store, store, &options.store.uri, place)?.top;
    if Repository::is_at(&top).await? {
        let advice = "give their key; a new key needs a new place";
        return Ok(Repository::open(top, &key, advice).await?);
    }

    check(schedule, &Heads::default(), "")?;
    if !is_empty(&top, place).await? {
        let text = format!("`{place}` has other files: a schedule needs a place of its own");
        return Err(CliError::new(ExitClass::Conflict, text));
    }
    Ok(Repository::create(top, &key).await?)
}

/// Fails if the location belongs to another cluster, or lacks the schedule's last backup.
fn check(schedule: &RecordOf<BackupSchedule>, heads: &Heads, cluster: &str) -> Result<()> {
    let (place, last) = (&schedule.spec.place, schedule.status.kept.last().map(|it| it.number));
    let text = match last {
        _ if heads.readable.last().is_some_and(|it| it.cluster != cluster) => {
            format!("`{place}` has the backups of another cluster: choose another place")
        }
        Some(number) if heads.newest() < Some(number) => format!(
            "`{place}` lacks backup {number}, which was made there: a folder must be mounted on all coordinators; if it was \
             deleted on purpose, run `cluster backup-schedule set --key-file FILE`"
        ),
        _ => return Ok(()),
    };
    Err(CliError::new(ExitClass::Conflict, text))
}
