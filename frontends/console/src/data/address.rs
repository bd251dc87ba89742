//! The address of a file or a folder in a bucket, and who may use it. The rights are those of S3's front, except that the
//! store's own objects are never offered.

use api::caller::Role;
use api::records::{DEFAULT_PROJECT, place};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Bucket, Project};
use coordinator_core::rights::{Action, project_of_address};
use store::buckets::{OWN, default_uri, in_store, is_path};
use store::objects::Content;

use crate::page::{Problem, Result};
use crate::visit::{Fields, Visit};

pub(crate) const PATH: &str = "/data";
const SCHEME: &str = "s3://";
/// Where the files of a project are uploaded, unless the user opens another folder.
const HOME: &str = "data/";
/// Leaves room for what a name of a job or an endpoint gets appended.
const NAME_CHARS_MAX: usize = 30;

/// That of a folder ends with a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address(String);

impl Address {
    pub(super) fn parse(uri: &str) -> Result<Self> {
        let path = uri.strip_prefix(SCHEME).unwrap_or_default();
        let bucket = path.split('/').next().unwrap_or_default();
        let is_plain = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
        if !is_path(path.strip_suffix('/').unwrap_or(path))
            || path.contains('\0')
            || bucket.starts_with('.')
            || !bucket.chars().all(is_plain)
        {
            return Err(Problem::invalid(format!(
                "found `{uri:.200}`, expected an address such as s3://bucket/folder/file.csv, without `//`, `.` or `..`"
            )));
        }
        Ok(Self(if path == bucket { format!("{uri}/") } else { uri.to_owned() }))
    }

    /// The file that the request names, if the visitor has this role for it.
    pub(crate) async fn file(visit: &Visit, role: Role) -> Result<Self> {
        let file = Self::parse(visit.query.get("uri").unwrap_or_default())?;
        if file.is_folder() {
            return Err(Problem::invalid(format!(
                "`{:.200}` is a folder, expected a file",
                file.0
            )));
        }
        file.allow(visit, role).await?;
        Ok(file)
    }

    /// The folder for the uploads of the visitor's project.
    pub(super) fn home(visit: &Visit) -> Result<Self> {
        let (rights, own) = (visit.pass.rights(), own_project(visit));
        // A user with several projects may have chosen none.
        let first = rights.roles.keys().next().filter(|_| !rights.has(Role::Viewer, own));
        Self::parse(&files(visit, first.map_or(own, String::as_str), HOME))
    }

    /// The folders at which the visitor can begin: those of projects, and buckets.
    pub(super) fn places(visit: &Visit) -> Result<Vec<Self>> {
        let records = visit.pass.records();
        let ids = |kind| Vec::from_iter(records.live(kind, "").map(|(key, _)| key.id.clone()));
        let mut all = vec![files(visit, DEFAULT_PROJECT, HOME), files(visit, DEFAULT_PROJECT, "")];
        all.extend(ids(Project::NAME).iter().map(|project| files(visit, project, "")));
        let buckets = visit.options.objects.buckets()?.unwrap_or_else(|| ids(Bucket::NAME));
        all.extend(buckets.iter().map(|name| format!("{SCHEME}{name}/")));
        let mut places = vec![Self::home(visit)?];
        for place in all.iter().filter_map(|uri| Self::parse(uri).ok()) {
            if place.may(visit, Role::Viewer) && !places.contains(&place) {
                places.push(place);
            }
        }
        Ok(places)
    }

    pub(crate) fn uri(&self) -> &str {
        &self.0
    }

    pub(super) fn is_folder(&self) -> bool {
        self.0.ends_with('/')
    }

    fn bucket(&self) -> &str {
        self.0[SCHEME.len()..].split('/').next().unwrap_or_default()
    }

    /// Its last part.
    pub(crate) fn name(&self) -> &str {
        self.0.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }

    /// A valid name for what is made from this file.
    pub(crate) fn suggested_name(&self) -> String {
        let stem = self.name().split('.').find(|it| !it.is_empty()).unwrap_or_default();
        let words = stem.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let name = Vec::from_iter(words).join("-").to_ascii_lowercase();
        let name = name[..name.len().min(NAME_CHARS_MAX)].trim_end_matches('-');
        if name.parse::<api::Name>().is_ok() { name.to_owned() } else { "table".to_owned() }
    }

    /// Only for links: a server can list names that are no valid addresses.
    pub(super) fn join(&self, name: &str) -> Self {
        Self(format!("{}{name}", self.0))
    }

    /// The folders that contain it, from its bucket on.
    pub(super) fn above(&self) -> Vec<Self> {
        let slashes = self.0.trim_end_matches('/').match_indices('/').skip(2);
        slashes.map(|(at, _)| Self(self.0[..=at].to_owned())).collect()
    }

    pub(super) fn fields(&self) -> Fields {
        Fields::default().with("uri", Some(&self.0))
    }

    /// The link to a page about it.
    pub(crate) fn at(&self, path: &str) -> String {
        self.fields().at(path)
    }

    /// The project in which jobs can read it.
    pub(crate) fn project(&self, visit: &Visit) -> String {
        let owner = project_of_address(&visit.pass.records(), &self.0);
        let is_bound = visit.pass.rights().are_roles_on && !owner.is_empty();
        if is_bound { owner } else { own_project(visit).to_owned() }
    }

    /// Why not even an administrator may use it here.
    fn refusal(&self, visit: &Visit) -> Option<String> {
        let all = files(visit, DEFAULT_PROJECT, "");
        if in_store(&visit.options.section.uri, &self.0).is_some() {
            return Some(format!("this is the cluster's store: the files of users are in {all}"));
        }
        // In AWS it may be a stranger's.
        let is_beside = self.bucket() == OWN
            && !all.starts_with(&format!("{SCHEME}{OWN}/"))
            && visit.pass.records().get_live(Bucket::NAME, OWN).is_none();
        is_beside.then(|| format!("a store in S3 has no bucket `{OWN}`: use {all}"))
    }

    /// Whether to offer what needs this role.
    pub(super) fn may(&self, visit: &Visit, role: Role) -> bool {
        let (pass, action) = (&visit.pass, Action::Address(role, &self.0));
        self.refusal(visit).is_none() && pass.rights().allow(&pass.records(), action).is_ok()
    }

    /// Decides, and notes a refusal in the audit log.
    pub(super) async fn allow(&self, visit: &Visit, role: Role) -> Result<()> {
        if let Some(why) = self.refusal(visit) {
            return Err(visit.pass.refuse(&self.0, why).into());
        }
        visit.pass.allow(Action::Address(role, &self.0)).await?;
        // A write would create it, and without an owner.
        let (bucket, known) = (self.bucket(), visit.options.objects.buckets()?);
        if bucket != OWN && known.is_some_and(|all| all.iter().all(|it| it != bucket)) {
            return Err(Problem::missing(format!("the cluster has no bucket `{bucket:.80}`")));
        }
        Ok(())
    }

    /// The size and the content of a file.
    pub(crate) async fn open(&self, visit: &Visit) -> Result<(u64, Content)> {
        visit.options.objects.open(&self.0).await.map_err(|error| match error.is_not_found() {
            true => Problem::missing(format!(
                "there is no file `{:.1000}`; the address of a folder ends with `/`",
                self.0
            )),
            false => error.into(),
        })
    }
}

/// The project of the visitor's new records.
fn own_project(visit: &Visit) -> &str {
    match visit.client.caller().project.as_str() {
        "" => visit.pass.rights().project(),
        chosen => chosen,
    }
}

/// The address of a folder among the files of a project.
fn files(visit: &Visit, project: &str, folder: &str) -> String {
    default_uri(&visit.options.section.uri, &place(project, folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_in_its_bucket() {
        for uri in ["", "/etc", "s3://", "s3://a//", "s3://a/../b", "s3://.uploads/", "s3://a?b/c"]
        {
            assert!(Address::parse(uri).is_err(), "{uri}");
        }
        let file = Address::parse("s3://a/b c/..My Größe (2).csv").expect("valid");
        let above = file.above();
        assert_eq!(Vec::from_iter(above.iter().map(Address::uri)), ["s3://a/", "s3://a/b c/"]);
        assert_eq!(file.suggested_name(), "my-gr-e-2");
        assert_eq!(Address::parse("s3://a").expect("valid"), above[0]);
    }
}
