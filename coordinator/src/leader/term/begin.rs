//! Starts a leader term. Before the first decision, the leader migrates the records, finishes any
//! restore from a backup, and checks whether the store has moved.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coordinator_core::kinds::experiment;
use coordinator_core::migrate::migrate;
use coordinator_core::restored::RestoreMarker;
use coordinator_core::store_move::StoreBase;
use coordinator_core::{Leader, Millis, Records, Transaction};

use super::lag::InputLag;
use super::{LeaderTerm, TermClock, TermEnded, TermOptions, ensure_committed};
use crate::audit::AuditAppender;
use crate::leader::epoch::{add_fencing_preconditions, start_epoch};
use crate::leader::leadership::LeaderHandle;
use crate::leader::secrets::GangSecrets;
use crate::leader::shared_store::ownership;
use crate::leader::tasks::TaskRunner;
use crate::raft_node::{ProposeError, RaftHandle};

/// The delay before the next term, if `store.uri` has changed and the new store cannot be used.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl LeaderTerm {
    /// Prepares the records and starts the term's background tasks.
    pub(crate) async fn start(
        options: TermOptions,
        leadership: LeaderHandle,
        epoch: String,
    ) -> Result<Self, TermEnded> {
        let status = options.raft.watch_status();
        let raft_term = status.borrow().term;
        let mut records = start_epoch(&options.raft, &epoch).await?;
        check_archive_index(&options, &records).await?;

        let migration =
            migrate(&records).map_err(|error| TermEnded::UnreadableRecord(error.to_string()));
        let default_experiment = experiment::create_default(&records, Millis(api::now_ms()));
        for transaction in migration?.0.into_iter().chain(default_experiment) {
            commit_at_startup(&options.raft, &mut records, transaction).await?;
        }

        if let Some(restore) = RestoreMarker::from_records(&records) {
            let time_skip_writes = restore.skip_time_since_backup(&records, Millis(api::now_ms()));
            let mut final_writes =
                AuditAppender::new(&records).log_restore(&records, &restore.backup_id);
            final_writes.push(restore.to_delete());
            for writes in
                time_skip_writes.into_iter().map(|write| vec![write]).chain([final_writes])
            {
                let transaction = Transaction { writes, ..Transaction::default() };
                commit_at_startup(&options.raft, &mut records, transaction).await?;
            }
        }

        if options.is_active {
            sync_with_configured_store(&options, &leadership, &mut records).await?;
        }

        let clock = TermClock::start();
        let now = clock.now();
        let leader = Leader::new(options.leader.clone(), options.node, &records, now);
        if let Some(cause) = leader.unreadable_workload_error() {
            return Err(TermEnded::UnreadableRecord(cause.to_owned()));
        }

        if options.is_active {
            options.gc.catch_up_after_election();
            let deletions = options.gc.clone().run_deletion_loop(leadership.clone());
            tokio::spawn(leadership.term_ended.clone().run_until_cancelled_owned(deletions));
            options.audit_log.spawn_flusher(leadership.clone());
            tokio::spawn(options.archiver.clone().run(leadership.clone()));
        }

        Ok(Self {
            leader,
            clock,
            sessions: BTreeMap::new(),
            secrets: GangSecrets::default(),
            tasks: TaskRunner::new(options.handlers.clone(), options.raft.clone()),
            status,
            raft_term,
            audit_appender: AuditAppender::new(&records),
            audited_command: None,
            records,
            pending_commits: VecDeque::new(),
            transaction_count: 0,
            transaction_count_at_reuse: 0,
            lag: InputLag::new(now),
            last_logged_reason: String::new(),
            options,
            leadership,
            epoch,
        })
    }
}

/// Commits a transaction before the first decision of a term.
async fn commit_at_startup(
    raft: &RaftHandle,
    records: &mut Records,
    mut transaction: Transaction,
) -> Result<(), TermEnded> {
    add_fencing_preconditions(records, &mut transaction);
    ensure_committed(records.apply(records.applied_index() + 1, &transaction))?;
    let commit_result = raft.start_proposal(&transaction)?.await;
    ensure_committed(commit_result.unwrap_or(Err(ProposeError::Stopped))?)
}

async fn check_archive_index(options: &TermOptions, records: &Records) -> Result<(), TermEnded> {
    let result = options.archiver.loader.verify_index(records.archive_head(), true).await;
    Ok(result.map(drop).map_err(|error| coordinator_core::ArchiveUnavailable(error.to_string()))?)
}

/// Updates the records for the configured store. Must run first, so that no decision refers to a
/// previous store.
async fn sync_with_configured_store(
    options: &TermOptions,
    leadership: &LeaderHandle,
    records: &mut Records,
) -> Result<(), TermEnded> {
    let store = &options.flight_logs.store;
    let uri = options.leader.store_uri.as_str();
    let store_base = match StoreBase::from_records(records) {
        Some(store_base) => store_base,
        None => {
            let store_base = StoreBase::initial(records, uri, store::nonce());
            let transaction =
                Transaction { writes: vec![store_base.to_write()], ..Transaction::default() };
            commit_at_startup(&options.raft, records, transaction).await?;
            store_base
        }
    };

    let transactions = match crate::store_relocation::relocation_transactions(
        records,
        store_base,
        store,
        uri,
        &leadership.term_ended,
    )
    .await
    {
        Ok(transactions) => transactions,
        Err(error) => {
            tokio::time::sleep(STORE_RETRY_DELAY).await;
            return Err(TermEnded::Store(error.to_string()));
        }
    };
    for transaction in transactions {
        commit_at_startup(&options.raft, records, transaction).await?;
    }

    if let Some(ownership) = ownership::determine_ownership(store, uri, records).await {
        let transaction =
            Transaction { writes: vec![ownership.to_write()], ..Transaction::default() };
        commit_at_startup(&options.raft, records, transaction).await?;
    }
    check_archive_index(options, records).await
}
