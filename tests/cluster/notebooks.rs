//! Which files a new notebook gets, and how a record is shown. `sagemaker/notebooks.py` looks at them in JupyterLab.

use std::fs;

use crate::common::{ask, ask_json, command, run, scratch, up};

#[test]
fn only_a_new_notebook_gets_a_copy_of_the_folder_and_never_of_the_home() {
    let folder = &*scratch();
    let (dir, project) = (folder.join("cluster"), folder.join("project"));
    fs::create_dir(&project).expect("created");
    for (name, text) in [("a.csv", "x\n1\n"), (".gitignore", ".env\n"), (".env", "secret")] {
        fs::write(project.join(name), text).expect("written");
    }
    let _up = up(&dir, &[]);
    // No worker has room for them, so nothing is installed.
    let notebook = |from: &std::path::Path, words: &str| {
        let line = format!("notebook {words} --gpus 64 --detach");
        run(command(&dir, &Vec::from_iter(line.split(' '))).current_dir(from).env("HOME", folder))
    };
    let files =
        |name| ask_json(&dir, &["get", "notebook", name]).last_json()["spec"]["files"].clone();
    let created = notebook(&project, "lab").expect_code(0).stderr;
    assert!(created.contains("with a copy of 2 files (9 B)"), "{created}");
    let scripted = notebook(&project, "scripted --json").expect_code(0).stderr;
    assert!(scripted.contains("with a copy of 2 files"), "{scripted}");
    let first = files("lab");
    fs::write(project.join("a.csv"), "x\n2\n").expect("written");
    notebook(&project, "lab --defaults").expect_code(0);
    assert!(first.is_object() && files("lab") == first, "{first}");
    assert!(notebook(&project, "lab --files .").stderr.contains("would replace its files"));
    assert!(notebook(&project, "new --files a.csv").expect_code(2).stderr.contains("not a folder"));
    assert!(notebook(folder, "home").expect_code(0).stderr.contains("this folder is your home"));
    notebook(&project, "empty --empty").expect_code(0);
    assert!(files("home").is_null() && files("empty").is_null());

    let shown = ask(&dir, &["show", "notebook", "lab"]).expect_code(0).stdout;
    let has = |words: [&str; 2]| shown.lines().any(|line| line.split_whitespace().eq(words));
    assert!(has(["notebook", "lab"]) && has(["resources.gpus", "64"]), "{shown}");
    let whole = ask(&dir, &["get", "notebook", "lab"]).stdout;
    assert!(serde_json::from_str::<serde_json::Value>(&whole).is_ok(), "{whole}");
}
