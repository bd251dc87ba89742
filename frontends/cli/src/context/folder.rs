//! Finds the cluster's folder from a subfolder, as git finds its repository.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

use super::{CLIENT_FILE, ClusterAccess, DEFAULT_DIR, LOCK_FILE, LOGIN_FILE, login_folder};
use crate::args::GlobalArgs;
use crate::output;

/// Returns the cluster's folder: the --dir folder, or else `./.cohort`. If `./.cohort` has no
/// cluster and no login or --config applies, the nearest `.cohort` in a parent folder is used. With
/// --config, the `.cohort` next to that file may be used.
pub fn cluster_dir(global: &GlobalArgs) -> PathBuf {
    let search_parents = || {
        // `own_cluster` is set for `cluster up` and `--local`, which start a cluster of their own.
        let is_already_selected = global.own_cluster.0
            || global.config.is_some()
            || has_cluster(Path::new(DEFAULT_DIR))
            || login_folder().is_some_and(|it| it.join(LOGIN_FILE).exists());
        let current_dir = std::env::current_dir().ok().filter(|_| !is_already_selected)?;
        match find_in_parents(&current_dir, nix::unistd::geteuid().as_raw()) {
            Ok(dir) => dir,
            Err(foreign_dir) => {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    eprintln!(
                        "warning: `{}` is not used, because it belongs to another user; if you \
                         trust it, pass it with --dir",
                        output::sanitize(&foreign_dir.to_string_lossy())
                    );
                });
                None
            }
        }
    };

    global
        .dir
        .clone()
        .or_else(search_parents)
        .or_else(|| next_to_config(global))
        .unwrap_or_else(|| DEFAULT_DIR.into())
}

/// Returns the `.cohort` next to the --config file, if `cluster up` ran there with that file and
/// the current folder has no cluster.
fn next_to_config(global: &GlobalArgs) -> Option<PathBuf> {
    let config_file = global.config.as_deref()?;
    if global.own_cluster.0 || has_cluster(Path::new(DEFAULT_DIR)) {
        return None;
    }

    let dir = config_file.with_file_name(DEFAULT_DIR);
    let is_owned_by_user = dir.symlink_metadata().ok()?.uid() == nix::unistd::geteuid().as_raw();
    let original_config = ClusterAccess::read(&dir).ok()?.config?.canonicalize().ok()?;
    (is_owned_by_user && original_config == config_file.canonicalize().ok()?).then_some(dir)
}

/// Returns whether `dir` holds a cluster, a login or a host's settings, rather than only local
/// runs. Returns `true` for an unreadable folder.
fn has_cluster(dir: &Path) -> bool {
    let marker_files = [CLIENT_FILE, LOGIN_FILE, LOCK_FILE, "raft", "cluster.toml"];
    dir.is_dir() && marker_files.iter().any(|name| dir.join(name).try_exists().unwrap_or(true))
}

/// Finds the nearest cluster folder in the parents of `start`. Returns the folder as `Err` if `uid`
/// does not own it, because using another user's cluster would hand them this user's code and
/// secrets.
fn find_in_parents(start: &Path, uid: u32) -> Result<Option<PathBuf>, PathBuf> {
    // Jobs run inside their cluster's folder, and must not pick up the token of that cluster or an
    // enclosing one.
    let is_cluster_folder =
        |folder: &Path| folder.ends_with(DEFAULT_DIR) || folder.join(LOCK_FILE).exists();
    let ancestors = start.ancestors().take_while(|folder| !is_cluster_folder(folder));
    let nearest =
        ancestors.skip(1).map(|folder| folder.join(DEFAULT_DIR)).find(|it| has_cluster(it));
    let Some(dir) = nearest else { return Ok(None) };

    // For a symbolic link, check both the link and its target.
    let link_and_target = [dir.symlink_metadata(), dir.metadata()];
    match link_and_target.into_iter().all(|metadata| metadata.is_ok_and(|it| it.uid() == uid)) {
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
    fn finds_the_users_nearest_cluster_except_from_inside_a_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let path_of = |path: &str| folder.path().join(path);
        for path in [".cohort/raft", "a/.cohort/runs/x", "b/.cohort/raft", "other"] {
            fs::create_dir_all(path_of(path)).expect("created");
        }
        fs::write(path_of("other").join(LOCK_FILE), "").expect("written");

        let uid = nix::unistd::geteuid().as_raw();
        assert_eq!(find_in_parents(&path_of("a/deep"), uid), Ok(Some(path_of(".cohort"))));
        assert_eq!(find_in_parents(&path_of("b/deep"), uid), Ok(Some(path_of("b/.cohort"))));
        assert_eq!(find_in_parents(&path_of("b/deep"), uid + 1), Err(path_of("b/.cohort")));

        for job_dir in [".cohort/worker-w1", "a/.cohort/runs/x", "other/worker-w1"] {
            assert_eq!(find_in_parents(&path_of(job_dir), uid), Ok(None), "{job_dir}");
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
            let handle =
                thread.spawn(move || Cli::parse_from(line.split(' ')).global.own_cluster.0);
            assert_eq!(handle.expect("a thread").join().expect("parsed"), expected, "{line}");
        }
    }
}
