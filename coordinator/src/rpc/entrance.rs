//! Authenticates and authorizes calls to the client gRPC service. Every refusal here goes to the
//! audit log.
//!
//! The coordinator that receives a call verifies the credential, and forwards the caller's
//! identity. The coordinator that handles the call checks the permissions, so a key is valid
//! exactly from its creation until its revocation.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::{Duration, Instant};

use api::Secret;
use api::audit::Sink;
use api::caller::{Caller, Front, Proof, Role};
use api::protocol::connect::TOKEN_KEY;
use api::protocol::invitation::EXPIRY;
use api::protocol::query::Listed;
use api::spec::command::GIT_SECRET;
use axum::extract::ConnectInfo;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{self, FeatureGroup, name_of};
use coordinator_core::kinds::team::Key;
use coordinator_core::rights::{Action, Denied, Meaning, Rights};
use coordinator_core::{Millis, RecordKey, Records};
use futures::{Stream, StreamExt};
use gateway::Certified;
use serde_json::value::RawValue;
use store::{Credential, seal_secret};
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use crate::raft_node::RaftHandle;
use crate::rpc::identity::Claim;
use crate::rpc::peers::FORWARDED_KEY;
use crate::rpc::status::refused;
use crate::rpc::token::{self, TokenCheck};

/// Longer user names are truncated.
pub(crate) const USER_CHARS_MAX: usize = 128;
/// A stream stops sending at most this long after its caller loses a permission.
const RECHECK: Duration = Duration::from_secs(1);

/// The response of a streaming method.
pub(crate) type Items<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Identifies callers and checks their permissions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Entrance {
    pub(crate) token: TokenCheck,
    /// With TLS, the cluster token is accepted only together with a cluster certificate.
    pub(crate) has_tls: bool,
    pub(crate) raft: RaftHandle,
    pub(crate) audit: Sink,
    /// The URI of the object store.
    pub(crate) store_uri: String,
}

impl Interceptor for Entrance {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip());
        let caller = self.authenticate(&request).inspect_err(|status| {
            let unknown = Caller::default().at(Front::CommandLine, peer);
            self.audit.refused(&unknown, "authenticate", "", status.message());
        })?;

        // Trust the forwarding header only with the cluster token, so that users cannot use it to
        // hide their address.
        let shown = request.metadata().get(TOKEN_KEY);
        let is_forwarded = request.metadata().contains_key(FORWARDED_KEY)
            && shown.is_some_and(|it| self.token.accepts(it.as_bytes()));
        let is_direct = caller.front == Front::CommandLine && !is_forwarded;
        let address = caller.address.or(peer.filter(|_| is_direct));

        request.extensions_mut().insert(Caller { address, ..caller });
        Ok(request)
    }
}

/// Returns the caller of an authenticated request.
pub(crate) fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::unauthenticated("the request has no caller"))
}

impl Entrance {
    fn authenticate(&self, request: &Request<()>) -> Result<Caller, Status> {
        let shown =
            request.metadata().get(TOKEN_KEY).ok_or_else(|| token::refused("no cluster token"))?;
        let named = Caller::attached(request.metadata());
        let named = named
            .map_err(|_| Status::invalid_argument("the caller of the request cannot be read"))?;
        let named = named.unwrap_or_else(|| Caller::token(""));

        if self.token.accepts(shown.as_bytes()) {
            if self.has_tls && request.extensions().get::<Certified>().is_none() {
                return Err(token::uncertified());
            }
            return Ok(Caller { user: named.user.chars().take(USER_CHARS_MAX).collect(), ..named });
        }

        if let Some(claim) = Claim::of(request) {
            claim.check(&self.raft.records())?;
            return Ok(Caller { proof: Proof::Worker(claim.worker), ..Caller::default() });
        }

        let text = shown.to_str().unwrap_or_default();
        match self.token.keys.verify(text).map(|it| it.caller()) {
            Some(own) => Ok(Caller {
                project: if named.project.is_empty() { own.project } else { named.project },
                is_probing: named.is_probing,
                ..own
            }),
            None if Credential::parse(text).is_some() => Err(Status::unauthenticated(
                "the key is damaged, retired or belongs to another cluster: `cluster login` takes another one",
            )),
            None => Err(self.token.refusal(shown.as_bytes())),
        }
    }

    /// Writes a refusal to the audit log and returns it as a status. `operation` is the command or
    /// method name.
    pub(crate) fn refuse(
        &self,
        caller: &Caller,
        what: &str,
        target: &str,
        denied: Denied,
    ) -> Status {
        let who = crate::audit::who_is_refused(&self.raft.records(), caller, what, target);
        self.audit.refused(who, what, target, &denied.message);
        refused(denied.into())
    }

    /// Returns a caller's permissions. Fails for keys that may only call an endpoint.
    pub(crate) fn rights(&self, caller: &Caller, what: &str) -> Result<Rights, Status> {
        let records = self.raft.records();
        let rights = Rights::of(&records, caller, Millis(api::now_ms()));
        let rights = rights.map_err(|denied| self.refuse(caller, what, "", denied))?;
        self.allow(&rights, &records, what, Action::Enter)?;
        Ok(rights)
    }

    /// Checks that the caller may perform `action`.
    pub(crate) fn allow(
        &self,
        rights: &Rights,
        records: &Records,
        what: &str,
        action: Action<'_>,
    ) -> Result<(), Status> {
        let Err(denied) = rights.allow(records, action) else { return Ok(()) };
        records.sound().map_err(|fault| refused(fault.into()))?;

        let target = match action {
            Action::Record(_, kind, id) => format!("{kind}/{id}"),
            Action::Workload(_, id) => format!("run/{id}"),
            _ => String::new(),
        };
        Err(self.refuse(&rights.caller, what, &target, denied))
    }

    /// Resolves a name to a record that the caller may read. Records in the caller's own projects
    /// take precedence.
    pub(crate) fn find(
        &self,
        rights: &Rights,
        what: &str,
        (kinds, name): (&[&str], &str),
        find: impl Fn(&Records) -> Result<RecordKey, Status>,
    ) -> Result<RecordKey, Status> {
        let records = self.raft.records();
        let own = match rights.meaning(&records, kinds, name).map_err(refused)? {
            Meaning::In(project) => records.of_project(&project),
            // Report "not found" instead of a refusal, because clients look up a name before
            // creating a record.
            Meaning::Foreign(text) if what == "get" || find(&rights.readable(&records)).is_ok() => {
                return Err(Status::not_found(text));
            }
            Meaning::Foreign(_) | Meaning::Plain => rights.readable(&records),
        };

        let key = match find(&own) {
            Err(missing) if missing.code() == Code::NotFound && !rights.is_administrator => {
                find(&records).map_err(|_| missing)?
            }
            found => found?,
        };

        self.allow(rights, &records, what, Action::Record(Role::Viewer, &key.kind, &key.id))?;
        Ok(key)
    }

    /// Checks that the caller may read or write a feature group's values.
    pub(crate) fn allow_features(
        &self,
        rights: &Rights,
        group: &str,
        request: &feature_group::Request,
    ) -> Result<(), Status> {
        let (records, name) = (self.raft.records(), name_of(group));
        let writes = matches!(request, feature_group::Request::Write(_));
        if !rights.is_administrator && records.get_live(FeatureGroup::NAME, name.as_str()).is_none()
        {
            return Err(Status::not_found(format!("no feature group `{name}`")));
        }

        // Viewers may flush, because every query starts with a flush, which changes no value.
        let role = if writes { Role::Member } else { Role::Viewer };
        self.allow(
            rights,
            &records,
            "features",
            Action::Record(role, FeatureGroup::NAME, name.as_str()),
        )?;

        if writes && rights.caller.proof != Proof::Token {
            self.audit.counted(
                &rights.caller,
                "features",
                &format!("{}/{name}", FeatureGroup::NAME),
            );
        }
        Ok(())
    }

    /// Wraps a stream so that it fails once the caller loses any of its initial read access.
    pub(crate) fn guard<T: Send + 'static>(
        &self,
        first: Rights,
        what: &'static str,
        items: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Items<T> {
        if first.caller.proof == Proof::Token {
            // We do not know which token the caller used, so fail when any is retired. A client
            // with the current token retries.
            let ring = self.token.keys.watch();
            let retired = move || ring.borrow().tokens.iter().filter(|it| it.is_retired).count();
            let at_first = retired();
            return Box::pin(items.map(move |item| match retired() == at_first {
                true => item,
                false => Err(Status::unavailable("a token was retired: try again")),
            }));
        }

        let (entrance, mut checked) = (self.clone(), Instant::now());
        Box::pin(items.map(move |item| {
            if checked.elapsed() >= RECHECK {
                let (rights, records) =
                    (entrance.rights(&first.caller, what)?, entrance.raft.records());
                let reads = first.roles.keys().map(|project| Action::In(Role::Viewer, project));
                for action in reads.chain(first.is_administrator.then_some(Action::Administer)) {
                    entrance.allow(&rights, &records, what, action)?;
                }
                checked = Instant::now();
            }
            item
        }))
    }

    /// Encrypts a secret for a command or webhook. Names are restricted, because the token also
    /// encrypts other data, such as invitations.
    pub(crate) fn seal(&self, project: &str, name: &str, value: &Secret) -> Result<String, Status> {
        let is_variable = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let is_address = name.starts_with(GIT_SECRET) || name.starts_with("webhook ");
        if name == EXPIRY || !(is_variable || is_address) {
            return Err(Status::invalid_argument(format!(
                "a secret cannot have the name `{:.80}`: expected letters, digits and `_`, but not `{EXPIRY}`",
                name.escape_debug().to_string()
            )));
        }

        let long =
            || Status::invalid_argument(format!("the secret `{name:.80}` has more than 64 KiB"));
        // Viewers can copy the ciphertext, so bind it to this project. Workers enforce that
        // (`worker/src/tenant.rs`).
        let bound = Secret::new(format!("\0{project}\0{}", value.reveal()));
        let value = if name.starts_with("webhook ") { value } else { &bound };
        seal_secret(&self.token.keys.current(), name, value).ok_or_else(long)
    }

    /// Checks that the caller may see the response to a change, and adds the secret for a new key.
    /// The check is needed because a repeated request id returns the first request's record,
    /// whatever the second request says.
    pub(crate) fn answer(
        &self,
        rights: &Rights,
        what: &str,
        makes_key: bool,
        json: Vec<u8>,
    ) -> Result<Vec<u8>, Status> {
        if what == "delete" || (rights.is_administrator && !makes_key) {
            return Ok(json);
        }

        let internal = |error: serde_json::Error| Status::internal(error.to_string());
        let Listed::<&RawValue> { kind, record, .. } =
            serde_json::from_slice(&json).map_err(internal)?;
        if (makes_key && kind != Key::NAME)
            || !rights.sees(&self.raft.records(), &kind, record.get().as_bytes())
        {
            return Err(Status::aborted("the request id was used before: choose a new one"));
        }
        if !makes_key {
            return Ok(json);
        }

        let mut answer: serde_json::Value = serde_json::from_slice(&json).map_err(internal)?;
        let key = answer["record"]["id"].as_str().and_then(|id| self.token.keys.credential(id));
        let key = key.ok_or_else(|| Status::internal("the new key has no id"))?;
        answer["secret"] = key.text().reveal().into();
        Ok(answer.to_string().into_bytes())
    }
}
