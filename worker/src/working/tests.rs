//! Runs in copies of a folder. `tests/cluster/brought/alone.rs` has those in overlays.

use std::process::Command;

use api::Generation;
use tempfile::TempDir;

use super::*;

struct Fixture(TempDir);

fn shell(folder: &Path, script: &str) -> String {
    let ran = Command::new("sh").args(["-ec", script]).current_dir(folder).output().expect("runs");
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

impl Fixture {
    fn new(script: &str) -> Self {
        let fixture = Self(tempfile::tempdir().expect("a folder"));
        fs::create_dir(fixture.folder()).expect("created");
        fixture.user(script);
        fixture
    }

    fn folder(&self) -> PathBuf {
        self.0.path().canonicalize().expect("there").join("user")
    }

    fn user(&self, script: &str) -> String {
        shell(&self.folder(), script)
    }

    /// Starts a run, which runs a script.
    fn start(&self, id: &str, apart: Apart, script: &str) -> WorkingUse {
        let workload = id.parse().expect("a name");
        let task = TaskId { workload, generation: Generation(1), rank: api::Rank(0) };
        let (folder, run) = (self.folder(), (&task, Some("parent"), apart));
        let working = Working::new(&folder, &folder.join(".cohort"), run, false, Vec::new());
        let begun = working.begin(&Notes::default()).expect("begins");
        begun.of.prepare().expect("prepared");
        shell(&begun.of.copy(), script);
        begun
    }
}

/// Returns what its log says.
fn end(run: WorkingUse) -> String {
    let notes = Notes::default();
    run.end(&notes).expect("merged");
    notes.take().join("\n")
}

#[test]
fn changes_reach_the_folder_when_the_run_ends() {
    let fixture =
        Fixture::new("mkdir in old; echo 1 > in/a; echo 2 > old/b; echo 33 > c; echo 4 > ../d");
    let script = "mkdir done; mv in/a done; rm -r old; cat ../d > c; ln -s $PWD/c link";
    let run = fixture.start("a", Apart::Run, script);
    assert_eq!(fixture.user("ls; cat c; echo 5 > old/new"), "c in old 33");
    assert_eq!(end(run), "");
    assert_eq!(
        fixture.user("ls . in old; cat done/a link"),
        ".: c done in link old in: old: new 1 4"
    );
}

#[test]
fn a_log_keeps_the_lines_of_all_writers() {
    for first in ["", "head\n"] {
        let fixture = Fixture::new(&format!("printf '{first}' > results.csv"));
        let runs =
            ["a", "b", "c"].map(|id| fixture.start(id, Apart::Trial, "echo same >> results.csv"));
        for run in runs {
            assert!(!end(run).contains("warning"));
            fixture.user("echo user >> results.csv");
        }
        let expected = format!("{} same user same user same user", first.trim());
        assert_eq!(fixture.user("cat results.csv"), expected.trim());
    }
}

#[test]
fn a_version_that_a_run_has_not_seen_is_kept() {
    for before in ["true", "printf 'head\\n00\\n' > table"] {
        let fixture = Fixture::new(before);
        let [one, other] = ["a", "b"]
            .map(|id| fixture.start(id, Apart::Run, &format!("printf 'head\\n{id}\\n' > table")));
        assert_eq!(end(one), "");
        let said = end(other);
        assert!(
            said.contains("warning: this run has replaced") && said.contains("of `a`"),
            "{said}"
        );
        assert_eq!(fixture.user("cat table .cohort/working/*/kept/b/table"), "head b head a");
        let folder = fixture.folder();
        let contested = keep_best_files(&folder.join(".cohort"), &folder, "parent", &[]);
        assert_eq!(Vec::from_iter(contested.expect("listed").iter().map(|it| &it.path)), ["table"]);
    }
}

#[test]
fn a_trial_finds_its_own_files_and_none_of_other_trials() {
    let fixture = Fixture::new("true");
    end(fixture.start("a", Apart::Trial, "mkdir -p saved/a; echo a | tee saved/a/x > best"));
    end(fixture.start(
        "b",
        Apart::Trial,
        "test -z \"$(ls)\"; mkdir -p saved/b; echo b > saved/b/x",
    ));
    end(fixture.start("b", Apart::Trial, "test \"$(echo * saved/*/*)\" = 'saved saved/b/x'"));
    end(fixture.start("c", Apart::Run, "cat best saved/a/x saved/b/x"));
    assert_eq!(fixture.user("cat best saved/*/x"), "a a b");
}

#[test]
fn a_database_is_shared_and_never_lost() {
    let create = "printf 'SQLite format 3' > x.db; truncate -s 512 x.db";
    let fixture = Fixture::new("true");
    let [one, other] = ["a", "b"]
        .map(|id| fixture.start(id, Apart::Trial, &format!("{create}; printf %512s {id} >> x.db")));
    end(one);
    assert!(end(other).contains("has written the database"));
    assert_eq!(fixture.user("tail -qc 2 x.db .cohort/working/*/kept/b/x.db"), "a b");
    let run = fixture.start("c", Apart::Trial, "printf %512s c >> x.db");
    assert_eq!(fixture.user("tail -c 1 x.db"), "c");
    end(run);
    fixture.user("echo rows > x.db-wal");
    let said = end(fixture.start("d", Apart::Trial, "mv x.db y.db; rm x.db-wal"));
    assert!(said.contains("only a link from `x.db` to `y.db`"), "{said}");
    assert!(said.contains("x.db` is not deleted"), "{said}");
    assert_eq!(fixture.user("ls; tail -c 1 y.db"), "x.db x.db-wal y.db c");
}

#[test]
fn the_next_run_merges_one_whose_worker_has_ended() {
    let fixture = Fixture::new("true");
    let lost = fixture.start("a", Apart::Run, "echo 1 > result");
    lost.lock.unlock().expect("unlocked");
    end(fixture.start("b", Apart::Run, "cp result again"));
    assert_eq!(fixture.user("cat result again; ls .cohort/working/*/runs"), "1 1");
}
