//! Lets a host exchange an invitation for worker credentials: either its own identity or the
//! cluster token. All other services require one of these.

use std::path::PathBuf;
use std::sync::Arc;

use api::audit::Sink;
use api::caller::{Caller, Front};
use api::config::ClusterConfig;
use api::pb::cluster_server::Cluster;
use api::protocol::command::{Apply, Command, Expected};
use api::protocol::invitation::{EXPIRY, WorkerSettings};
use api::protocol::query::Listed;
use api::records::Desired;
use api::{Name, Secret, pb};
use coordinator_core::kinds::team::identity::{Hashes, IdentitySpec, InvitationSpec, Issued};
use coordinator_core::kinds::team::{self, Invitation, WorkerIdentity};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;
use store::{SigningKeys, open_secret};
use tonic::{Code, Request, Response, Status};

use crate::rpc::cluster_service::ClusterService;

const HASH_DIGITS: usize = 64;

pub(crate) struct EnrolmentService {
    pub(crate) keys: SigningKeys,
    pub(crate) config: ClusterConfig,
    pub(crate) audit: Sink,
    /// Sends commands to the leader, which counts each invitation's uses.
    pub(crate) cluster: Arc<ClusterService>,
}

fn refuse(what: &str) -> Status {
    Status::unauthenticated(format!("{what}: `cluster invite` creates another one"))
}

#[tonic::async_trait]
impl pb::enrolment_server::Enrolment for EnrolmentService {
    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        let host = Caller::default().at(Front::Cluster, gate::address(request.extensions()));
        let request = request.into_inner();

        let pass = self.keys.tokens().iter().find_map(|it| open_secret(it, EXPIRY, &request.pass));
        let pass = pass.as_ref().map_or("", Secret::reveal);
        let (expires, id) = pass.split_once(' ').unwrap_or((pass, ""));
        match expires.parse::<u64>().ok() {
            None => return Err(refuse("the invitation is damaged or belongs to another cluster")),
            Some(expires) if expires < api::now_ms() => {
                return Err(refuse("the invitation has expired"));
            }
            Some(_) => {}
        }

        let invitation = match id {
            "" => None,
            id => Some(self.invitation(id).await?),
        };
        let (settings, given) = match invitation {
            Some(found) if found.spec.gives_identity => {
                let issued = self.register(found, &request).await?;
                (self.without_token(issued), format!("worker/{}", request.worker))
            }
            _ if team::is_strict(&self.cluster.entrance.raft.records()) => {
                return Err(refuse(
                    "the invitation would give the token, and roles are strict now",
                ));
            }
            counted => {
                if let Some(found) = counted {
                    self.count(found).await?;
                }
                (self.with_token()?, "token".to_owned())
            }
        };

        let json = serde_json::to_vec(&settings).map_err(|it| Status::internal(it.to_string()))?;
        self.audit.changed(&host, "join", &given);
        Ok(Response::new(pb::JoinReply { json }))
    }
}

impl EnrolmentService {
    fn with_token(&self) -> Result<WorkerSettings, Status> {
        let mut config = self.config.clone();
        config.store.uri = config.store_uri();
        // Only coordinators need the OpenID secret.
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

        Ok(WorkerSettings { token: self.keys.token(), sealed_tls: None, tls, config })
    }

    /// Returns the settings for a worker with its own identity. Includes only the config sections
    /// that workers read, because the others can contain secrets.
    fn without_token(&self, issued: Option<Issued>) -> WorkerSettings {
        let ClusterConfig { cluster, coordinator, worker, mut store, serve, .. } =
            self.config.clone();
        store.uri = self.config.store_uri();
        if !store.s3.role.is_empty() {
            store.s3 = store.s3.without_keys(None);
        }

        let config = ClusterConfig {
            cluster,
            coordinator,
            worker,
            store,
            serve,
            ..ClusterConfig::default()
        };
        let sealed_tls = issued.map(|it| it.sealed);
        WorkerSettings { token: Secret::new(""), sealed_tls, tls: None, config }
    }

    /// Records the identity of a new worker. Returns its certificate, if the cluster has TLS.
    async fn register(
        &self,
        invitation: RecordOf<Invitation>,
        request: &pb::JoinRequest,
    ) -> Result<Option<Issued>, Status> {
        let name =
            request.worker.parse::<Name>().ok().filter(|_| request.key_hash.len() == HASH_DIGITS);
        let name = name.ok_or_else(|| {
            Status::unauthenticated(
                "this host has an earlier release, which needs the token: upgrade it",
            )
        })?;

        let mut certificates = invitation.spec.certificates.clone().into_iter();
        match self.get::<WorkerIdentity>(name.as_str()).await? {
            // The host is retrying, because the response to its first request was lost.
            Some(known) if known.spec.present.key == request.key_hash => {
                return Ok(certificates.find(|it| it.hash == known.spec.present.certificate));
            }
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "worker `{name}` has an identity already: choose another --name, or run `cluster revoke {name}` and invite it again"
                )));
            }
            None => {}
        }

        let id = invitation.id.clone();
        let issued = certificates.nth(self.count(invitation).await? as usize);
        let certificate = issued.as_ref().map(|it| it.hash.clone()).unwrap_or_default();
        let present = Hashes { key: request.key_hash.clone(), certificate };
        let spec = json!(IdentitySpec { present, invitation: Some(id), ..IdentitySpec::default() });
        let apply = Apply::new(WorkerIdentity::NAME, name, spec);
        self.execute(Command::Apply(Apply { expected: Expected::Absent, ..apply })).await?;
        Ok(issued)
    }

    /// Consumes one use of an invitation and returns that use's index. Retries if another host
    /// joins at the same time.
    async fn count(&self, mut invitation: RecordOf<Invitation>) -> Result<u32, Status> {
        loop {
            let InvitationSpec { uses, used, .. } = invitation.spec;
            if used >= uses {
                let hosts = api::count(uses, "host");
                return Err(refuse(&format!("the invitation was for {hosts}, and is used up")));
            }

            invitation.spec.used += 1;
            let (name, revision) = (invitation.name.clone(), invitation.revision);
            let apply = Apply::new(Invitation::NAME, name, json!(invitation.spec));
            let apply = Apply { expected: Expected::Revision(revision), ..apply };
            let Err(status) = self.execute(Command::Apply(apply)).await else { return Ok(used) };

            invitation = self.invitation(&invitation.id).await?;
            if invitation.revision == revision {
                return Err(status);
            }
        }
    }

    async fn invitation(&self, id: &str) -> Result<RecordOf<Invitation>, Status> {
        self.get::<Invitation>(id).await?.ok_or_else(|| {
            refuse("the invitation was deleted, or has ended because a worker was revoked")
        })
    }

    async fn get<K: Kind>(&self, id: &str) -> Result<Option<RecordOf<K>>, Status> {
        let json = match self.execute(Command::Get { kind: K::NAME.into(), id: id.into() }).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            json => json?,
        };

        let found: Listed<RecordOf<K>> =
            serde_json::from_slice(&json).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(found.record).filter(|it| it.desired == Desired::Running))
    }

    async fn execute(&self, command: Command) -> Result<Vec<u8>, Status> {
        let (request_id, command_json) = (store::nonce(), json!(command).to_string().into_bytes());
        let user = Some(String::new());
        let mut request = Request::new(pb::ExecuteRequest { request_id, command_json, user });
        request.extensions_mut().insert(Caller::token("").at(Front::Cluster, None));
        Ok(self.cluster.execute(request).await?.into_inner().json)
    }
}
