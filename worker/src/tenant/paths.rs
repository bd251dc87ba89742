//! Which paths and buckets are those of a project.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use api::protocol::session::Assignment;
use api::protocol::tenant::Reach;
use store::reach::{address, check, without_links};

/// The parts of the key of a path in the folder of the store. Empty: it is not there.
fn key_parts<'a>(path: &'a Path, store: Option<&Path>) -> Vec<&'a str> {
    let key = store.and_then(|store| path.strip_prefix(store).ok());
    let key = key.filter(|key| key.components().all(|part| matches!(part, Component::Normal(_))));
    key.into_iter().flatten().map(|part| part.to_str().unwrap_or_default()).collect()
}

/// Whether a path is that of a step's output in the folder of the store. The leader has checked whose pipeline it is.
fn is_stored_output(path: &Path, store: Option<&Path>) -> bool {
    matches!(key_parts(path, store)[..], ["pipelines", _, "runs", _, ..])
}

/// The same, or that of a model, whose owner the leader has checked, too.
pub(crate) fn is_stored_data(path: &Path, store: Option<&Path>) -> bool {
    is_stored_output(path, store)
        || matches!(key_parts(path, store)[..], ["jobs", _, "model", ..] | ["imported", _, ..])
}

/// The local paths that a rank or replica uses. A program opens its own.
pub(super) fn of_assignment(assignment: &Assignment, store: Option<&Path>) -> Vec<PathBuf> {
    let uris: Vec<String> = match assignment {
        Assignment::Train(train) => train.spec.channel_uris().into_values().collect(),
        Assignment::Serve(serve) => {
            let batch = serve.share.iter().flat_map(|it| [&it.batch.data, &it.batch.output]);
            serve.model.places().map(str::to_owned).chain(batch.cloned()).collect()
        }
        Assignment::Command(_) => Vec::new(),
    };
    // A transform also writes, and must not do that to a model.
    let is_checked = match assignment {
        Assignment::Train(_) => is_stored_data,
        _ => is_stored_output,
    };
    let paths = uris.iter().filter_map(|uri| uri.strip_prefix("file://").map(PathBuf::from));
    paths.filter(|path| !is_checked(path, store)).collect()
}

/// Refuses a path unless all that is below it, and all that its links lead to, is the project's.
pub(super) fn check_all(reach: &Reach, path: &Path) -> io::Result<()> {
    let (mut links, mut seen) = (vec![path.to_owned()], BTreeSet::new());
    while let Some(link) = links.pop() {
        check(reach, &format!("file://{}", link.display())).map_err(io::Error::other)?;
        let start = address(&link);
        if let Some(inside) = reach.denied.iter().find(|denied| denied.starts_with(&start)) {
            let (link, inside) = (link.display(), inside.trim_start_matches("file://"));
            let text = format!(
                "`{link}` contains the cluster's own `{inside}`: name a folder with only the data"
            );
            return Err(io::Error::other(text));
        }
        let mut folders = vec![without_links(&link)];
        while let Some(folder) = folders.pop() {
            // Whoever reads the data says what is missing.
            let Ok(entries) = fs::read_dir(&folder) else { continue };
            if !seen.insert(folder) {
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
    use store::reach::of as reach;

    use super::*;

    #[test]
    fn a_project_reaches_only_its_own_buckets() {
        for (project, store, own, others) in [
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
            let (buckets, other_buckets) = (vec!["mine".into()], vec!["theirs".into()]);
            let tenant =
                Tenant { project: project.into(), buckets, other_buckets, ..Tenant::default() };
            let reach = reach(&tenant, store, &[]);
            own.split(' ').for_each(|uri| assert!(reach.contains(uri), "{project}: {uri}"));
            others.split(' ').for_each(|uri| assert!(!reach.contains(uri), "{project}: {uri}"));
        }
    }

    #[test]
    fn closed_places_and_with_strict_roles_unclaimed_buckets_are_out_of_reach() {
        for is_strict in [false, true] {
            let tenant = Tenant {
                project: "default".into(),
                folders: vec!["/data".into()],
                buckets: vec!["mine".into(), "gs://far".into()],
                closed: ["s3://mine/b", "gs://far/b", "file:///data/b"].map(String::from).into(),
                is_strict,
                ..Tenant::default()
            };
            let reach = reach(&tenant, "file:///store", &[]);
            assert_eq!(reach.contains("s3://free/x"), !is_strict);
            assert!(reach.contains("s3://cohort/x") && !reach.contains("az://free/x"));
            for place in ["s3://mine", "gs://far", "file:///data"] {
                assert!(reach.contains(&format!("{place}/b2/x")), "{place}");
                assert!(!reach.contains(&format!("{place}/b/x")), "{place}");
            }
        }
    }

    #[test]
    fn no_link_leads_out_of_the_folders_of_a_project() {
        let root = tempfile::tempdir().expect("a folder");
        let script = "mkdir -p a/good/x a/bad/x a/far a/up a/.cohort b; touch a/f b/f a/.cohort/token; \
                      ln -s ../f a/good/f; ln -s .. a/good/x/loop; ln -s ../../../b/f a/bad/x/f; \
                      ln -s ../bad a/far/d; ln -s .. a/up/d";
        let made = Command::new("sh").args(["-ec", script]).current_dir(&root).status();
        assert!(made.expect("runs").success());
        let at = |path: &str| root.path().join(path);
        let tenant = Tenant { project: "a".into(), folders: vec![at("a")], ..Tenant::default() };
        let reach = reach(&tenant, "s3://s", &[at("a/.cohort")]);
        for (path, problem) in [
            ("a/good", ""),
            ("a/new/output", ""),
            ("a/bad", "b/f`, which is not in a folder of project `a`"),
            ("a/far", "b/f`, which is not"),
            ("a/up", "contains the cluster's own"),
            ("a/.cohort/token", "is not in a folder"),
            ("a/new/../../b", "is not in a folder"),
        ] {
            let found =
                check_all(&reach, &at(path)).err().map(|it| it.to_string()).unwrap_or_default();
            assert!(
                found.contains(problem) && found.is_empty() == problem.is_empty(),
                "{path}: {found}"
            );
        }
    }
}
