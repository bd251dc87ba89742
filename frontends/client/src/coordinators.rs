//! Manages the connections to a cluster's coordinators. Requests are hedged: they go to one
//! coordinator after another with a short delay in between, and the first response wins. The next
//! request starts with the winner, so an unresponsive coordinator costs that delay only once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::config::TlsSection;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::command::MAX_REPLY_BYTES;
use api::protocol::connect::{LazyConnection, TOKEN_KEY, token_metadata};
use api::protocol::members::AddressBook;
use api::{Address, pb};
use futures::stream::{FuturesUnordered, StreamExt as _};
use store::SigningKeys;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::error::{
    ClientError, Result, came_from_coordinator, is_no_majority, is_retryable,
    most_informative_failure,
};
use crate::patience::{Liveness, Patience, REVIEW_INTERVAL, is_worth_waiting};

/// How long to wait for a response before also trying the next coordinator. Most responses are
/// faster.
const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for the other coordinators after one reports that it sees no majority, or after
/// the first response to a broadcast.
const OTHER_RESPONSES_WAIT: Duration = Duration::from_millis(300);
/// The request timeout. It spans several elections, and exceeds the coordinator's own timeout so
/// that the coordinator's error message arrives.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The initial delay before retrying a coordinator that failed.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// The longest delay between retries.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The coordinators that a client knows.
#[derive(Default)]
struct Membership {
    /// The connections. New ones are appended, so indexes stay valid.
    connections: Vec<(Address, LazyConnection)>,
    tls: TlsSection,
    /// The number of membership changes that `members` reflects.
    version: u64,
    members: Vec<Address>,
    address_book: AddressBook,
}

impl Membership {
    fn add(&mut self, addresses: &[Address]) -> Result<()> {
        for address in addresses {
            if self.connections.iter().all(|(existing, _)| existing != address) {
                self.connections.push((address.clone(), LazyConnection::new(address, &self.tls)?));
            }
        }
        Ok(())
    }
}

/// Connections to coordinators; cheap to clone.
#[derive(Clone)]
pub(crate) struct CoordinatorPool {
    membership: Arc<Mutex<Membership>>,
    keys: SigningKeys,
    pub(crate) caller: Arc<api::caller::Caller>,
    /// The index of the coordinator that responded most recently.
    preferred_index: Arc<AtomicUsize>,
    /// The last index of the Raft log that a coordinator has reported as committed, and when.
    commit_index: Arc<Mutex<Option<(u64, Instant)>>>,
    /// Without this, a request fails at its timeout even if the coordinators are only slow.
    pub(crate) patience: Option<Patience>,
}

impl CoordinatorPool {
    /// Creates the pool without connecting.
    pub(crate) fn new(addresses: &[Address], tls: &TlsSection, keys: SigningKeys) -> Result<Self> {
        if addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }

        api::protocol::tls::install_crypto_provider();
        token_metadata(&keys.current_token()).ok_or_else(|| {
            ClientError::Denied("the cluster token is not one line of printable ASCII".into())
        })?;

        let mut membership = Membership { tls: tls.clone(), ..Membership::default() };
        membership.add(addresses)?;
        Ok(Self {
            membership: Arc::new(Mutex::new(membership)),
            keys,
            caller: Arc::default(),
            preferred_index: Arc::default(),
            commit_index: Arc::default(),
            patience: None,
        })
    }

    /// Fetches the member list, so that later requests can also go to new coordinators.
    pub(crate) async fn refresh_members(&self) -> Result<()> {
        let reply = self.first_status(pb::StatusRequest::default()).await?;
        let members: Vec<Address> =
            reply.members.iter().flat_map(|it| it.address.parse()).collect();

        let mut membership = self.lock_membership();
        // If no address in use is an advertised one, the client may be behind a forwarded port. The
        // advertised addresses would then be unreachable, so they are not added.
        let is_direct = membership.connections.iter().any(|(address, _)| members.contains(address));
        if reply.changes > membership.version && is_direct {
            membership.add(&members)?;
            membership.address_book.save_members(reply.changes, &members);
            membership.version = reply.changes;
            membership.members = members;
        }
        Ok(())
    }

    /// Returns the status of the first coordinator that responds. Fails at once if all are absent.
    pub(crate) async fn first_status(&self, request: pb::StatusRequest) -> Result<pb::StatusReply> {
        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.status(request).await;
        let reply = self.call_hedged(request, send_rpc, STATUS_TIMEOUT, false).await?;
        *api::lock(&self.commit_index) = Some((reply.commit_index, Instant::now()));
        Ok(reply)
    }

    /// Returns an index that the Raft log has already reached. For a patient client it is a recent
    /// one, because the leader rejects a late repeat that names a much older index.
    pub(crate) async fn recent_commit_index(&self) -> u64 {
        let last_report = || *api::lock(&self.commit_index);
        let is_recent = last_report().is_some_and(|(_, time)| time.elapsed() < REQUEST_TIMEOUT);
        if self.patience.is_some() && !is_recent {
            // If this fails, the older index is still safe to use.
            let _ = self.without_patience().first_status(pb::StatusRequest::default()).await;
        }
        last_report().map_or(0, |(index, _)| index)
    }

    /// Records the current members in `address_book`, and keeps it up to date.
    pub(crate) fn set_address_book(&self, address_book: AddressBook) {
        let mut membership = self.lock_membership();
        address_book.save_members(membership.version, &membership.members);
        membership.address_book = address_book;
    }

    /// Returns a clone whose requests fail at their timeout.
    pub(crate) fn without_patience(&self) -> Self {
        Self { patience: None, ..self.clone() }
    }

    /// Returns whether all other clones have been dropped.
    pub(crate) fn is_last_clone(&self) -> bool {
        Arc::strong_count(&self.membership) == 1
    }

    fn lock_membership(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the first response. Failed coordinators are retried for a while, because an election
    /// may be in progress.
    pub(crate) async fn call<Q, A, F, Fut>(&self, request: Q, send_rpc: F) -> Result<A>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        self.call_hedged(request, send_rpc, REQUEST_TIMEOUT, true).await
    }

    /// Tries the coordinators in turn until one responds, starting with the one that responded most
    /// recently. Without `should_retry`, the request ends as soon as each has failed once. With
    /// [`Patience`], it continues in both cases while the coordinators are only slow.
    async fn call_hedged<Q, A, F, Fut>(
        &self,
        request: Q,
        send_rpc: F,
        timeout: Duration,
        should_retry: bool,
    ) -> Result<A>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let send_to = |index| {
            let response =
                send_rpc(self.rpc_client(index), self.authenticated_request(request.clone()));
            async move { (index, response.await) }
        };

        let count = self.lock_membership().connections.len();
        let first_index = self.preferred_index.load(Ordering::Relaxed);
        let mut untried = (0..count).map(|offset| (first_index + offset) % count).peekable();
        let started_at = Instant::now();
        let deadline = started_at + timeout;
        let mut next_send_at = started_at + HEDGE_DELAY;
        let mut give_up_at = deadline;

        let mut in_flight = FuturesUnordered::new();
        // The start of each attempt that is in flight.
        let mut sent_at: BTreeMap<usize, Instant> = BTreeMap::new();
        // The failed coordinators, each with the time of its next attempt.
        let mut retry_queue: VecDeque<(Instant, usize)> = VecDeque::new();
        let mut backoff = MIN_BACKOFF;
        // The latest failure of each coordinator.
        let mut failures: BTreeMap<usize, Status> = BTreeMap::new();

        // Send the first attempt without a timer. Even one that is due waits for the next millisecond.
        if let Some(index) = untried.next() {
            sent_at.insert(index, started_at);
            in_flight.push(send_to(index));
        }

        loop {
            let retry_at = retry_queue.front().map_or(give_up_at, |(at, _)| *at);
            let next_index = tokio::select! {
                biased;
                Some((index, response)) = in_flight.next() => match response {
                    Ok(response) => {
                        self.preferred_index.store(index, Ordering::Relaxed);
                        return Ok(Response::into_inner(response));
                    }
                    Err(status) if !is_retryable(&status) => {
                        return Err(ClientError::from_status(&self.addresses(), &status));
                    }
                    Err(status) => {
                        next_send_at = Instant::now();
                        retry_queue.push_back((next_send_at + backoff, index));
                        backoff = (backoff * 2).min(MAX_BACKOFF);
                        sent_at.remove(&index);
                        failures.insert(index, status);
                        give_up_at = match most_informative_failure(&failures) {
                            _ if !should_retry && failures.len() == count => next_send_at,
                            Some(failure) if is_no_majority(failure) => {
                                give_up_at.min(next_send_at + OTHER_RESPONSES_WAIT)
                            }
                            _ => deadline,
                        };
                        None
                    }
                },
                () = sleep_until(next_send_at), if untried.peek().is_some() => {
                    next_send_at = Instant::now() + HEDGE_DELAY;
                    untried.next()
                }
                () = sleep_until(retry_at), if !retry_queue.is_empty() => {
                    retry_queue.pop_front().map(|(_, index)| index)
                }
                () = sleep(REVIEW_INTERVAL) => None,
            };

            let waited = started_at.elapsed();
            let liveness = |index: usize| {
                Liveness::classify(failures.get(&index), sent_at.get(&index).map(Instant::elapsed))
            };
            let is_only_slow = is_worth_waiting(&Vec::from_iter((0..count).map(liveness)));
            let failure = most_informative_failure(&failures);

            let patience = self.patience.filter(|it| is_only_slow && waited < it.limit);
            if let Some(patience) = patience {
                patience.report(&self.addresses(), waited, failure);
            } else if Instant::now() >= give_up_at {
                // A refusal by one coordinator does not explain why a silent one was given up.
                let failure = failure.filter(|it| !is_only_slow || came_from_coordinator(it));
                let timed_out = timeout_status(waited);
                let status = failure.unwrap_or(&timed_out);
                return Err(ClientError::from_status(&self.addresses(), status));
            }

            if let Some(index) = next_index {
                sent_at.insert(index, Instant::now());
                in_flight.push(send_to(index));
            }
        }
    }

    /// Sends the request to all coordinators at once. Returns the responses that arrive within
    /// `timeout` and soon after the first one.
    pub(crate) async fn call_all<Q, A, F, Fut>(
        &self,
        request: Q,
        send_rpc: F,
        timeout: Duration,
    ) -> Result<Vec<A>>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let send_to =
            |index| send_rpc(self.rpc_client(index), self.authenticated_request(request.clone()));
        let count = self.lock_membership().connections.len();
        let mut in_flight: FuturesUnordered<_> = (0..count).map(send_to).collect();

        let mut give_up_at = Instant::now() + timeout;
        let mut responses = Vec::new();
        let mut failure = timeout_status(timeout);
        while let Ok(Some(response)) = timeout_at(give_up_at, in_flight.next()).await {
            match response {
                Ok(response) => {
                    responses.push(response.into_inner());
                    give_up_at = give_up_at.min(Instant::now() + OTHER_RESPONSES_WAIT);
                }
                Err(status) => failure = status,
            }
        }

        if responses.is_empty() {
            return Err(ClientError::from_status(&self.addresses(), &failure));
        }
        Ok(responses)
    }

    fn rpc_client(&self, index: usize) -> Rpc<Channel> {
        let channel = self.lock_membership().connections[index].1.channel();
        Rpc::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
    }

    fn authenticated_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = token_metadata(&self.keys.current_token()) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        self.caller.write_to_metadata(request.metadata_mut());
        request
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.lock_membership().connections.iter().map(|(address, _)| address.clone()).collect()
    }
}

pub(crate) fn timeout_status(timeout: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {} s", timeout.as_secs()))
}

/// The timeout for a status request, during which the coordinator also queries its peers.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
