//! Applies the projects' cleanup rules for old runs and models, alongside the leader. The task
//! sends the same commands as a user would, so the leader checks each one and the audit log records
//! it.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use api::caller::{Caller, Frontend};
use api::cleanup::{CleanupRules, STORAGE_CLASS_TAG};
use api::config::StoreSection;
use api::protocol::command::Command;
use api::random::random_hex;
use coordinator_core::cleanup::{self, ExpiredRecord};
use coordinator_core::{Millis, Rejection};
use store::keys;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::leader::leadership::LeaderHandle;
use crate::raft_node::RaftHandle;

/// How soon a changed rule is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the rules are applied, unless a rule has a shorter period. Each round reads all
/// records.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

/// A scan for candidates is repeated after this time. By then, a new record that refers to a
/// candidate may have been archived, where the final check before deletion would miss it.
const MAX_SCAN_AGE: Duration = Duration::from_secs(60);

/// Returns the version of the records, and the items that `rules` would clean up at that version.
pub(crate) async fn find_candidates(
    raft: &RaftHandle,
    rules: BTreeMap<String, CleanupRules>,
) -> Result<(u64, Vec<ExpiredRecord>), Rejection> {
    let records = raft.records();
    store::run_off_runtime(move || async move {
        Ok((
            records.applied_index(),
            cleanup::find_candidates(&records, &rules, Millis(api::now_ms()))?,
        ))
    })
    .await
}

/// Applies the rules periodically, until the future is dropped.
pub(crate) async fn run(raft: RaftHandle, leadership: LeaderHandle, store: StoreSection) {
    let mut applied_rules = BTreeMap::new();
    let mut last_round_at = Instant::now();
    'rounds: loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let rules = cleanup::rules_by_project(&raft.records());
        let Some(shortest_period) = rules.values().filter_map(CleanupRules::min_age).min() else {
            continue;
        };
        if rules == applied_rules
            && last_round_at.elapsed() < shortest_period.0.min(CLEANUP_INTERVAL)
        {
            continue;
        }

        let (version, all_candidates) =
            find_candidates(&raft, rules.clone()).await.unwrap_or_else(|error| {
                warn!(%error, "cannot apply the cleanup rules for old runs and models");
                (0, Vec::new())
            });
        let scanned_at = Instant::now();

        for candidate in all_candidates.iter().filter(|candidate| candidate.is_unreferenced) {
            let records = raft.records();
            let item = &candidate.item;
            // Start over if the rules have changed, so that a withdrawn rule stops deleting
            // immediately.
            if cleanup::rules_by_project(&records) != rules || scanned_at.elapsed() > MAX_SCAN_AGE {
                continue 'rounds;
            }
            if candidate.is_still_unused(&records, version) {
                match clean_up(&leadership, &store, candidate).await {
                    Ok(verb) => {
                        info!(project = item.project, "{verb} the old {} `{}`", item.kind, item.id)
                    }
                    Err(error) => warn!(%error, "cannot clean up the {} `{}`", item.kind, item.id),
                }
            }
        }

        applied_rules = rules;
        last_round_at = Instant::now();
    }
}

/// Deletes an expired record or moves its files to another storage class. Returns the verb for the
/// log message.
async fn clean_up(
    leadership: &LeaderHandle,
    store: &StoreSection,
    ExpiredRecord { item, model_folder, .. }: &ExpiredRecord,
) -> Result<&'static str, Box<dyn Error + Send + Sync>> {
    let (name, folders) = match model_folder {
        Some(folder) => (item.id.clone(), vec![folder.clone()]),
        None => (format!("@{}", item.id), keys::non_model_folders(&item.id.parse()?).to_vec()),
    };

    let kind = item.kind.clone();
    let (verb, command) = match &item.storage_class {
        None => ("deleted", Command::Delete { kind, name, when_unused: false }),
        Some(class) => {
            for folder in folders {
                let skipped_large_objects =
                    store::move_to_storage_class(store, &folder, class).await?;
                if skipped_large_objects > 0 {
                    warn!(
                        folder,
                        objects = skipped_large_objects,
                        "objects above 5 GiB keep their storage class"
                    );
                }
            }
            let set = [(STORAGE_CLASS_TAG.to_owned(), class.clone())].into();
            ("moved", Command::Tag { kind, name, set, remove: Vec::new() })
        }
    };

    let caller = Caller::with_cluster_token("cleanup").with_source(Frontend::Cluster, None);
    let request_id = format!("cleanup-{}", random_hex::<16>()?);
    let response = leadership.request(caller, command, request_id).await;
    response.map(|_| verb).map_err(|status| status.message().into())
}
