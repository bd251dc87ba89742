//! Applies the projects' cleanup rules for old runs and models, alongside the leader. The task
//! sends the same commands as a user would, so the leader checks each one and the audit log records
//! it.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use api::caller::{Caller, Front};
use api::cleanup::{CLASS_TAG, Rules};
use api::config::StoreSection;
use api::protocol::command::Command;
use api::random::random_hex;
use coordinator_core::cleanup::{self, Candidate};
use coordinator_core::{Millis, Refusal};
use store::keys;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::leader::leadership::Leadership;
use crate::raft_node::RaftHandle;

/// How soon a changed rule is noticed.
const POLL: Duration = Duration::from_secs(2);
/// How often the rules are applied, unless a rule has a shorter period. Each round reads all
/// records.
const ROUND: Duration = Duration::from_secs(3600);

/// After this time, all records are read again: a new one that refers to a candidate may have been archived.
const TRUSTED_FOR: Duration = Duration::from_secs(60);

/// Returns the version of the records, and the items that `rules` would clean up at that version.
pub(crate) async fn candidates(
    raft: &RaftHandle,
    rules: BTreeMap<String, Rules>,
) -> Result<(u64, Vec<Candidate>), Refusal> {
    let records = raft.records();
    store::off_runtime(move || async move {
        Ok((records.applied(), cleanup::candidates(&records, &rules, Millis(api::now_ms()))?))
    })
    .await
}

/// Applies the rules periodically, until the future is dropped.
pub(crate) async fn run(raft: RaftHandle, leadership: Leadership, store: StoreSection) {
    let (mut applied, mut last) = (BTreeMap::new(), Instant::now());
    'rounds: loop {
        tokio::time::sleep(POLL).await;
        let rules = cleanup::rules(&raft.records());
        let Some(shortest) = rules.values().filter_map(Rules::shortest).min() else { continue };
        if rules == applied && last.elapsed() < shortest.0.min(ROUND) {
            continue;
        }

        let (version, all) = candidates(&raft, rules.clone()).await.unwrap_or_else(|error| {
            warn!(%error, "cannot apply the rules for old runs and models");
            (0, Vec::new())
        });
        let read = Instant::now();

        for one in all.iter().filter(|one| one.is_free) {
            let (records, item) = (raft.records(), &one.item);
            // When an administrator withdraws a rule, that must take effect before the round ends.
            if cleanup::rules(&records) != rules || read.elapsed() > TRUSTED_FOR {
                continue 'rounds;
            }
            if one.is_still_unused(&records, version) {
                match apply(&leadership, &store, one).await {
                    Ok(done) => {
                        info!(project = item.project, "{done} the old {} `{}`", item.kind, item.id)
                    }
                    Err(error) => warn!(%error, "cannot clean up the {} `{}`", item.kind, item.id),
                }
            }
        }

        (applied, last) = (rules, Instant::now());
    }
}

async fn apply(
    leadership: &Leadership,
    store: &StoreSection,
    Candidate { item, model_folder, .. }: &Candidate,
) -> Result<&'static str, Box<dyn Error + Send + Sync>> {
    let (name, folders) = match model_folder {
        Some(folder) => (item.id.clone(), vec![folder.clone()]),
        None => (format!("@{}", item.id), keys::owned(&item.id.parse()?).to_vec()),
    };

    let kind = item.kind.clone();
    let (done, command) = match &item.storage_class {
        None => ("deleted", Command::Delete { kind, name, when_unused: false }),
        Some(class) => {
            for folder in folders {
                let large = store::move_to_class(store, &folder, class).await?;
                if large > 0 {
                    warn!(folder, objects = large, "objects above 5 GiB keep their storage class");
                }
            }
            let set = [(CLASS_TAG.to_owned(), class.clone())].into();
            ("moved", Command::Tag { kind, name, set, remove: Vec::new() })
        }
    };

    let caller = Caller::token("cleanup").at(Front::Cluster, None);
    let request_id = format!("cleanup-{}", random_hex::<16>()?);
    let answer = leadership.request(caller, command, request_id).await;
    answer.map(|_| done).map_err(|status| status.message().into())
}
