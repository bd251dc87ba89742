//! Permission checks for the gateway's own routes: endpoints, their queues, features and
//! `/metrics`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::caller::{AuthMethod, Caller, Frontend, Role};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{FeatureGroup, FeatureStoreRequest, name_from_title};
use coordinator_core::permissions::{AccessRequest, Permissions};
use coordinator_core::{Millis, Records};
use gate::{AccessError, AccessGate, AuthorizedRequest, FeatureRead, RecordSource};
use gateway::{
    ProofResult, RejectionKind, TrustedCaller, bearer_token, reject, unauthorized, with_retry_after,
};
use store::Credential;
use tokio::sync::watch;

use crate::features::FeatureStoreClient;
use crate::raft_node::RaftHandle;
use crate::rpc::peers::PeerClients;

/// Longer than the access gate's catch-up timeout, so that a slow leader is not mistaken for a
/// missing one.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives the gate the records of the current Raft node.
pub(super) struct RaftRecordSource {
    pub(super) raft: watch::Receiver<RaftHandle>,
    /// The node's peers, once they are known.
    pub(super) peers: watch::Receiver<Option<Arc<PeerClients>>>,
    pub(super) features: FeatureStoreClient,
}

impl RecordSource for RaftRecordSource {
    fn records(&self) -> Arc<Records> {
        self.raft.borrow().records()
    }

    fn applied_index(&self) -> u64 {
        self.raft.borrow().records_index()
    }

    fn has_caught_up(&self) -> bool {
        self.raft.borrow().status().has_caught_up
    }

    fn is_leader(&self) -> bool {
        self.raft.borrow().status().is_leader
    }

    fn is_cut_off(&self) -> bool {
        self.raft.borrow().is_cut_off()
    }

    fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        let raft = self.raft.borrow().clone();
        let peers = self.peers.borrow().clone();
        let caught_up = async move {
            if raft.status().is_leader {
                return raft.confirm_leadership().await.ok();
            }

            let peers = peers?;
            let leader = peers.raft.status().leader?;
            let address = peers.leader_address()?;
            let commit_index =
                peers.probe(leader, address, LEADER_PROBE_TIMEOUT).await?.commit_index;
            let mut applied = peers.raft.watch_applied();
            let _ = applied.wait_for(|index| *index >= commit_index).await;
            Some(())
        };
        Box::pin(async move { caught_up.await.is_some() })
    }

    fn read_features(
        &self,
        group_id: String,
        ids: Vec<String>,
        feature_names: Vec<String>,
    ) -> Pin<Box<dyn Future<Output = Option<FeatureRead>> + Send + '_>> {
        Box::pin(async move {
            let groups = self.features.local_groups()?;
            let request = FeatureStoreRequest::Read { ids, features: feature_names };
            let (group, json) = groups.handle_request_with_group(&group_id, request).await.ok()?;
            Some(FeatureRead { group, json })
        })
    }
}

/// If several projects use the endpoint or feature group name in a URI, rewrites it to the
/// project-qualified name of the caller's record. Permissions are checked afterwards, against the
/// returned URI.
pub(super) fn qualify_uri(gate: &AccessGate, uri: &Uri, headers: &HeaderMap) -> Option<Uri> {
    let (section, rest) = uri.path_and_query()?.as_str().strip_prefix('/')?.split_once('/')?;
    let (name, rest) = rest.split_once('/')?;
    let key = bearer_token(headers)?;

    let (kind, name) = match section {
        "endpoints" => (api::records::KIND_ENDPOINT, name.to_owned()),
        "features" if !name.contains('%') => {
            (FeatureGroup::NAME, name_from_title(name).to_string())
        }
        _ => return None,
    };

    let records = gate.is_name_shared(kind, &name).then(|| gate.records())?;
    let permissions =
        Permissions::for_caller(&records, &gate.identify_caller(key)?, Millis(api::now_ms()))
            .ok()?;
    let id = Some(permissions.resolve_url_name(&records, kind, &name)).filter(|id| *id != name)?;
    format!("/{section}/{id}/{rest}").parse().ok()
}

/// Returns the error response if the request is rejected, or `None` if it may proceed.
pub(super) async fn check_request(
    gate: &AccessGate,
    head: &mut Parts,
    credentials: ProofResult,
) -> Option<Response> {
    let AccessError { status, message } = match authorize_request(gate, head, credentials).await {
        Ok(is_trusted) => {
            if is_trusted {
                head.extensions.insert(TrustedCaller);
            }
            return None;
        }
        Err(rejection) => rejection,
    };

    Some(match status {
        StatusCode::UNAUTHORIZED => unauthorized(&message),
        StatusCode::TOO_MANY_REQUESTS => {
            with_retry_after(RejectionKind::Throttled.reject(status, &message))
        }
        StatusCode::SERVICE_UNAVAILABLE => with_retry_after(reject(status, &message)),
        _ => reject(status, &message),
    })
}

/// Authorizes a request, and returns whether the caller is [`TrustedCaller`].
async fn authorize_request(
    gate: &AccessGate,
    head: &Parts,
    credentials: ProofResult,
) -> Result<bool, AccessError> {
    let method = &head.method;
    let path = head.uri.path();
    let mut parts = path.splitn(4, '/').skip(1);
    let [section, name, rest] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let frontend = match section {
        "endpoints" => Frontend::Endpoint,
        "features" => Frontend::Features,
        _ => Frontend::Metrics,
    };

    let action = format!("{method} {path}");
    let address = gate::peer_ip(&head.extensions);
    let token = bearer_token(&head.headers).unwrap_or_default();
    let caller = match gate.identify_caller(token) {
        Some(caller) => Ok(caller),
        None if Credential::parse(token).is_some() => {
            Err("the key is damaged, retired or belongs to another cluster: use another one")
        }
        None => credentials.map(|auth_method| Caller { auth_method, ..Caller::default() }),
    };
    let reject_unknown = |reason| {
        gate.reject_unauthenticated(
            &Caller::default().with_source(frontend, address),
            &action,
            reason,
        )
    };
    let caller = caller.map_err(reject_unknown)?.with_source(frontend, address);

    // Health probes have no key (`Named` means no credentials), and may arrive before there are any
    // records.
    if section == "ping" && matches!(caller.auth_method, AuthMethod::Named | AuthMethod::Token) {
        return Ok(false);
    }

    let request = gate.admit(caller, &action).await?;
    let is_trusted = request.caller().auth_method != AuthMethod::Named
        && request.permissions().endpoint.is_none();
    let is_for_replica = matches!(rest.split('/').next(), Some("v1" | "v2" | "layout"));

    match section {
        "ping" => {}
        "metrics" | "catalogue.json" => request.authorize(AccessRequest::AnyUser).await?,
        // Read-only routes need only the viewer role. Routes that a replica serves (`v1`, `v2` and
        // `layout`) can start one, so they fall through to the invocation check.
        "endpoints" if method.is_safe() && !is_for_replica => {
            // Exclude keys that are scoped to one endpoint. The list contains other callers'
            // request ids, which give access to their results.
            if rest == "async-invocations" {
                request.authorize(AccessRequest::AnyUser).await?;
            }
            request.authorize_endpoint(Role::Viewer, name).await?;
        }
        "endpoints" => {
            let input =
                head.headers.get(queue::header::INPUT).filter(|_| rest == "async-invocations");
            let input = input.map(|uri| String::from_utf8_lossy(uri.as_bytes()));
            request.authorize_invocation(name, input.as_deref()).await?;
        }
        "features" if matches!(*method, Method::PUT | Method::DELETE) => {
            let target = authorize_feature_group(&request, Role::Member, name).await?;
            if is_trusted {
                request.audit_frequent_change(&target);
            }
        }
        "features" => drop(authorize_feature_group(&request, Role::Viewer, name).await?),
        _ => request.authorize(AccessRequest::Administer).await?,
    }
    Ok(is_trusted)
}

/// Requires `role` for a feature group, and returns the group's audit log target.
async fn authorize_feature_group(
    request: &AuthorizedRequest,
    role: Role,
    group: &str,
) -> Result<String, AccessError> {
    let name = name_from_title(group);
    let rule = |permissions: &Permissions, records: &Records| {
        permissions.authorize(records, AccessRequest::AnyUser)?;
        // Reject `%`, because the route percent-decodes the name and could then reach a different
        // group from the one checked here.
        if group.contains('%') || records.get_live(FeatureGroup::NAME, name.as_str()).is_none() {
            return Err(AccessError::not_found("feature group", group));
        }
        Ok(permissions
            .authorize(records, AccessRequest::Record(role, FeatureGroup::NAME, name.as_str()))?)
    };

    let target = format!("{}/{name}", FeatureGroup::NAME);
    request.authorize_with(&target, rule).await?;
    Ok(target)
}
