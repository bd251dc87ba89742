//! The `[openid]` section of cluster.toml.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::caller::Role;
use crate::ids::{Name, Secret};
use crate::units::TimeSpan;

/// Console sign-in with OpenID Connect. Must be the same on all coordinators.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OpenIdSection {
    /// The provider's exact issuer URL, such as `https://id.example.org/realms/lab`. Empty if there
    /// is no provider.
    pub issuer: String,
    /// The client id under which the console is registered with the provider.
    pub client_id: String,
    /// The client secret. Without one, the console is a public client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<Secret>,
    /// The CA of the provider's certificate. Defaults to the CAs that this host trusts.
    pub ca: PathBuf,
    /// The console's URL, such as `https://ml.example.org`. Defaults to the URL that the browser
    /// opened.
    pub console_url: String,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// The claim that lists a person's groups.
    pub groups_claim: String,
    /// How long a session lasts.
    pub session: TimeSpan,
    /// The roles of each group: `PROJECT=ROLE` or `administrator`. If this table is not empty, each
    /// sign-in replaces the user's roles with those of the user's groups.
    pub roles: BTreeMap<String, Vec<String>>,
}

impl Default for OpenIdSection {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            client_id: String::new(),
            client_secret: None,
            ca: PathBuf::new(),
            console_url: String::new(),
            scopes: vec!["profile".into(), "email".into()],
            groups_claim: "groups".into(),
            session: TimeSpan::seconds(12 * 3_600),
            roles: BTreeMap::new(),
        }
    }
}

impl OpenIdSection {
    /// Returns whether the section has only defaults. It is then not serialized, so that earlier
    /// releases can read the file.
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Parses `PROJECT=ROLE` or `administrator`. For an administrator, the returned project is
    /// empty.
    pub fn parse_role_grant(text: &str) -> Option<(&str, Role)> {
        let (project, role) = text.split_once('=').unwrap_or(("", text));
        let project = project.trim();
        let role = role.trim().parse::<Role>().ok()?;
        let is_valid = match role {
            Role::Administrator => project.is_empty(),
            _ => project.parse::<Name>().is_ok(),
        };
        is_valid.then_some((project, role))
    }

    /// Returns whether traffic to a URL is safe from eavesdropping and tampering: HTTPS, or HTTP on
    /// loopback.
    pub fn is_secure_url(url: &str) -> bool {
        let uri = url.parse::<tonic::transport::Uri>().unwrap_or_default();
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
        !url.contains(['@', '\\'])
            && (uri.scheme_str() == Some("https")
                || (uri.scheme_str() == Some("http") && is_loopback))
    }

    /// Returns an error message if this section is invalid.
    pub(super) fn validation_error(&self) -> Option<String> {
        let Self { issuer, console_url, .. } = self;
        // The first two slashes belong to `://`.
        let has_path = console_url.trim_end_matches('/').matches('/').count() > 2;
        if self.is_unused() {
            return None;
        }

        Some(if !Self::is_secure_url(issuer) {
            format!(
                "openid.issuer = {issuer:?}: expected an address with https, or with http on loopback"
            )
        } else if self.client_id.is_empty() {
            "openid.client_id is empty: register the console with the provider and set its client id"
                .into()
        } else if !console_url.is_empty() && (has_path || !Self::is_secure_url(console_url)) {
            format!(
                "openid.console_url = {console_url:?}: expected an address without a path, such as \"https://ml.example.org\""
            )
        } else if !(60..=30 * 86_400).contains(&self.session.0.as_secs()) {
            format!("openid.session = \"{}\": expected 1m to 30d", self.session)
        } else {
            let invalid_grant = self
                .roles
                .values()
                .flatten()
                .find(|text| Self::parse_role_grant(text).is_none())?;
            format!(
                "openid.roles has {invalid_grant:?}: expected \"administrator\", or a project and viewer, member or approver, \
                 such as \"vision=member\""
            )
        })
    }
}
