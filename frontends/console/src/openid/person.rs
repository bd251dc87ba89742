//! From the claims of a provider to a user with roles. Only the subject identifies a person: names can be chosen and reused.

use api::Name;
use api::caller::{Caller, Proof, Role};
use api::config::OpenIdSection;
use api::protocol::command::Expected;
use api::records::DEFAULT_PROJECT;
use api::shown::clip;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::team::{Project, User, UserSpec};
use serde_json::Value;

use super::id_token::Claims;
use crate::session::Arrival;

/// The claims from which a new user gets its name, in this order.
const NAMES: [&str; 3] = ["preferred_username", "email", "name"];
/// The claims that say whether an address is verified. The first that is there counts. Entra ID has only the second.
pub(super) const VERIFIED: [&str; 2] = ["email_verified", "xms_edov"];
/// Who changes users, in the audit log.
const ACTOR: &str = "openid";

/// What the provider says about a person.
#[derive(Debug)]
pub(super) struct Person {
    subject: String,
    name: String,
    title: String,
    groups: Vec<String>,
    /// The address that would be its group if the provider had verified it.
    unverified: Option<String>,
}

/// A claim by its name, or else by a path such as `realm_access.roles`.
fn claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        claim(claims.get(first)?.as_object()?, rest)
    })
}

/// `None`: the provider does not say.
fn is_verified(claims: &Claims) -> Option<bool> {
    let said = VERIFIED.iter().find_map(|name| claims.get(*name).filter(|it| !it.is_null()))?;
    Some(said == true || said == 1 || said == "true" || said == "1")
}

impl Person {
    /// Whether no more claims are needed.
    pub(super) fn is_complete(claims: &Claims, section: &OpenIdSection) -> bool {
        let has_groups = claim(claims, &section.groups_claim).is_some()
            && (section.groups_claim != "email" || is_verified(claims).is_some());
        NAMES.iter().any(|name| claims.contains_key(*name))
            && (section.roles.is_empty() || has_groups)
    }

    pub(super) fn of(claims: &Claims, section: &OpenIdSection) -> Result<Self, String> {
        let text =
            |name: &str| claims.get(name).and_then(Value::as_str).filter(|it| !it.is_empty());
        let of_groups = section.groups_claim.as_str();
        if !section.roles.is_empty()
            && claim(claims, &format!("_claim_names.{of_groups}")).is_some()
        {
            return Err("the provider has left out the groups, because there are too many: let it send only those \
                        of this client"
                .into());
        }
        let is_unverified = of_groups == "email" && is_verified(claims) != Some(true);
        let groups: &[Value] = match claim(claims, of_groups) {
            // Some providers let people enter any address.
            _ if is_unverified => &[],
            Some(Value::Array(groups)) => groups.as_slice(),
            Some(group) => std::slice::from_ref(group),
            None => &[],
        };
        let name = NAMES.into_iter().find_map(text).unwrap_or_default();
        Ok(Self {
            subject: format!("{} {}", section.issuer, text("sub").unwrap_or_default()),
            name: name.split('@').next().unwrap_or_default().to_lowercase(),
            title: clip(text("name").or(text("email")).unwrap_or(name), 200),
            groups: groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            unverified: text("email").filter(|_| is_unverified).map(|it| clip(it, 200)),
        })
    }

    /// Its user after this sign-in. Of several roles in a project, the highest holds.
    fn spec(
        &self,
        section: &OpenIdSection,
        former: UserSpec,
        exists: impl Fn(&str) -> bool,
    ) -> UserSpec {
        let mut spec = if section.roles.is_empty() { former } else { UserSpec::default() };
        let grants = self.groups.iter().filter_map(|group| section.roles.get(group)).flatten();
        for (project, role) in grants.filter_map(|text| OpenIdSection::grant(text)) {
            if role == Role::Administrator {
                spec.is_administrator = true;
            } else if exists(project) {
                let own = spec.roles.entry(project.to_owned()).or_insert(role);
                *own = role.max(*own);
            } else {
                tracing::warn!(project, "openid.roles names a project that does not exist");
            }
        }
        UserSpec { subject: self.subject.clone(), title: self.title.clone(), ..spec }
    }

    /// A name that no other user has.
    fn free_name(&self, is_taken: impl Fn(&str) -> bool) -> Option<Name> {
        let words =
            self.name.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let joined = format!("{:.50}", Vec::from_iter(words).join("-"));
        let name = joined.trim_end_matches('-').parse::<Name>().or_else(|_| "user".parse()).ok()?;
        let numbered = (2..=u64::from(u32::MAX)).map(|number| name.numbered(number));
        std::iter::once(name.clone()).chain(numbered).find(|it| !is_taken(it.as_str()))
    }

    /// Creates or updates its user. A person without a role gets none.
    pub(super) async fn enrol(&self, arrival: &Arrival) -> Result<RecordOf<User>, String> {
        let actor = Caller { user: ACTOR.into(), proof: Proof::Token, ..arrival.unknown.clone() };
        let client = arrival.options.client.as_caller(actor);
        let listed = tokio::try_join!(client.all::<User>(), client.all::<Project>());
        let (users, projects) = listed.map_err(|error| error.to_string())?;
        let known = users.iter().find(|user| user.spec.subject == self.subject);
        let exists =
            |name: &str| name == DEFAULT_PROJECT || projects.iter().any(|it| it.id == name);
        let spec = self.spec(
            &arrival.options.openid,
            known.map(|it| it.spec.clone()).unwrap_or_default(),
            exists,
        );
        let has_role = spec.is_administrator || !spec.roles.is_empty();
        let (name, expected) = match known {
            Some(user) if user.spec == spec && has_role => return Ok(user.clone()),
            Some(user) if user.spec != spec => {
                (user.name.clone(), Expected::Revision(user.revision))
            }
            None if has_role => {
                let name =
                    self.free_name(|name| name == ACTOR || users.iter().any(|it| it.id == name));
                (name.ok_or("no name is free")?, Expected::Absent)
            }
            _ => return Err(self.no_role(&arrival.options.openid)),
        };
        // Also when the last role is lost: that must reach the user's keys and other sessions.
        let user = client.apply::<User>(name, &spec, Default::default(), expected).await;
        let user = user.map_err(|error| error.to_string())?;
        if has_role { Ok(user) } else { Err(self.no_role(&arrival.options.openid)) }
    }

    fn no_role(&self, section: &OpenIdSection) -> String {
        let how = match (section.roles.is_empty(), self.groups.is_empty()) {
            (true, _) => {
                format!("an administrator can add a user with the subject `{}`", self.subject)
            }
            (false, true) => match &self.unverified {
                Some(address) => format!(
                    "the provider does not say that `{address}` is verified: let it send the claim `email_verified`, or \
                     with Entra ID the optional claim `xms_edov`"
                ),
                None => {
                    format!("the provider names no group in the claim `{}`", section.groups_claim)
                }
            },
            (false, false) => {
                format!(
                    "openid.roles gives none to the groups {}",
                    clip(&self.groups.join(", "), 500)
                )
            }
        };
        format!("`{}` has no role here; {how}", self.title)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_without_a_verdict_is_asked_about_and_then_named() {
        let section = "groups_claim = 'email'\n[roles]\n'a@b' = ['administrator']";
        let section: OpenIdSection = toml::from_str(section).expect("a section");
        let mut claims = json!({ "email": "a@b" }).as_object().expect("claims").clone();
        assert!(!Person::is_complete(&claims, &section));
        let told = Person::of(&claims, &section).expect("a person").no_role(&section);
        assert!(told.contains("`a@b` is verified") && told.contains("`xms_edov`"), "{told}");
        claims.insert("xms_edov".into(), false.into());
        assert!(Person::is_complete(&claims, &section));
    }

    #[test]
    fn groups_replace_the_roles_and_a_taken_name_gets_a_number() {
        let roles = "[roles]\na = ['x=viewer', 'gone=member']\nb = ['x=approver']\n'a@b' = ['administrator']";
        let former = UserSpec { is_administrator: true, ..UserSpec::default() };
        for (of_groups, claims, expected) in [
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
            let section = toml::from_str(&format!("groups_claim = '{of_groups}'\n{roles}"))
                .expect("a section");
            let person =
                Person::of(claims.as_object().expect("claims"), &section).expect("a person");
            assert_eq!(person.spec(&section, former.clone(), |it| it == "x").summary(), expected);
            assert!(
                person.spec(&OpenIdSection::default(), former.clone(), |_| true).is_administrator
            );
        }
        for (given, expected) in
            [("Ann.Lee@example.org", "ann-lee"), ("ANN", "ann-2"), ("李", "user")]
        {
            let claims = json!({ "preferred_username": given });
            let person = Person::of(claims.as_object().expect("claims"), &OpenIdSection::default());
            let name = person.expect("a person").free_name(|name| name == "ann");
            assert_eq!(name.expect("a name").as_str(), expected);
        }
    }
}
