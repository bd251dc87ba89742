//! Maps an OpenID provider's claims to a user with roles. Only the subject identifies a person,
//! because names can be chosen freely and reused.

use api::Name;
use api::caller::{AuthMethod, Caller, Role};
use api::config::OpenIdSection;
use api::display::truncate;
use api::protocol::command::Precondition;
use api::records::DEFAULT_PROJECT;
use client::ClientError;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::team::{Project, User, UserSpec};
use serde_json::Value;

use super::id_token::Claims;
use crate::session::UnauthenticatedRequest;

/// The claims that supply a new user's name, in order of preference.
const USERNAME_CLAIMS: [&str; 3] = ["preferred_username", "email", "name"];
/// The claims that mark an email address as verified. The first one present wins. Entra ID sends
/// only the second.
pub(super) const EMAIL_VERIFIED_CLAIMS: [&str; 2] = ["email_verified", "xms_edov"];
/// The user that the audit log records for changes made during sign-in.
const AUDIT_ACTOR: &str = "openid";

/// A person's identity, as reported by the provider.
#[derive(Debug)]
pub(super) struct OpenIdIdentity {
    subject: String,
    name: String,
    display_name: String,
    groups: Vec<String>,
    /// With `groups_claim = "email"`, roles are granted by email address. This holds an address
    /// that was ignored because the provider has not verified it.
    unverified_email: Option<String>,
}

/// Looks up a claim by name, falling back to a dotted path such as `realm_access.roles`.
fn find_claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        find_claim(claims.get(first)?.as_object()?, rest)
    })
}

/// Returns `None` if the provider does not report whether the email address is verified.
fn is_email_verified(claims: &Claims) -> Option<bool> {
    let value = EMAIL_VERIFIED_CLAIMS
        .iter()
        .find_map(|name| claims.get(*name).filter(|it| !it.is_null()))?;
    Some(value == true || value == 1 || value == "true" || value == "1")
}

impl OpenIdIdentity {
    /// Returns whether `claims` has enough to name the user and assign roles.
    pub(super) fn has_required_claims(claims: &Claims, config: &OpenIdSection) -> bool {
        let has_groups = find_claim(claims, &config.groups_claim).is_some()
            && (config.groups_claim != "email" || is_email_verified(claims).is_some());
        USERNAME_CLAIMS.iter().any(|name| claims.contains_key(*name))
            && (config.roles.is_empty() || has_groups)
    }

    pub(super) fn from_claims(claims: &Claims, config: &OpenIdSection) -> Result<Self, String> {
        let string_claim =
            |name: &str| claims.get(name).and_then(Value::as_str).filter(|it| !it.is_empty());
        let groups_claim = config.groups_claim.as_str();
        // `_claim_names` lists the claims that the provider did not include in the token.
        if !config.roles.is_empty()
            && find_claim(claims, &format!("_claim_names.{groups_claim}")).is_some()
        {
            return Err(
                "the provider omitted the groups because there are too many: configure it \
                        to send only the groups for this client"
                    .into(),
            );
        }

        let is_unverified = groups_claim == "email" && is_email_verified(claims) != Some(true);
        let groups: &[Value] = match find_claim(claims, groups_claim) {
            // Some providers let people enter any email address.
            _ if is_unverified => &[],
            Some(Value::Array(groups)) => groups.as_slice(),
            Some(group) => std::slice::from_ref(group),
            None => &[],
        };

        let name = USERNAME_CLAIMS.into_iter().find_map(string_claim).unwrap_or_default();
        Ok(Self {
            subject: format!("{} {}", config.issuer, string_claim("sub").unwrap_or_default()),
            name: name.split('@').next().unwrap_or_default().to_lowercase(),
            display_name: truncate(
                string_claim("name").or(string_claim("email")).unwrap_or(name),
                200,
            ),
            groups: groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            unverified_email: string_claim("email")
                .filter(|_| is_unverified)
                .map(|it| truncate(it, 200)),
        })
    }

    /// Builds the user's spec as of this sign-in. If groups grant several roles in a project, the
    /// highest wins.
    fn build_user_spec(
        &self,
        config: &OpenIdSection,
        previous_spec: UserSpec,
        project_exists: impl Fn(&str) -> bool,
    ) -> UserSpec {
        let mut spec = if config.roles.is_empty() { previous_spec } else { UserSpec::default() };
        let grants = self.groups.iter().filter_map(|group| config.roles.get(group)).flatten();
        for (project, role) in grants.filter_map(|text| OpenIdSection::parse_role_grant(text)) {
            if role == Role::Administrator {
                spec.is_administrator = true;
            } else if project_exists(project) {
                let current_role = spec.roles.entry(project.to_owned()).or_insert(role);
                *current_role = role.max(*current_role);
            } else {
                tracing::warn!(project, "openid.roles references a project that does not exist");
            }
        }

        UserSpec { subject: self.subject.clone(), title: self.display_name.clone(), ..spec }
    }

    /// Derives a username that is not taken, adding a number if necessary.
    fn find_unused_name(&self, is_taken: impl Fn(&str) -> bool) -> Option<Name> {
        let words =
            self.name.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let slug = format!("{:.50}", Vec::from_iter(words).join("-"));
        let name = slug.trim_end_matches('-').parse::<Name>().or_else(|_| "user".parse()).ok()?;
        let numbered_names =
            (2..=u64::from(u32::MAX)).map(|number| name.with_number_suffix(number));
        std::iter::once(name.clone()).chain(numbered_names).find(|it| !is_taken(it.as_str()))
    }

    /// Creates or updates the user record. No record is created for a person without a role.
    pub(super) async fn upsert_user(
        &self,
        request: &UnauthenticatedRequest,
    ) -> Result<RecordOf<User>, String> {
        let actor = Caller {
            user: AUDIT_ACTOR.into(),
            auth_method: AuthMethod::Token,
            ..request.anonymous_caller.clone()
        };
        let client = request.options.client.as_caller(actor);
        let result =
            tokio::try_join!(client.all_records::<User>(), client.all_records::<Project>());
        let (users, projects) = result.map_err(|error| error.to_string())?;

        let existing_user = users.iter().find(|user| user.spec.subject == self.subject);
        let project_exists =
            |name: &str| name == DEFAULT_PROJECT || projects.iter().any(|it| it.id == name);
        let mut spec = self.build_user_spec(
            &request.options.openid,
            existing_user.map(|it| it.spec.clone()).unwrap_or_default(),
            project_exists,
        );

        let has_role = spec.is_administrator || !spec.roles.is_empty();
        let (name, expected) = match existing_user {
            Some(user) if user.spec == spec && has_role => return Ok(user.clone()),
            Some(user) if user.spec != spec => {
                (user.name.clone(), Precondition::Revision(user.revision))
            }
            None if has_role => {
                let name = self.find_unused_name(|name| {
                    name == AUDIT_ACTOR || users.iter().any(|it| it.id == name)
                });
                (name.ok_or("no name is available")?, Precondition::Absent)
            }
            _ => return Err(self.no_role_message(&request.options.openid)),
        };

        // Store the spec even if it has no role left, so that the user's keys and other sessions
        // lose access too.
        let user = client.apply::<User>(name.clone(), &spec, Default::default(), expected).await;

        // While roles are off, the leader refuses a first member. A former administrator must still
        // lose their access.
        let was_administrator = existing_user.is_some_and(|user| user.spec.is_administrator);
        let is_refused = matches!(user, Err(ClientError::Conflict(_)));
        if is_refused && was_administrator && !spec.is_administrator {
            spec.roles.clear();
            let demotion = client.apply::<User>(name, &spec, Default::default(), expected);
            demotion.await.map_err(|error| error.to_string())?;
        }

        let user = user.map_err(|error| error.to_string())?;
        if has_role { Ok(user) } else { Err(self.no_role_message(&request.options.openid)) }
    }

    fn no_role_message(&self, config: &OpenIdSection) -> String {
        let hint = match (config.roles.is_empty(), self.groups.is_empty()) {
            (true, _) => {
                format!("an administrator can add a user with the subject `{}`", self.subject)
            }
            (false, true) => match &self.unverified_email {
                Some(email) => format!(
                    "the provider does not say that `{email}` is verified: configure it to send \
                     the claim `email_verified`, or with Entra ID the optional claim `xms_edov`"
                ),
                None => {
                    format!("the provider sent no group in the claim `{}`", config.groups_claim)
                }
            },
            (false, false) => {
                format!(
                    "openid.roles assigns no role to the groups {}",
                    truncate(&self.groups.join(", "), 500)
                )
            }
        };
        format!("`{}` has no role here; {hint}", self.display_name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn email_without_verified_claim_is_incomplete_and_named_in_error() {
        let config = "groups_claim = 'email'\n[roles]\n'a@b' = ['administrator']";
        let config: OpenIdSection = toml::from_str(config).expect("a section");
        let mut claims = json!({ "email": "a@b" }).as_object().expect("claims").clone();
        assert!(!OpenIdIdentity::has_required_claims(&claims, &config));
        let message = OpenIdIdentity::from_claims(&claims, &config)
            .expect("a person")
            .no_role_message(&config);
        assert!(
            message.contains("`a@b` is verified") && message.contains("`xms_edov`"),
            "{message}"
        );

        claims.insert("xms_edov".into(), false.into());
        assert!(OpenIdIdentity::has_required_claims(&claims, &config));
    }

    #[test]
    fn groups_replace_the_roles_and_a_taken_name_gets_a_number() {
        let roles = "[roles]\na = ['x=viewer', 'gone=member']\nb = ['x=approver']\n'a@b' = ['administrator']";
        let previous_spec = UserSpec { is_administrator: true, ..UserSpec::default() };
        for (groups_claim, claims, expected) in [
            ("groups", json!({ "groups": ["b", "a", "c"] }), "approver of x"),
            ("realm.roles", json!({ "realm": { "roles": "a" } }), "viewer of x"),
            ("groups", json!({}), "no role"),
            ("email", json!({ "email": "a@b" }), "no role"),
            ("email", json!({ "email": "a@b", "email_verified": true }), "administrator"),
            ("email", json!({ "email": "a@b", "xms_edov": true }), "administrator"),
            ("email", json!({ "email": "a@b", "xms_edov": "1" }), "administrator"),
            ("email", json!({ "email": "a@b", "xms_edov": "0" }), "no role"),
            ("email", json!({ "email": "a@b", "email_verified": false, "xms_edov": 1 }), "no role"),
        ] {
            let config = toml::from_str(&format!("groups_claim = '{groups_claim}'\n{roles}"))
                .expect("a section");
            let identity =
                OpenIdIdentity::from_claims(claims.as_object().expect("claims"), &config)
                    .expect("a person");
            assert_eq!(
                identity.build_user_spec(&config, previous_spec.clone(), |it| it == "x").summary(),
                expected
            );
            assert!(
                identity
                    .build_user_spec(&OpenIdSection::default(), previous_spec.clone(), |_| true)
                    .is_administrator
            );
        }

        for (username, expected) in
            [("Ann.Lee@example.org", "ann-lee"), ("ANN", "ann-2"), ("李", "user")]
        {
            let claims = json!({ "preferred_username": username });
            let identity = OpenIdIdentity::from_claims(
                claims.as_object().expect("claims"),
                &OpenIdSection::default(),
            );
            let name = identity.expect("a person").find_unused_name(|name| name == "ann");
            assert_eq!(name.expect("a name").as_str(), expected);
        }
    }
}
