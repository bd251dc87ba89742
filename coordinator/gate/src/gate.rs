//! Admits callers to the HTTP port. Each caller's permissions are cached until the records change.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::audit::{Sink, Who};
use api::caller::{Caller, Front, Proof};
use api::lock;
use axum::extract::ConnectInfo;
use axum::http::{Extensions, StatusCode};
use coordinator_core::kinds::team::{self, Key};
use coordinator_core::rights::{Rights, project_of, project_of_address, project_of_workload};
use coordinator_core::{Millis, Records, full_name};
use store::SigningKeys;
use tokio::time::{sleep, timeout};

use crate::pass::Pass;
use crate::rates::Rates;
use crate::refused::Refused;

/// The most callers whose permissions are cached.
const CALLERS_MAX: usize = 4_096;
/// How long a coordinator waits for current records after it starts. It then uses its own copy, so
/// that endpoints work without a leader.
const START_WAIT: Duration = Duration::from_secs(5);
/// How long a follower waits before it refuses, because the key, job or bucket may have been
/// created a moment ago.
const LAG_WAIT: Duration = Duration::from_millis(250);
/// How long a follower then waits to catch up with the leader's commits.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// A coordinator's copy of the records.
pub trait Source: Send + Sync {
    /// Returns the records.
    fn records(&self) -> Arc<Records>;
    /// Returns the applied log index, which changes whenever the records do. This is called for
    /// every request.
    fn applied(&self) -> u64;
    /// Returns whether the records have been current at any time since the coordinator started.
    fn has_caught_up(&self) -> bool;
    /// Returns whether this coordinator leads, in which case its records are current.
    fn is_leader(&self) -> bool;
    /// Returns whether the coordinator has not heard from a leader for longer than
    /// `coordinator.cut_off_after`.
    fn is_cut_off(&self) -> bool;
    /// Waits until the records include everything that the leader has committed so far. Returns
    /// `false` if there is no leader, or if this coordinator turns out to have lost its leadership.
    fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>>;
}

/// A caller's permissions at one log index.
pub(crate) struct Granted {
    pub(crate) rights: Rights,
    /// The endpoints that the caller has already been allowed to invoke.
    pub(crate) endpoints: Mutex<HashSet<String>>,
}

#[derive(Default)]
struct Known {
    applied: u64,
    callers: HashMap<Caller, Arc<Granted>>,
    /// For each kind, names that only one project has.
    unshared: HashMap<&'static str, HashSet<String>>,
}

impl Known {
    /// Clears the cache if it is full or was built from other records.
    fn of(&mut self, records: &Records) -> &mut Self {
        if self.applied != records.applied() || self.callers.len() >= CALLERS_MAX {
            *self = Self { applied: records.applied(), ..Self::default() };
        }
        self
    }
}

struct Shared {
    keys: SigningKeys,
    audit: Sink,
    source: Box<dyn Source>,
    begun: Instant,
    is_ready: AtomicBool,
    known: Mutex<Known>,
    rates: Mutex<Rates>,
}

/// Authenticates and authorizes one coordinator's HTTP requests. Cheap to clone.
#[derive(Clone)]
pub struct Gate(Arc<Shared>, Option<KeysOnly>);

/// A request extension that restricts authentication to user keys and job credentials.
#[derive(Clone, Copy, Debug)]
pub struct KeysOnly;

/// Returns the IP address that a request came from.
pub fn address(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip().to_canonical())
}

/// Returns the project that owns an audit log `target`, which is either a URI or `KIND/ID` with an
/// optional path.
pub(crate) fn project_of_target(records: &Records, target: &str) -> Option<String> {
    let found = match Vec::from_iter(target.splitn(3, '/'))[..] {
        [scheme, "", _] if scheme.ends_with(':') => Some(project_of_address(records, target)),
        ["run", id, ..] => project_of_workload(records, id),
        [kind, id, ..] => project_of(records, kind, id),
        _ => None,
    };
    found.filter(|project| !project.is_empty())
}

impl Gate {
    /// Creates a gate that verifies credentials with the cluster's signing `keys`.
    pub fn new(keys: SigningKeys, audit: Sink, source: impl Source + 'static) -> Self {
        let shared = Shared {
            keys,
            audit,
            source: Box::new(source),
            begun: Instant::now(),
            is_ready: AtomicBool::new(false),
            known: Mutex::default(),
            rates: Mutex::default(),
        };
        Self(Arc::new(shared), None)
    }

    /// Returns the gate attached to a request.
    ///
    /// # Errors
    /// If the request has not come through a coordinator.
    pub fn of(extensions: &Extensions) -> Result<Self, Refused> {
        let gate =
            extensions.get::<Self>().map(|it| Self(Arc::clone(&it.0), extensions.get().copied()));
        gate.ok_or_else(|| Refused::unavailable("this port cannot check rights"))
    }

    /// Returns the caller that a secret identifies, or `None` if it is neither a key of this
    /// cluster nor a job's credentials.
    pub fn identify(&self, text: &str) -> Option<Caller> {
        self.0.keys.verify(text).map(|credential| credential.caller())
    }

    /// Returns the worker that owns this key, unless the key was revoked. Workers have no
    /// permissions, so each route must admit them explicitly.
    pub fn worker(&self, text: &str) -> Option<api::Name> {
        let key = store::WorkerKey::parse(text)?;
        let found = team::read::<team::WorkerIdentity>(&self.records(), key.worker.as_str())?;
        found.spec.has_key(&key.hash).then_some(key.worker)
    }

    /// Checks that this coordinator has had a leader recently enough to know about revoked keys.
    ///
    /// # Errors
    /// If this coordinator is cut off.
    pub fn check_leader(&self) -> Result<(), Refused> {
        if self.0.source.is_cut_off() {
            return Err(Refused::unavailable(
                "this coordinator has had no leader for longer than coordinator.cut_off_after, so it cannot know \
                 whether a key was revoked: use another coordinator, or start those that are down",
            ));
        }
        Ok(())
    }

    /// Returns this coordinator's records.
    pub fn records(&self) -> Arc<Records> {
        self.0.source.records()
    }

    /// Returns whether several projects may have a live record with this name. Negative results are
    /// cached, because a lookup per request would cost 4 % of the throughput.
    pub fn is_shared(&self, kind: &'static str, name: &str) -> bool {
        let applied = self.0.source.applied();
        let is_known = |known: &Known| {
            known.applied == applied && known.unshared.get(kind).is_some_and(|it| it.contains(name))
        };
        if is_known(&lock(&self.0.known)) {
            return false;
        }

        let records = self.records();
        let is_shared = records.live(kind, &format!("{name}{}", full_name::MARK)).next().is_some();
        // Cache only names that exist, because anybody can make up names.
        if !is_shared && records.get_live(kind, name).is_some() {
            let mut known = lock(&self.0.known);
            known.of(&records).unshared.entry(kind).or_default().insert(name.to_owned());
        }
        is_shared
    }

    /// Refuses a request whose credentials are missing or wrong. `action` goes to the audit log.
    pub fn refuse(&self, caller: &Caller, what: &str, message: &str) -> Refused {
        let refused = Refused { status: StatusCode::UNAUTHORIZED, message: message.to_owned() };
        self.noted(caller, what, "", refused)
    }

    /// Records in the audit log what was handed to a [worker](Self::identify_worker). `target` is
    /// `run/ID` or empty.
    pub fn given(&self, worker: api::Name, what: &str, target: &str) {
        let project = project_of_target(&self.records().live_only(), target).unwrap_or_default();
        let (proof, front) = (Proof::Worker(worker), Front::Cluster);
        self.0.audit.counted(&Caller { proof, front, project, ..Caller::default() }, what, target);
    }

    /// Admits a caller whose secret has been verified.
    ///
    /// # Errors
    /// Fails if the caller's credentials are no longer valid, or the caller has exceeded its rate
    /// limit.
    pub async fn admit(&self, caller: Caller, what: &str) -> Result<Pass, Refused> {
        if self.1.is_some() && !matches!(caller.proof, Proof::Key(_) | Proof::Job(_)) {
            let text = "this port takes only the key of a user: get one with `cluster key create`, or use the port of \
                        http.listen";
            return Err(self.refuse(&caller, what, text));
        }

        if caller.proof != Proof::Token {
            self.ready().await?;
        }
        let granted = self.patiently(|| self.granted(&caller)).await;
        let granted = granted.map_err(|refused| self.noted(&caller, what, "", refused))?;

        // A key may have been revoked while this coordinator was cut off. Jobs and metrics are
        // exempt: running jobs need no leader, and monitoring must be able to see that the leader
        // is lost.
        let is_revocable = !matches!(caller.proof, Proof::Token | Proof::Job(_));
        if is_revocable && granted.rights.are_roles_on && caller.front != Front::Metrics {
            self.check_leader()?;
        }

        if let (Some(rate), Proof::Key(key)) = (granted.rights.rate, &caller.proof) {
            let is_within = lock(&self.0.rates).take(key, rate, self.0.begun.elapsed());
            if !is_within {
                let message = format!(
                    "the key `{key}` may send {} per second: try again later",
                    api::count(rate, "request")
                );
                let refused = Refused { status: StatusCode::TOO_MANY_REQUESTS, message };
                return Err(self.noted(&granted.rights.caller, what, "", refused));
            }
        }

        Ok(Pass { gate: self.clone(), shown: caller, granted, what: what.to_owned() })
    }

    /// Waits until the records are usable for access decisions.
    ///
    /// # Errors
    /// Fails if this coordinator has no records, and so cannot know whether roles are enabled.
    pub async fn ready(&self) -> Result<(), Refused> {
        let Shared { source, begun, is_ready, .. } = &*self.0;
        while !is_ready.load(Ordering::Relaxed) {
            match (source.has_caught_up(), begun.elapsed() > START_WAIT) {
                (false, false) => sleep(POLL).await,
                (false, true) if source.records().count_all() == 0 => {
                    return Err(Refused::unavailable(
                        "this coordinator has started and is catching up",
                    ));
                }
                _ => is_ready.store(true, Ordering::Relaxed),
            }
        }
        Ok(())
    }

    pub(crate) fn granted(&self, caller: &Caller) -> Result<Arc<Granted>, Refused> {
        let (applied, now) = (self.0.source.applied(), api::now_ms());
        let found = {
            let known = lock(&self.0.known);
            known.callers.get(caller).filter(|_| known.applied == applied).cloned()
        };
        if let Some(found) = found.filter(|it| it.rights.expires_ms.is_none_or(|end| now < end)) {
            return Ok(found);
        }

        let records = self.records();
        let rights = Rights::of(&records, caller, Millis(now))?;
        let granted = Arc::new(Granted { rights, endpoints: Mutex::default() });
        lock(&self.0.known).of(&records).callers.insert(caller.clone(), Arc::clone(&granted));
        Ok(granted)
    }

    pub(crate) async fn patiently<T>(
        &self,
        decide: impl Fn() -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        patiently(&*self.0.source, decide).await
    }

    /// Writes a refusal to the audit log if it concerns the caller's permissions, and returns it.
    pub(crate) fn noted(
        &self,
        caller: &Caller,
        what: &str,
        target: &str,
        refused: Refused,
    ) -> Refused {
        if !matches!(refused.status, StatusCode::NOT_FOUND | StatusCode::SERVICE_UNAVAILABLE) {
            let mut who = Who::from(caller);
            // Until permissions are resolved, a caller with a key has no user.
            if let Proof::Key(id) = &caller.proof
                && let Some(key) = team::read::<Key>(&self.records(), id)
            {
                who.user = key.spec.user;
            }

            // Anybody can cause a refusal, so it must not read the archive.
            if let Some(project) = project_of_target(&self.records().live_only(), target) {
                who.project = project;
            }
            self.0.audit.refused(who, what, target, &refused.message);
        }
        refused
    }

    pub(crate) fn audit(&self) -> &Sink {
        &self.0.audit
    }
}

/// Retries a refused decision while newer records may be on their way. A lagging follower, or a
/// leader that was deposed during a pause, must not deny what the leader has acknowledged, because
/// clients do not retry such a refusal.
async fn patiently<T>(
    source: &dyn Source,
    decide: impl Fn() -> Result<T, Refused>,
) -> Result<T, Refused> {
    let (mut applied, mut waited) = (source.applied(), Duration::ZERO);
    let mut decision = decide();
    while decision.is_err() {
        if waited >= LAG_WAIT || source.is_leader() {
            let is_current =
                source.is_cut_off() || timeout(LEADER_WAIT, source.catch_up()).await == Ok(true);
            let behind =
                || Refused::unavailable("this coordinator is behind the leader: try again");
            return decide().map_err(|refused| if is_current { refused } else { behind() });
        }

        sleep(POLL).await;
        waited += POLL;
        if source.applied() != applied {
            applied = source.applied();
            decision = decide();
        }
    }
    decision
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// A follower whose records are stale until it catches up with the leader.
    struct Follower {
        seems_to_lead: bool,
        can_catch_up: bool,
        is_current: AtomicBool,
    }

    impl Source for Follower {
        fn records(&self) -> Arc<Records> {
            Arc::default()
        }

        fn applied(&self) -> u64 {
            0
        }

        fn has_caught_up(&self) -> bool {
            true
        }

        fn is_leader(&self) -> bool {
            self.seems_to_lead
        }

        fn is_cut_off(&self) -> bool {
            false
        }

        fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>> {
            self.is_current.store(self.can_catch_up, Ordering::Relaxed);
            Box::pin(ready(self.can_catch_up))
        }
    }

    #[tokio::test]
    async fn a_coordinator_denies_only_with_the_records_of_the_leader() {
        let status = async |seems_to_lead: bool, can_catch_up: bool, exists: bool| {
            let follower =
                Follower { seems_to_lead, can_catch_up, is_current: AtomicBool::new(false) };
            let decide = || match exists && follower.is_current.load(Ordering::Relaxed) {
                true => Ok(()),
                false => Err(Refused::forbidden("no run")),
            };
            patiently(&follower, decide).await.map_or_else(|it| it.status.as_u16(), |()| 200)
        };

        for leads in [false, true] {
            let found = tokio::join!(
                status(leads, true, true),
                status(leads, true, false),
                status(leads, false, true)
            );
            assert_eq!(found, (200, 403, 503));
        }
    }
}
