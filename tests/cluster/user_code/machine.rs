//! Tests the hardware and environment variables that a user's process gets.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::{
    build_cli_command, cluster_up_with_config, cluster_up_with_slots, invoke_cli, invoke_cli_json,
    new_scratch_dir, repo_path, run,
};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn a_process_gets_torchrun_variables_and_the_callers_virtualenv() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 2, &["--workers", "2"]);
    let print_variables = "echo ${LOCAL_RANK-no} $GROUP_RANK/$GROUP_WORLD_SIZE $NODE_RANK $ROLE_RANK ${TORCHELASTIC_RUN_ID-no} $OMP_NUM_THREADS";
    let sorted_output = |options: &[&str]| {
        let output =
            invoke_cli(&dir, &[&["run"], options, &["--", "sh", "-c", print_variables]].concat());
        let mut lines: Vec<String> =
            output.expect_code(0).stdout.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };

    let expected = [
        "r0: 0 0/2 0 0 four 1",
        "r1: 1 0/2 0 1 four 1",
        "r2: 0 1/2 1 2 four 1",
        "r3: 1 1/2 1 3 four 1",
    ];
    assert_eq!(sorted_output(&["--ranks", "4", "--name", "four"]), expected);
    let cores = std::thread::available_parallelism().expect("known");
    assert_eq!(sorted_output(&[]), [format!("0 0/1 0 0 no {cores}")]);

    // `LOCAL_RANK` is hidden from Lightning unless the user sets it. Lightning would not start its
    // other processes if it found the variable.
    let lightning_script = "import os; print(os.environ['LOCAL_RANK']); __name__ = 'lightning'; print('LOCAL_RANK' in os.environ)";
    for (options, expected) in [(&[][..], "0\nFalse"), (&["--env", "LOCAL_RANK=0"], "0\nTrue")] {
        let output = invoke_cli(
            &dir,
            &[&["run"], options, &["--", "python3", "-c", lightning_script]].concat(),
        );
        assert_eq!(output.expect_code(0).stdout, expected);
    }

    let presence_script = "import os; print('LOCAL_RANK' in os.environ)";
    let presence_output =
        invoke_cli(&dir, &["run", "--", "python3", "-c", presence_script]).expect_code(0);
    assert_eq!(presence_output.stdout, "True");

    let rejection = invoke_cli(&dir, &["deploy", "four"]).expect_code(3).stderr;
    assert!(
        rejection.contains("succeeded, but wrote no file to $CLUSTER_MODEL_DIR"),
        "{rejection}"
    );

    // A job file can name an executable from a virtual environment that only the caller has
    // activated.
    let venv_dir = folder.join("venv");
    let job = folder.join("job.toml");
    fs::create_dir_all(venv_dir.join("bin")).expect("created");
    let script = "#!/bin/sh\necho 7 > \"${1#--to=}\"\necho \"$VIRTUAL_ENV\" \"$2\" \"$3\" \"${HF_TOKEN-no}\"\n";
    fs::write(venv_dir.join("bin/train"), script).expect("written");
    fs::set_permissions(venv_dir.join("bin/train"), fs::Permissions::from_mode(0o755))
        .expect("set");
    let job_toml = format!(
        "[run]\nname = 'mine'\ntag = {{ team = 'vision' }}\ndata = {{ all = '{}' }}\n\
         command = 'train --to=$CLUSTER_MODEL_DIR/weights ${{CLUSTER_DATA_ALL}} $HOME'",
        venv_dir.display()
    );
    fs::write(&job, job_toml).expect("written");

    let mut submit = build_cli_command(&dir, &["submit", "--follow", job.to_str().expect("UTF-8")]);
    submit
        .env("VIRTUAL_ENV", &venv_dir)
        .env("PATH", venv_dir.join("bin"))
        .env("HF_TOKEN", "hf_secret");
    let output = run(&mut submit).expect_code(0);
    assert_eq!(output.stdout, format!("{0} {0} $HOME no", venv_dir.display()));
    assert!(output.stderr.contains("saved model `mine:1`"), "{output:?}");

    let listing = invoke_cli_json(&dir, &["jobs", "--all", "--tag", "team=vision"]).expect_code(0);
    assert_eq!((listing.stdout.lines().count(), &listing.last_json()["name"]), (1, &"mine".into()));
    assert!(!listing.stdout.contains("hf_secret"), "{listing:?}");
    invoke_cli(&dir, &["run", "--tag", "team", "--", "true"]).expect_code(2);
}

#[test]
fn an_instance_type_selects_gpus_and_threads_and_a_smaller_host_warns() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();
    let config = "[worker]\ngpus = 2\n[instance_types]\n'ml.lab.small' = { cpus = 1, memory = '64MiB', gpus = 1 }\n";
    let (_cluster, dir) = cluster_up_with_config(folder, config, 3);
    let script = repo_path("tests/cluster/sagemaker/instances.py");
    run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);

    let read_log = |name: &str| invoke_cli(&dir, &["logs", name]).expect_code(0).stdout;
    for (name, expected_fragments) in [
        (
            "large",
            &[
                "ml.g5.12xlarge has 48 CPUs, 192.0 GiB of memory and 4 GPUs",
                "and 2 GPUs",
                "[0,1] 2 of ml.g5.12xlarge",
            ][..],
        ),
        ("own", &["[0] 1 of ml.lab.small, 1 1", "[1] 1 of ml.lab.small, 1 1"]),
        ("many", &["without a GPU, it runs on the CPU", "[] 0 of ml.lab.small"]),
        ("processing", &["[0] 1 of ml.lab.small, 1 1"]),
    ] {
        let log = read_log(name);
        assert!(expected_fragments.iter().all(|fragment| log.contains(fragment)), "{name}: {log}");
    }
}
