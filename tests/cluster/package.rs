//! Tests the Python package `cohort`, both inside a job and as a notebook client.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    assert_output_contains, binary_under_test, cluster_binary, cluster_up_with_slots, invoke_cli,
    new_scratch_dir, repo_path, run,
};

/// Runs a script in `folder`, as a user who has nothing but the program `$CLUSTER`, which is not on
/// `PATH`. Returns the lines of its output.
fn run_as_new_user(shell: &str, folder: &Path, script: &str) -> Vec<String> {
    let mut command = Command::new(shell);
    command.args(["-ec", script]).current_dir(folder).env_clear();
    command.env("PATH", "/usr/local/bin:/usr/bin:/bin").env("HOME", folder.join("it's home"));
    command.env("CLUSTER", binary_under_test()).env(api::offline::OFFLINE_VARIABLE, "1");
    run(&mut command).expect_code(0).stdout.lines().map(str::to_owned).collect()
}

#[test]
fn cluster_env_makes_the_package_importable() {
    let folder = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&folder.join(".cohort"), 1, &[]);
    // Neither a folder without modules, such as a clone, nor a repeat may get in the way.
    fs::create_dir(folder.join("cohort")).expect("created");

    let script = r#"export PYTHONPATH=/mine
eval "$("$CLUSTER" env)"; first=$PYTHONPATH; eval "$("$CLUSTER" env)"
test "$first" = "$PYTHONPATH"
echo "${PYTHONPATH#*:}"
python3 -c 'import cohort.torch, cohort.client.program as it; print(it.find()); print(cohort.__file__)'"#;
    let program = binary_under_test().canonicalize().expect("it exists");
    for shell in ["sh", "bash"] {
        let lines = run_as_new_user(shell, folder, script);
        assert_eq!(lines[..2], ["/mine", &*program.to_string_lossy()]);
        assert!(lines[2].contains("it's home/.local/share/cohort/python/"), "{lines:?}");
    }

    // A job gets the package of its worker, even with the shell's PYTHONPATH.
    let script = r#"eval "$("$CLUSTER" env)"; mkdir code; cd code
python3 -c 'import cohort, os
code = "import cohort; print(cohort.__file__)"
cohort.wait(cohort.run("python3", "-c", code, env={"PYTHONPATH": os.environ["PYTHONPATH"]}))'"#;
    let lines = run_as_new_user("sh", folder, script);
    assert!(lines.iter().any(|line| line.ends_with("/_cohort/__init__.py")), "{lines:?}");

    // An installed package takes precedence. Without a home, the cluster's folder has the copy.
    let script = r#"python3 -m venv --without-pip venv
site=$(echo venv/lib/python*/site-packages); mkdir "$site/cohort"; touch "$site/cohort/__init__.py"
eval "$(env -u HOME "$CLUSTER" env)"
for python in venv/bin/python python3; do $python -c 'import cohort; print(cohort.__file__)'; done"#;
    let lines = run_as_new_user("sh", folder, script);
    assert!(lines[0].ends_with("/site-packages/cohort/__init__.py"), "{lines:?}");
    assert!(lines[1].ends_with("/.cohort/python/package/cohort/__init__.py"), "{lines:?}");
}

#[test]
fn an_installed_copy_needs_no_cluster_and_follows_an_upgrade() {
    let folder = &*new_scratch_dir();
    let script = r#"python3 -m venv --without-pip venv
"$CLUSTER" env --install-into venv/bin/python >&2
venv/bin/python -I -c 'import cohort.torch, cohort.client; print(cohort.__path__[0])'"#;
    let package_dir = PathBuf::from(&run_as_new_user("sh", folder, script)[0]);

    // Imitate the files of another version.
    fs::write(package_dir.join("__init__.py"), "").expect("written");
    fs::write(package_dir.join("torch/removed.py"), "").expect("written");
    run_as_new_user("sh", folder, r#"mkdir code; cd code; "$CLUSTER" run --local -- true"#);

    let current_text = fs::read(repo_path("python/cohort/__init__.py")).expect("readable");
    assert_eq!(fs::read(package_dir.join("__init__.py")).expect("readable"), current_text);
    assert!(!package_dir.join("torch/removed.py").exists());

    for program in ["no-such-python", "true", "false"] {
        let rejection = run(cluster_binary().args(["env", "--install-into", program]));
        assert_output_contains(&rejection.expect_code(2), "expected a Python interpreter");
    }
}

#[test]
fn a_job_imports_the_package_without_an_installation() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let code = "import sys, cohort; print('subprocess' in sys.modules, cohort.wait.__module__)";
    let output = invoke_cli(dir, &["run", "--local", "--", "python3", "-c", code]).expect_code(0);
    assert_eq!(output.stdout.trim(), "False cohort.client");
}

#[test]
fn errors_give_advice_and_redirected_progress_prints_whole_lines() {
    let run_python = |code: &str| {
        let mut python = Command::new("python3");
        // `-S` disables site-packages, so pandas cannot be imported.
        run(python.args(["-BS", "-c", code]).env("PYTHONPATH", repo_path("python")))
    };

    for (call, advice) in
        [("run('python a.py')", "each argument separately"), ("metrics('a')", "pip install pandas")]
    {
        let stderr = run_python(&format!("import cohort; cohort.{call}")).expect_code(1).stderr;
        assert!(stderr.contains(advice), "{stderr}");
    }

    let progress_script = r#"from cohort.client.progress import Progress
Progress().show('{"event": "step", "step": 2, "last_step": 2}'); print("end")"#;
    let stdout = run_python(progress_script).expect_code(0).stdout;
    assert_eq!(stdout.trim_end(), "step 2/2\nend");
}

#[test]
fn the_client_trains_on_a_data_frame_and_predicts() {
    let Ok(python) = std::env::var("COHORT_TEST_TABLES") else {
        return eprintln!("SKIPPED: pandas: COHORT_TEST_TABLES is not set");
    };
    let folder = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&folder.join(".cohort"), 3, &[]);

    let mut script = Command::new(python);
    let cluster_command = cluster_binary();
    for (name, value) in cluster_command.get_envs() {
        match value {
            Some(value) => script.env(name, value),
            None => script.env_remove(name),
        };
    }

    script
        .env("COHORT_PROGRAM", cluster_command.get_program())
        .env("PYTHONPATH", repo_path("python"));
    run(script.arg("-B").arg(repo_path("tests/cluster/package.py")).current_dir(folder))
        .expect_code(0);
}
