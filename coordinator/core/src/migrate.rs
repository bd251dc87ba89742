//! Migrates records from earlier releases to the current kinds and formats. A leader commits these
//! transactions before it decides anything.
//!
//! Invariant: each step changes only records that are still in an old format. So a new leader
//! continues where the previous one stopped, and otherwise finds nothing to do.

mod commands;
mod models;

use crate::kinds::endpoint::migration as endpoints;
use crate::kinds::{self, KINDS};
use crate::records::{HEAD, Head, KIND_ARCHIVE, RecordError, Records};
use crate::transaction::{RecordKey, TRANSACTION_BYTES_MAX, Transaction, Write};

/// Returns the writes that migrate one record. The records already include the results of all
/// earlier steps.
type Step = fn(&Records, &RecordKey, &[u8]) -> serde_json::Result<Vec<Write>>;

/// The migrations for records that change kind or id, in order, as `(kind, id prefix, step)`.
const STEPS: &[(&str, &str, Step)] = &[
    ("endpoint", "", endpoints::workload),
    ("name", "endpoint/", endpoints::name),
    ("resource", "Endpoint/", endpoints::resource),
    ("replicas", "", endpoints::deployed),
    ("command", "", commands::command),
    ("resource", "command/", commands::resource),
    ("resource", "Model/", models::model),
    ("resource", "EndpointConfig/", models::config),
];

/// Returns the migration transactions in order, and the records after applying them.
///
/// # Errors
/// If a record is damaged, or a newer release wrote it.
pub fn migrate(records: &Records) -> Result<(Vec<Transaction>, Records), RecordError> {
    records.read::<Head>(KIND_ARCHIVE, HEAD)?;
    let formats = KINDS.iter().map(|kind| (kind.name(), "", reformat as Step));
    let (mut records, mut transactions, mut bytes) = (records.clone(), Vec::new(), 0);

    for (kind, id_prefix, step) in formats.chain(STEPS.iter().copied()) {
        let former = records.clone();
        for (key, found) in former.live(kind, id_prefix) {
            let fault = |source| RecordError { key: key.clone(), version: found.version, source };
            let mut writes = step(&records, key, &found.json).map_err(fault)?;
            if writes.is_empty() {
                continue;
            }

            records.bury(&mut writes);
            let own = Transaction { writes, ..Transaction::default() };
            records.apply(records.applied() + 1, &own);

            let added: usize = own.writes.iter().map(Write::bytes).sum();
            bytes += added;
            match transactions.last_mut() {
                Some(Transaction { writes, .. }) if bytes < TRANSACTION_BYTES_MAX / 4 => {
                    writes.extend(own.writes);
                }
                _ => {
                    transactions.push(own);
                    bytes = added;
                }
            }
        }
    }

    Ok((transactions, records))
}

fn reformat(_: &Records, key: &RecordKey, json: &[u8]) -> serde_json::Result<Vec<Write>> {
    let upgraded = kinds::named(&key.kind).map(|kind| kind.upgrade(json)).transpose()?.flatten();
    Ok(upgraded.map(|json| Write::Put { key: key.clone(), json }).into_iter().collect())
}
