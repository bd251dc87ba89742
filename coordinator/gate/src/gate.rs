//! Admits callers to the HTTP port. Each caller's permissions are cached until the records change.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::audit::{AuditActor, AuditSink};
use api::caller::{AuthMethod, Caller, Frontend};
use api::lock;
use axum::extract::ConnectInfo;
use axum::http::{Extensions, StatusCode};
use coordinator_core::kinds::team::{self, ApiKey};
use coordinator_core::permissions::{Permissions, project_of, project_of_uri, project_of_workload};
use coordinator_core::{Millis, Records, full_name};
use store::SigningKeys;
use tokio::time::{sleep, timeout};

use crate::authorized_request::AuthorizedRequest;
use crate::error::AccessError;
use crate::feature_reads::FeatureRead;
use crate::rate_limiter::RateLimiter;

/// Maximum number of callers whose permissions are cached.
const MAX_CACHED_CALLERS: usize = 4_096;
/// How long a coordinator waits for current records after it starts. It then uses its own copy, so
/// that endpoints work without a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a follower waits before it rejects a request, because the key, job or bucket may have
/// been created a moment ago.
const REPLICATION_GRACE: Duration = Duration::from_millis(250);
/// How long a follower then waits to catch up with the leader's commits.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A coordinator's copy of the records.
pub trait RecordSource: Send + Sync {
    /// Returns the records.
    fn records(&self) -> Arc<Records>;
    /// Returns the applied log index, which changes whenever the records do. This is called for
    /// every request.
    fn applied_index(&self) -> u64;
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
    /// Reads from the feature group with this id, without checking permissions. Returns `None` if
    /// this coordinator does not lead, or if the read fails.
    fn read_features(
        &self,
        group_id: String,
        ids: Vec<String>,
        feature_names: Vec<String>,
    ) -> Pin<Box<dyn Future<Output = Option<FeatureRead>> + Send + '_>>;
}

/// A caller's permissions at one log index.
pub(crate) struct CachedPermissions {
    pub(crate) permissions: Permissions,
    /// The endpoints that the caller has already been allowed to invoke.
    pub(crate) allowed_endpoints: Mutex<HashSet<String>>,
}

#[derive(Default)]
struct PermissionCache {
    applied_index: u64,
    callers: HashMap<Caller, Arc<CachedPermissions>>,
    /// For each record kind, the names that are known to be used by only one project.
    unshared_names: HashMap<&'static str, HashSet<String>>,
}

impl PermissionCache {
    /// Clears the cache if it is full or was built from other records.
    fn refresh_for(&mut self, records: &Records) -> &mut Self {
        if self.applied_index != records.applied_index() || self.callers.len() >= MAX_CACHED_CALLERS
        {
            *self = Self { applied_index: records.applied_index(), ..Self::default() };
        }
        self
    }
}

struct GateState {
    keys: SigningKeys,
    audit: AuditSink,
    source: Box<dyn RecordSource>,
    started_at: Instant,
    is_ready: AtomicBool,
    cache: Mutex<PermissionCache>,
    rate_limiter: Mutex<RateLimiter>,
}

/// Authenticates and authorizes one coordinator's HTTP requests. Cheap to clone. The second field
/// is set if the request's port accepts only user keys and job credentials.
#[derive(Clone)]
pub struct AccessGate(Arc<GateState>, Option<KeysOnly>);

/// A request extension that restricts authentication to user keys and job credentials.
#[derive(Clone, Copy, Debug)]
pub struct KeysOnly;

/// Returns the IP address that a request came from.
pub fn peer_ip(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip().to_canonical())
}

/// Returns the project that owns an audit log `target`, which is either a URI or `KIND/ID` with an
/// optional path.
pub(crate) fn project_of_target(records: &Records, target: &str) -> Option<String> {
    let owner = match Vec::from_iter(target.splitn(3, '/'))[..] {
        [scheme, "", _] if scheme.ends_with(':') => Some(project_of_uri(records, target)),
        ["run", id, ..] => project_of_workload(records, id),
        [kind, id, ..] => project_of(records, kind, id),
        _ => None,
    };
    owner.filter(|project| !project.is_empty())
}

impl AccessGate {
    /// Creates a gate that verifies credentials with the cluster's signing `keys`.
    pub fn new(keys: SigningKeys, audit: AuditSink, source: impl RecordSource + 'static) -> Self {
        let state = GateState {
            keys,
            audit,
            source: Box::new(source),
            started_at: Instant::now(),
            is_ready: AtomicBool::new(false),
            cache: Mutex::default(),
            rate_limiter: Mutex::default(),
        };
        Self(Arc::new(state), None)
    }

    /// Returns the gate attached to a request.
    ///
    /// # Errors
    /// If the request has not come through a coordinator.
    pub fn from_extensions(extensions: &Extensions) -> Result<Self, AccessError> {
        let gate =
            extensions.get::<Self>().map(|it| Self(Arc::clone(&it.0), extensions.get().copied()));
        gate.ok_or_else(|| AccessError::unavailable("this port cannot check permissions"))
    }

    /// Returns the caller that a secret identifies, or `None` if it is neither a key of this
    /// cluster nor a job's credentials.
    pub fn identify_caller(&self, secret: &str) -> Option<Caller> {
        self.0.keys.verify(secret).map(|credential| credential.caller())
    }

    /// Returns the worker that owns this key, unless the key was revoked. Workers have no
    /// permissions, so each route must admit them explicitly.
    pub fn identify_worker(&self, secret: &str) -> Option<api::Name> {
        let key = store::WorkerKey::parse(secret)?;
        let identity = team::read::<team::WorkerIdentity>(&self.records(), key.worker.as_str())?;
        identity.spec.has_key(&key.hash).then_some(key.worker)
    }

    /// Checks that this coordinator has had a leader recently enough to know about revoked keys.
    ///
    /// # Errors
    /// If this coordinator is cut off.
    pub fn check_leader(&self) -> Result<(), AccessError> {
        if self.0.source.is_cut_off() {
            return Err(AccessError::unavailable(
                "this coordinator has had no leader for longer than coordinator.cut_off_after, so \
                 it cannot know whether a key was revoked: use another coordinator, or start the \
                 coordinators that are down",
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
    pub fn is_name_shared(&self, kind: &'static str, name: &str) -> bool {
        let applied_index = self.0.source.applied_index();
        let is_cached = |cache: &PermissionCache| {
            cache.applied_index == applied_index
                && cache.unshared_names.get(kind).is_some_and(|it| it.contains(name))
        };
        if is_cached(&lock(&self.0.cache)) {
            return false;
        }

        let records = self.records();
        let is_shared = records
            .list_live(kind, &format!("{name}{}", full_name::PROJECT_SEPARATOR))
            .next()
            .is_some();
        // Cache only names that exist, so that requests for made-up names cannot grow the cache.
        if !is_shared && records.get_live(kind, name).is_some() {
            let mut cache = lock(&self.0.cache);
            cache
                .refresh_for(&records)
                .unshared_names
                .entry(kind)
                .or_default()
                .insert(name.to_owned());
        }
        is_shared
    }

    /// Rejects a request whose credentials are missing or wrong. `action` goes to the audit log.
    pub fn reject_unauthenticated(
        &self,
        caller: &Caller,
        action: &str,
        message: &str,
    ) -> AccessError {
        let rejection =
            AccessError { status: StatusCode::UNAUTHORIZED, message: message.to_owned() };
        self.audit_rejection(caller, action, "", rejection)
    }

    /// Records in the audit log what was handed to a [worker](Self::identify_worker). `target` is
    /// `run/ID` or empty.
    pub fn audit_worker_access(&self, worker: api::Name, action: &str, target: &str) {
        let project = project_of_target(&self.records().live_only(), target).unwrap_or_default();
        let auth_method = AuthMethod::Worker(worker);
        let frontend = Frontend::Cluster;
        self.0.audit.record_frequent_change(
            &Caller { auth_method, frontend, project, ..Caller::default() },
            action,
            target,
        );
    }

    /// Admits a caller whose secret has been verified.
    ///
    /// # Errors
    /// Fails if the caller's credentials are no longer valid, or the caller has exceeded its rate
    /// limit.
    pub async fn admit(
        &self,
        caller: Caller,
        action: &str,
    ) -> Result<AuthorizedRequest, AccessError> {
        if self.1.is_some()
            && !matches!(caller.auth_method, AuthMethod::Key(_) | AuthMethod::Job(_))
        {
            let message = "this port accepts only user keys: get one with `cluster key create`, or \
                        use the http.listen port";
            return Err(self.reject_unauthenticated(&caller, action, message));
        }

        if caller.auth_method != AuthMethod::Token {
            self.wait_until_ready().await?;
        }
        let access = self.retry_if_stale(|| self.permissions_for(&caller)).await;
        let access =
            access.map_err(|rejection| self.audit_rejection(&caller, action, "", rejection))?;

        // A key may have been revoked while this coordinator was cut off. Jobs and metrics are
        // exempt: running jobs need no leader, and monitoring must be able to see that the leader
        // is lost.
        let is_revocable = !matches!(caller.auth_method, AuthMethod::Token | AuthMethod::Job(_));
        if is_revocable && access.permissions.are_roles_on && caller.frontend != Frontend::Metrics {
            self.check_leader()?;
        }

        if let (Some(rate), AuthMethod::Key(key)) =
            (access.permissions.rate_limit, &caller.auth_method)
        {
            let is_within_limit =
                lock(&self.0.rate_limiter).try_acquire(key, rate, self.0.started_at.elapsed());
            if !is_within_limit {
                let message = format!(
                    "the key `{key}` is limited to {} per second: try again later",
                    api::format_count(rate, "request")
                );
                let rejection = AccessError { status: StatusCode::TOO_MANY_REQUESTS, message };
                return Err(self.audit_rejection(
                    &access.permissions.caller,
                    action,
                    "",
                    rejection,
                ));
            }
        }

        Ok(AuthorizedRequest {
            gate: self.clone(),
            presented_caller: caller,
            cached_permissions: access,
            audit_action: action.to_owned(),
        })
    }

    /// Waits until the records are usable for access decisions.
    ///
    /// # Errors
    /// Fails if this coordinator has no records, and so cannot know whether roles are enabled.
    pub async fn wait_until_ready(&self) -> Result<(), AccessError> {
        let GateState { source, started_at, is_ready, .. } = &*self.0;
        while !is_ready.load(Ordering::Relaxed) {
            match (source.has_caught_up(), started_at.elapsed() > STARTUP_TIMEOUT) {
                (false, false) => sleep(POLL_INTERVAL).await,
                (false, true) if source.records().count_all() == 0 => {
                    return Err(AccessError::unavailable(
                        "this coordinator has started and is catching up",
                    ));
                }
                _ => is_ready.store(true, Ordering::Relaxed),
            }
        }
        Ok(())
    }

    pub(crate) fn permissions_for(
        &self,
        caller: &Caller,
    ) -> Result<Arc<CachedPermissions>, AccessError> {
        let applied_index = self.0.source.applied_index();
        let now = api::now_ms();
        let cached_access = {
            let cache = lock(&self.0.cache);
            cache.callers.get(caller).filter(|_| cache.applied_index == applied_index).cloned()
        };
        if let Some(cached_access) = cached_access
            .filter(|it| it.permissions.expires_ms.is_none_or(|expires_ms| now < expires_ms))
        {
            return Ok(cached_access);
        }

        let records = self.records();
        let permissions = Permissions::for_caller(&records, caller, Millis(now))?;
        let access =
            Arc::new(CachedPermissions { permissions, allowed_endpoints: Mutex::default() });
        lock(&self.0.cache)
            .refresh_for(&records)
            .callers
            .insert(caller.clone(), Arc::clone(&access));
        Ok(access)
    }

    pub(crate) async fn retry_if_stale<T>(
        &self,
        decide: impl Fn() -> Result<T, AccessError>,
    ) -> Result<T, AccessError> {
        retry_if_stale(&*self.0.source, decide).await
    }

    /// Writes a rejection to the audit log if it concerns the caller's permissions, and returns it.
    pub(crate) fn audit_rejection(
        &self,
        caller: &Caller,
        action: &str,
        target: &str,
        rejection: AccessError,
    ) -> AccessError {
        if !matches!(rejection.status, StatusCode::NOT_FOUND | StatusCode::SERVICE_UNAVAILABLE) {
            let mut actor = AuditActor::from(caller);
            // Until permissions are resolved, a caller with a key has no user.
            if let AuthMethod::Key(id) = &caller.auth_method
                && let Some(key) = team::read::<ApiKey>(&self.records(), id)
            {
                actor.user = key.spec.user;
            }

            // Archive reads are expensive and anybody can cause a rejection, so use only the live
            // records.
            if let Some(project) = project_of_target(&self.records().live_only(), target) {
                actor.project = project;
            }
            self.0.audit.record_refusal(actor, action, target, &rejection.message);
        }
        rejection
    }

    pub(crate) fn source(&self) -> &dyn RecordSource {
        &*self.0.source
    }

    pub(crate) fn audit(&self) -> &AuditSink {
        &self.0.audit
    }
}

/// Calls `decide`, and retries a denial while newer records may be on their way. This coordinator's
/// records can be stale if it is a lagging follower or a deposed leader. It must not deny access
/// that the leader has already granted, because clients do not retry denials.
async fn retry_if_stale<T>(
    source: &dyn RecordSource,
    decide: impl Fn() -> Result<T, AccessError>,
) -> Result<T, AccessError> {
    let mut applied_index = source.applied_index();
    let mut waited = Duration::ZERO;
    let mut decision = decide();
    while decision.is_err() {
        if waited >= REPLICATION_GRACE || source.is_leader() {
            let is_denial_final = source.is_cut_off()
                || timeout(CATCH_UP_TIMEOUT, source.catch_up()).await == Ok(true);
            let stale_error =
                || AccessError::unavailable("this coordinator is behind the leader: try again");
            return decide()
                .map_err(|rejection| if is_denial_final { rejection } else { stale_error() });
        }

        sleep(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
        if source.applied_index() != applied_index {
            applied_index = source.applied_index();
            decision = decide();
        }
    }
    decision
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::MockCoordinator;

    #[tokio::test]
    async fn access_is_denied_only_with_up_to_date_records() {
        let status = async |seems_to_lead: bool, can_catch_up: bool, exists: bool| {
            let follower = MockCoordinator { seems_to_lead, can_catch_up, ..Default::default() };
            let decide = || match exists && follower.is_current.load(Ordering::Relaxed) {
                true => Ok(()),
                false => Err(AccessError::forbidden("no run")),
            };
            retry_if_stale(&follower, decide).await.map_or_else(|it| it.status.as_u16(), |()| 200)
        };

        for leads in [false, true] {
            // Access that exists after catching up, access that does not exist, and a failure to
            // catch up.
            let statuses = tokio::join!(
                status(leads, true, true),
                status(leads, true, false),
                status(leads, false, true)
            );
            assert_eq!(statuses, (200, 403, 503));
        }
    }
}
