//! Queries the git repository that contains a folder.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use api::provenance::GitState;
use tokio::process::Command;

/// Limits the wait for `git status`, which can be slow in huge repositories and on network disks.
const GIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the commit, branch and remote, and whether tracked files have changed. Returns `None` if
/// git or a repository is missing.
pub async fn git_state(folder: &Path) -> Option<Box<GitState>> {
    git_state_with(folder, |_| ()).await
}

/// Like [`git_state`], but calls `configure` on each git command before adding its arguments.
pub async fn git_state_with(folder: &Path, configure: fn(&mut Command)) -> Option<Box<GitState>> {
    let folder = folder.canonicalize().ok()?;
    folder.ancestors().find(|ancestor| ancestor.join(".git").exists())?;

    let (commit, branch, remote, changes) = tokio::join!(
        run_git(&folder, &["rev-parse", "--quiet", "--verify", "HEAD"], configure),
        run_git(&folder, &["symbolic-ref", "--quiet", "--short", "HEAD"], configure),
        run_git(&folder, &["ls-remote", "--get-url"], configure),
        run_git(&folder, &["status", "--porcelain", "--untracked-files=no"], configure),
    );

    let remote = remote.as_deref().map(without_credentials);
    let has_changes = changes.map(|changes| !changes.is_empty());
    let has_head = commit.is_some() || branch.is_some();
    has_head.then(|| Box::new(GitState { commit, branch, remote, has_changes }))
}

/// Lists the tracked files under `folder` that differ from `commit`. Returns `None` if git fails.
pub async fn git_changes(folder: &Path, commit: &str) -> Option<Vec<String>> {
    // Accept only hex, so that git cannot parse the commit as an option.
    let commit = Some(commit).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    let arguments = ["diff", "--name-only", "--no-renames", "--relative", "-z", commit, "--"];
    let paths = run_git(folder, &arguments, |_| ()).await?;
    Some(paths.split_terminator('\0').map(String::from).collect())
}

async fn run_git(folder: &Path, arguments: &[&str], configure: fn(&mut Command)) -> Option<String> {
    let mut git = Command::new("git");
    configure(&mut git);

    // Taking a lock could break the user's concurrent git commands.
    git.arg("--no-optional-locks").args(arguments).current_dir(folder);
    // If a git hook started the cluster, these variables point to the hook's repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    git.stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(GIT_TIMEOUT, git.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Strips the user, password and query from a remote URL, since any of them may be a token. The SSH
/// user `git` is kept.
fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |index| index + 3));
    if scheme.is_empty() && rest.starts_with(['/', '.']) {
        return url.to_owned();
    }
    let host_and_path =
        rest.rsplit_once('@').filter(|(user, _)| *user != "git").map_or(rest, |it| it.1);
    format!("{scheme}{}", host_and_path.split(['?', '#']).next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn credentials_are_stripped_from_remote_urls() {
        for (url, expected) in [
            ("https://me:pa/ss@word@host/a.git", "https://host/a.git"),
            ("https://token@host/a.git", "https://host/a.git"),
            ("https://git:token@host/a.git", "https://host/a.git"),
            ("https://host/a.git?token=1", "https://host/a.git"),
            ("git@host:me/a.git", "git@host:me/a.git"),
            ("ssh://git@host:22/a.git", "ssh://git@host:22/a.git"),
            ("/srv/a@b", "/srv/a@b"),
        ] {
            assert_eq!(without_credentials(url), expected);
        }
    }

    #[tokio::test]
    async fn state_is_reported_for_invalid_empty_and_detached_repositories() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let folder = temp_dir.path().join("my project ü");
        fs::create_dir_all(folder.join("-sub")).expect("created");
        let git = |command_line: &str| {
            let mut git = std::process::Command::new("git");
            git.args(["-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]);
            let output =
                git.args(command_line.split(' ')).current_dir(&folder).output().expect("git");
            assert!(output.status.success(), "{command_line}: {output:?}");
        };
        let state = async || *git_state(&folder.join("-sub")).await.expect("a repository");

        assert_eq!(git_state(&folder).await, None);
        fs::write(folder.join(".git"), "not a repository").expect("written");
        assert_eq!(git_state(&folder).await, None);
        fs::remove_file(folder.join(".git")).expect("removed");

        git("init --initial-branch=trunk");
        let initial_state = GitState {
            branch: Some("trunk".into()),
            has_changes: Some(false),
            ..GitState::default()
        };
        assert_eq!(state().await, initial_state);

        fs::write(folder.join("a.py"), "1").expect("written");
        git("add a.py");
        git("commit --message=first");
        git("remote add origin https://me:secret@host.invalid/a.git");
        fs::write(folder.join("output"), "untracked").expect("written");
        let clean_state = state().await;
        let remote = Some("https://host.invalid/a.git".to_owned());
        assert_eq!(
            clean_state,
            GitState { commit: clean_state.commit.clone(), remote, ..initial_state }
        );
        assert!(clean_state.commit.as_ref().is_some_and(|commit| commit.len() >= 40));

        git("checkout --detach");
        fs::write(folder.join("a.py"), "22").expect("written");
        assert_eq!(
            state().await,
            GitState { branch: None, has_changes: Some(true), ..clean_state }
        );
    }
}
