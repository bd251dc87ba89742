//! Runs the leader role. Whenever Raft elects this coordinator, the loop starts a term and feeds it
//! inputs and ticks until it ends.

use std::sync::Arc;
use std::time::Duration;

use coordinator_core::kinds::feature_group::ERASE;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::journal::{Journal, tasks};
use crate::leader::leadership::{INPUTS_MAX, LeaderInput, Leadership};
use crate::leader::shared_store::descriptions::Descriptions;
use crate::leader::shared_store::heartbeat;
use crate::leader::term::{Term, TermEnded, TermOptions};
use crate::queues::Queues;

/// How often the leader checks leases and queued work.
const TICK: Duration = Duration::from_millis(200);
/// Pause before the next term, so that Raft's status shows what ended the last one.
const REST: Duration = Duration::from_millis(50);

/// Runs one term after another while this coordinator is the Raft leader.
pub(crate) struct LeaderLoop {
    pub(crate) options: TermOptions,
    pub(crate) queues: Queues,
    pub(crate) store: api::config::StoreSection,
    pub(crate) features: Arc<features::Options>,
    pub(crate) leaderships: watch::Sender<Option<Leadership>>,
}

impl LeaderLoop {
    /// Runs until `shutdown`.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut terms: u64 = 0;
        let node = self.options.node;
        let mut status = self.options.raft.watch_status();

        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                leads = status.wait_for(|status| status.is_leader) => {
                    if leads.is_err() {
                        return;
                    }
                }
            }

            terms += 1;
            let term = status.borrow_and_update().term;
            info!(%node, term, "leading");
            let ended = self.lead(format!("{node}-{term}-{terms}"), &shutdown).await;
            match ended {
                None => return,
                Some(why @ (TermEnded::NotLeader | TermEnded::Joined)) => {
                    info!(%node, "stopped leading: {why}")
                }
                // Stop this coordinator, so that another one that can read the record may be
                // elected.
                Some(TermEnded::Unreadable(cause)) => {
                    let help = "it is damaged, or a newer release wrote it: run that release";
                    return self.options.raft.fail(format!("{cause}; {help}"));
                }
                Some(why) => error!(%node, "started over as leader: {why}"),
            }

            tokio::time::sleep(REST).await;
        }
    }

    /// Runs one term and returns why it ended, or `None` on shutdown.
    async fn lead(&self, epoch: String, shutdown: &CancellationToken) -> Option<TermEnded> {
        let (inputs, mut queue) = mpsc::channel(INPUTS_MAX);
        let over = CancellationToken::new();
        let TermOptions { flight_logs, raft, is_active, .. } = &self.options;
        let (journal, appends) = Journal::new(flight_logs.store.clone(), raft.clone());

        let (mut options, reader) = (self.options.clone(), raft.clone());
        let records = move || reader.records();
        let (has_peers, mut members) = (raft.members().has_peers(), raft.watch_members());
        let features = Arc::new(features::Options { has_peers, ..(*self.features).clone() });
        let features = Arc::new(features::Groups::new(features, records, over.clone()));
        options.handlers.add(&ERASE, &features, crate::features::erase);

        let feeds = Arc::default();
        let reporters = Arc::default();
        let descriptions = Arc::<Descriptions>::default();
        let leadership = Leadership {
            inputs,
            feeds,
            journal,
            features,
            reporters,
            descriptions: Arc::clone(&descriptions),
            adoptions: Arc::default(),
            over: over.clone(),
        };

        let begun = tokio::select! {
            biased;
            () = shutdown.cancelled() => return None,
            begun = Term::begin(options, leadership.clone(), epoch) => begun,
        };
        let mut term = match begun {
            Ok(term) => term,
            Err(ended) => return Some(ended),
        };

        let zeros =
            self.queues.restore(raft.clone(), leadership.clone(), flight_logs.store.clone());
        tasks::start(&leadership, appends, zeros, *is_active, has_peers);
        if *is_active {
            leadership.features.open_all();
            let cleanup = crate::cleanup::run(raft.clone(), leadership.clone(), self.store.clone());
            tokio::spawn(over.clone().run_until_cancelled_owned(cleanup));
            self.queues.lead(raft.clone(), leadership.clone(), self.options.handlers.clone());

            let store = &flight_logs.store;
            let describing = Arc::clone(&descriptions).run(store.clone(), raft.clone());
            tokio::spawn(over.clone().run_until_cancelled_owned(describing));
            let beating = heartbeat::run(store.clone(), raft.clone(), Arc::clone(&descriptions));
            tokio::spawn(over.clone().run_until_cancelled_owned(beating));
        }

        self.leaderships.send_replace(Some(leadership));
        let ended = tokio::select! {
            biased;
            // This may interrupt a commit, which the other coordinators treat like a crash.
            () = shutdown.cancelled() => None,
            // A leader without peers takes no leases, so it needs a new term once a peer joins.
            _ = members.wait_for(|now| now.has_peers()), if !has_peers => Some(TermEnded::Joined),
            ended = serve_term(&mut term, &mut queue) => Some(ended),
        };

        // Reject new callers first, then end the term's pending requests and sessions.
        self.leaderships.send_replace(None);
        if ended.is_none() && *is_active {
            // There may be no next leader, for example after a local run.
            descriptions.flush(None).await;
            heartbeat::write_last(&flight_logs.store, &raft.records(), &descriptions).await;
        }
        over.cancel();
        ended
    }
}

/// Feeds inputs and ticks to the term until it ends.
async fn serve_term(term: &mut Term, queue: &mut mpsc::Receiver<LeaderInput>) -> TermEnded {
    let mut ticks = tokio::time::interval(TICK);
    loop {
        let has_room = term.has_room();
        let acted = tokio::select! {
            biased;
            settled = term.settle() => settled,
            _ = ticks.tick() => {
                if queue.is_empty() && has_room {
                    term.reads(0);
                }
                let ticked = if has_room { term.tick() } else { Ok(()) };
                // Count the interval from the end of the tick, or slow ticks would starve the
                // inputs.
                ticks.reset();
                ticked
            }
            Some(input) = queue.recv(), if has_room => {
                term.reads(queue.len());
                term.act(input)
            }
        };

        if let Err(ended) = acted {
            return ended;
        }
    }
}
