//! Tests file isolation between tuning trials, pipeline steps, scheduled runs and SageMaker jobs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::host::lacks_user_namespaces;
use crate::common::moto::{self, MockS3Server};
use crate::common::{
    CommandOutput, build_cli_command, cluster_up, cluster_up_with_slots, eventually, invoke_cli,
    invoke_cli_json, json_lines, new_scratch_dir, repo_path, run,
};
use crate::sagemaker::{find_python, run_client_script};

/// A command wrapper that runs `cluster` as an unprivileged user.
const UNPRIVILEGED_USER: &[&str] = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
/// A command wrapper that simulates a host without namespaces. The limits apply only to the new
/// user namespace, not to the host.
const NO_NAMESPACES: &[&str] = &[
    "unshare",
    "--map-root-user",
    "sh",
    "-ec",
    r#"for kind in user mnt; do echo 0 > /proc/sys/user/max_${kind}_namespaces; done; exec "$@""#,
    "sh",
];

/// Trials 1 and 2 run concurrently, and trial 2 continues until trial 1 has finished and trial 3
/// has started.
const TRIAL_SCRIPT: &str = r#"
set -e
await() { until [ -e ../signals/$1 ]; do sleep 0.05; done; }
test ! -e best
echo $1 > best
echo $1 > weights
echo $1 > out/only-$1
echo same >> results.csv
echo $1 >> ../parent.csv
test -e new.csv || echo x,y > new.csv
echo 1,1 >> new.csv
python3 -c "import sqlite3; c = sqlite3.connect('runs.db', 60); c.execute('insert into t values ($1)'); c.commit()"
touch ../signals/$1
case $1 in 1) await 2;; 2) await 3;; 3) rm -r stale; mkdir stale;; esac
test "$(cat weights given; ls out)" = "$(printf '%s\n' $1 given only-$1)"
echo loss $(cat best)
"#;
const SETUP_SCRIPT: &str = r#"
mkdir signals user user/out user/stale
cd user
echo given | tee given weights results.csv > stale/x
python3 -c "import sqlite3; sqlite3.connect('runs.db').executescript('pragma journal_mode = wal; create table t (x)')"
"#;
const INSPECT_SCRIPT: &str = r#"
cat results.csv new.csv
sort ../parent.csv
ls out stale
python3 -c "import sqlite3; print(*sqlite3.connect('runs.db').execute('select sum(x) from t').fetchone())"
cat best .cohort/runs/*/working/*/kept/*/best | sort
"#;

const PIPELINE_TOML: &str = r#"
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
const PRINT_LOGS: &str = "find user/.cohort -path '*/logs/*' -type f -exec cat {} + | tr -cd ' -~'";

/// Runs a script and returns its stdout with whitespace collapsed.
fn run_shell(folder: &Path, script: &str) -> String {
    let output = run(Command::new("sh").args(["-ec", script]).current_dir(folder)).expect_code(0);
    output.stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns whether a command succeeds under `wrapper`.
fn can_run(wrapper: &[&str], argv: &[&str]) -> bool {
    let output = Command::new("env").args(wrapper).args(argv).output();
    output.is_ok_and(|output| output.status.success())
}

fn has_namespaces(wrapper: &[&str]) -> bool {
    can_run(wrapper, &["unshare", "--map-root-user", "--mount", "true"])
}

/// Runs `cluster` in `folder/user`.
fn run_cluster(wrapper: &[&str], folder: &Path, args: &[&str]) -> CommandOutput {
    // The binary may be in a folder that only root can read.
    let built_binary = env!("CARGO_BIN_EXE_cluster");
    let binary = folder.join("cluster");
    fs::hard_link(built_binary, &binary)
        .or_else(|_| fs::copy(built_binary, &binary).map(drop))
        .expect("copied");

    let mut command = Command::new("env");
    command.args(wrapper).arg(binary).args(args).current_dir(folder.join("user"));
    command.env("HOME", folder).env_remove("XDG_CACHE_HOME").env_remove("COHORT_DIR");
    if wrapper == UNPRIVILEGED_USER {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).expect("set");
        run_shell(folder, "chown -R 65534:65534 user signals");
        // The tests' Python may also be in a folder that only root can read.
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin");
    }

    run(&mut command)
}

/// Runs a three-trial search, checks the resulting files and returns the trial logs.
fn run_and_check_search(wrapper: &[&str]) -> String {
    let folder = &*new_scratch_dir();
    run_shell(folder, SETUP_SCRIPT);
    fs::write(folder.join("user/trial.sh"), TRIAL_SCRIPT).expect("written");

    let args = "--json tune --local --name s --strategy grid --parallel 2 --param x=1,2,3 \
                 --minimize loss --metric loss=loss.(.) -- sh trial.sh {x}";
    let output = run_cluster(wrapper, folder, &Vec::from_iter(args.split(' '))).expect_code(0);
    let trials = output.last_json()["trials"].as_array().expect("trials").clone();
    let logs = run_shell(folder, PRINT_LOGS);

    assert_eq!(trials.len(), 3);
    for trial in trials {
        let expected_loss: f64 =
            trial["parameters"]["x"].as_str().expect("a text").parse().expect("a number");
        assert_eq!(
            (&trial["state"], &trial["value"]),
            (&"succeeded".into(), &expected_loss.into()),
            "{logs}"
        );
    }

    assert!(output.stderr.contains("warning: several trials have replaced `best`"), "{output:?}");
    assert!(!output.stderr.contains("results.csv"), "{output:?}");
    assert_eq!(
        run_shell(&folder.join("user"), INSPECT_SCRIPT),
        // The merged CSV files, the folder listings, the database sum, and every trial's `best`.
        "given same same same x,y 1,1 1,1 1,1 1 2 3 out: only-1 only-2 only-3 stale: 6 1 2 3"
    );
    assert!(logs.contains("warning: this run has replaced"), "{logs}");
    logs
}

#[test]
fn trials_have_private_files_but_share_logs_and_databases() {
    run_and_check_search(&[]);
}

#[test]
fn unprivileged_trials_do_not_copy_the_folder() {
    if !has_namespaces(UNPRIVILEGED_USER) {
        return eprintln!("SKIPPED: trials of another user: needs root and user namespaces");
    }
    let logs = run_and_check_search(UNPRIVILEGED_USER);
    assert!(!logs.contains("runs in the copy"), "{logs}");
}

#[test]
fn trials_warn_if_the_host_has_no_namespaces() {
    if lacks_user_namespaces() {
        return;
    }

    if !can_run(NO_NAMESPACES, &["true"]) {
        return eprintln!("SKIPPED: trials without namespaces: their limits are read-only here");
    }
    let logs = run_and_check_search(NO_NAMESPACES);
    assert!(logs.contains("this host does not allow an overlay of the working folder"), "{logs}");
}

/// Runs a script as sequential trials, with `$1` taken from `values`. Returns the stderr of `tune`
/// and the trial logs.
fn run_trials(folder: &Path, values: &str, script: &str) -> (String, String) {
    fs::write(folder.join("user/trial.sh"), format!("{script}\necho loss1")).expect("written");
    let args = format!(
        "tune --local --strategy grid --parallel 1 --param x={values} --minimize loss \
         --metric loss=loss(.) -- sh -e trial.sh {{x}}"
    );
    let output = run_cluster(&[], folder, &Vec::from_iter(args.split(' '))).expect_code(0);
    (output.stderr, run_shell(folder, PRINT_LOGS))
}

#[test]
fn a_file_recreated_between_two_deletions_is_preserved() {
    let folder = &*new_scratch_dir();
    run_shell(
        folder,
        "mkdir -p signals user/inbox; echo old | tee user/inbox/orders.csv > user/inbox/lock",
    );
    let script = "rm inbox/orders.csv; touch ../signals/deleted
                  until [ -e ../signals/arrived ]; do sleep 0.05; done; rm -f inbox/lock";

    let (_, logs) = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the deletion", || folder.join("signals/deleted").exists().then_some(()));
            run_shell(
                folder,
                "echo new > new; mv new user/inbox/orders.csv; touch signals/arrived",
            );
        });
        run_trials(folder, "1,2", &format!("if [ $1 = 1 ]; then {script}; fi"))
    });

    assert_eq!(run_shell(folder, "cat user/inbox/*"), "new");
    assert!(logs.contains("orders.csv` is not deleted"), "{logs}");
}

#[test]
fn files_that_arrive_while_their_folder_is_renamed_are_not_lost() {
    let folder = &*new_scratch_dir();
    run_shell(folder, "mkdir -p signals user/inbox; cd user/inbox; seq 500 | xargs touch");
    let script = "touch ../signals/begun; mv inbox done; touch ../signals/moved";

    let mut written_count = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the trial", || folder.join("signals/begun").exists().then_some(()));
            while written_count < 2_000 && !folder.join("signals/moved").exists() {
                // The folder is gone once the trial has ended.
                written_count += usize::from(
                    fs::write(folder.join(format!("user/inbox/new{written_count}")), "").is_ok(),
                );
                // Spawning a shell paces the writes.
                run_shell(folder, "true");
            }
        });
        run_trials(folder, "1,2", &format!("if [ $1 = 1 ]; then {script}; fi"));
    });

    let file_count = run_shell(folder, "find user -name 'new*' -printf '%f\\n' | sort -u | wc -l");
    assert_eq!(file_count, written_count.to_string());
}

/// `python3 ../sql.py FILE STATEMENT` prints the first row.
const SQL_SCRIPT: &str = "import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as it: print(*it.execute(sys.argv[2]).fetchone() or ())";

#[test]
fn databases_are_shared_but_neither_their_copies_nor_their_folders() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    fs::write(folder.join("sql.py"), SQL_SCRIPT).expect("written");
    let setup_script = "mkdir -p archive user/tpl user/inbox user/old; cd user
        python3 ../sql.py top.db 'create table t as select 7 as x'
        for it in tpl/t inbox/in old/o; do cp top.db $it.db; done";
    run_shell(folder, setup_script);

    let script = "test ! -e tpl/best; echo $1 > tpl/best
        python3 ../sql.py tpl/t.db 'insert into t values (1)'
        rm -rf work; cp -r tpl work; cp -a top.db work
        for it in work/*.db; do python3 ../sql.py $it 'delete from t'; done
        if [ $1 = 2 ]; then mv inbox ../archive; rm -r old; fi";
    let (_, logs) = run_trials(folder, "1,2", script);

    let sum_script = "cd user; for it in top tpl/t work/t work/top ../archive/inbox/in; do
        python3 ../sql.py $it.db 'select sum(x) from t'; done; ls";
    assert_eq!(run_shell(folder, sum_script), "7 9 None None 7 top.db tpl trial.sh work", "{logs}");
    assert!(logs.contains("the database `old/o.db`; it is kept for a week"), "{logs}");
}

const RENAME_SCRIPT: &str = r#"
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
fn renames_in_a_trial_work_normally_or_log_why_they_failed() {
    for wrapper in
        [&[][..], UNPRIVILEGED_USER].into_iter().filter(|wrapper| has_namespaces(wrapper))
    {
        let folder = &*new_scratch_dir();
        let setup_script = "mkdir -p signals user/data/in user/here; cd user; echo early > data/in/log; echo 1 > given";
        run_shell(folder, setup_script);
        fs::write(folder.join("user/renames.py"), RENAME_SCRIPT).expect("written");
        fs::write(
            folder.join("user/trial.sh"),
            "echo 2 > ../outside; python3 renames.py && echo loss1",
        )
        .expect("written");

        let args = "tune --local --param x=1,2 --trials 1 --minimize loss --metric loss=loss(.) -- sh trial.sh {x}";
        run_cluster(wrapper, folder, &Vec::from_iter(args.split(' '))).expect_code(0);
        assert_eq!(
            run_shell(
                folder,
                "cat user/done/in/log left user/done/arrived; ls . user | grep -x 'data\\|given\\|outside' || :"
            ),
            "early late 1 2"
        );

        let logs = run_shell(folder, PRINT_LOGS);
        for reason in ["it is open for writing", "it is the current folder of a process"] {
            assert!(logs.contains(&format!("{reason}; use --shared-folder")), "{logs}");
        }
    }
}

#[test]
fn a_running_trial_sees_files_that_the_user_creates() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    run_shell(folder, "mkdir signals user");
    let script = "if [ $1 = 1 ]; then
        until [ -e go ]; do touch ../signals/waits; sleep 0.05; done; mv go went
    fi";

    std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the trial", || folder.join("signals/waits").exists().then_some(()));
            run_shell(folder, "touch user/go");
        });
        run_trials(folder, "1,2", script);
    });
    assert!(folder.join("user/went").exists());
}

#[test]
fn files_that_trials_write_and_then_append_to_get_a_warning() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    run_shell(folder, "mkdir user");
    let script = r"printf 'x\n%s\n' $1 > preds.csv; echo x > head.csv
                   for it in preds head log; do echo $1 >> $it.csv; done";
    let (stderr, _) = run_trials(folder, "1,2", script);
    assert_eq!(run_shell(folder, "cd user; cat preds.csv head.csv log.csv"), "x 1 1 x 1 2 1 2");
    assert!(stderr.contains("`preds.csv`") && stderr.contains("`head.csv`"), "{stderr}");
    assert!(!stderr.contains("`log.csv`"), "{stderr}");
}

#[test]
fn steps_receive_symlink_contents_and_cannot_change_other_steps_inputs() {
    let wrappers = [&[][..], UNPRIVILEGED_USER, NO_NAMESPACES];
    for wrapper in wrappers.into_iter().filter(|wrapper| can_run(wrapper, &["true"])) {
        let folder = &*new_scratch_dir();
        run_shell(folder, "mkdir -p signals user/raw; echo 3 > user/raw/x");
        fs::write(folder.join("user/pipeline.toml"), PIPELINE_TOML).expect("written");
        run_cluster(wrapper, folder, &["pipeline", "run", "--local"]).expect_code(0);
    }
}

#[test]
fn steps_are_isolated_on_s3_and_with_roles() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("store");
    for has_roles in [false, true] {
        let folder = &*new_scratch_dir();
        let dir = &folder.join("c");
        let user_dir = folder.join("user");
        run_shell(folder, "chmod 755 .; mkdir -p user/raw; echo 3 > user/raw/x");
        fs::write(user_dir.join("pipeline.toml"), PIPELINE_TOML).expect("written");
        let config = moto::write_s3_config(folder, &server.address, "store");
        let s3_args = ["--config", config.to_str().expect("UTF-8")];
        let _cluster = cluster_up(dir, if has_roles { &[] } else { &s3_args[..] });

        let mut args = vec!["pipeline", "run"];
        if has_roles {
            invoke_cli(dir, &["user", "add", "ada", "--administrator"]).expect_code(0);
            invoke_cli(
                dir,
                &["project", "add", "a", "--folder", user_dir.to_str().expect("UTF-8")],
            )
            .expect_code(0);
            invoke_cli(dir, &["roles", "on", "--strict=false"]).expect_code(0);
            args.splice(..0, ["--project", "a"]);
        }
        run(build_cli_command(dir, &args).current_dir(&user_dir)).expect_code(0);
    }
}

#[test]
fn a_job_started_by_a_trial_sees_the_trials_new_files() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up_with_slots(dir, 2, &[]);
    run_shell(folder, "mkdir user; echo monday > user/rows");
    let script = r#"echo tuesday > rows; echo "cp rows ../ran" > new.sh
        start() { "$COHORT_PROGRAM" --dir ../c run "$@"; }
        start --data rows=rows -- sh -c 'cp "$CLUSTER_DATA_ROWS" ../read'
        start -e OUT=file://$PWD/rows -- sh -c 'cp "${OUT#file://}" ../named'
        start -- sh new.sh && echo loss1"#;
    fs::write(folder.join("user/trial.sh"), script).expect("written");

    let args =
        "tune --param x=1,2 --trials 1 --minimize loss --metric loss=loss(.) -- sh trial.sh {x}";
    run(build_cli_command(dir, &Vec::from_iter(args.split(' '))).current_dir(folder.join("user")))
        .expect_code(0);
    assert_eq!(run_shell(folder, "cat read named ran"), "tuesday tuesday tuesday");
}

#[test]
fn incomplete_results_are_not_passed_on() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let user_dir = folder.join("user");
    let _cluster = cluster_up(dir, &[]);
    let step = r#"steps.a.run = ["sh", "-c", 'ln -s /no/such/file "$CLUSTER_OUTPUT_DIR/rows"']"#;
    fs::create_dir(&user_dir).expect("created");
    fs::write(user_dir.join("pipeline.toml"), step).expect("written");

    let failed_run =
        run(build_cli_command(dir, &["--json", "pipeline", "run"]).current_dir(&user_dir));
    assert_eq!(failed_run.last_json()["steps"][0]["state"], "failed", "{failed_run:?}");
    assert!(failed_run.stdout.contains("`rows` in the output is a broken link"), "{failed_run:?}");

    let empty_model_run =
        invoke_cli(dir, &["run", "--", "sh", "-c", r#": > "$CLUSTER_MODEL_DIR/weights""#]);
    assert!(empty_model_run.expect_code(0).stderr.contains("do not count as a model"));
    assert_eq!(invoke_cli_json(dir, &["models"]).stdout, "");
}

#[test]
fn overlapping_scheduled_runs_are_isolated_unless_they_share_the_folder() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up(dir, &[]);

    // Each run records how many of the two runs' files it can see.
    let script = "touch new-$COHORT_JOB ../signals/$COHORT_JOB; \
                  until [ $(ls ../signals | wc -l) = 2 ]; do sleep 0.05; done; \
                  ls new-* | wc -l >> found";
    // `expected` holds each run's count, then the number of files left in the user's folder.
    for (name, extra_flag, expected) in
        [("own", None, "1 1 2"), ("all", Some("--shared-folder"), "2 2 2")]
    {
        run_shell(folder, "rm -rf user signals; mkdir user signals; touch user/found");
        let args = ["schedule", "run", "--name", name, "--cron", "@yearly", "--overlap", "allow"];
        let args =
            Vec::from_iter(args.into_iter().chain(extra_flag).chain(["--", "sh", "-c", script]));
        run(build_cli_command(dir, &args).current_dir(folder.join("user"))).expect_code(0);

        let list_runs = || -> Vec<Value> {
            let listing =
                invoke_cli_json(dir, &["jobs", "--all", "--tag", &format!("schedule={name}")]);
            json_lines(&listing.stdout)
        };
        for count in 1..=2 {
            invoke_cli(dir, &["schedule", "trigger", name]).expect_code(0);
            eventually("its run", || (list_runs().len() == count).then_some(()));
        }

        let has_succeeded = |run: &Value| run["status"]["phase"] == "succeeded";
        eventually("their end", || list_runs().iter().all(has_succeeded).then_some(()));
        assert_eq!(run_shell(folder, "cat user/found; ls user/new-* | wc -l"), expected);
    }
}

#[test]
fn sagemaker_jobs_leave_nothing_on_the_host() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up(&dir, &[]);

    let script = repo_path("tests/cluster/sagemaker/alone.py");
    run_client_script(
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
