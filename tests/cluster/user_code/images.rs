//! Tests that custom container images start the way they do on SageMaker.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{build_cli_command, cluster_up_with_config, new_scratch_dir, repo_path, run};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn images_start_as_on_sagemaker() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();
    let path_string = |path: &std::path::Path| path.to_str().expect("UTF-8").to_owned();
    let binary = folder.join("program");
    let source = repo_path("tests/cluster/user_code/images.c");
    let compile_status =
        Command::new("cc").args(["-static", "-o"]).arg(&binary).arg(source).status();
    if !compile_status.is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }

    let (_cluster, dir) = cluster_up_with_config(folder, "[worker]\ngpus = 1\n", 3);
    let script = repo_path("tests/cluster/user_code/images.py");
    run_client_script(
        &python,
        &dir,
        &[&path_string(&script), &path_string(&binary), &path_string(folder)],
    )
    .expect_code(0);
    let script = repo_path("tests/cluster/sagemaker/transform.py");
    run_client_script(&python, &dir, &[&path_string(&script), &path_string(&folder.join("usual"))])
        .expect_code(0);

    // Mock the NVIDIA driver files, and an `ldconfig` that finds no other driver.
    let driver_dir = folder.join("driver");
    fs::create_dir(&driver_dir).expect("created");
    let variables =
        ["LD_LIBRARY_PATH", "PATH"].map(|name| format!("{name}={}:/bin", driver_dir.display()));
    let names = ["libcuda.so.1", "libcuda.so", "libnvidia-ml.so.1", "nvidia-smi", "libother.so"];
    let files = names.map(|name| format!("/.cohort-driver/{name}"));
    let probe_driver_files = |gpus: &str| {
        let options = [
            "run",
            "--image",
            "./usual",
            "--gpus",
            gpus,
            "--env",
            &variables[0],
            "--env",
            &variables[1],
            "--",
        ];
        let args = options.into_iter().chain(files.iter().map(String::as_str)).chain(["driver"]);
        run(build_cli_command(&dir, &args.collect::<Vec<_>>()).current_dir(folder)).expect_code(0)
    };
    let add_mock_file = |name: &str| {
        fs::write(driver_dir.join(name), "#!/bin/sh\n").expect("written");
        fs::set_permissions(driver_dir.join(name), fs::Permissions::from_mode(0o755)).expect("set");
    };

    ["ldconfig", "nvidia-modprobe"].into_iter().for_each(add_mock_file);
    let output_without_driver = probe_driver_files("1");
    assert!(
        output_without_driver.stderr.contains("the image cannot use the GPUs"),
        "{output_without_driver:?}"
    );

    names.into_iter().filter(|name| *name != "libcuda.so").for_each(add_mock_file);
    let search_path = format!("{}:/bin", driver_dir.display());
    // The output is both search paths, then a 1 or 0 for whether each of `files` exists in the
    // image.
    assert_eq!(
        probe_driver_files("1").stdout,
        format!("/.cohort-driver:{search_path} /.cohort-driver:{search_path} 1 1 1 1 0")
    );
    assert_eq!(probe_driver_files("0").stdout, format!("{search_path} {search_path} 0 0 0 0 0"));

    let train_args = ["run", "--sagemaker", "--image", "./usual"];
    let train_output = run(build_cli_command(&dir, &train_args).current_dir(folder)).expect_code(1);
    assert!(train_output.stderr.contains("</app: python3 main.py! train>"), "{train_output:?}");
}
