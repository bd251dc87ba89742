//! Admits callers. Their rights are remembered until the records change.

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

/// Most callers whose rights are remembered.
const CALLERS_MAX: usize = 4_096;
/// So long after its start, a coordinator waits for current records. Then it uses its own, so that endpoints need no leader.
const START_WAIT: Duration = Duration::from_secs(5);
/// So long a follower waits before it refuses: the key, job or bucket may have been made a moment ago.
const LAG_WAIT: Duration = Duration::from_millis(250);
/// So long it then waits for what the leader has committed.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// A coordinator's copy of the records.
pub trait Source: Send + Sync {
    /// The records.
    fn records(&self) -> Arc<Records>;
    /// Changes whenever they do. It is asked for each request.
    fn applied(&self) -> u64;
    /// Whether they have been current at some time since its start.
    fn has_caught_up(&self) -> bool;
    /// Whether they are current now.
    fn is_leader(&self) -> bool;
    /// Whether it has heard from no leader for longer than `coordinator.cut_off_after`.
    fn is_cut_off(&self) -> bool;
    /// Ends when they have all that the leader has committed by now. False if there is no leader to ask, or if this one
    /// turns out not to lead any more.
    fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>>;
}

/// The rights of a caller at one index of the log.
pub(crate) struct Granted {
    pub(crate) rights: Rights,
    /// The endpoints that it was found to be allowed to call.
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
    /// Forgets what was found in other records.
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

/// The gate of one coordinator; cheap to clone.
#[derive(Clone)]
pub struct Gate(Arc<Shared>, Option<KeysOnly>);

/// An extension of a request that needs the key of a user or the credentials of a job. No other proof is admitted.
#[derive(Clone, Copy, Debug)]
pub struct KeysOnly;

/// Where a request comes from.
pub fn address(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip().to_canonical())
}

/// The project of what the audit log calls `target`: an address, or `KIND/ID` and perhaps a path.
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
    /// `keys`: those of the cluster.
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

    /// The gate of a request.
    ///
    /// # Errors
    /// If the request has not come through a coordinator.
    pub fn of(extensions: &Extensions) -> Result<Self, Refused> {
        let gate =
            extensions.get::<Self>().map(|it| Self(Arc::clone(&it.0), extensions.get().copied()));
        gate.ok_or_else(|| Refused::unavailable("this port cannot check rights"))
    }

    /// Who shows this text. `None`: it is no key of this cluster, and not the credentials of a job.
    pub fn identify(&self, text: &str) -> Option<Caller> {
        self.0.keys.verify(text).map(|credential| credential.caller())
    }

    /// The worker whose key this text is, unless it was revoked. It has no rights: a route must admit it by itself.
    pub fn worker(&self, text: &str) -> Option<api::Name> {
        let key = store::WorkerKey::parse(text)?;
        let found = team::read::<team::WorkerIdentity>(&self.records(), key.worker.as_str())?;
        found.spec.has_key(&key.hash).then_some(key.worker)
    }

    /// Asks whether it would know of a revocation.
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

    /// This coordinator's records.
    pub fn records(&self) -> Arc<Records> {
        self.0.source.records()
    }

    /// Whether several projects may have a live record of this name. To look for each request would cost 4 % of them.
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
        // Anybody can make up names.
        if !is_shared && records.get_live(kind, name).is_some() {
            let mut known = lock(&self.0.known);
            known.of(&records).unshared.entry(kind).or_default().insert(name.to_owned());
        }
        is_shared
    }

    /// Refuses a request whose credentials are missing or wrong. `what`: its action, for the audit log.
    pub fn refuse(&self, caller: &Caller, what: &str, message: &str) -> Refused {
        let refused = Refused { status: StatusCode::UNAUTHORIZED, message: message.to_owned() };
        self.noted(caller, what, "", refused)
    }

    /// Writes to the audit log what a [worker](Self::worker) has got. `target`: `run/ID`, or empty.
    pub fn given(&self, worker: api::Name, what: &str, target: &str) {
        let project = project_of_target(&self.records().live_only(), target).unwrap_or_default();
        let (proof, front) = (Proof::Worker(worker), Front::Cluster);
        self.0.audit.counted(&Caller { proof, front, project, ..Caller::default() }, what, target);
    }

    /// Lets in a caller whose secret is right.
    ///
    /// # Errors
    /// If its credentials no longer hold, or it has exceeded its rate.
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
        // A key may have been revoked meanwhile. Running jobs need no leader, and monitoring must be able to see its loss.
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

    /// Waits until the records can be decided on.
    ///
    /// # Errors
    /// If this coordinator has none, and so cannot know whether roles are on.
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

    /// Writes a refusal to the audit log, if it is one for the caller's rights.
    pub(crate) fn noted(
        &self,
        caller: &Caller,
        what: &str,
        target: &str,
        refused: Refused,
    ) -> Refused {
        if !matches!(refused.status, StatusCode::NOT_FOUND | StatusCode::SERVICE_UNAVAILABLE) {
            let mut who = Who::from(caller);
            // Without rights, a key has no user yet.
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

/// Decides again while newer records may be on their way. A follower that is behind, or a leader that was replaced
/// during a pause, must not deny what the leader has acknowledged: clients do not repeat such a request.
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

    /// Its records are old until it has asked the leader.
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
