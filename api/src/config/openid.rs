//! The section `[openid]` of cluster.toml.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::caller::Role;
use crate::ids::{Name, Secret};
use crate::units::Span;

/// Sign-in to the console with OpenID Connect. The same on all coordinators.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OpenIdSection {
    /// The provider, exactly as it names itself, such as `https://id.example.org/realms/lab`; empty: there is none.
    pub issuer: String,
    /// The name under which the console is registered there.
    pub client_id: String,
    /// Its secret; without this line, it is a public client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<Secret>,
    /// The authority of the provider's certificate; empty: those that this host trusts.
    pub ca: PathBuf,
    /// The address of the console, such as `https://ml.example.org`; empty: the one that the browser has opened.
    pub console_url: String,
    /// What is asked for besides `openid`.
    pub scopes: Vec<String>,
    /// The claim that lists a person's groups.
    pub groups_claim: String,
    /// How long a session lasts.
    pub session: Span,
    /// The roles of each group: `PROJECT=ROLE` or `administrator`. If there are any, each sign-in replaces the user's roles.
    pub roles: BTreeMap<String, Vec<String>>,
}

impl Default for OpenIdSection {
    fn default() -> Self {
        let (issuer, client_id, client_secret, ca, console_url, roles) = Default::default();
        Self {
            issuer,
            client_id,
            client_secret,
            ca,
            console_url,
            scopes: vec!["profile".into(), "email".into()],
            groups_claim: "groups".into(),
            session: Span::seconds(12 * 3_600),
            roles,
        }
    }
}

impl OpenIdSection {
    /// Whether it has the defaults. Then it is not written, so earlier releases can read the file.
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Reads one of the roles of a group. The project of an administrator is empty.
    pub fn grant(text: &str) -> Option<(&str, Role)> {
        let (project, role) = text.split_once('=').unwrap_or(("", text));
        let (project, role) = (project.trim(), role.trim().parse::<Role>().ok()?);
        let fits = match role {
            Role::Administrator => project.is_empty(),
            _ => project.parse::<Name>().is_ok(),
        };
        fits.then_some((project, role))
    }

    /// Whether nobody on the network can read or change what is sent to an address.
    pub fn is_safe(url: &str) -> bool {
        let uri = url.parse::<tonic::transport::Uri>().unwrap_or_default();
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_here =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
        !url.contains(['@', '\\'])
            && (uri.scheme_str() == Some("https") || (uri.scheme_str() == Some("http") && is_here))
    }

    /// A mistake in this section.
    pub(super) fn mistake(&self) -> Option<String> {
        let Self { issuer, console_url, .. } = self;
        let has_path = console_url.trim_end_matches('/').matches('/').count() > 2;
        if self.is_unused() {
            return None;
        }
        Some(if !Self::is_safe(issuer) {
            format!(
                "openid.issuer = {issuer:?}: expected an address with https, or with http on loopback"
            )
        } else if self.client_id.is_empty() {
            "openid.client_id is empty: register the console at the provider, and enter its id"
                .into()
        } else if !console_url.is_empty() && (has_path || !Self::is_safe(console_url)) {
            format!(
                "openid.console_url = {console_url:?}: expected an address without a path, such as \"https://ml.example.org\""
            )
        } else if !(60..=30 * 86_400).contains(&self.session.0.as_secs()) {
            format!("openid.session = \"{}\": expected 1m to 30d", self.session)
        } else {
            let wrong = self.roles.values().flatten().find(|text| Self::grant(text).is_none())?;
            format!(
                "openid.roles has {wrong:?}: expected \"administrator\", or a project and viewer, member or approver, \
                 such as \"vision=member\""
            )
        })
    }
}
