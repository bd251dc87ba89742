//! Finishes a restore from a backup. All coordinators must restore identical bytes, so
//! `cluster restore` cannot make changes that depend on the clock. It leaves a marker record, and
//! the first leader makes those changes.

use api::records::AnyRecord;
use api::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::decision::Millis;
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

const MARKER_KIND: &str = "restored";
const MARKER_ID: &str = "mark";

/// The record that marks a cluster as just restored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreMarker {
    /// The id of the backup.
    #[serde(rename = "backup")]
    pub backup_id: String,
    /// When the backup was created.
    pub created_ms: u64,
}

impl RestoreMarker {
    /// Reads the marker. Returns `None` once a leader has removed it.
    pub fn from_records(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(MARKER_KIND, MARKER_ID)?.json).ok()
    }

    /// Returns the write that stores the marker.
    pub fn to_write(&self) -> RecordWrite {
        RecordWrite::Put {
            key: RecordKey::new(MARKER_KIND, MARKER_ID),
            json: json!(self).to_string().into_bytes(),
        }
    }

    /// Returns the write that deletes the marker.
    pub fn to_delete(&self) -> RecordWrite {
        RecordWrite::Delete { key: RecordKey::new(MARKER_KIND, MARKER_ID) }
    }

    /// Advances the workloads' timestamps, so that the time since the backup is neither charged nor
    /// counted as running or waiting. Timestamps are capped at `now`, so a later leader can safely
    /// repeat this.
    pub fn skip_time_since_backup(&self, records: &Records, now: Millis) -> Vec<RecordWrite> {
        let skipped_ms = now.since(Millis(self.created_ms));
        let workloads = WorkloadSpec::KINDS.iter().flat_map(|kind| records.list_live(kind, ""));
        workloads
            .filter_map(|(key, stored_record)| {
                let mut record = serde_json::from_slice::<AnyRecord>(&stored_record.json).ok()?;
                if !record.status["ended_ms"].is_null() {
                    return None;
                }

                for field in ["accounted_ms", "running_since_ms"] {
                    if let Some(timestamp_ms) = record.status[field].as_u64() {
                        record.status[field] =
                            json!(timestamp_ms.saturating_add(skipped_ms).min(now.0));
                    }
                }

                // Replica addresses belong to the original cluster, which may still be running.
                if let Some(replicas) = record.status.get_mut("replicas") {
                    *replicas = json!({});
                }
                Some(RecordWrite::Put { key: key.clone(), json: serde_json::to_vec(&record).ok()? })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::Transaction;

    #[test]
    fn only_the_time_before_the_backup_still_counts() {
        let job = |id: &str, status| {
            let json = json!({ "id": id, "name": id, "spec": {}, "status": status }).to_string();
            RecordWrite::Put { key: RecordKey::new("job", id), json: json.into_bytes() }
        };
        let mut records = Records::default();
        let marker = RestoreMarker { backup_id: "b".into(), created_ms: 100 };
        let running_job = job(
            "runs",
            json!({ "accounted_ms": 90, "running_since_ms": 10, "replicas": { "0": "127.0.0.1:1" } }),
        );
        let writes = vec![running_job, job("ended", json!({ "ended_ms": 50 })), marker.to_write()];
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let writes = RestoreMarker::from_records(&records)
            .expect("a mark")
            .skip_time_since_backup(&records, Millis(5_100));
        let [RecordWrite::Put { json, .. }] = &writes[..] else { panic!("{writes:?}") };

        let updated_job: AnyRecord = serde_json::from_slice(json).expect("a record");
        assert_eq!(
            updated_job.status,
            json!({ "accounted_ms": 5_090, "running_since_ms": 5_010, "replicas": {} })
        );
    }
}
