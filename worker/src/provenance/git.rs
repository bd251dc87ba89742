//! Reads the git state of a command's folder, without trusting a project's repository.

#![allow(unsafe_code, reason = "running code between `fork` and `exec` has no safe form")]

use std::io;
use std::path::PathBuf;

use api::provenance::GitState;
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{getegid, geteuid, setresgid, setresuid};
use tokio::process::Command;

use crate::tenant::acting::FileIdentity;

/// Runs git as the command's user, with that user's view of the file system.
pub(super) async fn read_state(folder: PathBuf, run_as: &FileIdentity) -> Option<Box<GitState>> {
    if run_as.uid().is_none() {
        return store::git_state(&folder).await;
    }
    run_as.run(async move { store::git_state_with(&folder, confine_git).await }).await
}

/// Makes git run as this thread's effective user, unable to start other programs. A repository's
/// config can name programs, such as filters, which would escape the project's network rules.
fn confine_git(git: &mut Command) {
    // The worker's variables may hold secrets.
    git.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin");
    // The project's user rarely owns the repository.
    git.args(["-c", "safe.directory=*"]);
    // The process limit also rules out threads.
    git.args(["-c", "core.preloadIndex=false", "-c", "index.threads=1"]);

    let drop_privileges = || -> io::Result<()> {
        let group = getegid();
        let user = geteuid();
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;

        // This comes last, because `exec` fails after a switch to a user who is over the limit.
        Ok(setrlimit(Resource::RLIMIT_NPROC, 0, 0)?)
    };
    // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
    unsafe { git.pre_exec(drop_privileges) };
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOBODY: u32 = 65534;

    fn confine_without_root(git: &mut Command) {
        if geteuid().is_root() {
            git.uid(NOBODY).gid(NOBODY);
        }
        confine_git(git);
    }

    #[tokio::test]
    async fn confined_git_does_not_run_filters() {
        // If the filter runs, it hides the change to the file.
        let script = "git init -q; echo 1 > a; echo 'a filter=hide' > .gitattributes; git add .
            git -c user.name=a -c user.email=a@b -c commit.gpgsign=false commit -qm first
            git config filter.hide.clean 'echo 1'; echo 2 > a; chmod -R a+rX .";
        let temp_dir = tempfile::tempdir_in("/tmp").expect("a folder");
        let folder = temp_dir.path();
        let status = Command::new("sh").args(["-ec", script]).current_dir(folder).status().await;
        assert!(status.expect("a shell").success());

        let unconfined = store::git_state(folder).await.expect("a state");
        assert_eq!(unconfined.has_changes, Some(false));

        let confined = store::git_state_with(folder, confine_without_root).await.expect("a state");
        assert_eq!(confined.has_changes, Some(true));
        assert_eq!(confined.commit, unconfined.commit);
    }
}
