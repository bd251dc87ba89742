//! Tests the SageMaker-compatible API with the official clients: boto3 and the SageMaker SDK.

mod algorithms;
mod explanations;
mod ignored;
mod serving;
mod settings;
mod setup;
mod suites;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    self, cluster_up_with_slots, invoke_cli_json, moto, new_scratch_dir, repo_path, run,
};

/// Sends requests that must be rejected, and prints each error.
const INVALID_REQUESTS_SCRIPT: &str = r#"
import boto3, sys
from botocore.config import Config
config = Config(parameter_validation=False, retries={"max_attempts": 1})
def told(call, secret=None, service="sagemaker", **request):
    key = {"aws_access_key_id": "COHORT61", "aws_secret_access_key": secret} if secret else {}
    client = boto3.client(service, config=config, **key)
    try: print(getattr(client, call)(**request))
    except Exception as error: print(type(error).__name__, error.response["Error"]["Code"], error)
told("create_training_job", TrainingJobName="a_b", RoleArn="x" * 20)
told("describe_training_job", TrainingJobName="missing")
told("list_training_jobs", MaxResults="many")
told("list_training_jobs", secret="wrong")
told("create_endpoint_config", EndpointConfigName="m", ProductionVariants=[])
told("describe_endpoint", EndpointName="missing")
told("create_human_task_ui", HumanTaskUiName="l")
told("assume_role", service="sts")
"#;

/// Runs jobs and requests that try to access data they do not own.
const ISOLATION_SCRIPT: &str = r#"
import boto3, io, json, sys, tarfile
s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
for bucket in ("mine", "other"):
    s3.create_bucket(Bucket=bucket)
s3.put_object(Bucket="mine", Key="data/x", Body=b"1")
def told(call, **request):
    try: call(**request); print("done")
    except Exception as error: print(error)
told(s3.delete_bucket, Bucket="mine")
told(s3.put_object, Bucket="mine", Key="../other/x", Body=b"2")
print(s3.list_objects_v2(Bucket="other")["KeyCount"])

def job(name, script, seconds, **more):
    source = io.BytesIO()
    with tarfile.open(fileobj=source, mode="w:gz") as archive:
        entry = tarfile.TarInfo("run.sh")
        entry.size = len(script)
        archive.addfile(entry, io.BytesIO(script.encode()))
        for link in ("requirements.txt", ".cluster-requirements.txt"):
            entry = tarfile.TarInfo(link)
            entry.type, entry.linkname = tarfile.SYMTYPE, sys.argv[1]
            archive.addfile(entry)
    s3.put_object(Bucket="mine", Key=name, Body=source.getvalue())
    data = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/data"}}
    sagemaker.create_training_job(
        TrainingJobName=name,
        AlgorithmSpecification={"TrainingImage": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "TrainingInputMode": "File"},
        HyperParameters={"sagemaker_program": "run.sh", "sagemaker_submit_directory": f"s3://mine/{name}"},
        InputDataConfig=[{"ChannelName": "data", "DataSource": data}],
        OutputDataConfig={"S3OutputPath": "s3://mine/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        RoleArn="arn:aws:iam::000000000000:role/cohort",
        StoppingCondition={"MaxRuntimeInSeconds": seconds}, **more)
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
    found = sagemaker.describe_training_job(TrainingJobName=name.upper())
    print(found["TrainingJobName"], found["SecondaryStatus"])

job("Writes", "echo 2 > $SM_CHANNEL_DATA/x; echo now $(cat $SM_CHANNEL_DATA/x)", 600)
print(s3.get_object(Bucket="mine", Key="data/x")["Body"].read())
job("Long-1", "exec sleep 1000", 1)
s3.put_object(Bucket="mine", Key="checkpoints/old", Body=b"7")
job("Saves-1", "cd $SM_OUTPUT_DIR; cp ../checkpoints/old ../checkpoints/new; echo 1 > data/plot", 600,
    CheckpointConfig={"S3Uri": "s3://mine/checkpoints"})
output = s3.get_object(Bucket="mine", Key="out/Saves-1/output/output.tar.gz")["Body"].read()
output = tarfile.open(fileobj=io.BytesIO(output)).getnames()
print(s3.get_object(Bucket="mine", Key="checkpoints/new")["Body"].read(), output)
print(boto3.client("logs").filter_log_events(logGroupName="/aws/sagemaker/TrainingJobs", logStreamNamePrefix="Wri"))
"#;

/// Returns the Python interpreter in the same folder as the binary that `env_var` points to. If the
/// variable is unset, logs that the test is skipped. `tests/run` creates the virtual environments
/// and sets these variables.
pub fn find_python(env_var: &str) -> Option<PathBuf> {
    let interpreter =
        std::env::var(env_var).ok().map(|path| Path::new(&path).with_file_name("python"));
    if interpreter.is_none() {
        eprintln!("SKIPPED: clients of SageMaker: {env_var} is not set");
    }
    interpreter
}

/// Runs a script with `time.sleep` capped at 0.5 s, because the AWS clients wait up to a minute
/// between status polls.
pub const FAST_POLLING_WRAPPER: &str = "
import runpy, sys, time
sleep, time.sleep, sys.argv = time.sleep, lambda seconds: sleep(min(seconds, 0.5)), sys.argv[1:]
sys.dont_write_bytecode = True
sys.path.append(sys.argv[0].rpartition('/')[0])
runpy.run_path(sys.argv[0], run_name='__main__')
";

/// Builds a command that runs a Python script with the variables from `cluster env`.
fn build_client_command(python: &Path, cluster_dir: &Path, arguments: &[&str]) -> Command {
    let env_vars =
        invoke_cli_json(cluster_dir, &["env", "--user", "ann"]).expect_code(0).last_json();
    let env_vars = env_vars.as_object().expect("variables").iter();
    let env_vars = env_vars.map(|(name, value)| (name, value.as_str().expect("a string")));

    let mut command = Command::new(python);
    command.args(["-c", FAST_POLLING_WRAPPER]).args(arguments).envs(env_vars);
    command
}

/// Runs a Python script against a cluster. Returns its output without the SDK's log lines.
pub fn run_client_script(
    python: &Path,
    cluster_dir: &Path,
    arguments: &[&str],
) -> common::CommandOutput {
    let mut output = run(&mut build_client_command(python, cluster_dir, arguments));
    let lines = output.stdout.lines().filter(|line| !line.starts_with("sagemaker.config INFO"));
    output.stdout = lines.collect::<Vec<_>>().join("\n");
    output
}

/// The SageMaker SDK needs this setting, because it asks for encryption when it uploads code.
pub const IGNORE_PROTECTIONS: &str = "coordinator.refuse_ignored_protections = false\n";

/// Writes a config file with [`IGNORE_PROTECTIONS`] next to `cluster_dir`, and returns its path.
pub fn write_sdk_config(cluster_dir: &Path) -> String {
    let config = cluster_dir.with_file_name("sdk.toml");
    fs::create_dir_all(config.parent().expect("a folder")).expect("created");
    fs::write(&config, IGNORE_PROTECTIONS).expect("written");
    config.to_str().expect("UTF-8").to_owned()
}

fn cluster_up_for_sdk(cluster_dir: &Path, slots: u32) -> common::RunningProcess {
    cluster_up_with_slots(cluster_dir, slots, &["--config", &write_sdk_config(cluster_dir)])
}

/// Runs scripts from the `sagemaker` folder with boto3. The scripts contain the assertions.
fn run_boto3_scripts(scripts: &str) {
    run_scripts_in_env("COHORT_MOTO_SERVER", scripts);
}

/// Runs the space-separated `scripts` on one cluster, in the Python environment selected by
/// `env_var`.
fn run_scripts_in_env(env_var: &str, scripts: &str) {
    let Some(python) = find_python(env_var) else { return };
    let temp_dir = new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_for_sdk(&cluster_dir, 2);

    for script in scripts.split(' ') {
        let script = repo_path(&format!("tests/cluster/sagemaker/{script}.py"));
        let [script, dir_arg] = [&script, &cluster_dir].map(|path| path.to_str().expect("UTF-8"));
        run_client_script(&python, &cluster_dir, &[script, env!("CARGO_BIN_EXE_cluster"), dir_arg])
            .expect_code(0);
    }
}

#[test]
fn models_and_tags_are_the_same_for_boto3_and_the_command_line() {
    run_boto3_scripts("models");
}

/// Runs `projects.py` on a cluster that uses `config` as its cluster.toml.
fn check_project_isolation(python: &Path, temp_dir: &Path, config: &Path) {
    let cluster_dir = temp_dir.join("c");
    let script = repo_path("tests/cluster/sagemaker/projects.py");
    common::write_small_job(temp_dir, "");
    let [script, config, dir_arg] =
        [&*script, config, &*cluster_dir].map(|it| it.to_str().expect("UTF-8"));
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &["--config", config]);
    run_client_script(python, &cluster_dir, &[script, env!("CARGO_BIN_EXE_cluster"), dir_arg])
        .expect_code(0);
}

#[test]
fn projects_are_isolated_over_http_and_in_an_encrypted_store() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = new_scratch_dir();
    let key_file = temp_dir.join("store.key");
    let config = temp_dir.join("cluster.toml");
    fs::write(&key_file, "7".repeat(64)).expect("written");
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(&key_file, owner_only).expect("changed");
    fs::write(&config, format!("[store.encryption]\nkey_file = {key_file:?}\n")).expect("written");

    check_project_isolation(&python, &temp_dir, &config);
}

#[test]
fn projects_are_isolated_with_an_s3_store() {
    let Some((python, server)) = find_python("COHORT_MOTO_SERVER").zip(moto::MockS3Server::start())
    else {
        return;
    };
    let temp_dir = new_scratch_dir();
    server.create_bucket("store");
    check_project_isolation(
        &python,
        &temp_dir,
        &moto::write_s3_config(&temp_dir, &server.address, "store"),
    );
}

#[test]
fn model_cards_are_versioned_searchable_and_exportable() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "cards");
}

#[test]
fn lambda_functions_run_directly_and_as_cached_pipeline_steps() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "functions");
}

#[test]
fn inference_components_share_an_endpoint_and_stop_with_it() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "components");
}

#[test]
fn each_asynchronous_request_gets_an_output_or_a_failure() {
    run_boto3_scripts("asynchronous");
}

#[test]
fn an_endpoint_scales_with_its_load_and_within_its_limits() {
    run_boto3_scripts("scaling");
}

#[test]
fn features_are_written_queried_joined_and_looked_up_by_an_endpoint() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "features");
}

#[test]
fn requests_are_captured_and_instances_are_recommended() {
    run_boto3_scripts("recommender");
}

#[test]
fn monitors_check_each_request_once_and_raise_their_alarms() {
    run_boto3_scripts("monitors");
}

#[test]
fn monitor_reports_dates_prices_and_predictions_of_a_model_with_a_data_flow() {
    run_boto3_scripts("flow_monitor");
}

#[test]
fn cloudwatch_has_the_metrics_of_jobs_and_endpoints() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "cloudwatch guardrails");
}

#[test]
fn runs_appear_in_experiments_and_search_and_trigger_debugger_rules() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "experiments rules");
}

#[test]
fn sagemaker_pipeline_branches_waits_deploys_and_uses_its_cache() {
    if lacks_user_namespaces() {
        return;
    }

    run_boto3_scripts("pipelines");
}

#[test]
fn step_cache_accounts_for_uris_markers_and_model_data() {
    run_boto3_scripts("cache");
}

#[test]
fn mirrored_strategy_instances_reach_each_other_through_tf_config() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "mirrored_strategy");
}

#[test]
fn mpi_distribution_sums_values_across_two_instances() {
    if find_python("COHORT_TEST_MPI").is_some() {
        run_scripts_in_env("COHORT_TEST_SAGEMAKER", "mpi");
    }
}

#[test]
fn optimised_and_compiled_models_match_the_original_predictions() {
    run_boto3_scripts("optimize");
}

#[test]
fn a_built_in_algorithm_trains_serves_transforms_and_is_tuned_with_its_estimator() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "built_in");
}

#[test]
fn xgboost_measures_accuracy_and_continues_from_a_model() {
    run_boto3_scripts("boosting");
}

#[test]
fn a_notebook_runs_its_scripts_and_keeps_its_files() {
    run_boto3_scripts("notebooks");
}

#[test]
fn a_job_file_trains_and_serves_with_a_library() {
    run_boto3_scripts("library");
}

#[test]
fn lightgbm_and_catboost_support_classification_and_regression() {
    run_boto3_scripts("trees");
}

#[test]
fn automl_trains_deploys_and_runs_as_a_pipeline_step() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "automl");
}

#[test]
fn triton_image_serves_a_model_repository_to_the_triton_client() {
    run_scripts_in_env("COHORT_TEST_TRITON", "triton_models");
}

#[test]
fn lda_ntm_and_ip_insights_train_and_predict() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "topics");
}

#[test]
fn object2vec_seq2seq_and_segmentation_train_through_the_sdk() {
    run_scripts_in_env("COHORT_TEST_SAGEMAKER", "object2vec seq2seq segmentation");
}

#[test]
fn object_detection_learns_classes_and_boxes() {
    run_boto3_scripts("detection");
}

#[test]
fn boto3_trains_and_gets_the_same_errors_as_on_aws() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 1, &[]);

    let script = repo_path("examples/sagemaker/boto.py");
    let output =
        run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert!(lines[0].starts_with("accuracy 0.9"), "{output:?}");
    assert!(lines[1].contains("model.joblib"), "{output:?}");
    assert_eq!(lines[2..], ["prediction [\"setosa\"]", "prediction setosa"]);

    let script = temp_dir.join("mistakes.py");
    fs::write(&script, INVALID_REQUESTS_SCRIPT).expect("written");
    let stdout = run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")])
        .expect_code(0)
        .stdout;
    let lines: Vec<&str> = stdout.lines().collect();
    let expected = [
        &["ValidationException", "3 validation errors", "'a_b' at 'trainingJobName'"][..],
        &["ValidationException", "Requested resource not found"],
        &["SerializationException", "STRING_VALUE can not be converted to an Integer"],
        &["InvalidSignatureException", "does not match"],
        &["ValidationException", "have length greater than or equal to 1"],
        &["ValidationException", "Could not find endpoint \"arn:aws:sagemaker:us-east-1"],
        &["UnknownOperationException", "`CreateHumanTaskUi` is not available"],
        &["InvalidAction", "`AssumeRole` is not available"],
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
}

#[test]
fn clients_use_the_buckets_of_an_s3_store() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(server) = moto::MockS3Server::start() else { return };
    server.create_bucket("store");
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let config = moto::write_s3_config(temp_dir, &server.address, "store");
    let _cluster =
        cluster_up_with_slots(&cluster_dir, 1, &["--config", config.to_str().expect("UTF-8")]);

    let script = repo_path("examples/sagemaker/boto.py");
    let output =
        run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    assert!(output.stdout.contains("model.joblib"), "{output:?}");
    assert!(output.stdout.ends_with("prediction setosa"), "{output:?}");

    let script = repo_path("tests/cluster/sagemaker/channels.py");
    let [script, dir_arg] = [&script, &cluster_dir].map(|path| path.to_str().expect("UTF-8"));
    run_client_script(&python, &cluster_dir, &[script, env!("CARGO_BIN_EXE_cluster"), dir_arg])
        .expect_code(0);
}

#[test]
fn every_operation_rejects_invalid_requests() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };

    // The script expects `sagemaker/` next to `docs/` and `tests/`.
    let root = new_scratch_dir();
    for path in ["frontends/sagemaker", "docs", "tests"].map(repo_path) {
        let link = root.join(path.file_name().expect("a name"));
        std::os::unix::fs::symlink(path, link).expect("a link");
    }

    let cluster_dir = root.join("c");
    let script = root.join("tests/cluster/sagemaker/operations.py");
    let _cluster = cluster_up_for_sdk(&cluster_dir, 2);
    run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}

#[test]
fn jobs_cannot_modify_data_they_do_not_own() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 1, &[]);

    let [script, protected_file] = ["misuse.py", "precious"].map(|name| temp_dir.join(name));
    fs::write(&script, ISOLATION_SCRIPT).expect("written");
    fs::write(&protected_file, "no-such-package-of-mine").expect("written");
    let [script, symlink_target] =
        [&script, &protected_file].map(|path| path.to_str().expect("UTF-8"));

    let stdout =
        run_client_script(&python, &cluster_dir, &[script, symlink_target]).expect_code(0).stdout;
    let lines: Vec<&str> = stdout.lines().collect();
    let expected = [
        "BucketNotEmpty",
        "keys cannot have",
        "0",
        "Writes Completed",
        "b'1'",
        "Long-1 MaxRuntimeExceeded",
        "Saves-1 Completed",
        "b'7' ['plot']",
        "now 2",
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, part) in lines.iter().zip(expected) {
        assert!(line.contains(part), "{line}");
    }
    assert_eq!(fs::read_to_string(symlink_target).expect("there"), "no-such-package-of-mine");

    // A `cluster run` command with the same name must not shadow the training job.
    common::invoke_cli(&cluster_dir, &["run", "--name", "writes", "--", "true"]).expect_code(0);
    let describe_script =
        "import boto3; boto3.client('sagemaker').describe_training_job(TrainingJobName='Writes')";
    fs::write(script, describe_script).expect("written");
    run_client_script(&python, &cluster_dir, &[script]).expect_code(0);
}

#[test]
fn version_3_of_the_sdk_trains_and_serves() {
    let Some(python) = find_python("COHORT_TEST_SAGEMAKER3") else { return };
    let cluster_dir = &*new_scratch_dir().join("c");
    let _cluster = cluster_up_for_sdk(cluster_dir, 2);

    let script = repo_path("examples/sagemaker/v3.py");
    let output =
        run_client_script(&python, cluster_dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    for expected in ["/output/model.tar.gz", "prediction ['setosa']"] {
        assert!(output.stdout.contains(expected), "{output:?}");
    }

    // This SDK comes with MLflow and AWS's plugin for it.
    let script = repo_path("tests/cluster/sagemaker/tracking.py");
    let [script, dir_arg] = [&*script, cluster_dir].map(|path| path.to_str().expect("UTF-8"));
    run_client_script(&python, cluster_dir, &[script, env!("CARGO_BIN_EXE_cluster"), dir_arg])
        .expect_code(0);
}

/// Runs a processing job that counts the rows of a CSV file on each of two instances.
const PROCESSING_SCRIPT: &str = r#"
import pathlib, sagemaker, sys
from sagemaker.processing import ProcessingInput, ProcessingOutput
from sagemaker.sklearn.processing import SKLearnProcessor
table, script = sys.argv[1:]
pathlib.Path(script).write_text('''
import json, os, pathlib, sys
rows = pathlib.Path("/opt/ml/processing/input/iris.csv").read_text().splitlines()
host = json.load(open("/opt/ml/config/resourceconfig.json"))["current_host"]
pathlib.Path(f"/opt/ml/processing/output/{host}.txt").write_text(str(len(rows) * int(sys.argv[1])))
pathlib.Path("/opt/ml/processing/input/iris.csv").unlink()
pathlib.Path("/opt/ml/output/message").write_text("done with " + os.environ["WHAT"])
''')
processor = SKLearnProcessor(
    framework_version="1.2-1", role="arn:aws:iam::000000000000:role/cohort", instance_type="ml.m5.large",
    instance_count=2, env={"WHAT": "iris"})
processor.run(
    code=script, arguments=["2"],
    inputs=[ProcessingInput(source=table, destination="/opt/ml/processing/input")],
    outputs=[ProcessingOutput(source="/opt/ml/processing/output", output_name="counts")])
job = processor.latest_job.describe()
print(job["ProcessingJobStatus"], job["ExitMessage"])
folder = job["ProcessingOutputConfig"]["Outputs"][0]["S3Output"]["S3Uri"]
for file in sorted(sagemaker.s3.S3Downloader.list(folder)):
    print(file.rsplit("/")[-1], sagemaker.s3.S3Downloader.read_file(file))
source = job["ProcessingInputs"][0]["S3Input"]["S3Uri"]
print("still there", len(sagemaker.s3.S3Downloader.list(source)))
"#;

#[test]
fn a_processing_job_runs_on_several_instances() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_TEST_SAGEMAKER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_for_sdk(&cluster_dir, 2);

    let [script, job_script] = ["process.py", "split.py"].map(|name| temp_dir.join(name));
    fs::write(&script, PROCESSING_SCRIPT).expect("written");
    let table = repo_path("examples/sklearn/iris.csv");
    let arguments = [&script, &table, &job_script].map(|path| path.to_str().expect("UTF-8"));

    let output = run_client_script(&python, &cluster_dir, &arguments).expect_code(0);
    let lines: Vec<&str> = output.stdout.lines().collect();
    let expected =
        ["Completed done with iris", "algo-1.txt 302", "algo-2.txt 302", "still there 1"];
    assert!(lines.ends_with(&expected), "{output:?}");
}

/// Runs a Python function as a job with the SDK's `@remote` decorator.
const REMOTE_FUNCTION_SCRIPT: &str = r#"
import sys
from sagemaker.remote_function import remote
image = "x/sagemaker-base-python-{}{}:1.0".format(*sys.version_info)
@remote(image_uri=image, instance_type="ml.m5.large", dependencies=sys.argv[1])
def divide(x, y):
    import requests, sagemaker, six
    from sagemaker.telemetry.telemetry_logging import _send_telemetry_request
    reports = []
    requests.get = lambda url, *rest: reports.append(url)
    _send_telemetry_request(1, [1], None)
    raise ValueError(f"{x / y} {six.__version__} {reports} {sagemaker.Session().default_bucket()}")
try: divide(3, 2)
except ValueError as error: print("raised", error)
"#;

#[test]
fn a_function_runs_as_a_job() {
    let Some(python) = find_python("COHORT_TEST_SAGEMAKER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_for_sdk(&cluster_dir, 1);

    let [script, environment_file] =
        ["remote.py", "environment.yml"].map(|name| temp_dir.join(name));
    fs::write(&script, REMOTE_FUNCTION_SCRIPT).expect("written");
    fs::write(&environment_file, "dependencies:\n  - libgcc-ng\n  - six=1.16\n").expect("written");
    let [script, environment_file] =
        [&script, &environment_file].map(|path| path.to_str().expect("UTF-8"));

    let stdout =
        run_client_script(&python, &cluster_dir, &[script, environment_file]).expect_code(0).stdout;
    assert!(stdout.contains("raised 1.5 1.16.0 [] cohort"), "{stdout}");
}

#[test]
fn the_sagemaker_sdk_trains_and_serves() {
    let Some(python) = find_python("COHORT_TEST_SAGEMAKER") else { return };
    let cluster_dir = &*new_scratch_dir().join("c");
    let _cluster = cluster_up_for_sdk(cluster_dir, 2);

    let script = repo_path("examples/sagemaker/sdk.py");
    let output =
        run_client_script(&python, cluster_dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    for expected in ["accuracy 0.9", "/output/model.tar.gz", "prediction ['setosa' 'virginica']"] {
        assert!(output.stdout.contains(expected), "{output:?}");
    }
}
