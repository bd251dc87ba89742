//! Tests runs that work in a copy of the user's folder. The cluster's integration tests cover
//! overlays.

use std::process::Command;

use api::Generation;
use tempfile::TempDir;

use super::*;

struct Fixture(TempDir);

/// Runs a script in `folder`, and returns its output with whitespace collapsed to single spaces.
fn shell(folder: &Path, script: &str) -> String {
    let output =
        Command::new("sh").args(["-ec", script]).current_dir(folder).output().expect("runs");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

impl Fixture {
    fn new(script: &str) -> Self {
        let fixture = Self(tempfile::tempdir().expect("a folder"));
        fs::create_dir(fixture.folder()).expect("created");
        fixture.run_in_user_folder(script);
        fixture
    }

    fn folder(&self) -> PathBuf {
        self.0.path().canonicalize().expect("there").join("user")
    }

    fn run_in_user_folder(&self, script: &str) -> String {
        shell(&self.folder(), script)
    }

    /// Starts a run and executes `script` in its copy of the folder.
    fn start_run(&self, id: &str, isolation: FolderIsolation, script: &str) -> WorkingFolderLease {
        let workload = id.parse().expect("a name");
        let task = TaskId { workload, generation: Generation(1), rank: api::Rank(0) };
        let folder = self.folder();
        let working_folder = WorkingFolder::new(
            &folder,
            &folder.join(".cohort"),
            &task,
            Some("parent"),
            isolation,
            false,
            Vec::new(),
        );

        let lease = working_folder.acquire(&LogNotes::default()).expect("begins");
        lease.working_folder.prepare().expect("prepared");
        shell(&lease.working_folder.copy_dir(), script);
        lease
    }
}

/// Finishes a run and returns its log.
fn finish_run(run: WorkingFolderLease) -> String {
    let notes = LogNotes::default();
    run.release(&notes).expect("merged");
    notes.take().join("\n")
}

#[test]
fn changes_are_merged_when_the_run_finishes() {
    let fixture =
        Fixture::new("mkdir in old; echo 1 > in/a; echo 2 > old/b; echo 33 > c; echo 4 > ../d");
    let script = "mkdir done; mv in/a done; rm -r old; cat ../d > c; ln -s $PWD/c link";
    let run = fixture.start_run("a", FolderIsolation::Run, script);
    assert_eq!(fixture.run_in_user_folder("ls; cat c; echo 5 > old/new"), "c in old 33");

    assert_eq!(finish_run(run), "");
    assert_eq!(
        fixture.run_in_user_folder("ls . in old; cat done/a link"),
        ".: c done in link old in: old: new 1 4"
    );
}

#[test]
fn changed_permissions_are_merged() {
    let fixture = Fixture::new("mkdir -m 755 open; mkdir -m 555 fixed; touch tool; chmod 644 tool");
    let run = fixture.start_run("a", FolderIsolation::Run, "chmod 755 tool; chmod 700 open");

    assert_eq!(finish_run(run), "");
    assert_eq!(fixture.run_in_user_folder("stat -c %a tool open fixed"), "755 700 555");
}

#[test]
fn new_entries_of_a_parent_folder_are_moved_there() {
    let fixture = Fixture::new("echo old > ../best");
    let runs = ["a", "b"].map(|id| {
        let script = format!(
            "mkdir -p ../results/empty; echo {id} > ../results/{id}
             echo {id} > ../draft; mv ../draft ../best; ln -s $PWD/../best ../results/{id}.link"
        );
        fixture.start_run(id, FolderIsolation::Trial, &script)
    });
    for run in runs {
        let log = finish_run(run);
        assert!(log.contains("best`; the old file is kept for a week"), "{log}");
    }

    assert_eq!(
        fixture.run_in_user_folder("ls .. ../results; cat ../results/[ab] ../results/a.link"),
        "..: best results user ../results: a a.link b b.link empty a b b"
    );
    assert_eq!(
        fixture.run_in_user_folder("find .cohort -name best -exec cat {} + | sort"),
        "a old"
    );
}

#[test]
fn an_entry_that_cannot_be_moved_to_a_parent_folder_is_kept_and_fails_the_run() {
    let fixture = Fixture::new("true");
    let run = fixture.start_run("a", FolderIsolation::Run, "echo 1 > ../out; echo 2 > inside");
    fixture.run_in_user_folder("mkdir ../out");

    let error = run.release(&LogNotes::default()).expect_err("a folder is in the way").to_string();
    let kept_copy = error.rsplit('`').nth(1).expect("a path");
    let script = format!("find {kept_copy} -name out -exec cat {{}} +; cat inside");
    assert_eq!(fixture.run_in_user_folder(&script), "1 2");
}

#[test]
fn a_rotated_file_in_a_parent_folder_keeps_its_content() {
    let fixture = Fixture::new("echo 1 > ../previous; echo 2 > ../best");
    let script = "mv ../best ../previous; echo 3 > ../best
                  mkdir ../release; echo 4 > ../release/x; chmod -R a-w ../release";
    finish_run(fixture.start_run("a", FolderIsolation::Run, script));

    assert_eq!(fixture.run_in_user_folder("cat ../previous ../best ../release/x"), "2 3 4");
}

#[test]
fn concurrent_runs_share_a_new_log_in_a_parent_folder_but_do_not_replace_a_database() {
    let fixture = Fixture::new("true");
    let [first_run, second_run] = ["a", "b"].map(|id| {
        let script = format!(
            "echo {id} >> ../runs.log; echo {id} > ../t.db-wal
             echo 'SQLite format 3' | tr '\\n' '\\0' > ../t.db; echo {id} >> ../t.db; truncate -s 512 ../t.db"
        );
        fixture.start_run(id, FolderIsolation::Trial, &script)
    });

    assert_eq!(finish_run(first_run), "");
    assert!(finish_run(second_run).contains("t.db` belongs to a database"));
    let script = "cat ../runs.log ../t.db-wal; tr -d '\\0' < ../t.db";
    assert_eq!(fixture.run_in_user_folder(script), "a b a SQLite format 3a");
}

#[test]
fn a_log_keeps_the_lines_of_all_writers() {
    for initial_content in ["", "head\n"] {
        let fixture = Fixture::new(&format!("printf '{initial_content}' > results.csv"));
        let runs = ["a", "b", "c"]
            .map(|id| fixture.start_run(id, FolderIsolation::Trial, "echo same >> results.csv"));
        for run in runs {
            assert!(!finish_run(run).contains("warning"));
            fixture.run_in_user_folder("echo user >> results.csv");
        }

        let expected = format!("{} same user same user same user", initial_content.trim());
        assert_eq!(fixture.run_in_user_folder("cat results.csv"), expected.trim());
    }
}

#[test]
fn version_unseen_by_the_run_is_backed_up() {
    for setup_script in ["true", "printf 'head\\n00\\n' > table"] {
        let fixture = Fixture::new(setup_script);
        let [first_run, second_run] = ["a", "b"].map(|id| {
            fixture.start_run(id, FolderIsolation::Run, &format!("printf 'head\\n{id}\\n' > table"))
        });
        assert_eq!(finish_run(first_run), "");

        let log = finish_run(second_run);
        assert!(
            log.contains("warning: this run has replaced") && log.contains("from `a`"),
            "{log}"
        );
        assert_eq!(
            fixture.run_in_user_folder("cat table .cohort/working/*/kept/b/table"),
            "head b head a"
        );

        let folder = fixture.folder();
        let contested = keep_best_files(&folder.join(".cohort"), &folder, "parent", &[]);
        assert_eq!(Vec::from_iter(contested.expect("listed").iter().map(|it| &it.path)), ["table"]);
    }
}

#[test]
fn a_trial_finds_its_own_files_and_none_of_other_trials() {
    let fixture = Fixture::new("true");
    finish_run(fixture.start_run(
        "a",
        FolderIsolation::Trial,
        "mkdir -p saved/a; echo a | tee saved/a/x > best",
    ));
    finish_run(fixture.start_run(
        "b",
        FolderIsolation::Trial,
        "test -z \"$(ls)\"; mkdir -p saved/b; echo b > saved/b/x",
    ));
    finish_run(fixture.start_run(
        "b",
        FolderIsolation::Trial,
        "test \"$(echo * saved/*/*)\" = 'saved saved/b/x'",
    ));
    finish_run(fixture.start_run("c", FolderIsolation::Run, "cat best saved/a/x saved/b/x"));
    assert_eq!(fixture.run_in_user_folder("cat best saved/*/x"), "a a b");
}

#[test]
fn a_database_is_shared_and_never_lost() {
    let create_database = "printf 'SQLite format 3' > x.db; truncate -s 512 x.db";
    let fixture = Fixture::new("true");
    let [first_run, second_run] = ["a", "b"].map(|id| {
        fixture.start_run(
            id,
            FolderIsolation::Trial,
            &format!("{create_database}; printf %512s {id} >> x.db"),
        )
    });
    finish_run(first_run);
    assert!(finish_run(second_run).contains("has written the database"));
    assert_eq!(fixture.run_in_user_folder("tail -qc 2 x.db .cohort/working/*/kept/b/x.db"), "a b");

    let run = fixture.start_run("c", FolderIsolation::Trial, "printf %512s c >> x.db");
    assert_eq!(fixture.run_in_user_folder("tail -c 1 x.db"), "c");
    finish_run(run);

    fixture.run_in_user_folder("echo rows > x.db-wal");
    let log =
        finish_run(fixture.start_run("d", FolderIsolation::Trial, "mv x.db y.db; rm x.db-wal"));
    assert!(log.contains("only a link from `x.db` to `y.db`"), "{log}");
    assert!(log.contains("x.db` is not deleted"), "{log}");
    assert_eq!(fixture.run_in_user_folder("ls; tail -c 1 y.db"), "x.db x.db-wal y.db c");
}

#[test]
fn next_run_merges_a_run_abandoned_by_its_worker() {
    let fixture = Fixture::new("true");
    let abandoned_run = fixture.start_run("a", FolderIsolation::Run, "echo 1 > result");
    abandoned_run.lock.unlock().expect("unlocked");
    finish_run(fixture.start_run("b", FolderIsolation::Run, "cp result again"));
    assert_eq!(fixture.run_in_user_folder("cat result again; ls .cohort/working/*/runs"), "1 1");
}

/// Leaves the ledger as after a power cut during a run whose overlay wrote `result` to a local
/// disk. Returns the run's directory and its local folder.
fn interrupt_run_with_local_changes(fixture: &Fixture) -> (PathBuf, PathBuf) {
    let lease = fixture.start_run("interrupted", FolderIsolation::Run, "true");
    let run_dir = lease.working_folder.run_dir.clone();
    lease.watcher.stop();
    drop(lease.lock);

    local_changes::create_in(fixture.0.path(), &run_dir).expect("created");
    let local_folder = local_changes::find(&run_dir).expect("linked");
    shell(&local_folder, "mkdir upper; echo 42 > upper/result");

    let start = StartSnapshot::read(&run_dir).expect("started");
    let json = serde_json::to_vec(&StartSnapshot { is_overlay: true, ..start }).expect("encoded");
    fs::write(run_dir.join(START_FILE), json).expect("written");
    (run_dir, local_folder)
}

#[test]
fn changes_on_another_hosts_disk_wait_until_that_host_merges_them() {
    let fixture = Fixture::new("true");
    let (run_dir, local_folder) = interrupt_run_with_local_changes(&fixture);
    let unreachable_folder = local_folder.with_extension("elsewhere");
    fs::rename(&local_folder, &unreachable_folder).expect("moved");
    fs::write(run_dir.join("host"), "login2").expect("written");

    let log = finish_run(fixture.start_run("a", FolderIsolation::Run, "true"));
    assert!(log.contains("`interrupted` wrote are still in") && log.contains("`login2`"), "{log}");

    fs::rename(&unreachable_folder, &local_folder).expect("moved");
    assert_eq!(finish_run(fixture.start_run("b", FolderIsolation::Run, "true")), "");
    assert_eq!(fixture.run_in_user_folder("cat result"), "42");
    assert!(!run_dir.exists() && !local_folder.exists());
}

#[test]
fn the_loss_of_local_changes_is_reported() {
    let fixture = Fixture::new("true");
    let next_run = fixture.start_run("a", FolderIsolation::Run, "true");
    let (run_dir, local_folder) = interrupt_run_with_local_changes(&fixture);
    fs::remove_dir_all(local_folder).expect("removed");

    let log = finish_run(next_run);
    assert!(log.contains("the files that `interrupted` wrote are lost"), "{log}");
    assert!(!run_dir.exists());
}

#[test]
fn the_placeholder_of_a_deleted_open_file_is_not_merged() {
    let fixture = Fixture::new("true");
    let script = "touch result .nfs00000000000a1b2c00000001";
    assert_eq!(finish_run(fixture.start_run("a", FolderIsolation::Run, script)), "");
    assert_eq!(fixture.run_in_user_folder("ls -A"), ".cohort result");
}
