//! Tests which files a new notebook receives, and how its record is displayed.
//! `sagemaker/notebooks.py` checks the files in JupyterLab.

use std::fs;

use crate::common::{
    build_cli_command, cluster_up, invoke_cli, invoke_cli_json, new_scratch_dir, run,
};

#[test]
fn only_new_notebooks_copy_the_current_folder_and_never_the_home_directory() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let project = folder.join("project");
    fs::create_dir(&project).expect("created");
    for (name, text) in [("a.csv", "x\n1\n"), (".gitignore", ".env\n"), (".env", "secret")] {
        fs::write(project.join(name), text).expect("written");
    }

    let _cluster_process = cluster_up(&dir, &[]);
    // No worker has 64 GPUs, so the notebooks never start and nothing is installed.
    let run_notebook = |working_dir: &std::path::Path, args: &str| {
        let line = format!("notebook {args} --gpus 64 --detach");
        run(build_cli_command(&dir, &Vec::from_iter(line.split(' ')))
            .current_dir(working_dir)
            .env("HOME", folder))
    };
    let notebook_files = |name| {
        invoke_cli_json(&dir, &["get", "notebook", name]).last_json()["spec"]["files"].clone()
    };

    let create_stderr = run_notebook(&project, "lab").expect_code(0).stderr;
    assert!(create_stderr.contains("with a copy of 2 files (9 B)"), "{create_stderr}");
    let json_stderr = run_notebook(&project, "scripted --json").expect_code(0).stderr;
    assert!(json_stderr.contains("with a copy of 2 files"), "{json_stderr}");

    let original_files = notebook_files("lab");
    fs::write(project.join("a.csv"), "x\n2\n").expect("written");
    run_notebook(&project, "lab --defaults").expect_code(0);
    assert!(
        original_files.is_object() && notebook_files("lab") == original_files,
        "{original_files}"
    );
    assert!(run_notebook(&project, "lab --files .").stderr.contains("would replace its files"));
    assert!(
        run_notebook(&project, "new --files a.csv").expect_code(2).stderr.contains("not a folder")
    );

    assert!(
        run_notebook(folder, "home").expect_code(0).stderr.contains("this folder is your home")
    );
    run_notebook(&project, "empty --empty").expect_code(0);
    assert!(notebook_files("home").is_null() && notebook_files("empty").is_null());

    let summary = invoke_cli(&dir, &["show", "notebook", "lab"]).expect_code(0).stdout;
    let has_row = |words: [&str; 2]| summary.lines().any(|line| line.split_whitespace().eq(words));
    assert!(has_row(["notebook", "lab"]) && has_row(["resources.gpus", "64"]), "{summary}");
    let record_json = invoke_cli(&dir, &["get", "notebook", "lab"]).stdout;
    assert!(serde_json::from_str::<serde_json::Value>(&record_json).is_ok(), "{record_json}");
}
