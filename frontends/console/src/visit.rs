//! What a page is made with, and who asks for it.

use std::sync::Arc;

use api::caller::Role;
use api::config::{OpenIdSection, StoreSection};
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use client::ClusterClient;
use coordinator_core::rights::Action;
use gate::Pass;
use store::objects::Objects;
use store::{SigningKeys, Store};

use crate::apps::Apps;

/// What the console needs.
#[derive(Clone)]
pub struct ConsoleOptions {
    /// The cluster.
    pub client: ClusterClient,
    /// Its store.
    pub store: Store,
    /// The settings of that store.
    pub section: StoreSection,
    /// The buckets of its users.
    pub objects: Objects,
    /// Its keys. The token signs sessions.
    pub keys: SigningKeys,
    /// The names under which browsers may come, besides `localhost` and IP addresses. A port is ignored.
    pub hosts: Vec<String>,
    /// Whether the port uses TLS.
    pub is_encrypted: bool,
    /// The way to its apps.
    pub apps: Arc<Apps>,
    /// The pretrained models.
    pub catalogue: requests::catalogue::Catalogue,
    /// The provider at which people sign in.
    pub openid: OpenIdSection,
}

impl ConsoleOptions {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_encrypted { "https" } else { "http" }
    }
}

/// The field of a form that differs each time that the form is shown.
pub(crate) const ONCE: &str = "once";

/// A request of a user who is signed in.
#[derive(Clone)]
pub(crate) struct Visit {
    pub(crate) options: Arc<ConsoleOptions>,
    /// Decides about what the console serves without the leader.
    pub(crate) pass: Pass,
    /// Its commands carry the user and the chosen project.
    pub(crate) client: ClusterClient,
    pub(crate) query: Fields,
    /// The host and port under which the browser reaches the console.
    pub(crate) host: String,
    /// Sends requests to endpoints; absent at the port for gRPC.
    pub(crate) gateway: Option<axum::Router>,
}

impl Visit {
    /// Whether to offer what needs this role for a record.
    pub(crate) fn may(&self, role: Role, kind: &str, id: &str) -> bool {
        self.pass.rights().allow(&self.pass.records(), Action::Record(role, kind, id)).is_ok()
    }

    /// Whether to offer what changes a record.
    pub(crate) fn may_change(&self, kind: &str, id: &str) -> bool {
        self.may(Role::Member, kind, id)
    }

    /// Whether to offer what creates a record in the chosen project, or in any.
    pub(crate) fn may_create(&self) -> bool {
        let rights = self.pass.rights();
        match self.client.caller().project.as_str() {
            "" => rights.is_administrator || rights.roles.values().any(|it| *it >= Role::Member),
            chosen => rights.has(Role::Member, chosen),
        }
    }

    /// The projects among which a form must ask. Empty if it is clear where new records belong.
    pub(crate) fn projects_to_choose(&self) -> Vec<String> {
        let own = self.pass.rights().roles.iter().filter(|(_, role)| **role >= Role::Member);
        let own = Vec::from_iter(own.map(|(project, _)| project.clone()));
        if own.len() > 1 && self.client.caller().project.is_empty() { own } else { Vec::new() }
    }

    /// Whether the workers can be expected to see the files of this machine. Only its own browsers reach a port without TLS.
    pub(crate) fn is_on_one_host(&self) -> bool {
        !self.options.is_encrypted
    }

    /// A client for one change that a form asks for. If the same form is sent again, as by a double click or a reload, the
    /// leader answers as it did the first time, and changes nothing. `step` tells the changes of one form apart.
    pub(crate) fn once(&self, form: &Fields, step: &str) -> ClusterClient {
        if form.get(ONCE).is_none() {
            return self.client.clone();
        }
        let request = serde_json::json!([self.client.caller().user, step, form.0]).to_string();
        self.client
            .clone()
            .with_request_id(blake3::hash(request.as_bytes()).to_hex()[..32].to_owned())
    }

    /// The same with this project for new records.
    pub(crate) fn in_project(&self, project: &str) -> Self {
        Self { client: self.client.in_project(project), ..self.clone() }
    }
}

impl<S: Sync> FromRequestParts<S> for Visit {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        parts.extensions.remove().ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// The fields of a query or a form, in their order. Empty ones are left out.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fields(pub(crate) Vec<(String, String)>);

impl Fields {
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(
            form_urlencoded::parse(encoded)
                .into_owned()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        )
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// The same with another value for a field, or without it.
    pub(crate) fn with(&self, name: &str, value: Option<&str>) -> Self {
        let others = self.0.iter().filter(|(found, _)| found != name).cloned();
        Self(others.chain(value.map(|value| (name.to_owned(), value.to_owned()))).collect())
    }

    /// Those with these names.
    pub(crate) fn only(&self, names: &[&str]) -> Self {
        Self(self.0.iter().filter(|(name, _)| names.contains(&name.as_str())).cloned().collect())
    }

    /// A path with these fields as its query.
    pub(crate) fn at(&self, path: &str) -> String {
        match form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.0).finish() {
            query if query.is_empty() => path.to_owned(),
            query => format!("{path}?{query}"),
        }
    }
}
