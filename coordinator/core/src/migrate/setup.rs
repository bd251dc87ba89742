//! Migrates the failed setups that releases up to commit 749135a6 stored. They have no
//! `lacks_folder`, so only the message tells a missing working folder apart from a full disk.

use api::protocol::session::SetupFailure;
use api::records::Workload;
use api::spec::command::CommandSpec;

use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

/// The beginning of the message that those releases stored.
const MISSING_FOLDER_PREFIX: &str = "the working folder ";

/// Sets `lacks_folder` on a command's setups that lacked the working folder.
pub(super) fn migrate_missing_folders(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    // Every new leader runs this for every command, so avoid parsing if possible.
    if !str::from_utf8(json).is_ok_and(|json| json.contains(r#""kind":"declined""#)) {
        return Ok(Vec::new());
    }

    let mut record: Workload<CommandSpec> = serde_json::from_slice(json)?;
    let mut is_changed = false;
    for setup in record.status.setup.failures.values_mut() {
        if !setup.lacks_folder
            && setup.kind == SetupFailure::Declined
            && setup.reason.starts_with(MISSING_FOLDER_PREFIX)
        {
            setup.lacks_folder = true;
            is_changed = true;
        }
    }

    if !is_changed {
        return Ok(Vec::new());
    }
    Ok(vec![RecordWrite::Put { key: key.clone(), json: serde_json::to_vec(&record)? }])
}

#[cfg(test)]
mod tests {
    use api::records::{FailedSetup, JobStatus};

    use super::*;

    #[test]
    fn only_a_missing_folder_is_marked_and_it_stays_declined() {
        let mut status = JobStatus::default();
        for (worker, reason) in [
            ("w1", "the working folder `/a` does not exist on this host"),
            ("w2", "the disk of `/b` is full: free some space"),
        ] {
            let setup = FailedSetup {
                kind: SetupFailure::Declined,
                lacks_folder: false,
                reason: reason.into(),
                time_ms: 1,
            };
            status.setup.failures.insert(worker.parse().expect("a name"), setup);
        }
        let name: api::Name = "a".parse().expect("a name");
        let spec = CommandSpec::new(name.clone(), vec!["true".into()]);
        let record: Workload<CommandSpec> = Workload::from_parts(name.clone(), name, spec, status);
        let migrate = |json: &[u8]| {
            migrate_missing_folders(&Records::default(), &RecordKey::new("command", "a"), json)
                .expect("parsed")
        };

        let writes = migrate(&serde_json::to_vec(&record).expect("JSON"));
        let [RecordWrite::Put { json, .. }] = &writes[..] else { panic!("expected one write") };
        let migrated: Workload<CommandSpec> = serde_json::from_slice(json).expect("a record");
        let failures = migrated.status.setup.failures.values();
        assert_eq!(
            Vec::from_iter(failures.map(|setup| (setup.kind, setup.lacks_folder))),
            [(SetupFailure::Declined, true), (SetupFailure::Declined, false)]
        );
        assert!(migrate(json).is_empty());
    }
}
