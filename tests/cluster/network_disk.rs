//! Runs a cluster whose folder and home follow two of NFS's rules. They are on an overlay, which
//! like NFS cannot hold another overlay's changes, and a preloaded library checks every lock's
//! access mode. `benches/hosts` uses real NFS.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{CommandOutput, assert_output_contains, new_scratch_dir, run};
use crate::containers::{compile_test_binary, write_image_layout};

const NFS_LOCKS_SOURCE: &str = r#"
#include <errno.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int flock(int file, int operation) {
    struct stat status;
    int access = fcntl(file, F_GETFL) & O_ACCMODE;
    int is_denied = (operation & LOCK_SH && access == O_WRONLY) || (operation & LOCK_EX && access == O_RDONLY);
    if (is_denied && fstat(file, &status) == 0 && S_ISREG(status.st_mode)) {
        errno = EBADF;
        return -1;
    }
    return syscall(SYS_flock, file, operation);
}
"#;

/// Mounts the home, and shows the test's `local` as `/var/tmp`.
const SETUP_SCRIPT: &str = r#"
cc -shared -fPIC -o nfs_locks.so nfs_locks.c
mkdir home-lower home-upper home-work home local
mount -t overlay overlay -o lowerdir=home-lower,upperdir=home-upper,workdir=home-work,userxattr home
mount --bind local /var/tmp
export TEST_DIR=$PWD HOME=$PWD/home LD_PRELOAD=$PWD/nfs_locks.so
unset TMPDIR XDG_CACHE_HOME XDG_STATE_HOME COHORT_DIR COHORT_CONFIG COHORT_OVERLAY_DIR
mkdir home/project
cd home/project
cluster() { "$CLUSTER" "$@"; }
"#;

/// Runs `script` in a project in the home. Checks that nothing remains on the local disk.
fn run_in_network_home(folder: &Path, script: &str) -> CommandOutput {
    fs::write(folder.join("nfs_locks.c"), NFS_LOCKS_SOURCE).expect("written");
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "bash", "-ec", &format!("{SETUP_SCRIPT}{script}")]);
    command.env("CLUSTER", env!("CARGO_BIN_EXE_cluster")).current_dir(folder);
    let output = run(&mut command).expect_code(0);

    let leftovers = Vec::from_iter(fs::read_dir(folder.join("local")).expect("a folder"));
    assert!(leftovers.is_empty(), "{leftovers:?}");
    output
}

#[test]
fn an_image_keeps_its_changes_on_a_local_disk() {
    if lacks_user_namespaces() {
        return;
    }
    let folder = &*new_scratch_dir();
    if !compile_test_binary(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }
    write_image_layout(folder);

    let script = r#"
        cp -r "$TEST_DIR/image" .
        cluster run --local --image ./image
        if COHORT_OVERLAY_DIR=$HOME cluster run --local -- true; then exit 1; fi"#;
    let output = run_in_network_home(folder, script);

    assert_output_contains(&output, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    assert_output_contains(&output, "COHORT_OVERLAY_DIR: cannot use");
}

#[test]
fn a_trials_changes_on_the_local_disk_survive_a_crash() {
    crash_and_merge("changes=/var/tmp");
}

#[test]
fn a_trials_changes_prefer_a_folder_that_is_not_cleaned() {
    crash_and_merge("export XDG_STATE_HOME=$TEST_DIR/state; changes=$XDG_STATE_HOME/cohort");
}

/// `setup` sets the variable `changes` to the folder that is expected to keep the trial's changes.
fn crash_and_merge(setup: &str) {
    if lacks_user_namespaces() {
        return;
    }

    // The absolute path is private only with an overlay.
    let script = r#"
        echo 'echo loss1; test -e ~/crashed && exit
              echo 42 > ~/project/result; touch ~/written; exec sleep 600' > trial.sh
        tune=(--dir ../cluster tune --local --strategy grid --parallel 1 --param x=1,2
              --minimize loss --metric 'loss=loss(.)')

        "$CLUSTER" "${tune[@]}" --name first -- sh trial.sh '{x}' &
        until [ -e ~/written ]; do kill -0 $!; sleep 0.05; done
        kill -KILL $!
        wait $! || touch ~/crashed
        test ! -e result
        test -n "$(find "$changes" -maxdepth 1 -name 'cohort-run-*')"

        cluster "${tune[@]}" --name second -- sh trial.sh '{x}'
        test -z "$(find "$changes" -maxdepth 1 -name 'cohort-run-*')"
        echo "merged: $(cat result)""#;
    let output = run_in_network_home(&new_scratch_dir(), &format!("{setup}{script}"));

    assert_output_contains(&output, "merged: 42");
}
