//! Tests `cluster build`, and the `docker` and `sm-docker` commands that notebooks use.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use crate::common::{
    CommandOutput, assert_output_contains, build_cli_command, cluster_up_with_slots, free_ports,
    invoke_cli_ok, new_scratch_dir, repo_path, run, wait_for_workers,
};
use crate::containers::compile_test_binary;

const BASE_DOCKERFILE: &str =
    "FROM scratch\nCOPY busybox /bin/\nRUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]\n";
const TWO_STAGE_DOCKERFILE: &str = r#"ARG BASE=base
FROM ${BASE}:latest AS first
ARG WORD=one
ENV SAID=$WORD
COPY . /context
RUN cd /context && echo $SAID $(cat text) $(cat /version) $(stat -c %a text) $(readlink link) $(find . -type f | sort) >/made
FROM 000000000000.dkr.ecr.us-east-1.amazonaws.com/base
COPY --from=first /made /made
COPY program /bin/
ENTRYPOINT ["sh", "-c", "[ $0 = train ] && exec tee /opt/ml/model/made </made; exec program $0"]
"#;

fn write_files(folder: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        fs::create_dir_all(folder.join(name).with_file_name("")).expect("created");
        fs::write(folder.join(name), text).expect("written");
    }
}

/// Writes the build context `base`. Returns whether this host has the tools to build it.
fn prepare_base_context(folder: &Path) -> bool {
    write_files(
        folder,
        &[("base/Dockerfile", &format!("{BASE_DOCKERFILE}RUN echo old >/version\n"))],
    );
    Command::new("buildah").arg("--version").output().is_ok()
        && fs::copy("/bin/busybox", folder.join("base/busybox")).is_ok()
}

fn run_in_folder(folder: &Path, line: &str) -> CommandOutput {
    run(build_cli_command(&folder.join("c"), &Vec::from_iter(line.split(' '))).current_dir(folder))
}

/// Runs a script after `cluster env --docker`.
fn run_docker_script(folder: &Path, script: &str) -> CommandOutput {
    let variables = run_in_folder(folder, "env --docker").expect_code(0).stdout;
    run(Command::new("sh").args(["-ec", &format!("{variables}\n{script}")]).current_dir(folder))
}

#[test]
fn an_image_is_built_trains_on_another_worker_and_serves() {
    let folder = &*new_scratch_dir();
    let app = &folder.join("app");
    write_files(
        app,
        &[("Dockerfile", TWO_STAGE_DOCKERFILE), ("text", "a"), ("data/x", ""), ("data/kept", "")],
    );
    write_files(
        app,
        &[(".dockerignore", "Dockerfile\n.*\n/data/\n!**/kept\n**.c\n"), ("sub/data", "")],
    );
    write_files(app, &[("sub/deep.c", "")]);
    let chmod = |mode| fs::set_permissions(app.join("text"), PermissionsExt::from_mode(mode));
    chmod(0o644).and_then(|()| symlink("text", app.join("link"))).expect("made");

    let python = std::env::var("COHORT_TEST_SM_DOCKER").ok();
    let Some(python) = python.filter(|_| prepare_base_context(folder) && compile_test_binary(app))
    else {
        return eprintln!("SKIPPED: builds: needs buildah, busybox, sm-docker and `cc -static`");
    };

    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);
    wait_for_workers(&dir, 2);
    let build = |extra_args: &str| {
        run_in_folder(
            folder,
            &format!("build app -t app --host-label cohort/worker=w1{extra_args}"),
        )
    };
    let run_image = || {
        let line = "run --sagemaker --name app --image app --host-label cohort/worker=w2";
        invoke_cli_ok(&dir, line).stdout
    };

    let fetch_error = build("").expect_code(7).stderr;
    assert!(
        fetch_error.contains("cannot fetch") && fetch_error.lines().count() == 1,
        "{fetch_error}"
    );

    run_in_folder(folder, "build base -t base").expect_code(0);
    let first_build = build(" --json").expect_code(0).last_json();
    assert_eq!(first_build["image"], "app:latest");
    assert_eq!(run_image(), "one a old 644 text ./data/kept ./program ./sub/data ./text");

    // A different worker also detects that nothing has changed.
    write_files(app, &[("data/x", "ignored")]);
    let cached_build =
        run_in_folder(folder, "build app -t app --host-label cohort/worker=w2").expect_code(0);
    assert_eq!(cached_build.stderr, "nothing has changed since the last build\n");
    assert_output_contains(&cached_build, first_build["digest"].as_str().expect("a digest"));

    // Changing a file, its mode, a symlink, the base image or a build argument each triggers a
    // rebuild.
    let assert_build_output = |extra_args: &str, expected: &str| {
        build(extra_args).expect_code(0);
        assert_eq!(run_image().split(" ./").next(), Some(expected));
    };
    write_files(app, &[("text", "b")]);
    assert_build_output("", "one b old 644 text");
    // An owner-only file may be a secret. It is neither sent nor left out.
    chmod(0o600).expect("changed");
    let refusal = build("").expect_code(2).stderr;
    assert!(refusal.contains("`text`") && refusal.contains(".dockerignore"), "{refusal}");
    write_files(app, &[(".clusterignore", "!text\n!link\n")]);
    assert_build_output("", "one b old 600 text");
    fs::remove_file(app.join("link")).expect("removed");
    symlink("sub", app.join("link")).expect("made");
    assert_build_output("", "one b old 600 sub");
    write_files(
        folder,
        &[("base/Dockerfile", &format!("{BASE_DOCKERFILE}RUN echo new >/version\n"))],
    );
    run_in_folder(folder, "build base -t base").expect_code(0);
    assert_build_output("", "one b new 600 sub");
    assert_build_output(" --build-arg WORD=two", "two b new 600 sub");
    assert_output_contains(
        &build(" --build-arg WORD=two --no-cache --target first").expect_code(0),
        "RUN cd",
    );

    let unreachable_base = format!("\nFROM 127.0.0.1:{}/a\n", free_ports(1)[0]);
    for (dockerfile, expected) in [
        (
            "FROM base\n\n# why\nRUN true\nRUN echo && \\\n  exit 3\n",
            "line 5 of the Dockerfile: `RUN echo && exit 3` exited with code 3",
        ),
        ("FROM base\nRUN true &&\n  ls\n", "line 3 of the Dockerfile: found `ls`, expected an"),
        (unreachable_base.as_str(), "line 2 of the Dockerfile: cannot fetch the image"),
    ] {
        write_files(folder, &[("wrong", dockerfile)]);
        let stderr = build(" -f wrong").expect_code(7).stderr;
        assert!(stderr.lines().last().is_some_and(|line| line.contains(expected)), "{stderr}");
    }

    let script = format!(
        "name=000000000000.dkr.ecr.us-east-1.amazonaws.com/pushed:1
         echo secret | docker login --username AWS --password-stdin $name
         docker build -t local app; docker tag local $name; docker push $name; docker pull $name
         docker image ls | grep pushed
         if docker push example.com/local || docker tag absent $name || docker run local; then exit 9; fi
         cd app; {python} {}",
        repo_path("tests/cluster/builds/codebuild.py").display()
    );
    assert_output_contains(&run_docker_script(folder, &script).expect_code(0), "RUN cd /context");
}

#[test]
fn each_project_builds_with_its_own_user_and_cache() {
    let folder = &*new_scratch_dir();
    if !nix::unistd::geteuid().is_root() || !prepare_base_context(folder) {
        return eprintln!("SKIPPED: builds with roles: needs root, buildah and busybox");
    }

    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);
    for line in
        ["user add ada --administrator", "project add a", "project add b", "roles on --strict"]
    {
        invoke_cli_ok(&dir, line);
    }

    let steps = "RUN cat /proc/self/uid_map >/users && chown 5:5 /users && cat /proc/sys/kernel/random/uuid >>/users\n";
    write_files(folder, &[("own/Dockerfile", &format!("FROM base\n{steps}"))]);
    // The fields are the uid in the build, the host uid, the number of mapped uids, and a UUID that
    // identifies the cached layer.
    let [fields_a, fields_b] = ["a", "b"].map(|project| {
        for name in ["base", "own"] {
            run_in_folder(folder, &format!("--project {project} build {name} -t {name}"))
                .expect_code(0);
        }
        let line = ["--project", project, "run", "--image", "own", "cat", "/users"];
        let stdout = run(build_cli_command(&dir, &line).current_dir(folder.join("base")))
            .expect_code(0)
            .stdout;
        Vec::from_iter(stdout.split_whitespace().map(str::to_owned))
    });

    write_files(folder, &[("own/Dockerfile", "FROM own--in-a\n")]);
    let rejection = run_in_folder(folder, "--project b build own -t own").expect_code(7).stderr;
    assert!(rejection.contains("needs the role viewer in project `a`"), "{rejection}");

    // The build's root user maps to a single unprivileged host user. That user and the cached layer
    // differ between projects.
    assert!(
        fields_a[1] != "0"
            && fields_a[2] == "1"
            && fields_a[1] != fields_b[1]
            && fields_a[3] != fields_b[3],
        "{fields_a:?} {fields_b:?}"
    );
}
