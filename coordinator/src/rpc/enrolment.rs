//! Gives hosts with an invitation what a worker needs. All other services ask for the cluster's token, which these
//! hosts do not have yet.

use std::path::PathBuf;

use api::Secret;
use api::audit::Sink;
use api::caller::{Caller, Front};
use api::config::ClusterConfig;
use api::pb;
use api::protocol::invitation::{EXPIRY, WorkerSettings};
use store::{SigningKeys, open_secret};
use tonic::{Request, Response, Status};

pub(crate) struct EnrolmentService {
    pub(crate) keys: SigningKeys,
    pub(crate) config: ClusterConfig,
    pub(crate) audit: Sink,
}

#[tonic::async_trait]
impl pb::enrolment_server::Enrolment for EnrolmentService {
    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        let pass = &request.get_ref().pass;
        let expires = self.keys.tokens().iter().find_map(|token| open_secret(token, EXPIRY, pass));
        let expires = expires.and_then(|text| text.reveal().parse::<u128>().ok());
        let now = u128::from(api::now_ms());
        let refuse = |what: &str| {
            Status::unauthenticated(format!("{what}: `cluster invite` creates another one"))
        };
        match expires {
            None => return Err(refuse("the invitation is damaged or belongs to another cluster")),
            Some(expires) if expires < now => return Err(refuse("the invitation has expired")),
            Some(_) => {}
        }
        let mut config = self.config.clone();
        config.store.uri = config.store_uri();
        // Only coordinators need its secret.
        config.openid = api::config::OpenIdSection::default();
        let read = |path: &PathBuf| {
            let text = std::fs::read_to_string(path).map(Secret::new);
            text.map_err(|error| Status::internal(format!("`{}`: {error}", path.display())))
        };
        let tls = &config.tls;
        let tls = match tls.is_enabled() {
            true => Some([read(&tls.ca)?, read(&tls.certificate)?, read(&tls.key)?]),
            false => None,
        };
        let json = serde_json::to_vec(&WorkerSettings { token: self.keys.token(), tls, config });
        let json = json.map_err(|error| Status::internal(error.to_string()))?;
        let host = Caller::default().at(Front::Cluster, gate::address(request.extensions()));
        self.audit.changed(&host, "join", "token");
        Ok(Response::new(pb::JoinReply { json }))
    }
}
