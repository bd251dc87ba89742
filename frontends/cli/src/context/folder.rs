//! Finds the cluster's folder from a subfolder, as git finds its repository.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

use super::{Access, CLIENT_FILE, DIR_DEFAULT, LOCK_FILE, LOGIN_FILE, login_folder};
use crate::args::Global;
use crate::output;

/// Returns the cluster's folder: the --dir folder, or else `.cohort`. If `.cohort` has no cluster
/// and nothing else selects one, the nearest `.cohort` in a parent folder is used. With --config,
/// the one next to that file may be used.
pub fn cluster_dir(global: &Global) -> PathBuf {
    let found = || {
        let is_settled = global.own_cluster.0
            || global.config.is_some()
            || has_cluster(Path::new(DIR_DEFAULT))
            || login_folder().is_some_and(|it| it.join(LOGIN_FILE).exists());
        let here = std::env::current_dir().ok().filter(|_| !is_settled)?;
        match above(&here, nix::unistd::geteuid().as_raw()) {
            Ok(dir) => dir,
            Err(foreign) => {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    eprintln!(
                        "warning: `{}` is not used, because it belongs to another user; if you trust it, name it \
                         with --dir",
                        output::cell(&foreign.to_string_lossy())
                    );
                });
                None
            }
        }
    };

    global
        .dir
        .clone()
        .or_else(found)
        .or_else(|| next_to_config(global))
        .unwrap_or_else(|| DIR_DEFAULT.into())
}

/// Returns the `.cohort` next to the --config file, if `cluster up` ran there with that file and
/// the current folder has no cluster.
fn next_to_config(global: &Global) -> Option<PathBuf> {
    let config_file = global.config.as_deref()?;
    if global.own_cluster.0 || has_cluster(Path::new(DIR_DEFAULT)) {
        return None;
    }

    let dir = config_file.with_file_name(DIR_DEFAULT);
    let is_own = dir.symlink_metadata().ok()?.uid() == nix::unistd::geteuid().as_raw();
    let started_with = Access::read(&dir).ok()?.config?.canonicalize().ok()?;
    (is_own && started_with == config_file.canonicalize().ok()?).then_some(dir)
}

/// Returns whether `dir` holds a cluster, a login or a host's settings, rather than only local
/// runs. An unreadable folder is assumed to.
fn has_cluster(dir: &Path) -> bool {
    let traces = [CLIENT_FILE, LOGIN_FILE, LOCK_FILE, "raft", "cluster.toml"];
    dir.is_dir() && traces.iter().any(|name| dir.join(name).try_exists().unwrap_or(true))
}

/// Finds the nearest cluster folder in the parents of `start`. Returns it as an error if `uid` does
/// not own it, because its owner would receive the user's code and secrets.
fn above(here: &Path, user: u32) -> Result<Option<PathBuf>, PathBuf> {
    // Jobs run inside their cluster's folder, and must not pick up the token of that cluster or an
    // enclosing one.
    let is_of_cluster =
        |folder: &Path| folder.ends_with(DIR_DEFAULT) || folder.join(LOCK_FILE).exists();
    let outside = here.ancestors().take_while(|folder| !is_of_cluster(folder));
    let nearest = outside.skip(1).map(|folder| folder.join(DIR_DEFAULT)).find(|it| has_cluster(it));
    let Some(dir) = nearest else { return Ok(None) };

    // For a symbolic link, check both the link and its target.
    let ends = [dir.symlink_metadata(), dir.metadata()];
    match ends.into_iter().all(|end| end.is_ok_and(|it| it.uid() == user)) {
        true => Ok(Some(dir)),
        false => Err(dir),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn the_nearest_own_cluster_is_found_but_not_from_inside_a_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |path: &str| folder.path().join(path);
        for path in [".cohort/raft", "a/.cohort/runs/x", "b/.cohort/raft", "other"] {
            fs::create_dir_all(at(path)).expect("created");
        }
        fs::write(at("other").join(LOCK_FILE), "").expect("written");

        let user = nix::unistd::geteuid().as_raw();
        assert_eq!(above(&at("a/deep"), user), Ok(Some(at(".cohort"))));
        assert_eq!(above(&at("b/deep"), user), Ok(Some(at("b/.cohort"))));
        assert_eq!(above(&at("b/deep"), user + 1), Err(at("b/.cohort")));

        for of_job in [".cohort/worker-w1", "a/.cohort/runs/x", "other/worker-w1"] {
            assert_eq!(above(&at(of_job), user), Ok(None), "{of_job}");
        }
    }

    #[test]
    fn up_and_local_have_their_own_cluster() {
        for (line, expected) in [
            ("cluster up", true),
            ("cluster submit job.toml --local", true),
            ("cluster pipeline run pipeline.toml --local", true),
            ("cluster submit job.toml", false),
            ("cluster run -- program --local", false),
            ("cluster down", false),
            ("cluster coordinator list", false),
        ] {
            // Clap needs a large stack for so many commands.
            let thread = std::thread::Builder::new().stack_size(16 << 20);
            let parsed =
                thread.spawn(move || Cli::parse_from(line.split(' ')).global.own_cluster.0);
            assert_eq!(parsed.expect("a thread").join().expect("parsed"), expected, "{line}");
        }
    }
}
