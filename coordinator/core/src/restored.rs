//! What the first leader of a restored cluster must do. All coordinators restore the same bytes, so `cluster restore` cannot
//! use a clock, and leaves a mark instead.

use api::records::AnyRecord;
use api::spec::Spec;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::decision::Millis;
use crate::records::Records;
use crate::transaction::{RecordKey, Write};

const KIND: &str = "restored";
const ID: &str = "mark";

/// The mark.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The id of the backup.
    pub backup: String,
    /// When it was made.
    pub created_ms: u64,
}

impl Restored {
    /// The mark, until a leader has removed it.
    pub fn of(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(KIND, ID)?.json).ok()
    }

    /// Sets the mark.
    pub fn set(&self) -> Write {
        Write::Put { key: RecordKey::new(KIND, ID), json: json!(self).to_string().into_bytes() }
    }

    /// Removes it.
    pub fn remove(&self) -> Write {
        Write::Delete { key: RecordKey::new(KIND, ID) }
    }

    /// Moves the clocks of the workloads on, so that the time since the backup is neither charged nor counted as running or
    /// waiting. No clock passes `now`, so a later leader can repeat it.
    pub fn skip_time(&self, records: &Records, now: Millis) -> Vec<Write> {
        let skipped = now.since(Millis(self.created_ms));
        let all = Spec::KINDS.iter().flat_map(|kind| records.live(kind, ""));
        all.filter_map(|(key, found)| {
            let mut record = serde_json::from_slice::<AnyRecord>(&found.json).ok()?;
            if !record.status["ended_ms"].is_null() {
                return None;
            }
            for clock in ["accounted_ms", "running_since_ms"] {
                if let Some(ms) = record.status[clock].as_u64() {
                    record.status[clock] = json!(ms.saturating_add(skipped).min(now.0));
                }
            }
            // These addresses are of the cluster that was backed up, which may still run.
            if let Some(replicas) = record.status.get_mut("replicas") {
                *replicas = json!({});
            }
            Some(Write::Put { key: key.clone(), json: serde_json::to_vec(&record).ok()? })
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
            Write::Put { key: RecordKey::new("job", id), json: json.into_bytes() }
        };
        let (mut records, mark) =
            (Records::default(), Restored { backup: "b".into(), created_ms: 100 });
        let runs = job(
            "runs",
            json!({ "accounted_ms": 90, "running_since_ms": 10, "replicas": { "0": "127.0.0.1:1" } }),
        );
        let writes = vec![runs, job("ended", json!({ "ended_ms": 50 })), mark.set()];
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        let writes = Restored::of(&records).expect("a mark").skip_time(&records, Millis(5_100));
        let [Write::Put { json, .. }] = &writes[..] else { panic!("{writes:?}") };
        let moved: AnyRecord = serde_json::from_slice(json).expect("a record");
        assert_eq!(
            moved.status,
            json!({ "accounted_ms": 5_090, "running_since_ms": 5_010, "replicas": {} })
        );
    }
}
