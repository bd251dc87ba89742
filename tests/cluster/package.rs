//! Tests the Python package `cohort`, both inside a job and as a notebook client.

use std::process::Command;

use crate::common::{
    cluster_binary, cluster_up_with_slots, invoke_cli, new_scratch_dir, repo_path, run,
};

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
