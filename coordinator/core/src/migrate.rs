//! Migrates records from earlier releases to the current kinds and formats. A leader commits these
//! transactions before it decides anything.
//!
//! Invariant: each step changes only records that are still in an old format. So a new leader
//! continues where the previous one stopped, and otherwise finds nothing to do.

mod commands;
mod models;
mod setup;
mod templates;

pub use self::templates::migrate_templates;
use crate::kinds::endpoint::migration as endpoints;
use crate::kinds::{self, KINDS};
use crate::records::{ARCHIVE_HEAD_ID, ArchiveHead, KIND_ARCHIVE, RecordError, Records};
use crate::transaction::{MAX_TRANSACTION_BYTES, RecordKey, RecordWrite, Transaction};

/// Returns the writes that migrate one record, given all records, its key and its JSON. The
/// `Records` argument already includes the results of all earlier steps.
type MigrationStep = fn(&Records, &RecordKey, &[u8]) -> serde_json::Result<Vec<RecordWrite>>;

/// The migrations for records that change kind or id, in order, as `(kind, id prefix, step)`.
const MIGRATION_STEPS: &[(&str, &str, MigrationStep)] = &[
    ("endpoint", "", endpoints::migrate_workload),
    ("name", "endpoint/", endpoints::migrate_name_record),
    ("resource", "Endpoint/", endpoints::migrate_sagemaker_endpoint),
    ("replicas", "", endpoints::migrate_deployed_workload),
    ("command", "", commands::migrate_command),
    ("command", "", setup::migrate_missing_folders),
    ("resource", "command/", commands::delete_legacy_resource),
    ("resource", "Model/", models::migrate_model),
    ("resource", "EndpointConfig/", models::migrate_endpoint_config),
];

/// Returns the migration transactions in order, and the records after applying them.
///
/// # Errors
/// If a record is damaged, or a newer release wrote it.
pub fn migrate(records: &Records) -> Result<(Vec<Transaction>, Records), RecordError> {
    // Fail early if this release cannot parse the archive's head record.
    records.read::<ArchiveHead>(KIND_ARCHIVE, ARCHIVE_HEAD_ID)?;
    // First upgrade the format of every record. The empty id prefix matches all ids.
    let format_upgrades =
        KINDS.iter().map(|kind| (kind.name(), "", upgrade_format as MigrationStep));
    let template_steps = templates::TEMPLATE_POINTERS
        .map(|(kind, _)| (kind, "", templates::migrate_record as MigrationStep));
    let steps = format_upgrades.chain(MIGRATION_STEPS.iter().copied()).chain(template_steps);
    let mut records = records.clone();
    let mut transactions = Vec::new();
    let mut batch_bytes = 0;

    for (kind, id_prefix, step) in steps {
        let snapshot = records.clone();
        for (key, stored_record) in snapshot.list_live(kind, id_prefix) {
            let to_record_error =
                |source| RecordError { key: key.clone(), version: stored_record.version, source };
            let mut writes = step(&records, key, &stored_record.json).map_err(to_record_error)?;
            if writes.is_empty() {
                continue;
            }

            records.convert_deletes_to_tombstones(&mut writes);
            let transaction = Transaction { writes, ..Transaction::default() };
            records.apply(records.applied_index() + 1, &transaction);

            let added_bytes: usize =
                transaction.writes.iter().map(RecordWrite::approximate_size).sum();
            batch_bytes += added_bytes;
            match transactions.last_mut() {
                Some(Transaction { writes, .. }) if batch_bytes < MAX_TRANSACTION_BYTES / 4 => {
                    writes.extend(transaction.writes);
                }
                _ => {
                    transactions.push(transaction);
                    batch_bytes = added_bytes;
                }
            }
        }
    }

    Ok((transactions, records))
}

fn upgrade_format(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    let upgraded_json =
        kinds::by_name(&key.kind).map(|kind| kind.upgrade(json)).transpose()?.flatten();
    Ok(upgraded_json.map(|json| RecordWrite::Put { key: key.clone(), json }).into_iter().collect())
}
