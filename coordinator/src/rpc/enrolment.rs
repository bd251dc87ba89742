//! Lets a host exchange an invitation for worker credentials: either its own *identity* (a key and
//! certificate) or the shared cluster token. This is the only service that a host can call without
//! credentials.

use std::path::PathBuf;
use std::sync::Arc;

use api::audit::AuditSink;
use api::caller::{Caller, Frontend};
use api::config::ClusterConfig;
use api::pb::cluster_server::Cluster;
use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::protocol::invitation::{EXPIRY_ENCRYPTION_LABEL, WorkerSettings};
use api::protocol::query::ListedRecord;
use api::records::DesiredState;
use api::{Name, Secret, pb};
use coordinator_core::kinds::team::identity::{
    CredentialHashes, IdentitySpec, InvitationSpec, IssuedCertificate,
};
use coordinator_core::kinds::team::{self, Invitation, WorkerIdentity};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;
use store::{SigningKeys, open_secret};
use tonic::{Code, Request, Response, Status};

use crate::rpc::cluster_service::ClusterService;

const KEY_HASH_HEX_DIGITS: usize = 64;

pub(crate) struct EnrolmentService {
    pub(crate) keys: SigningKeys,
    pub(crate) config: ClusterConfig,
    pub(crate) audit: AuditSink,
    /// Sends commands to the leader, which counts each invitation's uses.
    pub(crate) cluster: Arc<ClusterService>,
}

fn invitation_error(problem: &str) -> Status {
    Status::unauthenticated(format!("{problem}: `cluster invite` creates another one"))
}

#[tonic::async_trait]
impl pb::enrolment_server::Enrolment for EnrolmentService {
    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        let joining_host =
            Caller::default().with_source(Frontend::Cluster, gate::peer_ip(request.extensions()));
        let request = request.into_inner();

        let decrypted_invitation = self
            .keys
            .accepted_tokens()
            .iter()
            .find_map(|it| open_secret(it, EXPIRY_ENCRYPTION_LABEL, &request.pass));
        let payload = decrypted_invitation.as_ref().map_or("", Secret::reveal);
        // The payload is the expiry time, optionally followed by the id of the invitation's record.
        let (expiry, id) = payload.split_once(' ').unwrap_or((payload, ""));
        match expiry.parse::<u64>().ok() {
            None => {
                return Err(invitation_error(
                    "the invitation is damaged or belongs to another cluster",
                ));
            }
            Some(expires_ms) if expires_ms < api::now_ms() => {
                return Err(invitation_error("the invitation has expired"));
            }
            Some(_) => {}
        }

        let invitation = match id {
            "" => None,
            id => Some(self.get_invitation(id).await?),
        };
        let (settings, audit_target) = match invitation {
            Some(record) if record.spec.gives_identity => {
                let issued_certificate =
                    self.register_identity(record, &request).await.map_err(forbid_retry)?;
                (
                    self.settings_with_identity(issued_certificate),
                    format!("worker/{}", request.worker),
                )
            }
            _ if team::is_strict(&self.cluster.authenticator.raft.records()) => {
                return Err(invitation_error(
                    "the invitation would hand out the cluster token, but roles are now strict",
                ));
            }
            token_invitation => {
                if let Some(record) = token_invitation {
                    self.consume_invitation(record).await.map_err(forbid_retry)?;
                }
                (self.settings_with_token()?, "token".to_owned())
            }
        };

        let json = serde_json::to_vec(&settings).map_err(|it| Status::internal(it.to_string()))?;
        self.audit.record_change(&joining_host, "join", &audit_target);
        Ok(Response::new(pb::JoinReply { json }))
    }
}

/// Keeps a host from repeating a request that may have consumed a use of its invitation.
fn forbid_retry(mut status: Status) -> Status {
    status.metadata_mut().remove(api::protocol::connect::BUSY_KEY);
    status
}

impl EnrolmentService {
    fn settings_with_token(&self) -> Result<WorkerSettings, Status> {
        let mut config = self.config.clone();
        config.store.uri = config.store_uri();
        // Only coordinators need the OpenID secret.
        config.openid = api::config::OpenIdSection::default();

        let read_secret = |path: &PathBuf| {
            let text = std::fs::read_to_string(path).map(Secret::new);
            text.map_err(|error| Status::internal(format!("`{}`: {error}", path.display())))
        };
        let tls = &config.tls;
        let tls = match tls.is_enabled() {
            true => Some([
                read_secret(&tls.ca)?,
                read_secret(&tls.certificate)?,
                read_secret(&tls.key)?,
            ]),
            false => None,
        };

        Ok(WorkerSettings { token: self.keys.current_token(), encrypted_tls: None, tls, config })
    }

    /// Returns the settings for a worker with its own identity. Includes only the config sections
    /// that workers read, because the others can contain secrets.
    fn settings_with_identity(
        &self,
        issued_certificate: Option<IssuedCertificate>,
    ) -> WorkerSettings {
        let ClusterConfig { cluster, coordinator, worker, mut store, serve, .. } =
            self.config.clone();
        store.uri = self.config.store_uri();
        // With an S3 role, the worker does not get the store's permanent keys.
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
        let encrypted_tls = issued_certificate.map(|it| it.encrypted_bundle);
        WorkerSettings { token: Secret::new(""), encrypted_tls, tls: None, config }
    }

    /// Records the identity of a new worker. Returns its certificate, if the cluster has TLS.
    async fn register_identity(
        &self,
        invitation: RecordOf<Invitation>,
        request: &pb::JoinRequest,
    ) -> Result<Option<IssuedCertificate>, Status> {
        let name = request
            .worker
            .parse::<Name>()
            .ok()
            .filter(|_| request.key_hash.len() == KEY_HASH_HEX_DIGITS);
        let name = name.ok_or_else(|| {
            Status::unauthenticated(
                "this host runs an earlier release, which needs the token: upgrade it",
            )
        })?;

        let mut certificates = invitation.spec.certificates.clone().into_iter();
        match self.get_record::<WorkerIdentity>(name.as_str()).await? {
            // The host is retrying, because the response to its first request was lost.
            Some(existing_identity) if existing_identity.spec.current.key == request.key_hash => {
                return Ok(
                    certificates.find(|it| it.hash == existing_identity.spec.current.certificate)
                );
            }
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "worker `{name}` already has an identity: choose another --name, or run `cluster revoke {name}` and invite it again"
                )));
            }
            None => {}
        }

        let id = invitation.id.clone();
        let issued_certificate =
            certificates.nth(self.consume_invitation(invitation).await? as usize);
        let certificate = issued_certificate.as_ref().map(|it| it.hash.clone()).unwrap_or_default();
        let hashes = CredentialHashes { key: request.key_hash.clone(), certificate };
        let spec = json!(IdentitySpec {
            current: hashes,
            invitation: Some(id),
            ..IdentitySpec::default()
        });
        let apply = ApplyRequest::new(WorkerIdentity::NAME, name, spec);
        self.execute(Command::Apply(ApplyRequest { expected: Precondition::Absent, ..apply }))
            .await?;
        Ok(issued_certificate)
    }

    /// Consumes one use of an invitation and returns that use's index. Retries if another host
    /// joins at the same time.
    async fn consume_invitation(
        &self,
        mut invitation: RecordOf<Invitation>,
    ) -> Result<u32, Status> {
        loop {
            let InvitationSpec { max_uses, use_count, .. } = invitation.spec;
            if use_count >= max_uses {
                let hosts = api::format_count(max_uses, "host");
                return Err(invitation_error(&format!(
                    "the invitation was for {hosts}, and is used up"
                )));
            }

            invitation.spec.use_count += 1;
            let name = invitation.name.clone();
            let revision = invitation.revision;
            let apply = ApplyRequest::new(Invitation::NAME, name, json!(invitation.spec));
            let apply = ApplyRequest { expected: Precondition::Revision(revision), ..apply };
            let Err(status) = self.execute(Command::Apply(apply)).await else {
                return Ok(use_count);
            };

            invitation = self.get_invitation(&invitation.id).await?;
            // An unchanged revision means that the failure was not caused by a concurrent join.
            if invitation.revision == revision {
                return Err(status);
            }
        }
    }

    async fn get_invitation(&self, id: &str) -> Result<RecordOf<Invitation>, Status> {
        self.get_record::<Invitation>(id).await?.ok_or_else(|| {
            invitation_error(
                "the invitation was deleted, or is no longer valid because a worker was revoked",
            )
        })
    }

    async fn get_record<K: Kind>(&self, id: &str) -> Result<Option<RecordOf<K>>, Status> {
        let json = match self.execute(Command::Get { kind: K::NAME.into(), id: id.into() }).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            json => json?,
        };

        let response: ListedRecord<RecordOf<K>> =
            serde_json::from_slice(&json).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(response.record).filter(|it| it.desired_state == DesiredState::Running))
    }

    async fn execute(&self, command: Command) -> Result<Vec<u8>, Status> {
        let request_id = store::nonce();
        let command_json = json!(command).to_string().into_bytes();
        let user = Some(String::new());
        let mut request = Request::new(pb::ExecuteRequest { request_id, command_json, user });
        request
            .extensions_mut()
            .insert(Caller::with_cluster_token("").with_source(Frontend::Cluster, None));
        Ok(self.cluster.execute(request).await?.into_inner().json)
    }
}
