//! Tests that CLI commands use the cluster in a parent directory, unless they select or start
//! another one.

use std::fs;

use crate::common::{cluster_binary, cluster_up, new_scratch_dir, run};

#[test]
fn subfolder_uses_the_parent_cluster_unless_another_is_selected() {
    let folder = &*new_scratch_dir();
    let dir = folder.join(".cohort");
    let subfolder = folder.join("a/b");
    fs::create_dir_all(&subfolder).expect("created");
    let running_cluster = cluster_up(&dir, &[]);
    let run_in_subfolder = |line: &str| {
        let mut command = cluster_binary();
        command.current_dir(&subfolder).env("XDG_CONFIG_HOME", folder.join("settings"));
        run(command.args(line.split(' ')))
    };

    run_in_subfolder("run --name above -- true").expect_code(0);
    assert!(!subfolder.join(".cohort").exists());

    // A local run writes to `.cohort/runs`, which must not shadow the parent's cluster.
    run_in_subfolder("run --local --name alone -- false").expect_code(1);
    let listing = run_in_subfolder("get command").expect_code(0).stdout;
    assert!(listing.contains("above") && !listing.contains("alone"), "{listing}");
    let buckets = run_in_subfolder("get bucket").expect_code(0);
    assert!(format!("{buckets:?}").contains("no project has claimed"), "{buckets:?}");

    let explicit_dir_output = run_in_subfolder("workers --dir .cohort");
    assert!(
        explicit_dir_output.stderr.contains("no cluster in `.cohort`"),
        "{explicit_dir_output:?}"
    );

    let login_file = folder.join("settings/cohort/login.json");
    fs::create_dir_all(folder.join("settings/cohort")).expect("created");
    fs::write(&login_file, "").expect("written");
    let login_output = run_in_subfolder("workers");
    assert!(login_output.stderr.contains("login.json` is damaged"), "{login_output:?}");
    fs::remove_file(login_file).expect("removed");

    running_cluster.stop();
    let offline_output = run_in_subfolder("get command").expect_code(0);
    assert!(
        offline_output.stdout.contains("above") && offline_output.stderr.contains("stopped"),
        "{offline_output:?}"
    );
    assert_eq!(run_in_subfolder("down --json").expect_code(0).last_json()["was_running"], false);
}
