//! Tests `cluster run` with user programs: shipping their source folder, installing their packages
//! and storing their results.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    self, build_cli_command, cluster_up_with_slots, eventually, fetch_job_status, invoke_cli_json,
    new_scratch_dir, roles, run, spawn_cli,
};

/// Checkpoints a counter of 7 and sleeps on the first run. Writes a model when resumed.
const RESUMABLE_SCRIPT: &str = r#"
n=$(cat $CLUSTER_CHECKPOINT_DIR/n 2>/dev/null || echo 0)
echo "begins at $n"
if [ $n = 0 ]; then
    echo 7 > $CLUSTER_CHECKPOINT_DIR/n
    echo "accuracy: 0.25"
    exec sleep 1000
fi
mkdir $CLUSTER_MODEL_DIR/parts
echo weights > $CLUSTER_MODEL_DIR/parts/1
echo '{"step": 3, "loss": 0.5}' > $CLUSTER_METRICS_FILE
echo "accuracy: 0.75"
"#;

#[test]
fn a_program_resumes_on_another_host_and_saves_a_model() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);
    let run_args =
        ["run", "--detach", "--name", "mine", "--metric", "accuracy=accuracy: ([0-9.]+)"];
    common::invoke_cli(&dir, &[&run_args[..], &["--", "sh", "-c", RESUMABLE_SCRIPT]].concat())
        .expect_code(0);
    let mut follower = spawn_cli(&dir, &["follow", "mine"]);

    let worker = eventually("it is saved", || {
        let job_status = fetch_job_status(&dir, "mine");
        // `gang` lists the worker of each rank.
        let worker = job_status["gang"][0]["worker"].as_str()?.to_owned();
        let files_dir = dir.join("store/jobs/mine/files");
        let manifest_path = files_dir.join("trees/g1/hosts").join(format!("{worker}.json"));
        fs::read_to_string(manifest_path)
            .is_ok_and(|manifest| manifest.contains("\"checkpoints/n\""))
            .then_some(worker)
    });
    eventually("its metrics are known while it runs", || {
        (fetch_job_status(&dir, "mine")["metrics"]["accuracy"] == 0.25).then_some(())
    });

    common::invoke_cli(&dir, &["drain", &worker]).expect_code(0);
    let logs = common::invoke_cli(&dir, &["logs", "mine", "-f"]).expect_code(0).stdout;
    assert!(logs.contains("begins at 0") && logs.contains("begins at 7"), "{logs}");
    follower.wait_for("a metric", |event| event["metrics"]["loss"] == 0.5 && event["step"] == 3);

    let final_status = eventually("it ends", || {
        let job_status = fetch_job_status(&dir, "mine");
        (job_status["phase"] == "succeeded").then_some(job_status)
    });
    assert_eq!(
        (&final_status["metrics"]["loss"], &final_status["metrics"]["accuracy"]),
        (&0.5.into(), &0.75.into())
    );

    let model = invoke_cli_json(&dir, &["models"]).expect_code(0).last_json();
    assert_eq!((&model["name"], &model["fact"]["metrics"]["loss"]), (&"mine".into(), &0.5.into()));
    let output_dir = folder.join("exported");
    let export_args =
        ["export", "mine", "--format", "files", "--output", output_dir.to_str().expect("UTF-8")];
    common::invoke_cli(&dir, &export_args).expect_code(0);
    assert_eq!(fs::read_to_string(output_dir.join("parts/1")).expect("exported"), "weights\n");

    let deploy_output = common::invoke_cli(&dir, &["deploy", "mine"]);
    assert!(deploy_output.stderr.contains("found these model files: none"), "{deploy_output:?}");
    cluster_process.stop();
}

#[test]
fn a_stopped_program_is_resumed_and_leaves_no_process() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &[]);

    // The script starts a daemon in its own session, which cannot be found through its parent
    // processes.
    let script = "if [ -e $CLUSTER_CHECKPOINT_DIR/n ]; then exit 0; fi; touch $CLUSTER_CHECKPOINT_DIR/n
                setsid sh -c 'echo $$ > $CLUSTER_CHECKPOINT_DIR/../pid; exec sleep 1000' & exec sleep 1000";
    let run_args = ["run", "--detach", "--name", "daemon", "--", "sh", "-c", script];
    common::invoke_cli(&dir, &run_args).expect_code(0);
    let pid = eventually("it runs", || {
        let pid = fs::read_to_string(dir.join("worker-w1/runs/daemon/saved/pid")).ok()?;
        pid.trim().parse::<i32>().ok()
    });

    common::invoke_cli(&dir, &["stop", "daemon"]).expect_code(0);
    let phase = || fetch_job_status(&dir, "daemon")["phase"].clone();
    eventually("it has stopped", || (phase() == "stopped").then_some(()));
    // An exited process remains a zombie until its parent reaps it.
    let proc_stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    assert!(
        proc_stat.is_empty() || proc_stat.contains(") Z "),
        "its daemon still runs: {proc_stat}"
    );

    common::invoke_cli(&dir, &["resume", "daemon", "--follow"]).expect_code(0);
    assert_eq!(phase(), "succeeded");
}

#[test]
fn a_model_is_saved_only_if_all_ranks_succeed() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);
    let run_script = |name: &str, script: &str| {
        let run_args = ["run", "--ranks", "2", "--name", name, "--", "sh", "-c", script];
        common::invoke_cli(&dir, &run_args)
    };

    // Rank 1 fails after rank 0 has succeeded.
    let failing_script = "echo x > $CLUSTER_MODEL_DIR/$RANK; touch $CLUSTER_CHECKPOINT_DIR/$RANK; exit $((RANK * 3))";
    run_script("fails", failing_script).expect_code(3);
    assert_eq!(invoke_cli_json(&dir, &["models"]).expect_code(0).stdout, "");

    run_script("shards", "echo $RANK > $CLUSTER_MODEL_DIR/shard-$RANK").expect_code(0);
    let output_dir = folder.join("shards");
    let export_args =
        ["export", "shards", "--format", "files", "--output", output_dir.to_str().expect("UTF-8")];
    common::invoke_cli(&dir, &export_args).expect_code(0);
    for rank in ["0", "1"] {
        let shard = fs::read_to_string(output_dir.join(format!("shard-{rank}"))).expect("exported");
        assert_eq!(shard.trim(), rank);
    }

    // Replacing the metrics file with a FIFO must not block the worker.
    run_script("pipe", "rm -f $CLUSTER_METRICS_FILE; mkfifo $CLUSTER_METRICS_FILE").expect_code(0);
}

#[test]
fn a_local_run_retains_the_output_of_any_rank() {
    let folder = &*new_scratch_dir();
    let run_script = |script: &str| {
        let run_args = ["run", "--local", "--ranks", "2", "--name", "x", "--sagemaker", "--"];
        let mut local_run = common::cluster_binary();
        local_run.args(run_args).args(["sh", "-c", script]).current_dir(folder);
        run(&mut local_run).expect_code(0);
    };

    run_script("true");
    assert!(!folder.join(".cohort").exists(), "nothing was left to look at");
    run_script("if [ $RANK = 1 ]; then echo 1 > $SM_OUTPUT_DATA_DIR/plot; fi");
    let plot = folder.join(".cohort/runs/x/worker-w1/runs/x/saved/output/plot");
    assert_eq!(fs::read_to_string(plot).expect("kept"), "1\n");
}

#[test]
fn a_local_program_is_resumed() {
    let folder = &*new_scratch_dir();
    let script = "cd $CLUSTER_CHECKPOINT_DIR; if [ -e n ]; then echo again; else touch n; echo first; exit 3; fi";
    let run_cli = |args: &[&str]| run(common::cluster_binary().args(args).current_dir(folder));
    let first_run =
        run_cli(&["run", "--local", "--dir", "c", "--name", "x", "--", "sh", "-c", script]);
    assert_eq!(first_run.expect_code(3).stdout, "first");
    let resumed_run = run_cli(&["resume", "x", "--local", "--dir", "c"]).expect_code(0);
    assert_eq!(resumed_run.stdout, "again");
}

#[test]
fn data_streams_through_pipes_and_output_files_are_saved() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &[]);
    fs::create_dir_all(folder.join("data/part")).expect("created");
    fs::write(folder.join("data/part/b"), "2\n").expect("written");
    fs::write(folder.join("data/a"), "1\n").expect("written");

    // Each pipe `train_N` streams one pass over the data. The script closes the first pipe early.
    let script = "cd $SM_INPUT_DIR/data && head -c 2 train_0 && cat train_1 train_2 > $SM_OUTPUT_DATA_DIR/all; exit 5";
    let options = ["run", "--name", "x", "--sagemaker", "--data", "train=data", "--pipe", "train"];
    let args = [&options[..], &["--", "sh", "-c", script]].concat();
    let output = run(build_cli_command(&dir, &args).current_dir(folder)).expect_code(5);
    assert_eq!(output.stdout, "1");

    let output_dir = folder.join("saved");
    let output_path = output_dir.to_str().expect("UTF-8");
    common::invoke_cli(&dir, &["download", "x", "--output", output_path]).expect_code(0);
    assert_eq!(fs::read_to_string(output_dir.join("output/all")).expect("kept"), "1\n2\n1\n2\n");

    common::invoke_cli(&dir, &["run", "--name", "nothing", "--", "true"]).expect_code(0);
    let empty_download = common::invoke_cli(&dir, &["download", "nothing"]).expect_code(3);
    assert!(empty_download.stderr.contains("`nothing` has saved no files"), "{empty_download:?}");
}

/// Starts a process on each of the other hosts, as `mpirun` does.
const MOCK_MPIRUN: &str = r#"#!/bin/sh
while IFS=: read host slots; do
    [ $host = $MASTER_ADDR ] && continue
    $HYDRA_LAUNCHER_EXEC -x $host echo "$@" on $host with $slots "rank=\$RANK;" exit 3
    echo "code $?"
done < $HYDRA_HOST_FILE
"#;

#[test]
fn mpirun_reaches_all_hosts() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = common::free_ports(1);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let workers = ["127.0.0.2", "127.0.0.3", "127.0.0.4"].map(|address| {
        let name = address.replace('.', "-");
        let worker_settings = format!("[worker]\ndata_address = \"{address}\"\n");
        roles::start_worker_with_settings(folder, &format!("w{name}"), 1, &ports, &worker_settings)
    });
    common::wait_for_workers(&config, workers.len());

    let source = folder.join("source");
    fs::create_dir(&source).expect("created");
    let script = source.join("mpirun");
    fs::write(&script, MOCK_MPIRUN).expect("written");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("set");

    let args = ["run", "--ranks", "3", "--", "./mpirun", "hello"];
    let output = run(build_cli_command(&config, &args).current_dir(&source)).expect_code(0);
    let mut lines: Vec<&str> = output.stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines.len(), 4, "{output:?}");
    assert!(lines[..2].iter().all(|line| *line == "r0: code 3"), "{output:?}");
    assert!(lines[2..].iter().all(|line| line.contains(" with 1 rank=")), "{output:?}");
}

#[test]
fn a_secret_reaches_the_program_and_nobody_else() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &[]);
    let file = folder.join("key");
    fs::write(&file, "hunter2\n").expect("written");

    let secrets = ["--secret", "MINE", "--secret", &format!("OTHER={}", file.display())];
    let script = "echo ${#MINE} ${#OTHER}";
    let args = [&["run", "--name", "x"], &secrets[..], &["--", "sh", "-c", script]].concat();
    let output = run(build_cli_command(&dir, &args).env("MINE", "correct horse")).expect_code(0);
    assert_eq!(output.stdout, "13 7");

    let job_json = invoke_cli_json(&dir, &["job", "x"]).expect_code(0).stdout;
    assert!(
        job_json.contains("\"MINE\"")
            && !job_json.contains("horse")
            && !job_json.contains("hunter2")
    );

    // A secret in --env is encrypted too, even without roles.
    let args = ["run", "--name", "y", "--env", "DB_PASSWORD=b@ttery", "printenv", "DB_PASSWORD"];
    assert_eq!(common::invoke_cli(&dir, &args).expect_code(0).stdout, "b@ttery");
    let job_json = invoke_cli_json(&dir, &["job", "y"]).expect_code(0).stdout;
    assert!(job_json.contains("sealed:") && !job_json.contains("b@ttery"), "{job_json}");

    let unset_output =
        common::invoke_cli(&dir, &["run", "--secret", "NO_SUCH", "--", "true"]).expect_code(2);
    assert!(unset_output.stderr.contains("this shell has no such variable"), "{unset_output:?}");
}

#[test]
fn the_source_folder_is_copied_to_other_hosts() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = common::free_ports(1);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let _worker = roles::start_worker(folder, "w1", 1, &ports);
    common::wait_for_workers(&config, 1);

    let source = folder.join("source");
    fs::create_dir(&source).expect("created");
    let script = source.join("train.sh");
    fs::write(&script, "#!/bin/sh\ncat data; pwd; ls").expect("written");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("set");
    fs::write(source.join("secret"), "x").expect("written");
    fs::write(source.join(".clusterignore"), "secret").expect("written");

    for version in ["first", "second"] {
        fs::write(source.join("data"), format!("{version}\n")).expect("written");
        let mut command =
            build_cli_command(&config, &["run", "--name", version, "--", "./train.sh"]);
        let stdout = run(command.current_dir(&source)).expect_code(0).stdout;
        let lines: Vec<&str> = stdout.lines().collect();
        assert_eq!((lines[0], &lines[2..]), (version, &["data", "train.sh"][..]));
        assert_ne!(lines[1], source.to_str().expect("UTF-8"));
    }

    fs::remove_dir_all(&source).expect("removed");
    let rerun = common::invoke_cli(&config, &["rerun", "first", "--follow"]).expect_code(0);
    assert!(rerun.stdout.starts_with("first\n") && !rerun.stderr.contains("warning"), "{rerun:?}");
}

#[test]
fn a_program_gets_its_packages() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 2, &[]);
    let requirements = folder.join("requirements.txt");
    let run_with_requirements = |packages: &str| {
        // Cached Python environments outlive their cluster. A unique comment in the requirements
        // forces a new installation.
        let contents = format!("{packages}\n# {}\n", folder.display());
        fs::write(&requirements, contents).expect("written");
        let python = ["python", "-c", "import six; print(six.__version__)"];
        let run_args = ["run", "--ranks", "2", "--requirements", "requirements.txt", "--"];
        run(build_cli_command(&dir, &[&run_args[..], &python].concat()).current_dir(folder))
    };
    let count_installs =
        |output: &common::CommandOutput| output.stderr.matches("installing the packages").count();

    let first_run = run_with_requirements("six==1.16.0").expect_code(0);
    assert_eq!(
        (first_run.stdout.matches(": 1.16.0").count(), count_installs(&first_run)),
        (2, 1),
        "{first_run:?}"
    );
    let second_run = run_with_requirements("six==1.16.0").expect_code(0);
    assert_eq!(
        (second_run.stdout.matches(": 1.16.0").count(), count_installs(&second_run)),
        (2, 0),
        "{second_run:?}"
    );

    let failed_run = run_with_requirements("six==0.0.1").expect_code(1);
    assert!(failed_run.stderr.contains("cannot install `requirements.txt`"), "{failed_run:?}");
}

/// Serves the current folder to the user `ann` only, and prints its port.
const BASIC_AUTH_SERVER: &str = r#"
import base64, http.server
class Private(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.headers.get("Authorization") == "Basic " + base64.b64encode(b"ann:p@ss/w").decode():
            return super().do_GET()
        self.send_response(401)
        self.send_header("WWW-Authenticate", "Basic")
        self.end_headers()
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Private)
print(server.server_port, flush=True)
server.serve_forever()
"#;

#[test]
fn private_packages_are_installed_with_the_credentials_of_the_user() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: private Python packages: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let package = folder.join("package");
    fs::create_dir(&package).expect("created");
    let project = "[project]\nname = \"mine\"\nversion = \"3\"\n[build-system]\nrequires = [\"setuptools\"]\n\
                   [tool.setuptools]\npy-modules = []\n";
    fs::write(package.join("pyproject.toml"), project).expect("written");
    let git_script = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm 1 && git update-server-info";
    run(Command::new("sh").args(["-c", git_script]).current_dir(&package)).expect_code(0);

    let mut server = Command::new(&python);
    server.args(["-c", BASIC_AUTH_SERVER]).current_dir(&package);
    let mut server = common::RunningProcess::start(&mut server);
    let port = server.wait_for("its port", serde_json::Value::is_u64);

    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &[]);
    let requirements = format!("mine @ git+http://ann@127.0.0.1:{port}/.git\n");
    fs::write(folder.join("requirements.txt"), requirements).expect("written");
    let script =
        "import importlib.metadata as m, os; print(m.version('mine'), 'p@ss' in str(os.environ))";
    let args = ["run", "--requirements", "requirements.txt", "--", "python", "-c", script];
    let run_with_credential_helper = |helper: &str| {
        let mut command = build_cli_command(&dir, &args);
        command.env("GIT_CONFIG_COUNT", "1").env("GIT_CONFIG_KEY_0", "credential.helper");
        run(command.env("GIT_CONFIG_VALUE_0", helper).current_dir(folder))
    };

    let unauthenticated_run = run_with_credential_helper("").expect_code(1);
    assert!(
        unauthenticated_run.stderr.contains("cannot install `requirements.txt`"),
        "{unauthenticated_run:?}"
    );
    let authenticated_run =
        run_with_credential_helper("!f() { echo username=ann; echo password=p@ss/w; }; f")
            .expect_code(0);
    assert_eq!(authenticated_run.stdout, "3 False");
}

#[test]
fn a_script_for_sagemaker_runs_unchanged() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: a scikit-learn script: COHORT_TEST_PYTHON is not set");
    }

    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    let example = common::repo_path("examples/sklearn");
    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 2, &[]);
    let options = ["--name", "iris", "--sagemaker", "--data", "train=iris.csv"];
    let packages = ["--requirements", "requirements.txt", "--metric", "accuracy=accuracy: (.*)"];
    let script = ["--", "python", "train.py", "--max-depth", "3"];
    let args = [&["run"], &options[..], &packages, &script].concat();
    run(build_cli_command(&dir, &args).current_dir(&example)).expect_code(0);
    let accuracy =
        fetch_job_status(&dir, "iris")["metrics"]["accuracy"].as_f64().expect("measured");
    assert!(accuracy > 0.9, "{accuracy}");

    let output_dir = folder.join("iris");
    let export_args =
        ["export", "iris", "--format", "files", "--output", output_dir.to_str().expect("UTF-8")];
    common::invoke_cli(&dir, &export_args).expect_code(0);
    assert!(output_dir.join("model.joblib").exists());

    let endpoint = invoke_cli_json(&dir, &["deploy", "iris"]).expect_code(0).last_json();
    let url = endpoint["url"].as_str().expect("an address").trim_start_matches("http://");
    let (address, _) = url.split_once('/').expect("a path");
    let invoke = |body: &str| {
        let request = "POST /endpoints/iris/invocations";
        common::send_http_request(address, request, "Content-Type: text/csv\r\n", body.as_bytes())
    };
    assert_eq!(
        invoke("5.1,3.5,1.4,0.2\n6.7,3.0,5.2,2.3"),
        (200, r#"["setosa", "virginica"]"#.into())
    );
    assert_eq!(invoke("x").0, 400);

    // The script's own message becomes the failure reason.
    let failing_script = "echo 'no such class' > /opt/ml/output/failure; exit 3";
    let failed_run =
        common::invoke_cli(&dir, &["run", "--sagemaker", "--", "sh", "-c", failing_script])
            .expect_code(3);
    assert!(failed_run.stderr.contains("exited with code 3: no such class"), "{failed_run:?}");
}
