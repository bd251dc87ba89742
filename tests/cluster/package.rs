//! The Python package `cohort`: in a job, and its functions for notebooks.

use std::process::Command;

use crate::common::{ask, cluster, repository, run, scratch, up_with_slots};

#[test]
fn a_job_imports_the_package_without_an_installation() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let code = "import sys, cohort; print('subprocess' in sys.modules, cohort.wait.__module__)";
    let ended = ask(dir, &["run", "--local", "--", "python3", "-c", code]).expect_code(0);
    assert_eq!(ended.stdout.trim(), "False cohort.client");
}

#[test]
fn mistakes_say_what_to_do_and_a_file_gets_whole_lines() {
    let python = |code: &str| {
        let mut python = Command::new("python3");
        // Without site-packages, it finds no pandas.
        run(python.args(["-BS", "-c", code]).env("PYTHONPATH", repository("python")))
    };
    for (call, advice) in
        [("run('python a.py')", "each word separately"), ("metrics('a')", "pip install pandas")]
    {
        let said = python(&format!("import cohort; cohort.{call}")).expect_code(1).stderr;
        assert!(said.contains(advice), "{said}");
    }
    let step = r#"from cohort.client.progress import Progress
Progress().show('{"event": "step", "step": 2, "last_step": 2}'); print("end")"#;
    let shown = python(step).expect_code(0).stdout;
    assert_eq!(shown.trim_end(), "step 2/2\nend");
}

#[test]
fn the_functions_take_a_data_frame_to_predictions() {
    let Ok(python) = std::env::var("COHORT_TEST_TABLES") else {
        return eprintln!("SKIPPED: pandas: COHORT_TEST_TABLES is not set");
    };
    let folder = &*scratch();
    let _up = up_with_slots(&folder.join(".cohort"), 3, &[]);
    let (mut script, program) = (Command::new(python), cluster());
    for (name, value) in program.get_envs() {
        match value {
            Some(value) => script.env(name, value),
            None => script.env_remove(name),
        };
    }
    script.env("COHORT_PROGRAM", program.get_program()).env("PYTHONPATH", repository("python"));
    run(script.arg("-B").arg(repository("tests/cluster/package.py")).current_dir(folder))
        .expect_code(0);
}
