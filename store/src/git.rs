//! Asks git about the repository that contains a folder.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use api::provenance::Git;
use tokio::process::Command;

/// `git status` takes longer in huge repositories and on slow network disks.
const PATIENCE: Duration = Duration::from_secs(2);

/// The commit, the branch and the remote, and whether tracked files have changed. `None` without git or a repository.
pub async fn git_state(folder: &Path) -> Option<Box<Git>> {
    let folder = folder.canonicalize().ok()?;
    folder.ancestors().find(|above| above.join(".git").exists())?;
    let (commit, branch, remote, changes) = tokio::join!(
        ask(&folder, &["rev-parse", "--quiet", "--verify", "HEAD"]),
        ask(&folder, &["symbolic-ref", "--quiet", "--short", "HEAD"]),
        ask(&folder, &["ls-remote", "--get-url"]),
        ask(&folder, &["status", "--porcelain", "--untracked-files=no"]),
    );
    let remote = remote.as_deref().map(without_credentials);
    let has_changes = changes.map(|changes| !changes.is_empty());
    let is_known = commit.is_some() || branch.is_some();
    is_known.then(|| Box::new(Git { commit, branch, remote, has_changes }))
}

/// The tracked files below a folder that differ from a commit. `None` if git cannot tell.
pub async fn git_changes(folder: &Path, commit: &str) -> Option<Vec<String>> {
    // It must not be taken for an option.
    let commit = Some(commit).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    let line = ["diff", "--name-only", "--no-renames", "--relative", "-z", commit, "--"];
    Some(ask(folder, &line).await?.split_terminator('\0').map(String::from).collect())
}

async fn ask(folder: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // A lock would disturb the user's own git.
    git.arg("--no-optional-locks").args(arguments).current_dir(folder);
    // A hook that starts the cluster has these for its own repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    git.stdin(Stdio::null()).kill_on_drop(true);
    let answer = tokio::time::timeout(PATIENCE, git.output()).await.ok()?.ok()?;
    answer.status.success().then(|| String::from_utf8_lossy(&answer.stdout).trim().to_owned())
}

/// A token can be the user, the password or a part of the query. The user `git` of ssh stays.
fn without_credentials(address: &str) -> String {
    let (scheme, rest) = address.split_at(address.find("://").map_or(0, |at| at + 3));
    if scheme.is_empty() && rest.starts_with(['/', '.']) {
        return address.to_owned();
    }
    let place = rest.rsplit_once('@').filter(|(user, _)| *user != "git").map_or(rest, |it| it.1);
    format!("{scheme}{}", place.split(['?', '#']).next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_remote_loses_its_credentials() {
        for (address, expected) in [
            ("https://me:pa/ss@word@host/a.git", "https://host/a.git"),
            ("https://token@host/a.git", "https://host/a.git"),
            ("https://git:token@host/a.git", "https://host/a.git"),
            ("https://host/a.git?token=1", "https://host/a.git"),
            ("git@host:me/a.git", "git@host:me/a.git"),
            ("ssh://git@host:22/a.git", "ssh://git@host:22/a.git"),
            ("/srv/a@b", "/srv/a@b"),
        ] {
            assert_eq!(without_credentials(address), expected);
        }
    }

    #[tokio::test]
    async fn odd_repositories_are_described() {
        let temporary = tempfile::tempdir().expect("a folder");
        let folder = temporary.path().join("my project ü");
        fs::create_dir_all(folder.join("-sub")).expect("created");
        let git = |line: &str| {
            let mut git = std::process::Command::new("git");
            git.args(["-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]);
            let done = git.args(line.split(' ')).current_dir(&folder).output().expect("git");
            assert!(done.status.success(), "{line}: {done:?}");
        };
        let state = async || *git_state(&folder.join("-sub")).await.expect("a repository");
        assert_eq!(git_state(&folder).await, None);
        fs::write(folder.join(".git"), "not a repository").expect("written");
        assert_eq!(git_state(&folder).await, None);
        fs::remove_file(folder.join(".git")).expect("removed");

        git("init --initial-branch=trunk");
        let new = Git { branch: Some("trunk".into()), has_changes: Some(false), ..Git::default() };
        assert_eq!(state().await, new);
        fs::write(folder.join("a.py"), "1").expect("written");
        git("add a.py");
        git("commit --message=first");
        git("remote add origin https://me:secret@host.invalid/a.git");
        fs::write(folder.join("output"), "untracked").expect("written");
        let clean = state().await;
        let remote = Some("https://host.invalid/a.git".to_owned());
        assert_eq!(clean, Git { commit: clean.commit.clone(), remote, ..new });
        assert!(clean.commit.as_ref().is_some_and(|commit| commit.len() >= 40));
        git("checkout --detach");
        fs::write(folder.join("a.py"), "22").expect("written");
        assert_eq!(state().await, Git { branch: None, has_changes: Some(true), ..clean });
    }
}
