//! The machine and the environment that a program gets.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::{
    ask, ask_json, command, repository, run, scratch, up_with_config, up_with_slots,
};
use crate::sagemaker::{client, python};

#[test]
fn a_program_finds_the_variables_of_torchrun_and_the_environment_of_its_caller() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &["--workers", "2"]);
    let print = "echo ${LOCAL_RANK-no} $GROUP_RANK/$GROUP_WORLD_SIZE $NODE_RANK $ROLE_RANK ${TORCHELASTIC_RUN_ID-no} $OMP_NUM_THREADS";
    let printed = |options: &[&str]| {
        let ended = ask(&dir, &[&["run"], options, &["--", "sh", "-c", print]].concat());
        let mut lines: Vec<String> =
            ended.expect_code(0).stdout.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let expected = [
        "r0: 0 0/2 0 0 four 1",
        "r1: 1 0/2 0 1 four 1",
        "r2: 0 1/2 1 2 four 1",
        "r3: 1 1/2 1 3 four 1",
    ];
    assert_eq!(printed(&["--ranks", "4", "--name", "four"]), expected);
    let cores = std::thread::available_parallelism().expect("known");
    assert_eq!(printed(&[]), [format!("0 0/1 0 0 no {cores}")]);
    // Lightning would not start its other processes if it found the variable.
    let asks = "import os; print(os.environ['LOCAL_RANK']); __name__ = 'lightning'; print('LOCAL_RANK' in os.environ)";
    for (options, expected) in [(&[][..], "0\nFalse"), (&["--env", "LOCAL_RANK=0"], "0\nTrue")] {
        let ended = ask(&dir, &[&["run"], options, &["--", "python3", "-c", asks]].concat());
        assert_eq!(ended.expect_code(0).stdout, expected);
    }
    let tests_presence = "import os; print('LOCAL_RANK' in os.environ)";
    let warned = ask(&dir, &["run", "--", "python3", "-c", tests_presence]).expect_code(0);
    assert_eq!(warned.stdout, "True");
    assert!(warned.stderr.contains("env -u LOCAL_RANK"), "{warned:?}");
    let refused = ask(&dir, &["deploy", "four"]).expect_code(3).stderr;
    assert!(refused.contains("succeeded, but wrote no file to $CLUSTER_MODEL_DIR"), "{refused}");

    // A program of an environment that only the caller has, in a job file.
    let (active, job) = (folder.join("venv"), folder.join("job.toml"));
    fs::create_dir_all(active.join("bin")).expect("created");
    let script = "#!/bin/sh\necho 7 > \"${1#--to=}\"\necho \"$VIRTUAL_ENV\" \"$2\" \"$3\" \"${HF_TOKEN-no}\"\n";
    fs::write(active.join("bin/train"), script).expect("written");
    fs::set_permissions(active.join("bin/train"), fs::Permissions::from_mode(0o755)).expect("set");
    let text = format!(
        "[run]\nname = 'mine'\ntag = {{ team = 'vision' }}\ndata = {{ all = '{}' }}\n\
         command = 'train --to=$CLUSTER_MODEL_DIR/weights ${{CLUSTER_DATA_ALL}} $HOME'",
        active.display()
    );
    fs::write(&job, text).expect("written");
    let mut submit = command(&dir, &["submit", "--follow", job.to_str().expect("UTF-8")]);
    submit.env("VIRTUAL_ENV", &active).env("PATH", active.join("bin")).env("HF_TOKEN", "hf_secret");
    let ended = run(&mut submit).expect_code(0);
    assert_eq!(ended.stdout, format!("{0} {0} $HOME no", active.display()));
    assert!(ended.stderr.contains("saved model `mine:1`"), "{ended:?}");
    let found = ask_json(&dir, &["jobs", "--all", "--tag", "team=vision"]).expect_code(0);
    assert_eq!((found.stdout.lines().count(), &found.last_json()["name"]), (1, &"mine".into()));
    assert!(!found.stdout.contains("hf_secret"), "{found:?}");
    ask(&dir, &["run", "--tag", "team", "--", "true"]).expect_code(2);
}

#[test]
fn an_instance_type_selects_gpus_and_threads_and_a_smaller_host_says_so() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let config = "[worker]\ngpus = 2\n[instance_types]\n'ml.lab.small' = { cpus = 1, memory = '64MiB', gpus = 1 }\n";
    let (_up, dir) = up_with_config(folder, config, 3);
    let script = repository("tests/cluster/sagemaker/instances.py");
    client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    let log = |name: &str| ask(&dir, &["logs", name]).expect_code(0).stdout;
    for (name, parts) in [
        (
            "large",
            &[
                "ml.g5.12xlarge has 48 processors, 192.0 GiB of memory and 4 GPUs",
                "and 2 GPUs",
                "[0,1] 2 of ml.g5.12xlarge",
            ][..],
        ),
        ("own", &["[0] 1 of ml.lab.small, 1 1", "[1] 1 of ml.lab.small, 1 1"]),
        ("many", &["without a GPU, it computes on the processor", "[] 0 of ml.lab.small"]),
        ("processing", &["[0] 1 of ml.lab.small, 1 1"]),
    ] {
        let log = log(name);
        assert!(parts.iter().all(|part| log.contains(part)), "{name}: {log}");
    }
}
