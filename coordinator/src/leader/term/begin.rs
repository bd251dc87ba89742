//! Starts a leader term. Before the first decision, the leader migrates the records, finishes any
//! restore from a backup, and checks whether the store has moved.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coordinator_core::kinds::experiment;
use coordinator_core::migrate::migrate;
use coordinator_core::moved::Base;
use coordinator_core::restored::Restored;
use coordinator_core::{Leader, Millis, Records, Transaction};

use super::lag::Lag;
use super::{Clock, Term, TermEnded, TermOptions, committed};
use crate::audit::Appender;
use crate::leader::epoch::{begin_epoch, tie};
use crate::leader::leadership::Leadership;
use crate::leader::secrets::GangSecrets;
use crate::leader::shared_store::ownership;
use crate::leader::tasks::Tasks;
use crate::raft_node::{ProposeError, RaftHandle};

/// The delay before the next term if a store that may have moved does not respond.
const STORE_PAUSE: Duration = Duration::from_secs(1);

impl Term {
    /// Prepares the records and starts the term's background tasks.
    pub(crate) async fn begin(
        options: TermOptions,
        leadership: Leadership,
        epoch: String,
    ) -> Result<Self, TermEnded> {
        let status = options.raft.watch_status();
        let raft_term = status.borrow().term;
        let mut records = begin_epoch(&options.raft, &epoch).await?;
        check_index(&options, &records).await?;

        let migrated = migrate(&records).map_err(|error| TermEnded::Unreadable(error.to_string()));
        let default = experiment::create_default(&records, Millis(api::now_ms()));
        for transaction in migrated?.0.into_iter().chain(default) {
            prepare(&options.raft, &mut records, transaction).await?;
        }

        if let Some(restored) = Restored::of(&records) {
            let skips = restored.skip_time(&records, Millis(api::now_ms()));
            let mut last = Appender::new(&records).restored(&records, &restored.backup);
            last.push(restored.remove());
            for writes in skips.into_iter().map(|write| vec![write]).chain([last]) {
                let transaction = Transaction { writes, ..Transaction::default() };
                prepare(&options.raft, &mut records, transaction).await?;
            }
        }

        if options.is_active {
            follow_store(&options, &leadership, &mut records).await?;
        }

        let clock = Clock::start();
        let now = clock.now();
        let leader = Leader::new(options.leader.clone(), options.node, &records, now);
        if let Some(cause) = leader.unreadable() {
            return Err(TermEnded::Unreadable(cause.to_owned()));
        }

        if options.is_active {
            options.gc.take_over();
            let deletions = options.gc.clone().finish_deletions(leadership.clone());
            tokio::spawn(leadership.over.clone().run_until_cancelled_owned(deletions));
            options.audit_log.lead(leadership.clone());
            tokio::spawn(options.archiver.clone().run(leadership.clone()));
        }

        Ok(Self {
            leader,
            clock,
            sessions: BTreeMap::new(),
            secrets: GangSecrets::default(),
            tasks: Tasks::new(options.handlers.clone(), options.raft.clone()),
            status,
            raft_term,
            appender: Appender::new(&records),
            attempt: None,
            records,
            under_way: VecDeque::new(),
            transactions: 0,
            shared_at: 0,
            lag: Lag::new(now),
            last_reason: String::new(),
            options,
            leadership,
            epoch,
        })
    }
}

/// Commits a transaction before the first decision of a term.
async fn prepare(
    raft: &RaftHandle,
    records: &mut Records,
    mut transaction: Transaction,
) -> Result<(), TermEnded> {
    tie(records, &mut transaction);
    committed(records.apply(records.applied() + 1, &transaction))?;
    let applied = raft.begin(&transaction)?.await;
    committed(applied.unwrap_or(Err(ProposeError::Stopped))?)
}

async fn check_index(options: &TermOptions, records: &Records) -> Result<(), TermEnded> {
    let checked = options.archiver.loader.check(records.head(), true).await;
    Ok(checked.map(drop).map_err(|error| coordinator_core::Unavailable(error.to_string()))?)
}

/// Updates the records for the configured store. Must run before any decision, so that none refers
/// to a previous store.
async fn follow_store(
    options: &TermOptions,
    leadership: &Leadership,
    records: &mut Records,
) -> Result<(), TermEnded> {
    let (store, uri) = (&options.flight_logs.store, options.leader.store_uri.as_str());
    let base = match Base::of(records) {
        Some(base) => base,
        None => {
            let base = Base::first(records, uri, store::nonce());
            let transaction = Transaction { writes: vec![base.write()], ..Transaction::default() };
            prepare(&options.raft, records, transaction).await?;
            base
        }
    };

    let transactions =
        match crate::moving::follow(records, base, (store, uri), &leadership.over).await {
            Ok(transactions) => transactions,
            Err(error) => {
                tokio::time::sleep(STORE_PAUSE).await;
                return Err(TermEnded::Store(error.to_string()));
            }
        };
    for transaction in transactions {
        prepare(&options.raft, records, transaction).await?;
    }

    if let Some(ownership) = ownership::determine(store, uri, records).await {
        let transaction = Transaction { writes: vec![ownership.write()], ..Transaction::default() };
        prepare(&options.raft, records, transaction).await?;
    }
    check_index(options, records).await
}
