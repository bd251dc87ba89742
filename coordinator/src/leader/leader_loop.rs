//! Runs the leader role. Whenever Raft elects this coordinator, the loop starts a term and feeds it
//! inputs and ticks until it ends.

use std::sync::Arc;
use std::time::Duration;

use coordinator_core::kinds::feature_group::ERASE_GROUP;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::journal::{MetricsJournal, tasks};
use crate::leader::leadership::{INPUT_QUEUE_CAPACITY, LeaderHandle, LeaderLoopEvent};
use crate::leader::shared_store::descriptions::RunDescriptionWriter;
use crate::leader::shared_store::{adoption_claims, heartbeat};
use crate::leader::term::{LeaderTerm, TermEnded, TermOptions};
use crate::queues::EndpointQueues;

/// How often the leader checks leases and queued work.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before the next term, which gives Raft's status time to reflect why the previous term
/// ended.
const DELAY_BETWEEN_TERMS: Duration = Duration::from_millis(50);

/// Runs one term after another while this coordinator is the Raft leader.
pub(crate) struct LeaderLoop {
    pub(crate) options: TermOptions,
    pub(crate) queues: EndpointQueues,
    pub(crate) store: api::config::StoreSection,
    pub(crate) features: Arc<features::FeatureStoreConfig>,
    pub(crate) leadership_tx: watch::Sender<Option<LeaderHandle>>,
}

impl LeaderLoop {
    /// Runs until `shutdown`.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut term_count: u64 = 0;
        let node = self.options.node;
        let mut status = self.options.raft.watch_status();

        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                election_result = status.wait_for(|status| status.is_leader) => {
                    if election_result.is_err() {
                        return;
                    }
                }
            }

            term_count += 1;
            let raft_term = status.borrow_and_update().term;
            info!(%node, term = raft_term, "leading");
            let end_reason =
                self.run_term(format!("{node}-{raft_term}-{term_count}"), &shutdown).await;
            match end_reason {
                None => return,
                Some(reason @ (TermEnded::NotLeader | TermEnded::PeerJoined)) => {
                    info!(%node, "stopped leading: {reason}")
                }
                // Stop this coordinator, so that another one that can read the record may be
                // elected.
                Some(TermEnded::UnreadableRecord(cause)) => {
                    let help = "it is damaged, or a newer release wrote it: run that release";
                    return self.options.raft.fail(format!("{cause}; {help}"));
                }
                Some(reason) => error!(%node, "restarted as leader: {reason}"),
            }

            tokio::time::sleep(DELAY_BETWEEN_TERMS).await;
        }
    }

    /// Runs one term and returns why it ended, or `None` on shutdown.
    async fn run_term(&self, epoch: String, shutdown: &CancellationToken) -> Option<TermEnded> {
        let (inputs, mut input_rx) = mpsc::channel(INPUT_QUEUE_CAPACITY);
        let term_ended = CancellationToken::new();
        let TermOptions { flight_logs, raft, is_active, .. } = &self.options;
        let (journal, append_rx) = MetricsJournal::new(flight_logs.store.clone(), raft.clone());

        let mut options = self.options.clone();
        let raft_reader = raft.clone();
        let records = move || raft_reader.records();
        let has_peers = raft.members().has_ever_had_peers();
        let mut members = raft.watch_members();
        let features =
            Arc::new(features::FeatureStoreConfig { has_peers, ..(*self.features).clone() });
        let features =
            Arc::new(features::FeatureGroups::new(features, records, term_ended.clone()));
        options.handlers.register(&ERASE_GROUP, &features, crate::features::erase_group);

        let feeds = Arc::default();
        let reporters = Arc::default();
        let descriptions = Arc::<RunDescriptionWriter>::default();
        let leadership = LeaderHandle {
            inputs,
            feeds,
            journal,
            features,
            reporters,
            descriptions: Arc::clone(&descriptions),
            adoptions: Arc::default(),
            term_ended: term_ended.clone(),
        };

        let start_result = tokio::select! {
            biased;
            () = shutdown.cancelled() => return None,
            start_result = LeaderTerm::start(options, leadership.clone(), epoch) => start_result,
        };
        let mut term = match start_result {
            Ok(term) => term,
            Err(end_reason) => return Some(end_reason),
        };

        let idle_metrics_restore = self.queues.restore_idle_metrics(
            raft.clone(),
            leadership.clone(),
            flight_logs.store.clone(),
        );
        tasks::start(&leadership, append_rx, idle_metrics_restore, *is_active, has_peers);
        if *is_active {
            leadership.features.open_all();
            let cleanup = crate::cleanup::run(raft.clone(), leadership.clone(), self.store.clone());
            tokio::spawn(term_ended.clone().run_until_cancelled_owned(cleanup));
            self.queues.serve_as_leader(
                raft.clone(),
                leadership.clone(),
                self.options.handlers.clone(),
            );

            let store = &flight_logs.store;
            let description_task = Arc::clone(&descriptions).run(store.clone(), raft.clone());
            tokio::spawn(term_ended.clone().run_until_cancelled_owned(description_task));
            let heartbeat_task =
                heartbeat::run(store.clone(), raft.clone(), Arc::clone(&descriptions));
            tokio::spawn(term_ended.clone().run_until_cancelled_owned(heartbeat_task));
            let adoptions = Arc::clone(&leadership.adoptions);
            let copy_cleanup =
                adoption_claims::delete_unused_copies(store.clone(), raft.clone(), adoptions);
            tokio::spawn(term_ended.clone().run_until_cancelled_owned(copy_cleanup));
        }

        self.leadership_tx.send_replace(Some(leadership));
        let end_reason = tokio::select! {
            biased;
            // This may interrupt a commit, which the other coordinators treat like a crash.
            () = shutdown.cancelled() => None,
            // A leader without peers takes no leases, so it needs a new term once a peer joins.
            _ = members.wait_for(|membership| membership.has_ever_had_peers()), if !has_peers => Some(TermEnded::PeerJoined),
            end_reason = serve_term(&mut term, &mut input_rx) => Some(end_reason),
        };

        // Reject new callers first, then end the term's pending requests and sessions.
        self.leadership_tx.send_replace(None);
        if end_reason.is_none() && *is_active {
            // Write the pending run descriptions to the store now, because there may be no next
            // leader to do so, for example after a local run.
            descriptions.flush(None).await;
            heartbeat::write_final_heartbeat(&flight_logs.store, &raft.records(), &descriptions)
                .await;
        }
        term_ended.cancel();
        end_reason
    }
}

/// Feeds inputs and ticks to the term until it ends.
async fn serve_term(
    term: &mut LeaderTerm,
    input_rx: &mut mpsc::Receiver<LeaderLoopEvent>,
) -> TermEnded {
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    loop {
        let has_capacity = term.has_capacity();
        let result = tokio::select! {
            biased;
            commit_result = term.await_next_commit() => commit_result,
            _ = ticks.tick() => {
                if input_rx.is_empty() && has_capacity {
                    // 0 is the number of inputs that are waiting.
                    term.record_queue_poll(0);
                }
                let tick_result = if has_capacity { term.tick() } else { Ok(()) };
                // Count the interval from the end of the tick, or slow ticks would starve the
                // inputs.
                ticks.reset();
                tick_result
            }
            Some(input) = input_rx.recv(), if has_capacity => {
                term.record_queue_poll(input_rx.len());
                term.handle_input(input)
            }
        };

        if let Err(end_reason) = result {
            return end_reason;
        }
    }
}
