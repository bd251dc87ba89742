//! Bucket URIs and their access checks for the Data page. Permissions match the S3 frontend's,
//! except that the store's internal objects are never exposed.

use api::caller::Role;
use api::records::{DEFAULT_PROJECT, project_folder};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Bucket, Project};
use coordinator_core::permissions::{AccessRequest, project_of_uri};
use store::buckets::{DEFAULT_BUCKET, default_uri, internal_key, is_valid_path};
use store::objects::ContentStream;

use crate::context::{FormFields, RequestContext};
use crate::page::{PageError, Result};

pub(crate) const DATA_PATH: &str = "/data";
const SCHEME: &str = "s3://";
/// The default folder for a project's uploads.
const UPLOAD_FOLDER: &str = "data/";
/// Leaves space for the suffixes that are added to job and endpoint names.
const MAX_SUGGESTED_NAME_CHARS: usize = 30;

/// The `s3://` URI of a file or folder. Folder URIs end in a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DataUri(String);

impl DataUri {
    pub(super) fn parse(uri: &str) -> Result<Self> {
        let path = uri.strip_prefix(SCHEME).unwrap_or_default();
        let bucket = path.split('/').next().unwrap_or_default();
        let is_bucket_char = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
        if !is_valid_path(path.strip_suffix('/').unwrap_or(path))
            || path.contains('\0')
            || bucket.starts_with('.')
            || !bucket.chars().all(is_bucket_char)
        {
            return Err(PageError::invalid(format!(
                "found `{uri:.200}`, expected a URI such as s3://bucket/folder/file.csv, without `//`, `.` or `..`"
            )));
        }

        Ok(Self(if path == bucket { format!("{uri}/") } else { uri.to_owned() }))
    }

    /// Returns the file in the request's `uri` parameter, if the user has `role` for it.
    pub(crate) async fn authorized_file(context: &RequestContext, role: Role) -> Result<Self> {
        let file = Self::parse(context.query.get("uri").unwrap_or_default())?;
        if file.is_folder() {
            return Err(PageError::invalid(format!(
                "`{:.200}` is a folder, expected a file",
                file.0
            )));
        }

        file.authorize(context, role).await?;
        Ok(file)
    }

    /// Returns the default upload folder of the user's project.
    pub(super) fn upload_folder(context: &RequestContext) -> Result<Self> {
        let permissions = context.authorization.permissions();
        let project = current_project(context);
        // A user with several projects may not have selected one. If the user cannot view the
        // current project, use their first project.
        let fallback_project = permissions
            .roles
            .keys()
            .next()
            .filter(|_| !permissions.has_role(Role::Viewer, project));
        Self::parse(&project_folder_uri(
            context,
            fallback_project.map_or(project, String::as_str),
            UPLOAD_FOLDER,
        ))
    }

    /// Returns the project folders and buckets that the user can start browsing from.
    pub(super) fn shortcuts(context: &RequestContext) -> Result<Vec<Self>> {
        let records = context.authorization.records();
        let record_ids =
            |kind| Vec::from_iter(records.list_live(kind, "").map(|(key, _)| key.id.clone()));
        let mut candidates = vec![
            project_folder_uri(context, DEFAULT_PROJECT, UPLOAD_FOLDER),
            project_folder_uri(context, DEFAULT_PROJECT, ""),
        ];
        candidates.extend(
            record_ids(Project::NAME)
                .iter()
                .map(|project| project_folder_uri(context, project, "")),
        );
        let buckets = context
            .options
            .objects
            .local_bucket_names()?
            .unwrap_or_else(|| record_ids(Bucket::NAME));
        candidates.extend(buckets.iter().map(|name| format!("{SCHEME}{name}/")));

        let mut shortcuts = vec![Self::upload_folder(context)?];
        for shortcut in candidates.iter().filter_map(|uri| Self::parse(uri).ok()) {
            if shortcut.is_allowed(context, Role::Viewer) && !shortcuts.contains(&shortcut) {
                shortcuts.push(shortcut);
            }
        }
        Ok(shortcuts)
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

    /// Returns the last path component.
    pub(crate) fn name(&self) -> &str {
        self.0.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }

    /// Derives a valid resource name from the file name.
    pub(crate) fn suggested_name(&self) -> String {
        let stem = self.name().split('.').find(|it| !it.is_empty()).unwrap_or_default();
        let words = stem.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let name = Vec::from_iter(words).join("-").to_ascii_lowercase();
        let name = name[..name.len().min(MAX_SUGGESTED_NAME_CHARS)].trim_end_matches('-');
        if name.parse::<api::Name>().is_ok() { name.to_owned() } else { "table".to_owned() }
    }

    /// Appends `name` without validation, because an S3 listing can contain names that `parse`
    /// would reject. Use the result only for links.
    pub(super) fn join(&self, name: &str) -> Self {
        Self(format!("{}{name}", self.0))
    }

    /// Returns the enclosing folders, starting with the bucket.
    pub(super) fn ancestors(&self) -> Vec<Self> {
        // Skip the two slashes of `s3://`.
        let slashes = self.0.trim_end_matches('/').match_indices('/').skip(2);
        slashes.map(|(index, _)| Self(self.0[..=index].to_owned())).collect()
    }

    pub(super) fn to_query(&self) -> FormFields {
        FormFields::default().with("uri", Some(&self.0))
    }

    /// Returns a link to the page at `path` for this URI.
    pub(crate) fn link_to(&self, path: &str) -> String {
        self.to_query().to_url(path)
    }

    /// Returns the project whose jobs can read this URI.
    pub(crate) fn project(&self, context: &RequestContext) -> String {
        let owner = project_of_uri(&context.authorization.records(), &self.0);
        let must_use_owner = context.authorization.permissions().are_roles_on && !owner.is_empty();
        if must_use_owner { owner } else { current_project(context).to_owned() }
    }

    /// Returns the reason, if any, that not even an administrator may use this URI here.
    fn forbidden_reason(&self, context: &RequestContext) -> Option<String> {
        let files_root = project_folder_uri(context, DEFAULT_PROJECT, "");
        if internal_key(&context.options.store_config.uri, &self.0).is_some() {
            return Some(format!(
                "this is the cluster's store: the files of users are in {files_root}"
            ));
        }

        // AWS bucket names are global, so a bucket with the default name may belong to another
        // account.
        let is_unclaimed_default_bucket = self.bucket() == DEFAULT_BUCKET
            && !files_root.starts_with(&format!("{SCHEME}{DEFAULT_BUCKET}/"))
            && context.authorization.records().get_live(Bucket::NAME, DEFAULT_BUCKET).is_none();
        is_unclaimed_default_bucket
            .then(|| format!("a store in S3 has no bucket `{DEFAULT_BUCKET}`: use {files_root}"))
    }

    /// Returns whether the user has `role` for this URI, to decide which controls to show.
    pub(super) fn is_allowed(&self, context: &RequestContext, role: Role) -> bool {
        let authorization = &context.authorization;
        let action = AccessRequest::Uri(role, &self.0);
        self.forbidden_reason(context).is_none()
            && authorization.permissions().authorize(&authorization.records(), action).is_ok()
    }

    /// Checks that the user has `role` for this URI, recording a rejection in the audit log.
    pub(super) async fn authorize(&self, context: &RequestContext, role: Role) -> Result<()> {
        if let Some(reason) = self.forbidden_reason(context) {
            return Err(context.authorization.reject(&self.0, reason).into());
        }
        context.authorization.authorize(AccessRequest::Uri(role, &self.0)).await?;

        // Reject unknown buckets, because a write would create one without an owner.
        let bucket = self.bucket();
        let local_buckets = context.options.objects.local_bucket_names()?;
        if bucket != DEFAULT_BUCKET
            && local_buckets.is_some_and(|names| names.iter().all(|it| it != bucket))
        {
            return Err(PageError::not_found(format!("the cluster has no bucket `{bucket:.80}`")));
        }
        Ok(())
    }

    /// Returns a file's size and content.
    pub(crate) async fn open(&self, context: &RequestContext) -> Result<(u64, ContentStream)> {
        context.options.objects.open(&self.0).await.map_err(|error| match error.is_not_found() {
            true => PageError::not_found(format!(
                "there is no file `{:.1000}`; a folder URI ends with `/`",
                self.0
            )),
            false => error.into(),
        })
    }
}

/// Returns the project that the user's new records go to.
fn current_project(context: &RequestContext) -> &str {
    match context.client.caller().project.as_str() {
        "" => context.authorization.permissions().project(),
        selected_project => selected_project,
    }
}

/// Returns the URI of `folder` within a project's files.
fn project_folder_uri(context: &RequestContext, project: &str, folder: &str) -> String {
    default_uri(&context.options.store_config.uri, &project_folder(project, folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_cannot_escape_their_bucket() {
        for uri in ["", "/etc", "s3://", "s3://a//", "s3://a/../b", "s3://.uploads/", "s3://a?b/c"]
        {
            assert!(DataUri::parse(uri).is_err(), "{uri}");
        }

        let file = DataUri::parse("s3://a/b c/..My Größe (2).csv").expect("valid");
        let ancestors = file.ancestors();
        assert_eq!(Vec::from_iter(ancestors.iter().map(DataUri::uri)), ["s3://a/", "s3://a/b c/"]);
        assert_eq!(file.suggested_name(), "my-gr-e-2");
        assert_eq!(DataUri::parse("s3://a").expect("valid"), ancestors[0]);
    }
}
