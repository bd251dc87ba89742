//! Permission checks for the gateway's own routes: endpoints, their queues, features and
//! `/metrics`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::caller::{Caller, Front, Proof, Role};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{FeatureGroup, name_of};
use coordinator_core::rights::{Action, Rights};
use coordinator_core::{Millis, Records};
use gate::{Gate, Pass, Refused, Source};
use gateway::{Fault, Shown, Trusted, bearer, refuse, retry_later, unauthorized};
use store::Credential;
use tokio::sync::watch;

use crate::raft_node::RaftHandle;
use crate::rpc::peers::Peers;

/// Longer than the gate's own timeout, so that a slow leader is not mistaken for a missing one.
const LEADER_WAIT: Duration = Duration::from_secs(10);

/// Gives the gate the records of the current Raft node, and that node's peers once they are known.
pub(super) struct Newest(
    pub(super) watch::Receiver<RaftHandle>,
    pub(super) watch::Receiver<Option<Arc<Peers>>>,
);

impl Source for Newest {
    fn records(&self) -> Arc<Records> {
        self.0.borrow().records()
    }

    fn applied(&self) -> u64 {
        self.0.borrow().records_index()
    }

    fn has_caught_up(&self) -> bool {
        self.0.borrow().status().has_caught_up
    }

    fn is_leader(&self) -> bool {
        self.0.borrow().status().is_leader
    }

    fn is_cut_off(&self) -> bool {
        self.0.borrow().is_cut_off()
    }

    fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        let (raft, peers) = (self.0.borrow().clone(), self.1.borrow().clone());
        let caught_up = async move {
            if raft.status().is_leader {
                return raft.confirm().await.ok();
            }

            let peers = peers?;
            let (leader, address) = (peers.raft.status().leader?, peers.leader_address()?);
            let committed = peers.probe(leader, address, LEADER_WAIT).await?.commit_index;
            let mut applied = peers.raft.watch_applied();
            let _ = applied.wait_for(|index| *index >= committed).await;
            Some(())
        };
        Box::pin(async move { caught_up.await.is_some() })
    }
}

/// Rewrites a URI to use the full name, if the key's project has an endpoint or feature group whose
/// name another project also uses. Permissions are checked afterwards, against the returned URI.
pub(super) fn meant(gate: &Gate, uri: &Uri, headers: &HeaderMap) -> Option<Uri> {
    let (first, rest) = uri.path_and_query()?.as_str().strip_prefix('/')?.split_once('/')?;
    let (name, rest) = rest.split_once('/')?;
    let key = bearer(headers)?;

    let (kind, name) = match first {
        "endpoints" => (api::records::KIND_ENDPOINT, name.to_owned()),
        "features" if !name.contains('%') => (FeatureGroup::NAME, name_of(name).to_string()),
        _ => return None,
    };

    let records = gate.is_shared(kind, &name).then(|| gate.records())?;
    let rights = Rights::of(&records, &gate.identify(key)?, Millis(api::now_ms())).ok()?;
    let id = Some(rights.addressed(&records, kind, &name)).filter(|id| *id != name)?;
    format!("/{first}/{id}/{rest}").parse().ok()
}

/// Returns the error response if the request is refused, or `None` if it may proceed.
pub(super) async fn check(gate: &Gate, head: &mut Parts, shown: Shown) -> Option<Response> {
    let Refused { status, message } = match admit(gate, head, shown).await {
        Ok(is_trusted) => {
            if is_trusted {
                head.extensions.insert(Trusted);
            }
            return None;
        }
        Err(refused) => refused,
    };

    Some(match status {
        StatusCode::UNAUTHORIZED => unauthorized(&message),
        StatusCode::TOO_MANY_REQUESTS => retry_later(Fault::Throttled.refuse(status, &message)),
        StatusCode::SERVICE_UNAVAILABLE => retry_later(refuse(status, &message)),
        _ => refuse(status, &message),
    })
}

/// Authorizes a request, and returns whether the caller is [`Trusted`].
async fn admit(gate: &Gate, head: &Parts, shown: Shown) -> Result<bool, Refused> {
    let (method, path) = (&head.method, head.uri.path());
    let mut parts = path.splitn(4, '/').skip(1);
    let [first, name, rest] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let front = match first {
        "endpoints" => Front::Endpoint,
        "features" => Front::Features,
        _ => Front::Metrics,
    };

    let (what, address) = (format!("{method} {path}"), gate::address(&head.extensions));
    let text = bearer(&head.headers).unwrap_or_default();
    let caller = match gate.identify(text) {
        Some(caller) => Ok(caller),
        None if Credential::parse(text).is_some() => {
            Err("the key is damaged, retired or belongs to another cluster: use another one")
        }
        None => shown.map(|proof| Caller { proof, ..Caller::default() }),
    };
    let unknown = |why| gate.refuse(&Caller::default().at(front, address), &what, why);
    let caller = caller.map_err(unknown)?.at(front, address);

    // Health probes have no key, and may arrive before there are any records.
    if first == "ping" && matches!(caller.proof, Proof::Named | Proof::Token) {
        return Ok(false);
    }

    let pass = gate.admit(caller, &what).await?;
    let is_trusted = pass.caller().proof != Proof::Named && pass.rights().endpoint.is_none();
    let is_for_replica = matches!(rest.split('/').next(), Some("v1" | "v2" | "layout"));

    match first {
        "ping" => {}
        "metrics" | "catalogue.json" => pass.allow(Action::Enter).await?,
        // The model list and the layout need permission to invoke, because they can start a
        // replica.
        "endpoints" if method.is_safe() && !is_for_replica => {
            // The list contains other callers' request ids, which give access to their results.
            if rest == "async-invocations" {
                pass.allow(Action::Enter).await?;
            }
            pass.allow_endpoint(Role::Viewer, name).await?;
        }
        "endpoints" => {
            let input =
                head.headers.get(queue::header::INPUT).filter(|_| rest == "async-invocations");
            let input = input.map(|uri| String::from_utf8_lossy(uri.as_bytes()));
            pass.allow_call(name, input.as_deref()).await?;
        }
        "features" if matches!(*method, Method::PUT | Method::DELETE) => {
            let target = allow_features(&pass, Role::Member, name).await?;
            if is_trusted {
                pass.counted(&target);
            }
        }
        "features" => drop(allow_features(&pass, Role::Viewer, name).await?),
        _ => pass.allow(Action::Administer).await?,
    }
    Ok(is_trusted)
}

/// Requires `role` for a feature group, and returns the group's audit log target.
async fn allow_features(pass: &Pass, role: Role, group: &str) -> Result<String, Refused> {
    let name = name_of(group);
    let rule = |rights: &Rights, records: &Records| {
        rights.allow(records, Action::Enter)?;
        // The route percent-decodes the name, and must not end up with a different group from the
        // one checked here.
        if group.contains('%') || records.get_live(FeatureGroup::NAME, name.as_str()).is_none() {
            return Err(Refused::missing("feature group", group));
        }
        Ok(rights.allow(records, Action::Record(role, FeatureGroup::NAME, name.as_str()))?)
    };

    let target = format!("{}/{name}", FeatureGroup::NAME);
    pass.decide(&target, rule).await?;
    Ok(target)
}
