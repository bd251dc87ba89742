//! Tests that with strict roles, no symlink or URI can make the leader read or write outside the
//! project that it is acting for.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use serde_json::Value;

use crate::common::network::enter_network_namespace;
use crate::common::{build_cli_command, cluster_up, eventually, invoke_cli, new_scratch_dir, run};

const OUTSIDE_PROJECT_ERROR: &str = "is not in a folder of project `a`";
/// Step `two` waits until the test has replaced the file that step `three` reads. `OWN` is a
/// placeholder for the project's folder.
const PROPERTY_FILE_PIPELINE: &str = r#"
cache = false
outputs = "file://OWN/out"
steps.one.run.command = ["sh", "-c", 'echo "{\"value\": \"own\"}" > $CLUSTER_OUTPUT_DIR/report.json']
steps.one.files.report = "report.json"
steps.two.run.command = ["sh", "-c", "until [ -e OWN/go ]; do sleep 0.05; done"]
steps.two.after = "one"
steps.three.run.command = ["echo", "{steps.one.files.report.value}"]
steps.three.after = "two"
"#;

#[test]
fn digests_property_files_outputs_and_triggers_stay_in_their_project() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let dir = &folder.join("c");
    let project_dir = &folder.join("a");
    let other_project_dir = &folder.join("b");
    for path in [project_dir.join("data"), project_dir.join("code"), other_project_dir.clone()] {
        fs::create_dir_all(path).expect("created");
    }
    let secret = other_project_dir.join("secret.json");
    fs::write(&secret, r#"{"value": "of-b"}"#).expect("written");

    let _cluster = cluster_up(dir, &[]);
    let run_cli = |line: &str| {
        let mut command = build_cli_command(dir, &Vec::from_iter(line.split(' ')));
        run(command.current_dir(project_dir.join("code")))
    };
    run_cli("user add ada --administrator").expect_code(0);
    run_cli(&format!("project add a --folder {}", project_dir.display())).expect_code(0);
    run_cli(&format!("project add b --folder {}", other_project_dir.display())).expect_code(0);
    run_cli("roles on --strict").expect_code(0);

    let start_pipeline = |name: &str, text: &str| {
        let file = project_dir.join(format!("{name}.toml"));
        let text = text.replace("OWN", project_dir.to_str().expect("UTF-8"));
        fs::write(&file, format!("name = '{name}'\n{text}")).expect("written");
        let line = format!("--json --project a pipeline run {} --detach", file.display());
        run_cli(&line).expect_code(0).last_json()["run"].as_str().expect("an id").to_owned()
    };

    // Waits for a pipeline run to finish and returns its record as JSON.
    let wait_for_run = |id: &str| {
        eventually("the end of a run", || {
            let output = invoke_cli(dir, &["--json", "get", "pipeline-run", id]).expect_code(0);
            let phase = output.last_json()["status"]["phase"].clone();
            (phase == "failed" || phase == "succeeded").then_some(output.stdout)
        })
    };

    symlink(other_project_dir, project_dir.join("away")).expect("linked");
    let writer_step =
        r#"steps.one.run.command = ["sh", "-c", "echo a > $CLUSTER_OUTPUT_DIR/file"]"#;
    let run_with_output_dir = |name: &str| {
        wait_for_run(&start_pipeline(
            name,
            &format!("outputs = 'file://OWN/{name}'\n{writer_step}"),
        ))
    };
    let reader_step =
        |data: &str| format!("steps.one.run = {{ command = 'true', data.in = '{data}' }}");
    let is_cached = |name: &str| dir.join(format!("store/pipelines/{name}/cache")).exists();
    let create_trigger = |name: &str, watched_dir: &str| {
        let options = "--every 100ms --settle 100ms --existing -- true";
        run_cli(&format!(
            "--project a trigger create {name} --objects {}/{watched_dir} {options}",
            project_dir.display()
        ))
    };
    let wait_for_trigger = |name: &str| {
        eventually("a run of the trigger", || {
            let output = run_cli(&format!("--json --project a trigger show {name}")).last_json();
            (output["status"]["runs"] == 1).then_some(())
        });
    };

    let run_record = run_with_output_dir("away");
    let other_project_files = Vec::from_iter(
        fs::read_dir(other_project_dir).expect("listed").flatten().map(|it| it.path()),
    );
    assert_eq!(
        other_project_files.len(),
        1,
        "the leader has written to another project: {other_project_files:?}"
    );
    assert!(run_record.contains(OUTSIDE_PROJECT_ERROR), "{run_record}");

    // Without strict roles, symlinks may point outside the project.
    run_cli("roles on --strict=false").expect_code(0);
    let mounted_dir = folder.join("mounted");
    fs::create_dir(&mounted_dir)
        .and_then(|()| symlink(&mounted_dir, project_dir.join("mounted")))
        .expect("linked");
    let run_record = run_with_output_dir("mounted");
    assert_eq!(fs::read_dir(&mounted_dir).expect("listed").count(), 1, "{run_record}");

    fs::create_dir(project_dir.join("sets")).expect("created");
    symlink(&mounted_dir, project_dir.join("sets/all")).expect("linked");
    let run_record = wait_for_run(&start_pipeline("plain", &reader_step("OWN/sets")));
    assert!(!run_record.contains(OUTSIDE_PROJECT_ERROR), "{run_record}");
    eventually("its result in the cache", || is_cached("plain").then_some(()));

    create_trigger("plain", "mounted").expect_code(0);
    wait_for_trigger("plain");
    run_cli("--project a trigger delete plain").expect_code(0);

    symlink(dir, project_dir.join("cluster")).expect("linked");
    assert!(run_with_output_dir("cluster").contains(OUTSIDE_PROJECT_ERROR));

    run_cli("roles on --strict").expect_code(0);
    let id = start_pipeline("property", PROPERTY_FILE_PIPELINE);
    let report = project_dir.join(format!("out/{id}/one/report.json"));
    eventually("the output in its own folder", || report.exists().then_some(()));
    fs::remove_file(&report).and_then(|()| symlink(&secret, &report)).expect("replaced");
    fs::write(project_dir.join("go"), "").expect("written");
    let run_record = wait_for_run(&id);
    assert!(
        run_record.contains(OUTSIDE_PROJECT_ERROR) && !run_record.contains("of-b"),
        "{run_record}"
    );

    // A symlink within the project is followed, so its target is part of the cache key.
    symlink(project_dir.join("go"), project_dir.join("data/inside")).expect("linked");
    wait_for_run(&start_pipeline("inside", &reader_step("OWN/data")));
    eventually("its result in the cache", || is_cached("inside").then_some(()));

    symlink(&secret, project_dir.join("data/outside")).expect("linked");
    for (name, data) in [("linked", "OWN/data"), ("named", secret.to_str().expect("UTF-8"))] {
        let run_record: Value =
            serde_json::from_str(&wait_for_run(&start_pipeline(name, &reader_step(data))))
                .expect("JSON");
        let cache_miss_reason =
            run_record["status"]["steps"]["one"]["cache"].as_str().unwrap_or_default();
        assert!(
            cache_miss_reason.contains(OUTSIDE_PROJECT_ERROR) && !is_cached(name),
            "{run_record}"
        );
    }

    assert!(create_trigger("new", "data").expect_code(2).stderr.contains(OUTSIDE_PROJECT_ERROR));
    fs::remove_file(project_dir.join("data/outside")).expect("removed");
    create_trigger("own", "data").expect_code(0);
    wait_for_trigger("own");
}
