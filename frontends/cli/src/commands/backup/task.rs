//! The leader's task that makes a scheduled backup, and deletes those that the schedule does not keep.

use std::collections::BTreeMap;

use api::ExitClass;
use api::protocol::offload::TaskError;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::backup::{BackupSchedule, KEY_NAME, Kept, Made};
use coordinator_core::kinds::team::places;
use coordinator_core::moved::Base;
use sagemaker::ApiOptions;
use store::repository::{Head, Repository, Writer};
use store::{Store, StoreKey};

use super::copy::{Target, copy};
use super::folder::{BUCKETS, MANIFEST, Manifest, RECORDS, Sum, open_raw, token_id};
use super::{is_empty, open_place};
use crate::commands::team;
use crate::error::{CliError, Context, Result};

/// The handler of [`BACK_UP`](coordinator_core::kinds::backup::BACK_UP). The schedule repeats it, and shows the error meanwhile.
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
    let cluster = Base::of(&records).map(|base| base.mark).unwrap_or_default();
    let mut heads = repository.heads().await?;
    check(&schedule, heads.last(), &cluster)?;
    // Only if it is open, because each change is in the audit log.
    let (uri, closed) = (team::address_of(&spec.place)?, places::all(&records));
    let mut needed = closed.clone();
    places::close(&mut needed, &uri);
    if needed != closed {
        team::close(client, &uri).await?;
    }

    let mut writer = Writer::begin(&repository, heads.last()).await?;
    let (key, has_store) = (StoreKey::load(&section.encryption)?, !spec.without_store);
    let mut copied = copy(client, (from, key), Target::Repository(&mut writer), has_store).await?;
    // Copies of a wrong store must not replace real backups. A new cluster may not have written its mark yet.
    if has_store
        && !heads.is_empty()
        && let Some(mark) = Base::of(&records).map(|base| base.mark_key())
        && !copied.objects.keys().any(|found| found.starts_with(mark.as_str()))
    {
        copied.missing.push(format!("`{mark}`, so the store was emptied, not mounted or another"));
    }
    let manifest = Manifest {
        created_ms: api::now_ms(),
        term: copied.reply.term,
        coordinators: options.coordinators.clone(),
        store_uri: section.uri.clone(),
        token_id: token_id(&options.keys.token()),
        has_store,
        records: Sum::of(&copied.reply.records),
        // The repository keeps these so that it writes only what has changed.
        objects: BTreeMap::new(),
        buckets: Default::default(),
    };
    writer.put(BUCKETS, &serde_json::to_vec(&copied.buckets).or_internal(BUCKETS)?).await?;
    writer.put(RECORDS, &copied.reply.records).await?;
    writer.put(MANIFEST, &manifest.pack()?.1).await?;
    let (head, written) = writer.finish(cluster, copied.missing).await?;

    heads.push(head.clone());
    let mut kept = Vec::from_iter(heads.iter().map(kept));
    if !head.missing.is_empty() {
        let problem = format!("backup {} lacks {}", head.number, head.missing.join(", "));
        return Ok(Made { kept, written, problem: Some(problem) });
    }
    let stay = spec.keep.select(&kept, &spec.times().map_err(CliError::usage)?);
    let gone =
        Vec::from_iter(kept.extract_if(.., |it| !stay.contains(&it.number)).map(|it| it.number));
    let problem = repository.prune(head.number, &gone).await.err().map(|error| {
        format!("backup {} was made, but older ones cannot be deleted: {error}", head.number)
    });
    Ok(Made { kept, written, problem })
}

/// What a schedule says about a backup.
pub(super) fn kept(head: &Head) -> Kept {
    let Head { number, created_ms, bytes, .. } = *head;
    Kept { number, created_ms, bytes, is_whole: head.missing.is_empty() }
}

/// Opens the place. The first backup finds it empty.
async fn open(
    options: &ApiOptions,
    store: &Store,
    schedule: &RecordOf<BackupSchedule>,
) -> Result<Repository> {
    let place = schedule.spec.place.as_str();
    let unreadable = || {
        let text = "the key of the backups cannot be decrypted: repeat `cluster backup-schedule set` with all its options";
        CliError::usage(text)
    };
    let key = store::open_for(None, &options.keys, KEY_NAME, &schedule.spec.key);
    let key = key.ok_or_else(unreadable)?;
    let top = open_place(&options.store, store, &options.store.uri, place)?.top;
    if Repository::is_at(&top).await? {
        return Ok(Repository::open(top, &key).await?);
    }
    check(schedule, None, "")?;
    if !is_empty(&top, place).await? {
        let text = format!("`{place}` has other files: a schedule needs a place of its own");
        return Err(CliError::new(ExitClass::Conflict, text));
    }
    Ok(Repository::create(top, &key).await?)
}

/// Refuses a place that is not the one of the last time. `newest`: the newest backup there.
fn check(schedule: &RecordOf<BackupSchedule>, newest: Option<&Head>, cluster: &str) -> Result<()> {
    let (place, last) = (&schedule.spec.place, schedule.status.kept.last().map(|it| it.number));
    let text = match last {
        _ if newest.is_some_and(|it| it.cluster != cluster) => {
            format!("`{place}` has the backups of another cluster: choose another place")
        }
        Some(number) if newest.is_none_or(|it| it.number < number) => format!(
            "`{place}` lacks backup {number}, which was made there: a folder must be mounted on all coordinators; if it was \
             deleted on purpose, repeat `cluster backup-schedule set` with all its options"
        ),
        _ => return Ok(()),
    };
    Err(CliError::new(ExitClass::Conflict, text))
}
