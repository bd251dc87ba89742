//! Commands in a subfolder use the cluster above it, unless they name or start another one.

use std::fs;

use crate::common::{cluster, run, scratch, up};

#[test]
fn a_subfolder_uses_the_cluster_above_unless_something_names_another() {
    let folder = &*scratch();
    let (dir, below) = (folder.join(".cohort"), folder.join("a/b"));
    fs::create_dir_all(&below).expect("created");
    let running = up(&dir, &[]);
    let ask = |line: &str| {
        let mut command = cluster();
        command.current_dir(&below).env("XDG_CONFIG_HOME", folder.join("settings"));
        run(command.args(line.split(' ')))
    };
    ask("run --name above -- true").expect_code(0);
    assert!(!below.join(".cohort").exists());
    // Its files in `.cohort/runs` do not hide the cluster above.
    ask("run --local --name alone -- false").expect_code(1);
    let listed = ask("get command").expect_code(0).stdout;
    assert!(listed.contains("above") && !listed.contains("alone"), "{listed}");
    let buckets = ask("get bucket").expect_code(0);
    assert!(format!("{buckets:?}").contains("no project has claimed"), "{buckets:?}");

    let named = ask("workers --dir .cohort");
    assert!(named.stderr.contains("no cluster in `.cohort`"), "{named:?}");
    let login = folder.join("settings/cohort/login.json");
    fs::create_dir_all(folder.join("settings/cohort")).expect("created");
    fs::write(&login, "").expect("written");
    let logged_in = ask("workers");
    assert!(logged_in.stderr.contains("login.json` is damaged"), "{logged_in:?}");
    fs::remove_file(login).expect("removed");

    running.stop();
    let stopped = ask("get command").expect_code(0);
    assert!(stopped.stdout.contains("above") && stopped.stderr.contains("stopped"), "{stopped:?}");
    assert_eq!(ask("down --json").expect_code(0).last_json()["was_running"], false);
}
