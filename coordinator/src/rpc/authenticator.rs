//! Authenticates and authorizes calls to the client gRPC service. Every rejection here goes to the
//! audit log.
//!
//! The coordinator that receives a call verifies the credential, and forwards the caller's
//! identity. The coordinator that handles the call then checks the permissions against its own
//! records. A lagging follower therefore does not delay the creation or revocation of an API key.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::{Duration, Instant};

use api::Secret;
use api::audit::AuditSink;
use api::caller::{AuthMethod, Caller, Frontend, Role};
use api::protocol::connect::TOKEN_KEY;
use api::protocol::invitation::EXPIRY_ENCRYPTION_LABEL;
use api::protocol::query::ListedRecord;
use api::spec::command::GIT_SECRET_PREFIX;
use axum::extract::ConnectInfo;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{self, FeatureGroup, name_from_title};
use coordinator_core::kinds::team::ApiKey;
use coordinator_core::permissions::{AccessDenied, AccessRequest, NameScope, Permissions};
use coordinator_core::{Millis, RecordKey, Records};
use futures::{Stream, StreamExt};
use gateway::ClusterCertified;
use serde_json::value::RawValue;
use store::{Credential, seal_secret};
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use crate::raft_node::RaftHandle;
use crate::rpc::identity::WorkerClaim;
use crate::rpc::peers::FORWARDED_KEY;
use crate::rpc::status::rejection_status;
use crate::rpc::token::{self, TokenCheck};

/// Longer user names are truncated.
pub(crate) const MAX_USER_CHARS: usize = 128;
/// A stream stops sending at most this long after its caller loses a permission.
const PERMISSION_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The response of a streaming method.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Identifies callers and checks their permissions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Authenticator {
    pub(crate) token_check: TokenCheck,
    /// With TLS, the cluster token is accepted only together with a cluster certificate.
    pub(crate) has_tls: bool,
    pub(crate) raft: RaftHandle,
    pub(crate) audit: AuditSink,
    /// The URI of the object store.
    pub(crate) store_uri: String,
}

impl Interceptor for Authenticator {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip());
        let caller = self.authenticate(&request).inspect_err(|status| {
            let anonymous_caller = Caller::default().with_source(Frontend::CommandLine, peer);
            self.audit.record_refusal(&anonymous_caller, "authenticate", "", status.message());
        })?;

        // Trust the forwarding header only with the cluster token, so that users cannot use it to
        // hide their address.
        let credential = request.metadata().get(TOKEN_KEY);
        let is_forwarded = request.metadata().contains_key(FORWARDED_KEY)
            && credential.is_some_and(|it| self.token_check.accepts(it.as_bytes()));
        let is_direct = caller.frontend == Frontend::CommandLine && !is_forwarded;
        let address = caller.address.or(peer.filter(|_| is_direct));

        request.extensions_mut().insert(Caller { address, ..caller });
        Ok(request)
    }
}

/// Returns the caller of an authenticated request.
pub(crate) fn caller_of<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::unauthenticated("the request has no caller"))
}

impl Authenticator {
    fn authenticate(&self, request: &Request<()>) -> Result<Caller, Status> {
        let credential = request
            .metadata()
            .get(TOKEN_KEY)
            .ok_or_else(|| token::token_error("no cluster token"))?;
        let claimed_caller = Caller::from_metadata(request.metadata());
        let claimed_caller = claimed_caller
            .map_err(|_| Status::invalid_argument("the caller of the request cannot be read"))?;
        let claimed_caller = claimed_caller.unwrap_or_else(|| Caller::with_cluster_token(""));

        if self.token_check.accepts(credential.as_bytes()) {
            if self.has_tls && request.extensions().get::<ClusterCertified>().is_none() {
                return Err(token::missing_certificate_error());
            }
            return Ok(Caller {
                user: claimed_caller.user.chars().take(MAX_USER_CHARS).collect(),
                ..claimed_caller
            });
        }

        if let Some(claim) = WorkerClaim::from_request(request) {
            claim.verify(&self.raft.records())?;
            return Ok(Caller {
                auth_method: AuthMethod::Worker(claim.worker),
                ..Caller::default()
            });
        }

        let credential_text = credential.to_str().unwrap_or_default();
        match self.token_check.keys.verify(credential_text).map(|it| it.caller()) {
            Some(key_owner) => Ok(Caller {
                project: if claimed_caller.project.is_empty() {
                    key_owner.project
                } else {
                    claimed_caller.project
                },
                is_name_check: claimed_caller.is_name_check,
                ..key_owner
            }),
            None if Credential::parse(credential_text).is_some() => Err(Status::unauthenticated(
                "the key is damaged, retired or belongs to another cluster: run `cluster login` with another key",
            )),
            None => Err(self.token_check.rejection(credential.as_bytes())),
        }
    }

    /// Writes a rejection to the audit log and returns it as a status. `operation` is the command
    /// or method name.
    pub(crate) fn reject(
        &self,
        caller: &Caller,
        operation: &str,
        target: &str,
        denial: AccessDenied,
    ) -> Status {
        let actor = crate::audit::rejected_actor(&self.raft.records(), caller, operation, target);
        self.audit.record_refusal(actor, operation, target, &denial.message);
        rejection_status(denial.into())
    }

    /// Returns a caller's permissions. Fails for API keys that may only invoke an inference
    /// endpoint.
    pub(crate) fn permissions(
        &self,
        caller: &Caller,
        operation: &str,
    ) -> Result<Permissions, Status> {
        let records = self.raft.records();
        let permissions = Permissions::for_caller(&records, caller, Millis(api::now_ms()));
        let permissions =
            permissions.map_err(|denial| self.reject(caller, operation, "", denial))?;
        self.authorize(&permissions, &records, operation, AccessRequest::AnyUser)?;
        Ok(permissions)
    }

    /// Checks that the caller may perform `action`.
    pub(crate) fn authorize(
        &self,
        permissions: &Permissions,
        records: &Records,
        operation: &str,
        action: AccessRequest<'_>,
    ) -> Result<(), Status> {
        let Err(denial) = permissions.authorize(records, action) else { return Ok(()) };
        records.check_archive_reads().map_err(|error| rejection_status(error.into()))?;

        let target = match action {
            AccessRequest::Record(_, kind, id) => format!("{kind}/{id}"),
            AccessRequest::Workload(_, id) => format!("run/{id}"),
            _ => String::new(),
        };
        Err(self.reject(&permissions.caller, operation, &target, denial))
    }

    /// Resolves a name to a record that the caller may read. Records in the caller's own projects
    /// take precedence.
    pub(crate) fn resolve_name(
        &self,
        permissions: &Permissions,
        operation: &str,
        kinds: &[&str],
        name: &str,
        lookup: impl Fn(&Records) -> Result<RecordKey, Status>,
    ) -> Result<RecordKey, Status> {
        let records = self.raft.records();
        let visible_records =
            match permissions.name_scope(&records, kinds, name).map_err(rejection_status)? {
                NameScope::Project(project) => records.scoped_to_project(&project),
                // Report "not found" instead of "access denied", because clients look up a name to
                // check that it is free before they create a record.
                NameScope::OtherProject(text)
                    if operation == "get"
                        || lookup(&permissions.readable_records(&records)).is_ok() =>
                {
                    return Err(Status::not_found(text));
                }
                NameScope::OtherProject(_) | NameScope::Unscoped => {
                    permissions.readable_records(&records)
                }
            };

        // If the record exists but is hidden from the caller, find it anyway, so that `authorize`
        // reports the denial.
        let key = match lookup(&visible_records) {
            Err(not_found)
                if not_found.code() == Code::NotFound && !permissions.is_administrator =>
            {
                lookup(&records).map_err(|_| not_found)?
            }
            result => result?,
        };

        self.authorize(
            permissions,
            &records,
            operation,
            AccessRequest::Record(Role::Viewer, &key.kind, &key.id),
        )?;
        Ok(key)
    }

    /// Checks that the caller may read or write a feature group's values.
    pub(crate) fn authorize_features(
        &self,
        permissions: &Permissions,
        group: &str,
        request: &feature_group::FeatureStoreRequest,
    ) -> Result<(), Status> {
        let records = self.raft.records();
        let name = name_from_title(group);
        let is_write = matches!(request, feature_group::FeatureStoreRequest::Write(_));
        if !permissions.is_administrator
            && records.get_live(FeatureGroup::NAME, name.as_str()).is_none()
        {
            return Err(Status::not_found(format!("no feature group `{name}`")));
        }

        // Viewers may flush, because every query starts with a flush, which changes no value.
        let role = if is_write { Role::Member } else { Role::Viewer };
        self.authorize(
            permissions,
            &records,
            "features",
            AccessRequest::Record(role, FeatureGroup::NAME, name.as_str()),
        )?;

        if is_write && permissions.caller.auth_method != AuthMethod::Token {
            self.audit.record_frequent_change(
                &permissions.caller,
                "features",
                &format!("{}/{name}", FeatureGroup::NAME),
            );
        }
        Ok(())
    }

    /// Wraps a stream so that it fails once the caller loses any of its initial read access.
    pub(crate) fn guard_stream<T: Send + 'static>(
        &self,
        initial_permissions: Permissions,
        operation: &'static str,
        items: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> ResponseStream<T> {
        if initial_permissions.caller.auth_method == AuthMethod::Token {
            // We do not know which token the caller used, so fail when any is retired. A client
            // with the current token retries.
            let key_ring = self.token_check.keys.watch();
            let retired_count =
                move || key_ring.borrow().tokens.iter().filter(|it| it.is_retired).count();
            let initial_count = retired_count();
            return Box::pin(items.map(move |item| match retired_count() == initial_count {
                true => item,
                false => Err(Status::unavailable("a token was retired: try again")),
            }));
        }

        let authenticator = self.clone();
        let mut checked_at = Instant::now();
        Box::pin(items.map(move |item| {
            if checked_at.elapsed() >= PERMISSION_RECHECK_INTERVAL {
                let permissions =
                    authenticator.permissions(&initial_permissions.caller, operation)?;
                let records = authenticator.raft.records();
                let read_actions = initial_permissions
                    .roles
                    .keys()
                    .map(|project| AccessRequest::InProject(Role::Viewer, project));
                for action in read_actions.chain(
                    initial_permissions.is_administrator.then_some(AccessRequest::Administer),
                ) {
                    authenticator.authorize(&permissions, &records, operation, action)?;
                }
                checked_at = Instant::now();
            }
            item
        }))
    }

    /// Encrypts a secret for a command or webhook. Names are restricted, because the token also
    /// encrypts other data, such as invitations.
    pub(crate) fn encrypt_secret(
        &self,
        project: &str,
        name: &str,
        value: &Secret,
    ) -> Result<String, Status> {
        let is_variable = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let is_url = name.starts_with(GIT_SECRET_PREFIX) || name.starts_with("webhook ");
        if name == EXPIRY_ENCRYPTION_LABEL || !(is_variable || is_url) {
            return Err(Status::invalid_argument(format!(
                "a secret cannot have the name `{:.80}`: expected letters, digits and `_`, but not `{EXPIRY_ENCRYPTION_LABEL}`",
                name.escape_debug().to_string()
            )));
        }

        let too_long_error =
            || Status::invalid_argument(format!("the secret `{name:.80}` has more than 64 KiB"));
        // Viewers can copy the ciphertext into another project, so include this project's name in
        // the encrypted value. Workers check that name (`worker/src/tenant.rs`).
        let project_bound_value = Secret::new(format!("\0{project}\0{}", value.reveal()));
        let value = if name.starts_with("webhook ") { value } else { &project_bound_value };
        seal_secret(&self.token_check.keys.current_key(), name, value).ok_or_else(too_long_error)
    }

    /// Checks that the caller may see the response to a write, and adds the secret if the write
    /// created an API key. The check is needed because a repeated request id returns the first
    /// request's record. By reusing an id, a caller could otherwise read someone else's record.
    pub(crate) fn finalize_response(
        &self,
        permissions: &Permissions,
        operation: &str,
        creates_api_key: bool,
        json: Vec<u8>,
    ) -> Result<Vec<u8>, Status> {
        if operation == "delete" || (permissions.is_administrator && !creates_api_key) {
            return Ok(json);
        }

        let internal_error = |error: serde_json::Error| Status::internal(error.to_string());
        let ListedRecord::<&RawValue> { kind, record, .. } =
            serde_json::from_slice(&json).map_err(internal_error)?;
        if (creates_api_key && kind != ApiKey::NAME)
            || !permissions.can_read(&self.raft.records(), &kind, record.get().as_bytes())
        {
            return Err(Status::aborted("the request id was used before: choose a new one"));
        }
        if !creates_api_key {
            return Ok(json);
        }

        let mut response: serde_json::Value =
            serde_json::from_slice(&json).map_err(internal_error)?;
        let key =
            response["record"]["id"].as_str().and_then(|id| self.token_check.keys.credential(id));
        let key = key.ok_or_else(|| Status::internal("the new key has no id"))?;
        response["secret"] = key.to_token().reveal().into();
        Ok(response.to_string().into_bytes())
    }
}
