//! Connections to the coordinators of a cluster. They are asked one after another with a short
//! pause in between, and the first answer counts. A coordinator that does not answer costs this
//! pause once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::config::TlsSection;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::command::REPLY_BYTES_MAX;
use api::protocol::connect::{Link, TOKEN_KEY, token_metadata};
use api::protocol::members::AddressBook;
use api::{Address, pb};
use futures::stream::{FuturesUnordered, StreamExt as _};
use store::SigningKeys;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::error::{ClientError, Result, is_no_majority, is_retryable, most_telling};

/// If there is no answer after this time, the next coordinator is asked, too. Most answers take
/// less.
const HEDGE: Duration = Duration::from_millis(300);
/// After a coordinator has answered that it sees no majority, how long to wait for the others.
const OBJECTION_WAIT: Duration = Duration::from_millis(300);
/// Time limit of a request: several elections, and longer than the coordinator's own limit, so that
/// its error message arrives.
const CALL_WAIT: Duration = Duration::from_secs(20);
/// First pause before a coordinator that failed is asked again.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The coordinators that a client knows.
#[derive(Default)]
struct Known {
    /// They keep their places, and new ones are appended.
    links: Vec<(Address, Link)>,
    tls: TlsSection,
    /// The members after so many changes.
    changes: u64,
    present: Vec<Address>,
    book: AddressBook,
}

impl Known {
    fn add(&mut self, addresses: &[Address]) -> Result<()> {
        for address in addresses {
            if self.links.iter().all(|(known, _)| known != address) {
                self.links.push((address.clone(), Link::new(address, &self.tls)?));
            }
        }
        Ok(())
    }
}

/// Connections to coordinators; cheap to clone.
#[derive(Clone)]
pub(crate) struct Coordinators {
    known: Arc<Mutex<Known>>,
    keys: SigningKeys,
    pub(crate) caller: Arc<api::caller::Caller>,
    /// Index of the one that answered last.
    preferred: Arc<AtomicUsize>,
}

impl Coordinators {
    /// Does not connect yet.
    pub(crate) fn new(addresses: &[Address], tls: &TlsSection, keys: SigningKeys) -> Result<Self> {
        if addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }
        // Fails if the process has chosen a provider already, which is fine, too.
        let _ = rustls::crypto::ring::default_provider().install_default();
        token_metadata(&keys.token()).ok_or_else(|| {
            ClientError::Denied("the cluster token is not one line of printable ASCII".into())
        })?;
        let mut known = Known { tls: tls.clone(), ..Known::default() };
        known.add(addresses)?;
        Ok(Self {
            known: Arc::new(Mutex::new(known)),
            keys,
            caller: Arc::default(),
            preferred: Arc::default(),
        })
    }

    /// Asks a coordinator for the members. From then on they are asked, too.
    pub(crate) async fn learn(&self) -> Result<()> {
        let ask = async |mut rpc: Rpc<_>, request| rpc.status(request).await;
        let reply = self.first(pb::StatusRequest::default(), ask, STATUS_WAIT, false).await?;
        let present: Vec<Address> =
            reply.members.iter().flat_map(|it| it.address.parse()).collect();
        let mut known = self.known();
        // Behind a forwarded port, their own addresses are of no use.
        let is_direct = known.links.iter().any(|(address, _)| present.contains(address));
        if reply.changes > known.changes && is_direct {
            known.add(&present)?;
            known.book.note(reply.changes, &present);
            (known.changes, known.present) = (reply.changes, present);
        }
        Ok(())
    }

    /// Notes what it has learned in the book, now and later.
    pub(crate) fn keep(&self, book: AddressBook) {
        let mut known = self.known();
        book.note(known.changes, &known.present);
        known.book = book;
    }

    /// Whether all its clones are gone.
    pub(crate) fn is_last(&self) -> bool {
        Arc::strong_count(&self.known) == 1
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first answer. Coordinators that fail are asked again for a while, as there may be an
    /// election.
    pub(crate) async fn call<Q, A, F, Fut>(&self, request: Q, ask: F) -> Result<A>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        self.first(request, ask, CALL_WAIT, true).await
    }

    /// Asks the coordinators one after another until one answers, starting with the one that
    /// answered last. Without `retries`, it asks each only once.
    async fn first<Q, A, F, Fut>(
        &self,
        request: Q,
        ask: F,
        wait: Duration,
        retries: bool,
    ) -> Result<A>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let ask = |index| {
            let answer = ask(self.rpc(index), self.request(request.clone()));
            async move { (index, answer.await) }
        };
        let count = self.known().links.len();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut unasked = (0..count).map(|offset| (first + offset) % count).peekable();
        let mut next_at = Instant::now();
        let deadline = next_at + wait;
        let mut until = deadline;
        let mut asked = FuturesUnordered::new();
        // Those that have failed, and when to ask them again.
        let mut again: VecDeque<(Instant, usize)> = VecDeque::new();
        let mut pause = PAUSE_MIN;
        // The last failure of each.
        let mut failures: BTreeMap<usize, Status> = BTreeMap::new();
        while !asked.is_empty() || !again.is_empty() || unasked.peek().is_some() {
            let again_at = again.front().map_or(until, |(at, _)| *at);
            tokio::select! {
                biased;
                Some((index, answer)) = asked.next() => match answer {
                    Ok(answer) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(Response::into_inner(answer));
                    }
                    Err(status) if !is_retryable(&status) => {
                        return Err(ClientError::new(&self.addresses(), &status));
                    }
                    Err(status) => {
                        next_at = Instant::now();
                        if retries {
                            again.push_back((next_at + pause, index));
                            pause = (pause * 2).min(PAUSE_MAX);
                        }
                        failures.insert(index, status);
                        until = match most_telling(&failures) {
                            Some(told) if is_no_majority(told) => {
                                until.min(next_at + OBJECTION_WAIT)
                            }
                            _ => deadline,
                        };
                    }
                },
                () = sleep_until(next_at), if unasked.peek().is_some() => {
                    asked.extend(unasked.next().map(&ask));
                    next_at = Instant::now() + HEDGE;
                }
                () = sleep_until(again_at), if !again.is_empty() => {
                    asked.extend(again.pop_front().map(|(_, index)| ask(index)));
                }
                () = sleep_until(until) => break,
            }
        }
        let late = late(wait);
        Err(ClientError::new(&self.addresses(), most_telling(&failures).unwrap_or(&late)))
    }

    /// Asks all coordinators at the same time. Returns the answers that come within `wait` and soon
    /// after the first one.
    pub(crate) async fn call_all<Q, A, F, Fut>(
        &self,
        request: Q,
        ask: F,
        wait: Duration,
    ) -> Result<Vec<A>>
    where
        Q: Clone,
        F: Fn(Rpc<Channel>, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let ask = |index| ask(self.rpc(index), self.request(request.clone()));
        let count = self.known().links.len();
        let mut asked: FuturesUnordered<_> = (0..count).map(ask).collect();
        let mut until = Instant::now() + wait;
        let (mut answers, mut failure) = (Vec::new(), late(wait));
        while let Ok(Some(answer)) = timeout_at(until, asked.next()).await {
            match answer {
                Ok(answer) => {
                    answers.push(answer.into_inner());
                    until = until.min(Instant::now() + OBJECTION_WAIT);
                }
                Err(status) => failure = status,
            }
        }
        if answers.is_empty() {
            return Err(ClientError::new(&self.addresses(), &failure));
        }
        Ok(answers)
    }

    fn rpc(&self, index: usize) -> Rpc<Channel> {
        let channel = self.known().links[index].1.channel();
        Rpc::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = token_metadata(&self.keys.token()) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        self.caller.attach(request.metadata_mut());
        request
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.known().links.iter().map(|(address, _)| address.clone()).collect()
    }
}

fn late(wait: Duration) -> Status {
    Status::deadline_exceeded(format!("no answer within {} s", wait.as_secs()))
}

/// Time for a coordinator to answer a question about its status. It asks the other coordinators,
/// too.
pub(crate) const STATUS_WAIT: Duration = Duration::from_secs(2);
