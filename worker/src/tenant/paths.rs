//! Checks that the paths and buckets a task uses belong to its project.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use api::protocol::session::Assignment;
use api::protocol::tenant::AccessScope;
use store::access_scope::{check_uri, folder_uri, resolve_symlinks};

/// Splits a path in the store folder into its key components. Returns an empty list for a path
/// outside the store.
fn key_parts<'a>(path: &'a Path, store: Option<&Path>) -> Vec<&'a str> {
    let key = store.and_then(|store| path.strip_prefix(store).ok());
    let key = key.filter(|key| key.components().all(|part| matches!(part, Component::Normal(_))));
    key.into_iter().flatten().map(|part| part.to_str().unwrap_or_default()).collect()
}

/// Returns whether a path is a pipeline step's output in the store. The leader has already checked
/// who owns the pipeline.
fn is_stored_output(path: &Path, store: Option<&Path>) -> bool {
    matches!(key_parts(path, store)[..], ["pipelines", _, "runs", _, ..])
}

/// Returns whether a path is a step's output or a model in the store. The leader has already
/// checked their owners.
pub(crate) fn is_stored_data(path: &Path, store: Option<&Path>) -> bool {
    is_stored_output(path, store)
        || matches!(key_parts(path, store)[..], ["jobs", _, "model", ..] | ["imported", _, ..])
}

/// Returns the local paths that a rank or replica uses. User programs open their paths themselves.
pub(super) fn assignment_paths(assignment: &Assignment, store: Option<&Path>) -> Vec<PathBuf> {
    let uris: Vec<String> = match assignment {
        Assignment::Train(train) => train.spec.channel_uris().into_values().collect(),
        Assignment::Serve(serve) => {
            let batch =
                serve.transform_shard.iter().flat_map(|it| [&it.batch.data, &it.batch.output]);
            serve.model.multi_model_uris().map(str::to_owned).chain(batch.cloned()).collect()
        }
        Assignment::Command(_) => Vec::new(),
    };

    // A batch transform also writes to its paths, so model paths are not exempt from the check for
    // it.
    let is_checked_by_leader = match assignment {
        Assignment::Train(_) => is_stored_data,
        _ => is_stored_output,
    };
    let paths = uris.iter().filter_map(|uri| uri.strip_prefix("file://").map(PathBuf::from));
    paths.filter(|path| !is_checked_by_leader(path, store)).collect()
}

/// Rejects a path unless everything under it, including all symlink targets, belongs to the
/// project.
pub(super) fn check_tree(access_scope: &AccessScope, path: &Path) -> io::Result<()> {
    let mut links = vec![path.to_owned()];
    let mut visited = BTreeSet::new();
    while let Some(link) = links.pop() {
        check_uri(access_scope, &format!("file://{}", link.display())).map_err(io::Error::other)?;
        let uri_prefix = folder_uri(&link);
        if let Some(denied_path) =
            access_scope.denied.iter().find(|denied| denied.starts_with(&uri_prefix))
        {
            let link = link.display();
            let denied_path = denied_path.trim_start_matches("file://");
            let message = format!(
                "`{link}` contains the cluster's own `{denied_path}`: specify a folder that contains only the data"
            );
            return Err(io::Error::other(message));
        }

        let mut folders = vec![resolve_symlinks(&link)];
        while let Some(folder) = folders.pop() {
            // Skip missing paths: the code that reads the data reports them.
            let Ok(entries) = fs::read_dir(&folder) else { continue };
            if !visited.insert(folder) {
                continue;
            }
            for entry in entries {
                let entry = entry?;
                match entry.file_type()? {
                    kind if kind.is_symlink() => links.push(entry.path()),
                    kind if kind.is_dir() => folders.push(entry.path()),
                    _ => {}
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use api::protocol::tenant::Tenant;
    use store::access_scope::for_project as reach;

    use super::*;

    #[test]
    fn project_can_access_only_its_own_buckets() {
        for (project, store, allowed_uris, denied_uris) in [
            (
                "a",
                "file:///store",
                "s3://mine s3://mine/x s3://cohort/projects/a/x",
                "s3://mine2/x s3://theirs/x s3://cohort/x s3://cohort/projects/ab/x s3://mine/../theirs/x",
            ),
            (
                "a",
                "s3://mine/s",
                "s3://mine/x s3://mine/s/files/projects/a/x s3://cohort/projects/a/x",
                "s3://mine/s/jobs/x s3://mine/s/files/x",
            ),
            (
                "default",
                "file:///store",
                "s3://free/x s3://cohort/x",
                "s3://theirs/x s3://%74heirs/x s3://THEIRS/x s3:///theirs/x s3://cohort/projects/a/x",
            ),
            (
                "default",
                "s3://s",
                "s3://free/x s3://s/files/x s3://cohort/x",
                "s3://s/jobs/x s3://s/files/projects/a/x s3://s/files//projects/a/x s3://cohort/projects/a/x",
            ),
        ] {
            let buckets = vec!["mine".into()];
            let other_buckets = vec!["theirs".into()];
            let tenant =
                Tenant { project: project.into(), buckets, other_buckets, ..Tenant::default() };
            let scope = reach(&tenant, store, &[]);
            allowed_uris
                .split(' ')
                .for_each(|uri| assert!(scope.contains(uri), "{project}: {uri}"));
            denied_uris
                .split(' ')
                .for_each(|uri| assert!(!scope.contains(uri), "{project}: {uri}"));
        }
    }

    #[test]
    fn closed_prefixes_are_denied_and_strict_roles_deny_unclaimed_buckets() {
        for is_strict in [false, true] {
            let tenant = Tenant {
                project: "default".into(),
                folders: vec!["/data".into()],
                buckets: vec!["mine".into(), "gs://far".into()],
                denied_uris: ["s3://mine/b", "gs://far/b", "file:///data/b"]
                    .map(String::from)
                    .into(),
                is_strict,
                ..Tenant::default()
            };
            let scope = reach(&tenant, "file:///store", &[]);

            assert_eq!(scope.contains("s3://free/x"), !is_strict);
            assert!(scope.contains("s3://cohort/x") && !scope.contains("az://free/x"));
            for prefix in ["s3://mine", "gs://far", "file:///data"] {
                assert!(scope.contains(&format!("{prefix}/b2/x")), "{prefix}");
                assert!(!scope.contains(&format!("{prefix}/b/x")), "{prefix}");
            }
        }
    }

    #[test]
    fn symlinks_cannot_escape_project_folders() {
        let root = tempfile::tempdir().expect("a folder");
        let script = "mkdir -p a/good/x a/bad/x a/far a/up a/.cohort b; touch a/f b/f a/.cohort/token; \
                      ln -s ../f a/good/f; ln -s .. a/good/x/loop; ln -s ../../../b/f a/bad/x/f; \
                      ln -s ../bad a/far/d; ln -s .. a/up/d";
        let status = Command::new("sh").args(["-ec", script]).current_dir(&root).status();
        assert!(status.expect("runs").success());

        let path_of = |path: &str| root.path().join(path);
        let tenant =
            Tenant { project: "a".into(), folders: vec![path_of("a")], ..Tenant::default() };
        let scope = reach(&tenant, "s3://s", &[path_of("a/.cohort")]);

        for (path, expected_error) in [
            ("a/good", ""),
            ("a/new/output", ""),
            ("a/bad", "b/f`, which is not in a folder of project `a`"),
            ("a/far", "b/f`, which is not"),
            ("a/up", "contains the cluster's own"),
            ("a/.cohort/token", "is not in a folder"),
            ("a/new/../../b", "is not in a folder"),
        ] {
            let actual_error = check_tree(&scope, &path_of(path))
                .err()
                .map(|it| it.to_string())
                .unwrap_or_default();
            assert!(
                actual_error.contains(expected_error)
                    && actual_error.is_empty() == expected_error.is_empty(),
                "{path}: {actual_error}"
            );
        }
    }
}
