//! The console's dependencies, the per-request context, and form field parsing.

use std::sync::Arc;

use api::caller::Role;
use api::config::{OpenIdSection, StoreSection};
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use client::ClusterClient;
use coordinator_core::permissions::AccessRequest;
use gate::AuthorizedRequest;
use store::objects::ObjectClient;
use store::{SigningKeys, Store};

use crate::apps::AppProxy;

/// The console's configuration and dependencies.
#[derive(Clone)]
pub struct ConsoleOptions {
    /// The cluster client.
    pub client: ClusterClient,
    /// The cluster's object store.
    pub store: Store,
    /// The store's configuration.
    pub store_config: StoreSection,
    /// The users' buckets.
    pub objects: ObjectClient,
    /// The cluster's signing keys. The cluster token signs sessions.
    pub keys: SigningKeys,
    /// The host names that browsers may use, in addition to `localhost` and IP addresses. Ports are
    /// ignored.
    pub hosts: Vec<String>,
    /// Whether the port uses TLS.
    pub is_encrypted: bool,
    /// Access to the web apps that run on the cluster.
    pub apps: Arc<AppProxy>,
    /// The pretrained models.
    pub catalogue: requests::catalogue::Catalogue,
    /// The schemas and the planner for the job forms.
    pub native_algorithms: &'static dyn requests::NativeAlgorithms,
    /// The OpenID Connect provider for signing in.
    pub openid: OpenIdSection,
}

impl ConsoleOptions {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_encrypted { "https" } else { "http" }
    }
}

/// The form field that holds a fresh random token each time the form is rendered.
pub(crate) const IDEMPOTENCY_FIELD: &str = "once";

/// The context of a signed-in user's request.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) options: Arc<ConsoleOptions>,
    /// Checks permissions for content that the console serves without going through the leader.
    pub(crate) authorization: AuthorizedRequest,
    /// A client that acts as the user, in the selected project.
    pub(crate) client: ClusterClient,
    pub(crate) query: FormFields,
    /// The host and port that the browser used to reach the console.
    pub(crate) host: String,
    /// Routes inference requests to endpoints. `None` on the gRPC port.
    pub(crate) gateway: Option<axum::Router>,
}

impl RequestContext {
    /// Returns whether the user has `role` for a record, to decide which actions to offer.
    pub(crate) fn has_role_for(&self, role: Role, kind: &str, id: &str) -> bool {
        self.authorization
            .permissions()
            .authorize(&self.authorization.records(), AccessRequest::Record(role, kind, id))
            .is_ok()
    }

    /// Returns whether to offer actions that change a record.
    pub(crate) fn may_change(&self, kind: &str, id: &str) -> bool {
        self.has_role_for(Role::Member, kind, id)
    }

    /// Returns whether the user may create records in the selected project or, with none selected,
    /// in any project.
    pub(crate) fn may_create(&self) -> bool {
        let permissions = self.authorization.permissions();
        match self.client.caller().project.as_str() {
            "" => {
                permissions.is_administrator
                    || permissions.roles.values().any(|it| *it >= Role::Member)
            }
            project => permissions.has_role(Role::Member, project),
        }
    }

    /// Returns the projects that a form must offer. Empty if the project for new records is
    /// unambiguous.
    pub(crate) fn selectable_projects(&self) -> Vec<String> {
        let memberships = self
            .authorization
            .permissions()
            .roles
            .iter()
            .filter(|(_, role)| **role >= Role::Member);
        let projects = Vec::from_iter(memberships.map(|(project, _)| project.clone()));
        if projects.len() > 1 && self.client.caller().project.is_empty() {
            projects
        } else {
            Vec::new()
        }
    }

    /// Returns whether workers can be expected to see this machine's files. A port without TLS is
    /// reachable only locally, which suggests that the whole cluster runs on this machine.
    pub(crate) fn is_single_host_cluster(&self) -> bool {
        !self.options.is_encrypted
    }

    /// Returns a client for one change requested by a form. If the form is resubmitted, as by a
    /// double click or reload, the leader repeats its first response and changes nothing. `step`
    /// distinguishes multiple changes from one form.
    pub(crate) fn idempotent_client(&self, form: &FormFields, step: &str) -> ClusterClient {
        if form.get(IDEMPOTENCY_FIELD).is_none() {
            return self.client.clone();
        }

        let request = serde_json::json!([self.client.caller().user, step, form.0]).to_string();
        self.client
            .clone()
            .with_request_id(blake3::hash(request.as_bytes()).to_hex()[..32].to_owned())
    }

    /// Returns a copy that creates records in `project`.
    pub(crate) fn in_project(&self, project: &str) -> Self {
        Self { client: self.client.in_project(project), ..self.clone() }
    }
}

impl<S: Sync> FromRequestParts<S> for RequestContext {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        parts.extensions.remove().ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// The fields of a query string or form, in order. Empty fields are omitted.
#[derive(Clone, Debug, Default)]
pub(crate) struct FormFields(pub(crate) Vec<(String, String)>);

impl FormFields {
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(
            form_urlencoded::parse(encoded)
                .into_owned()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        )
    }

    pub(crate) fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.get_all(name).next()
    }

    /// Returns a copy with the field `name` set to `value`, or removed if `value` is `None`.
    pub(crate) fn with(&self, name: &str, value: Option<&str>) -> Self {
        let other_fields = self.0.iter().filter(|(key, _)| key != name).cloned();
        Self(other_fields.chain(value.map(|value| (name.to_owned(), value.to_owned()))).collect())
    }

    /// Returns a copy with only the named fields.
    pub(crate) fn select(&self, names: &[&str]) -> Self {
        Self(self.0.iter().filter(|(name, _)| names.contains(&name.as_str())).cloned().collect())
    }

    /// Returns `path` with these fields as its query string.
    pub(crate) fn to_url(&self, path: &str) -> String {
        match form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.0).finish() {
            query if query.is_empty() => path.to_owned(),
            query => format!("{path}?{query}"),
        }
    }
}
