//! Trials, steps, scheduled runs and SageMaker's jobs keep their files to themselves.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::moto::{self, Moto};
use crate::common::{
    Finished, ask, ask_json, command, eventually, json_lines, repository, run, scratch, up,
    up_with_slots,
};
use crate::sagemaker::{client, python};

/// The words in front of `cluster` for each kind of host and user.
const ORDINARY_USER: &[&str] = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
/// The limits are those of the new user namespace, not of the host.
const NO_NAMESPACES: &[&str] = &[
    "unshare",
    "--map-root-user",
    "sh",
    "-ec",
    r#"for kind in user mnt; do echo 0 > /proc/sys/user/max_${kind}_namespaces; done; exec "$@""#,
    "sh",
];

/// Trials 1 and 2 run at the same time, and 2 goes on until 1 has ended and 3 has begun.
const TRIAL: &str = r#"
set -e
await() { until [ -e ../signals/$1 ]; do sleep 0.05; done; }
test ! -e best
echo $1 > best
echo $1 > weights
echo $1 > out/only-$1
echo same >> results.csv
test -e new.csv || echo x,y > new.csv
echo 1,1 >> new.csv
python3 -c "import sqlite3; c = sqlite3.connect('runs.db', 60); c.execute('insert into t values ($1)'); c.commit()"
touch ../signals/$1
case $1 in 1) await 2;; 2) await 3;; 3) rm -r stale; mkdir stale;; esac
test "$(cat weights given; ls out)" = "$(printf '%s\n' $1 given only-$1)"
echo loss $(cat best)
"#;
const BEFORE_TRIALS: &str = r#"
mkdir signals user user/out user/stale
cd user
echo given | tee given weights results.csv > stale/x
python3 -c "import sqlite3; sqlite3.connect('runs.db').executescript('pragma journal_mode = wal; create table t (x)')"
"#;
const AFTER_TRIALS: &str = r#"
cat results.csv new.csv
ls out stale
python3 -c "import sqlite3; print(*sqlite3.connect('runs.db').execute('select sum(x) from t').fetchone())"
cat best .cohort/runs/*/working/*/kept/*/best | sort
"#;

const STEPS: &str = r#"
cache = false
[steps.prepare.run]
command = ["sh", "-ec", '''
echo 1 > "$CLUSTER_CHECKPOINT_DIR/saved"
echo 2 > own
ln -s "$CLUSTER_CHECKPOINT_DIR/saved" "$PWD/own" "$CLUSTER_DATA_RAW" "$CLUSTER_OUTPUT_DIR"''']
data = { raw = "raw" }
[steps.change.run]
command = ["sh", "-ec", '''
echo changed | tee "$CLUSTER_DATA_ALL/saved" "$CLUSTER_DATA_ALL/new" > "$CLUSTER_DATA_ONE"
rm -r "$CLUSTER_DATA_ALL/raw"
grep changed "$CLUSTER_DATA_ONE"''']
data = { all = "{steps.prepare.output}", one = "{steps.prepare.output}/own" }
[steps.read]
after = "change"
[steps.read.run]
command = ["sh", "-ec", 'cd "$CLUSTER_DATA_ALL"; test "$(echo * $(cat saved own raw/x))" = "own raw saved 1 2 3"']
data = { all = "{steps.prepare.output}" }
"#;

/// Prints the logs of a local run.
const LOGS: &str = "find user/.cohort -path '*/logs/*' -type f -exec cat {} + | tr -cd ' -~'";

/// Returns the words of its output.
fn shell(folder: &Path, script: &str) -> String {
    let ran = run(Command::new("sh").args(["-ec", script]).current_dir(folder)).expect_code(0);
    ran.stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether a program can be started after these words.
fn works(before: &[&str], program: &[&str]) -> bool {
    let tried = Command::new("env").args(before).args(program).output();
    tried.is_ok_and(|tried| tried.status.success())
}

fn has_namespaces(before: &[&str]) -> bool {
    works(before, &["unshare", "--map-root-user", "--mount", "true"])
}

/// Runs `cluster` in `folder/user`.
fn cluster(before: &[&str], folder: &Path, words: &[&str]) -> Finished {
    // The program may be in a folder that only root can read.
    let (built, program) = (env!("CARGO_BIN_EXE_cluster"), folder.join("cluster"));
    fs::hard_link(built, &program)
        .or_else(|_| fs::copy(built, &program).map(drop))
        .expect("copied");
    let mut command = Command::new("env");
    command.args(before).arg(program).args(words).current_dir(folder.join("user"));
    command.env("HOME", folder).env_remove("XDG_CACHE_HOME").env_remove("COHORT_DIR");
    if before == ORDINARY_USER {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).expect("set");
        shell(folder, "chown -R 65534:65534 user signals");
        // The tests' Python may be in such a folder, too.
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin");
    }
    run(&mut command)
}

/// Returns what the logs of the trials say.
fn search(before: &[&str]) -> String {
    let folder = &*scratch();
    shell(folder, BEFORE_TRIALS);
    fs::write(folder.join("user/trial.sh"), TRIAL).expect("written");
    let words = "--json tune --local --name s --strategy grid --parallel 2 --param x=1,2,3 \
                 --minimize loss --metric loss=loss.(.) -- sh trial.sh {x}";
    let ended = cluster(before, folder, &Vec::from_iter(words.split(' '))).expect_code(0);
    let trials = ended.last_json()["trials"].as_array().expect("trials").clone();
    let logs = shell(folder, LOGS);
    assert_eq!(trials.len(), 3);
    for trial in trials {
        let own: f64 =
            trial["parameters"]["x"].as_str().expect("a text").parse().expect("a number");
        assert_eq!(
            (&trial["state"], &trial["value"]),
            (&"succeeded".into(), &own.into()),
            "{logs}"
        );
    }
    assert!(ended.stderr.contains("warning: several trials have replaced `best`"), "{ended:?}");
    assert!(!ended.stderr.contains("results.csv"), "{ended:?}");
    assert_eq!(
        shell(&folder.join("user"), AFTER_TRIALS),
        "given same same same x,y 1,1 1,1 1,1 out: only-1 only-2 only-3 stale: 6 1 2 3"
    );
    assert!(logs.contains("warning: this run has replaced"), "{logs}");
    logs
}

#[test]
fn trials_keep_their_files_and_share_logs_and_databases() {
    search(&[]);
}

#[test]
fn trials_of_an_ordinary_user_need_no_copy_of_the_folder() {
    if !has_namespaces(ORDINARY_USER) {
        return eprintln!("SKIPPED: trials of another user: needs root and user namespaces");
    }
    let logs = search(ORDINARY_USER);
    assert!(!logs.contains("runs in the copy"), "{logs}");
}

#[test]
fn trials_say_so_if_the_host_has_no_namespaces() {
    if !works(NO_NAMESPACES, &["true"]) {
        return eprintln!(
            "SKIPPED: trials without namespaces: needs a user namespace to forbid them"
        );
    }
    let logs = search(NO_NAMESPACES);
    assert!(logs.contains("this host allows no overlay of the working folder"), "{logs}");
}

/// Runs a script as trials with `$1` from `values`, one after the other. Returns what `tune` and the logs say.
fn trials(folder: &Path, values: &str, script: &str) -> (String, String) {
    fs::write(folder.join("user/trial.sh"), format!("{script}\necho loss1")).expect("written");
    let words = format!(
        "tune --local --strategy grid --parallel 1 --param x={values} --minimize loss \
         --metric loss=loss(.) -- sh -e trial.sh {{x}}"
    );
    let ended = cluster(&[], folder, &Vec::from_iter(words.split(' '))).expect_code(0);
    (ended.stderr, shell(folder, LOGS))
}

#[test]
fn a_file_that_arrives_between_two_deletions_stays() {
    let folder = &*scratch();
    shell(folder, "mkdir -p user/inbox; echo old | tee user/inbox/orders.csv > user/inbox/lock");
    let script = "rm inbox/orders.csv; touch ../deleted
                  until [ -e ../arrived ]; do sleep 0.05; done; rm -f inbox/lock";
    let (_, logs) = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the deletion", || folder.join("deleted").exists().then_some(()));
            shell(folder, "echo new > new; mv new user/inbox/orders.csv; touch arrived");
        });
        trials(folder, "1,2", &format!("if [ $1 = 1 ]; then {script}; fi"))
    });
    assert_eq!(shell(folder, "cat user/inbox/*"), "new");
    assert!(logs.contains("orders.csv` is not deleted"), "{logs}");
}

#[test]
fn files_that_arrive_while_their_folder_is_renamed_are_not_lost() {
    let folder = &*scratch();
    shell(folder, "mkdir -p user/inbox; cd user/inbox; seq 500 | xargs touch");
    let script = "touch ../begun; mv inbox done; touch ../moved";
    let mut count = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the trial", || folder.join("begun").exists().then_some(()));
            while count < 2_000 && !folder.join("moved").exists() {
                // The folder is gone once the trial has ended.
                count += usize::from(
                    fs::write(folder.join(format!("user/inbox/new{count}")), "").is_ok(),
                );
                shell(folder, "true");
            }
        });
        trials(folder, "1,2", &format!("if [ $1 = 1 ]; then {script}; fi"));
    });
    let found = shell(folder, "find user -name 'new*' -printf '%f\\n' | sort -u | wc -l");
    assert_eq!(found, count.to_string());
}

/// `python3 ../sql.py FILE STATEMENT` prints the first row.
const SQL: &str = "import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as it: print(*it.execute(sys.argv[2]).fetchone() or ())";

#[test]
fn databases_are_shared_but_neither_their_copies_nor_their_folders() {
    let folder = &*scratch();
    fs::write(folder.join("sql.py"), SQL).expect("written");
    let create = "mkdir -p archive user/tpl user/inbox user/old; cd user
        python3 ../sql.py top.db 'create table t as select 7 as x'
        for it in tpl/t inbox/in old/o; do cp top.db $it.db; done";
    shell(folder, create);
    let script = "test ! -e tpl/best; echo $1 > tpl/best
        python3 ../sql.py tpl/t.db 'insert into t values (1)'
        rm -rf work; cp -r tpl work; cp -a top.db work
        for it in work/*.db; do python3 ../sql.py $it 'delete from t'; done
        if [ $1 = 2 ]; then mv inbox ../archive; rm -r old; fi";
    let (_, logs) = trials(folder, "1,2", script);
    let sums = "cd user; for it in top tpl/t work/t work/top ../archive/inbox/in; do
        python3 ../sql.py $it.db 'select sum(x) from t'; done; ls";
    assert_eq!(shell(folder, sums), "7 9 None None 7 top.db tpl trial.sh work", "{logs}");
    assert!(logs.contains("the database `old/o.db`; it is kept for a week"), "{logs}");
}

const RENAMES: &str = r#"
import errno, os
with open("data/in/log", "a") as log:
    os.rename("data", "done")
    print("late", file=log)
os.replace("../outside", "done/arrived")
os.rename("given", "../left")
with open("../busy", "w"):
    try:
        os.rename("../busy", "busy")
    except OSError as error:
        assert error.errno == errno.EXDEV
os.chdir("here")
try:
    os.rename("../here", "../there")
except OSError:
    open("result", "w").close()
"#;

#[test]
fn a_trial_renames_as_in_the_folder_itself_or_is_told_why_not() {
    for before in [&[][..], ORDINARY_USER].into_iter().filter(|before| has_namespaces(before)) {
        let folder = &*scratch();
        let create = "mkdir -p signals user/data/in user/here; cd user; echo early > data/in/log; echo 1 > given";
        shell(folder, create);
        fs::write(folder.join("user/renames.py"), RENAMES).expect("written");
        fs::write(
            folder.join("user/trial.sh"),
            "echo 2 > ../outside; python3 renames.py && echo loss1",
        )
        .expect("written");
        let words = "tune --local --param x=1,2 --trials 1 --minimize loss --metric loss=loss(.) -- sh trial.sh {x}";
        cluster(before, folder, &Vec::from_iter(words.split(' '))).expect_code(0);
        assert_eq!(
            shell(
                folder,
                "cat user/done/in/log left user/done/arrived; ls . user | grep -x 'data\\|given\\|outside' || :"
            ),
            "early late 1 2"
        );
        let logs = shell(folder, LOGS);
        for why in ["it is open for writing", "it is the current folder of a process"] {
            assert!(logs.contains(&format!("{why}; use --shared-folder")), "{logs}");
        }
    }
}

#[test]
fn a_trial_gets_the_users_file_for_which_it_waits() {
    let folder = &*scratch();
    shell(folder, "mkdir user");
    let script =
        "if [ $1 = 1 ]; then until [ -e go ]; do touch ../waits; sleep 0.05; done; mv go went; fi";
    std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the trial", || folder.join("waits").exists().then_some(()));
            shell(folder, "touch user/go");
        });
        trials(folder, "1,2", script);
    });
    assert!(folder.join("user/went").exists());
}

#[test]
fn files_that_trials_write_and_then_append_to_get_a_warning() {
    let folder = &*scratch();
    shell(folder, "mkdir user");
    let script = r"printf 'x\n%s\n' $1 > preds.csv; echo x > head.csv
                   for it in preds head log; do echo $1 >> $it.csv; done";
    let (said, _) = trials(folder, "1,2", script);
    assert_eq!(shell(folder, "cd user; cat preds.csv head.csv log.csv"), "x 1 1 x 1 2 1 2");
    assert!(said.contains("`preds.csv`") && said.contains("`head.csv`"), "{said}");
    assert!(!said.contains("`log.csv`"), "{said}");
}

#[test]
fn steps_get_the_content_of_links_and_cannot_change_it_for_others() {
    let hosts = [&[][..], ORDINARY_USER, NO_NAMESPACES];
    for before in hosts.into_iter().filter(|before| works(before, &["true"])) {
        let folder = &*scratch();
        shell(folder, "mkdir -p signals user/raw; echo 3 > user/raw/x");
        fs::write(folder.join("user/pipeline.toml"), STEPS).expect("written");
        cluster(before, folder, &["pipeline", "run", "--local"]).expect_code(0);
    }
}

#[test]
fn steps_are_alone_on_s3_and_with_roles() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("store");
    for has_roles in [false, true] {
        let folder = &*scratch();
        let (dir, user) = (&folder.join("c"), folder.join("user"));
        shell(folder, "chmod 755 .; mkdir -p user/raw; echo 3 > user/raw/x");
        fs::write(user.join("pipeline.toml"), STEPS).expect("written");
        let config = moto::config(folder, &server.address, "store");
        let on_s3 = ["--config", config.to_str().expect("UTF-8")];
        let _up = up(dir, if has_roles { &[] } else { &on_s3[..] });
        let mut words = vec!["pipeline", "run"];
        if has_roles {
            ask(dir, &["user", "add", "ada", "--administrator"]).expect_code(0);
            ask(dir, &["project", "add", "a", "--folder", user.to_str().expect("UTF-8")])
                .expect_code(0);
            ask(dir, &["roles", "on"]).expect_code(0);
            words.splice(..0, ["--project", "a"]);
        }
        run(command(dir, &words).current_dir(&user)).expect_code(0);
    }
}

#[test]
fn the_job_of_a_trial_gets_its_new_files() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = up_with_slots(dir, 2, &[]);
    shell(folder, "mkdir user; echo monday > user/rows");
    let script = r#"echo tuesday > rows; echo "cp rows ../ran" > new.sh
        start() { "$COHORT_PROGRAM" --dir ../c run "$@"; }
        start --data rows=rows -- sh -c 'cp "$CLUSTER_DATA_ROWS" ../read'
        start -e OUT=file://$PWD/rows -- sh -c 'cp "${OUT#file://}" ../named'
        start -- sh new.sh && echo loss1"#;
    fs::write(folder.join("user/trial.sh"), script).expect("written");
    let words =
        "tune --param x=1,2 --trials 1 --minimize loss --metric loss=loss(.) -- sh trial.sh {x}";
    run(command(dir, &Vec::from_iter(words.split(' '))).current_dir(folder.join("user")))
        .expect_code(0);
    assert_eq!(shell(folder, "cat read named ran"), "tuesday tuesday tuesday");
}

#[test]
fn incomplete_results_are_not_passed_on() {
    let folder = &*scratch();
    let (dir, user) = (&folder.join("c"), folder.join("user"));
    let _up = up(dir, &[]);
    let step = r#"steps.a.run = ["sh", "-c", 'ln -s /no/such/file "$CLUSTER_OUTPUT_DIR/rows"']"#;
    fs::create_dir(&user).expect("created");
    fs::write(user.join("pipeline.toml"), step).expect("written");
    let failed = run(command(dir, &["--json", "pipeline", "run"]).current_dir(&user));
    assert_eq!(failed.last_json()["steps"][0]["state"], "failed", "{failed:?}");
    assert!(failed.stdout.contains("`rows` in the output is a link without content"), "{failed:?}");

    let empty = ask(dir, &["run", "--", "sh", "-c", r#": > "$CLUSTER_MODEL_DIR/weights""#]);
    assert!(empty.expect_code(0).stderr.contains("make no model"));
    assert_eq!(ask_json(dir, &["models"]).stdout, "");
}

#[test]
fn runs_of_a_schedule_that_overlap_are_alone_unless_they_share_the_folder() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = up(dir, &[]);
    // Each says how many of the two files it finds.
    let script = "touch new-$COHORT_JOB ../signals/$COHORT_JOB; \
                  until [ $(ls ../signals | wc -l) = 2 ]; do sleep 0.05; done; \
                  ls new-* | wc -l >> found";
    for (name, more, expected) in
        [("own", None, "1 1 2"), ("all", Some("--shared-folder"), "2 2 2")]
    {
        shell(folder, "rm -rf user signals; mkdir user signals; touch user/found");
        let words = ["schedule", "run", "--name", name, "--cron", "@yearly", "--overlap", "allow"];
        let words = Vec::from_iter(words.into_iter().chain(more).chain(["--", "sh", "-c", script]));
        run(command(dir, &words).current_dir(folder.join("user"))).expect_code(0);
        let runs = || -> Vec<Value> {
            let listed = ask_json(dir, &["jobs", "--all", "--tag", &format!("schedule={name}")]);
            json_lines(&listed.stdout)
        };
        for count in 1..=2 {
            ask(dir, &["schedule", "trigger", name]).expect_code(0);
            eventually("its run", || (runs().len() == count).then_some(()));
        }
        let is_over = |run: &Value| run["status"]["phase"] == "succeeded";
        eventually("their end", || runs().iter().all(is_over).then_some(()));
        assert_eq!(shell(folder, "cat user/found; ls user/new-* | wc -l"), expected);
    }
}

#[test]
fn jobs_of_sagemaker_leave_nothing_on_the_host() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up(&dir, &[]);
    let script = repository("tests/cluster/sagemaker/alone.py");
    client(
        &python,
        &dir,
        &[
            script.to_str().expect("UTF-8"),
            env!("CARGO_BIN_EXE_cluster"),
            dir.to_str().expect("UTF-8"),
        ],
    )
    .expect_code(0);
}
