//! SageMaker's API, used by its own clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{self, ask_json, moto, repository, run, scratch, up_with_slots};
use crate::containers;

/// What a request gets that the service would refuse.
const MISTAKES: &str = r#"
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

/// Jobs and requests that reach for what is not theirs.
const MISUSE: &str = r#"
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

/// An endpoint whose new models cannot be loaded or cannot answer.
const BAD_UPDATE: &str = r#"
import boto3, io, tarfile
s3, sagemaker, runtime = boto3.client("s3"), boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
s3.create_bucket(Bucket="mine")
image = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
def deploy(name, inference, call):
    model = io.BytesIO()
    with tarfile.open(fileobj=model, mode="w:gz") as archive:
        entry = tarfile.TarInfo("code/inference.py")
        entry.size = len(inference)
        archive.addfile(entry, io.BytesIO(inference.encode()))
    s3.put_object(Bucket="mine", Key=name, Body=model.getvalue())
    container = {"Image": image, "ModelDataUrl": f"s3://mine/{name}"}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
    variant = {"VariantName": name, "ModelName": name, "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=[variant])
    call(EndpointName="Mine", EndpointConfigName=name)
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    found = sagemaker.describe_endpoint(EndpointName="Mine")
    print(found["EndpointConfigName"], repr(found.get("FailureReason")))
good = "def model_fn(folder): return 7\ndef predict_fn(data, model): return model / data\n"
def ask(body):
    try: print(runtime.invoke_endpoint(EndpointName="Mine", ContentType="application/json", Body=body)["Body"].read())
    except runtime.exceptions.ModelError as error: print(error.response["OriginalStatusCode"], error.response["OriginalMessage"][-200:])
deploy("good", good, sagemaker.create_endpoint)
deploy("bad", "def model_fn(folder): raise OSError('no weights')\n", sagemaker.update_endpoint)
ask("2")
# It loads, but fails with the last request.
deploy("worse", good + "def predict_fn(data, model): raise OSError(f'no {data}')\n", sagemaker.update_endpoint)
ask("2"); ask("[1"); ask('"x"')
# The name is free again at once.
sagemaker.delete_endpoint(EndpointName="Mine")
sagemaker.create_endpoint(EndpointName="Mine", EndpointConfigName="good")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
ask("4")
weight = {"VariantName": "good", "DesiredWeight": 3}
sagemaker.update_endpoint_weights_and_capacities(EndpointName="Mine", DesiredWeightsAndCapacities=[weight])
for stays in (True, False):
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    sagemaker.update_endpoint(EndpointName="Mine", EndpointConfigName="good", RetainAllVariantProperties=stays)
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    print(sagemaker.describe_endpoint(EndpointName="Mine")["ProductionVariants"][0]["CurrentWeight"])
"#;

/// Python with a package, in an environment that `tests/run` has made.
pub fn python(variable: &str) -> Option<PathBuf> {
    let found = std::env::var(variable).ok().map(|path| Path::new(&path).with_file_name("python"));
    if found.is_none() {
        eprintln!("SKIPPED: clients of SageMaker: {variable} is not set");
    }
    found
}

/// Runs a script. The clients wait for up to a minute before they ask for the state of something.
pub const IMPATIENT: &str = "
import runpy, sys, time
sleep, time.sleep, sys.argv = time.sleep, lambda seconds: sleep(min(seconds, 0.5)), sys.argv[1:]
sys.dont_write_bytecode = True
sys.path.append(sys.argv[0].rpartition('/')[0])
runpy.run_path(sys.argv[0], run_name='__main__')
";

/// Runs a script with the variables of `cluster env`. Returns what it has printed, without the log of the SDK.
pub fn client(python: &Path, dir: &Path, arguments: &[&str]) -> common::Finished {
    let variables = ask_json(dir, &["env", "--user", "ann"]).expect_code(0).last_json();
    let variables = variables.as_object().expect("variables").iter();
    let variables = variables.map(|(name, value)| (name, value.as_str().expect("a text")));
    let mut ended =
        run(Command::new(python).args(["-c", IMPATIENT]).args(arguments).envs(variables));
    let lines = ended.stdout.lines().filter(|line| !line.starts_with("sagemaker.config INFO"));
    ended.stdout = lines.collect::<Vec<_>>().join("\n");
    ended
}

/// Runs a script of the folder `sagemaker`, which checks the answers itself.
fn check(script: &str) {
    check_with("COHORT_MOTO_SERVER", script);
}

/// `variable` names a program beside the Python that runs them.
fn check_with(variable: &str, scripts: &str) {
    let Some(python) = python(variable) else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    for script in scripts.split(' ') {
        let script = repository(&format!("tests/cluster/sagemaker/{script}.py"));
        let [script, folder] = [&script, &dir].map(|path| path.to_str().expect("UTF-8"));
        client(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), folder]).expect_code(0);
    }
}

#[test]
fn models_and_tags_are_the_same_for_boto3_and_the_command_line() {
    check("models");
}

/// Runs `projects.py` on a cluster with this cluster.toml.
fn check_projects(python: &Path, folder: &Path, config: &Path) {
    let (dir, script) = (folder.join("c"), repository("tests/cluster/sagemaker/projects.py"));
    common::small_job(folder, "");
    let [script, config, at] = [&*script, config, &*dir].map(|it| it.to_str().expect("UTF-8"));
    let _up = up_with_slots(&dir, 2, &["--config", config]);
    client(python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), at]).expect_code(0);
}

#[test]
fn projects_are_kept_apart_at_the_http_port_and_in_an_encrypted_store() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let (key, config) = (folder.join("store.key"), folder.join("cluster.toml"));
    fs::write(&key, "7".repeat(64)).expect("written");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(&key, private).expect("changed");
    fs::write(&config, format!("[store.encryption]\nkey_file = {key:?}\n")).expect("written");
    check_projects(&python, &folder, &config);
}

#[test]
fn projects_are_kept_apart_on_the_s3_server_of_the_store() {
    let Some((python, server)) = python("COHORT_MOTO_SERVER").zip(moto::Moto::start()) else {
        return;
    };
    let folder = scratch();
    server.make_bucket("store");
    check_projects(&python, &folder, &moto::config(&folder, &server.address, "store"));
}

#[test]
fn model_packages_are_the_versions_of_the_registry() {
    check("registry");
}

#[test]
fn model_cards_keep_their_versions_and_are_found_and_exported() {
    check_with("COHORT_TEST_SAGEMAKER", "cards");
}

#[test]
fn lambda_functions_are_called_and_are_cached_steps() {
    check_with("COHORT_TEST_SAGEMAKER", "functions");
}

#[test]
fn inference_components_share_an_endpoint_and_stop_with_it() {
    check_with("COHORT_TEST_SAGEMAKER", "components");
}

#[test]
fn buckets_have_listings_ranges_parts_checksums_and_presigned_urls() {
    check("buckets");
}

/// On one cluster, so that the packages are installed once.
#[test]
fn endpoints_are_the_same_for_boto3_and_the_command_line_and_have_several_containers() {
    check("endpoints containers");
}

#[test]
fn each_asynchronous_request_gets_an_output_or_a_failure() {
    check("asynchronous");
}

#[test]
fn an_endpoint_scales_with_its_load_and_within_its_limits() {
    check("scaling");
}

#[test]
fn features_are_written_queried_joined_and_looked_up_by_an_endpoint() {
    check_with("COHORT_TEST_SAGEMAKER", "features");
}

#[test]
fn requests_are_captured_and_instances_are_recommended() {
    check("recommender");
}

#[test]
fn monitors_check_each_request_once_and_raise_their_alarms() {
    check("monitors");
}

#[test]
fn a_monitor_names_the_dates_prices_and_answers_behind_a_flow() {
    check("flow_monitor");
}

#[test]
fn cloudwatch_has_the_metrics_of_jobs_and_endpoints() {
    check_with("COHORT_TEST_SAGEMAKER", "cloudwatch guardrails");
}

/// On one cluster, so that the packages are installed once.
#[test]
fn experiments_and_search_show_the_runs_and_the_debugger_watches_them() {
    check_with("COHORT_TEST_SAGEMAKER", "experiments rules");
}

/// On one cluster, so that the packages are installed once.
#[test]
fn jobs_get_their_data_report_interruptions_and_are_the_same_in_both_fronts() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let (dir, program) = (folder.join("c"), common::cluster());
    let _up = up_with_slots(&dir, 2, &[]);
    for script in ["fronts", "channels", "jobs", "tuning", "lineage"] {
        let script = repository(&format!("tests/cluster/sagemaker/{script}.py"));
        let words = [script.as_os_str(), program.get_program(), "--dir".as_ref(), dir.as_os_str()];
        client(&python, &dir, &words.map(|word| word.to_str().expect("UTF-8"))).expect_code(0);
    }
}

#[test]
fn a_pipeline_of_sagemaker_branches_waits_deploys_and_uses_its_cache() {
    check("pipelines");
}

#[test]
fn a_cached_step_of_sagemaker_sees_addresses_markers_and_the_data_of_its_model() {
    check("cache");
}

#[test]
fn the_distribution_mpi_adds_the_shares_of_two_instances() {
    if python("COHORT_TEST_MPI").is_some() {
        check_with("COHORT_TEST_SAGEMAKER", "mpi");
    }
}

#[test]
fn a_labeling_job_checks_its_data_and_keeps_the_labels_that_are_there() {
    check("labeling");
}

#[test]
fn optimised_and_compiled_models_answer_as_their_originals() {
    check("optimize");
}

#[test]
fn a_built_in_algorithm_trains_serves_transforms_and_is_tuned_with_its_estimator() {
    check_with("COHORT_TEST_SAGEMAKER", "built_in");
}

#[test]
fn training_reads_augmented_manifests_and_names_the_lines_that_it_cannot_use() {
    check("manifests");
}

#[test]
fn xgboost_measures_accuracy_and_continues_from_a_model() {
    check("boosting");
}

#[test]
fn a_notebook_runs_its_scripts_and_keeps_its_files() {
    check("notebooks");
}

#[test]
fn a_job_file_trains_and_serves_with_a_library() {
    check("library");
}

#[test]
fn lightgbm_and_catboost_learn_classes_and_numbers() {
    check("trees");
}

#[test]
fn automl_trains_deploys_and_is_a_step_with_the_sdk() {
    check_with("COHORT_TEST_SAGEMAKER", "automl");
}

#[test]
fn tritons_client_and_image_serve_a_model_repository() {
    check_with("COHORT_TEST_TRITON", "triton_models");
}

#[test]
fn lda_ntm_and_ip_insights_learn_and_answer() {
    check_with("COHORT_TEST_SAGEMAKER", "topics");
}

#[test]
fn pairs_sequences_and_masks_are_learned_with_the_sdk() {
    check_with("COHORT_TEST_SAGEMAKER", "object2vec seq2seq segmentation");
}

#[test]
fn object_detection_learns_classes_and_boxes() {
    check("detection");
}

#[test]
fn boto3_trains_and_its_mistakes_are_those_of_the_service() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    let script = repository("examples/sagemaker/boto.py");
    let trained = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    let found: Vec<&str> = trained.stdout.lines().collect();
    assert!(found[0].starts_with("accuracy 0.9"), "{trained:?}");
    assert!(found[1].contains("model.joblib"), "{trained:?}");
    assert_eq!(found[2..], ["prediction [\"setosa\"]", "prediction setosa"]);

    let script = folder.join("mistakes.py");
    fs::write(&script, MISTAKES).expect("written");
    let told = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0).stdout;
    let told: Vec<&str> = told.lines().collect();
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
    assert_eq!(told.len(), expected.len(), "{told:#?}");
    for (line, parts) in told.iter().zip(expected) {
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
}

#[test]
fn the_buckets_are_those_of_the_store_if_it_is_s3() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let Some(server) = moto::Moto::start() else { return };
    server.make_bucket("store");
    let folder = &*scratch();
    let dir = folder.join("c");
    let config = moto::config(folder, &server.address, "store");
    let _up = up_with_slots(&dir, 1, &["--config", config.to_str().expect("UTF-8")]);
    let script = repository("examples/sagemaker/boto.py");
    let trained = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    assert!(trained.stdout.contains("model.joblib"), "{trained:?}");
    assert!(trained.stdout.ends_with("prediction setosa"), "{trained:?}");
    let script = repository("tests/cluster/sagemaker/channels.py");
    let [script, at] = [&script, &dir].map(|path| path.to_str().expect("UTF-8"));
    client(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), at]).expect_code(0);
}

#[test]
fn every_operation_refuses_wrong_requests() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    // The script expects `sagemaker/` beside `docs/` and `tests/`.
    let root = scratch();
    for path in ["frontends/sagemaker", "docs", "tests"].map(repository) {
        let link = root.join(path.file_name().expect("a name"));
        std::os::unix::fs::symlink(path, link).expect("a link");
    }
    let (dir, script) = (root.join("c"), root.join("tests/cluster/sagemaker/operations.py"));
    let _up = up_with_slots(&dir, 2, &[]);
    client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}

#[test]
fn jobs_change_nothing_that_is_not_theirs() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    let [script, precious] = ["misuse.py", "precious"].map(|name| folder.join(name));
    fs::write(&script, MISUSE).expect("written");
    fs::write(&precious, "no-such-package-of-mine").expect("written");
    let [script, link] = [&script, &precious].map(|path| path.to_str().expect("UTF-8"));
    let told = client(&python, &dir, &[script, link]).expect_code(0).stdout;
    let told: Vec<&str> = told.lines().collect();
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
    assert_eq!(told.len(), expected.len(), "{told:#?}");
    for (line, part) in told.iter().zip(expected) {
        assert!(line.contains(part), "{line}");
    }
    assert_eq!(fs::read_to_string(link).expect("there"), "no-such-package-of-mine");
    // A command of the same name does not hide the job.
    common::ask(&dir, &["run", "--name", "writes", "--", "true"]).expect_code(0);
    let describe =
        "import boto3; boto3.client('sagemaker').describe_training_job(TrainingJobName='Writes')";
    fs::write(script, describe).expect("written");
    client(&python, &dir, &[script]).expect_code(0);
}

/// Two endpoints of images that answer HTTP requests themselves.
const IMAGES: &str = r#"
import boto3, sys
sagemaker, runtime = boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
container = {"Image": sys.argv[1]}
sagemaker.create_model(ModelName="m", PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
variant = {"VariantName": "v", "ModelName": "m", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
for name in ("a", "b"): sagemaker.create_endpoint(EndpointName=name, EndpointConfigName="c")
for name in ("a", "b"):
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName=name)
    print(runtime.invoke_endpoint(EndpointName=name, Body=b"1")["Body"].read())
"#;

#[test]
fn images_answer_requests_themselves() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    if !containers::compile(folder) {
        return eprintln!("SKIPPED: endpoints of images: `cc -static` does not work here");
    }
    let image = containers::layout(folder);
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = folder.join("images.py");
    fs::write(&script, IMAGES).expect("written");
    let arguments = [&script, &image].map(|path| path.to_str().expect("UTF-8"));
    assert_eq!(client(&python, &dir, &arguments).expect_code(0).stdout, "b'POST'\nb'POST'");
}

#[test]
fn an_endpoint_stays_if_its_update_fails() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = folder.join("update.py");
    fs::write(&script, BAD_UPDATE).expect("written");
    let told = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0).stdout;
    let told: Vec<&str> = told.lines().collect();
    assert_eq!(told[0], "good None");
    assert!(told[1].starts_with("good ") && told[1].contains("OSError: no weights"), "{told:#?}");
    assert_eq!([told[2], told[4]], ["b'3.5'"; 2]);
    assert!(told[3].starts_with("good ") && told[3].contains("(OSError)"), "{told:#?}");
    assert!(!told[3].contains("no 2"), "a request can be secret: {told:#?}");
    assert!(told[5].starts_with("400 "), "{told:#?}");
    assert!(told[6..].iter().any(|line| line.contains("Error: ")), "{told:#?}");
    assert!(told.ends_with(&["b'1.75'", "3.0", "1.0"]), "{told:#?}");
}

#[test]
fn version_3_of_the_sdk_trains_and_serves() {
    let Some(python) = python("COHORT_TEST_SAGEMAKER3") else { return };
    let dir = &*scratch().join("c");
    let _up = up_with_slots(dir, 2, &[]);
    let script = repository("examples/sagemaker/v3.py");
    let trained = client(&python, dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    for expected in ["/output/model.tar.gz", "prediction ['setosa']"] {
        assert!(trained.stdout.contains(expected), "{trained:?}");
    }
    // This SDK comes with MLflow and AWS's plugin for it.
    let script = repository("tests/cluster/sagemaker/tracking.py");
    let [script, folder] = [&*script, dir].map(|path| path.to_str().expect("UTF-8"));
    client(&python, dir, &[script, env!("CARGO_BIN_EXE_cluster"), folder]).expect_code(0);
}

/// XGBoost as SageMaker's own algorithm on two instances, and the same with a script that uses the library.
const XGBOOST: &str = r#"
import boto3, io, random, tarfile
s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
s3.create_bucket(Bucket="mine")
random.seed(1)
rows = [[random.random() for _ in range(4)] for _ in range(400)]
table = "".join(",".join(map(str, [sum(row) > 2 and 1 or 0, *row])) + "\n" for row in rows)
s3.put_object(Bucket="mine", Key="train/a.csv", Body=table.encode())
script = b'''
import json, os, sys, xgboost
table = __import__("pandas").read_csv("/opt/ml/input/data/train/a.csv", header=None)
data, log = xgboost.DMatrix(table.iloc[:, 1:].to_numpy(), label=table[0]), {}
parameters = {"objective": "binary:logistic", "tree_method": "hist"}
xgboost.train(parameters, data, 5, evals=[(data, "train")], evals_result=log, verbose_eval=False)
open(os.environ["CLUSTER_METRICS_FILE"], "w").write(json.dumps({"train:logloss": log["train"]["logloss"][-1]}))
'''
source = io.BytesIO()
with tarfile.open(fileobj=source, mode="w:gz") as archive:
    entry = tarfile.TarInfo("plain.py")
    entry.size = len(script)
    archive.addfile(entry, io.BytesIO(script))
s3.put_object(Bucket="mine", Key="source", Body=source.getvalue())
def train(name, count, hyperparameters):
    data = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/train"}}
    sagemaker.create_training_job(
        TrainingJobName=name, HyperParameters=hyperparameters,
        AlgorithmSpecification={"TrainingImage": "x/sagemaker-xgboost:1.7-1", "TrainingInputMode": "File"},
        InputDataConfig=[{"ChannelName": "train", "DataSource": data, "ContentType": "text/csv"}],
        OutputDataConfig={"S3OutputPath": "s3://mine/out"}, RoleArn="arn:aws:iam::000000000000:role/cohort",
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": count, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": 600})
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
    found = sagemaker.describe_training_job(TrainingJobName=name)["FinalMetricDataList"]
    print({metric["MetricName"]: metric["Value"] for metric in found})
train("two", 2, {"num_round": "5", "objective": "binary:logistic", "tree_method": "hist"})
train("plain", 1, {"sagemaker_program": "plain.py", "sagemaker_submit_directory": "s3://mine/source"})
"#;

#[test]
fn xgboost_trains_the_same_model_on_several_instances() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = folder.join("xgboost.py");
    fs::write(&script, XGBOOST).expect("written");
    let told = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0).stdout;
    let told: Vec<&str> = told.lines().collect();
    assert!(told[0].starts_with("{'train:logloss': 0."), "{told:?}");
    assert_eq!(told[0], told[1]);
}

/// Dark and bright pictures for SageMaker's own image classification.
const PICTURES: &str = r#"
import boto3, datetime, io, json, struct, tarfile, time, zlib
s3, sagemaker, runtime = boto3.client("s3"), boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
s3.create_bucket(Bucket="mine")
def picture(light):
    chunk = lambda kind, data: struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    rows = b"".join(b"\0" + bytes([light] * 8) for _ in range(8))
    head = struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", head) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
lines = []
for number in range(32):
    light = 4 * number + 128 * (number % 2)
    s3.put_object(Bucket="mine", Key=f"train/some/{number}.png", Body=picture(light))
    lines.append(f"{number}\t{number % 2}\tsome/{number}.png")
s3.put_object(Bucket="mine", Key="lst/train.lst", Body="\n".join(lines).encode())
image = "811284229777.dkr.ecr.us-east-1.amazonaws.com/image-classification:1"
def train(name, kind, epochs=20):
    data = lambda key: {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": f"s3://mine/{key}"}}
    channels = {"train": "train", "validation": "train", "train_lst": "lst", "validation_lst": "lst"}
    sagemaker.create_training_job(
        TrainingJobName=name, AlgorithmSpecification={"TrainingImage": image, "TrainingInputMode": "File"},
        HyperParameters={"num_classes": "2", "num_training_samples": "32", "epochs": str(epochs), "mini_batch_size": "8",
                         "learning_rate": "0.01", "optimizer": "adam", "image_shape": "1,8,8"},
        InputDataConfig=[{"ChannelName": channel, "DataSource": data(key), "ContentType": kind} for channel, key in channels.items()],
        OutputDataConfig={"S3OutputPath": "s3://mine/out"}, RoleArn="arn:aws:iam::000000000000:role/cohort",
        ResourceConfig={"InstanceType": "ml.p3.2xlarge", "InstanceCount": 1, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": 600})
    if epochs > 20:
        stream = {"logGroupName": "/aws/sagemaker/TrainingJobs", "logStreamNamePrefix": name}
        while not any("Epoch" in event["message"] for event in boto3.client("logs").filter_log_events(**stream)["events"]):
            time.sleep(1)
        sagemaker.stop_training_job(TrainingJobName=name)
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
try: train("packed", "application/x-recordio")
except Exception as error: print(error)
train("files", "application/x-image")
found = sagemaker.describe_training_job(TrainingJobName="files")
print({metric["MetricName"]: metric["Value"] for metric in found["FinalMetricDataList"]}["validation:accuracy"])
times = {"StartTime": found["TrainingStartTime"], "EndTime": found["TrainingEndTime"] + datetime.timedelta(minutes=1)}
points = boto3.client("cloudwatch").get_metric_statistics(
    Namespace="/aws/sagemaker/TrainingJobs", MetricName=found["AlgorithmSpecification"]["MetricDefinitions"][-1]["Name"], Period=60,
    Dimensions=[{"Name": "TrainingJobName", "Value": "files"}], Statistics=["SampleCount", "Maximum"], **times)["Datapoints"]
print(sum(point["SampleCount"] for point in points) > 0)
logs, stream = boto3.client("logs"), {"logGroupName": "/aws/sagemaker/TrainingJobs"}
stream["logStreamName"] = logs.describe_log_streams(logStreamNamePrefix="files", **stream)["logStreams"][0]["logStreamName"]
read = lambda **more: logs.get_log_events(startFromHead=True, **stream, **more)
lines, last = read()["events"], read()["events"][-1]["timestamp"]
first = read(limit=3)
print(len(lines) > 3, lines == first["events"] + read(nextToken=first["nextForwardToken"])["events"])
print(read(nextToken=first["nextBackwardToken"])["events"])
print(all(read(startTime=last)["events"] == [line for line in lines if line["timestamp"] >= last] for _ in range(2)))
container = {"Image": image, "ModelDataUrl": found["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="m", PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
variant = {"VariantName": "v", "ModelName": "m", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="e", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="e")
for light in (20, 230):
    answer = runtime.invoke_endpoint(EndpointName="e", ContentType="application/x-image", Body=picture(light))
    print([round(value) for value in json.loads(answer["Body"].read())])
train("stopped", "application/x-image", 1000000)
model = s3.get_object(Bucket="mine", Key="out/stopped/output/model.tar.gz")["Body"].read()
print("model.safetensors" in [name.removeprefix("./") for name in tarfile.open(fileobj=io.BytesIO(model)).getnames()])
"#;

#[test]
fn image_classification_trains_and_serves_as_the_algorithm_of_sagemaker() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = folder.join("pictures.py");
    fs::write(&script, PICTURES).expect("written");
    let told = client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0).stdout;
    let told: Vec<&str> = told.lines().collect();
    assert!(
        told[0].contains("expected images with the content type application/x-image"),
        "{told:?}"
    );
    let expected = ["1.0", "True", "True True", "[]", "True", "[1, 0]", "[0, 1]", "True"];
    assert_eq!(told[1..], expected);
}

/// Splits a table on two instances.
const PROCESS: &str = r#"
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
    let Some(python) = python("COHORT_TEST_SAGEMAKER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let [script, code] = ["process.py", "split.py"].map(|name| folder.join(name));
    fs::write(&script, PROCESS).expect("written");
    let table = repository("examples/sklearn/iris.csv");
    let arguments = [&script, &table, &code].map(|path| path.to_str().expect("UTF-8"));
    let told = client(&python, &dir, &arguments).expect_code(0);
    let lines: Vec<&str> = told.stdout.lines().collect();
    let expected =
        ["Completed done with iris", "algo-1.txt 302", "algo-2.txt 302", "still there 1"];
    assert!(lines.ends_with(&expected), "{told:?}");
}

/// A function that runs as a job.
const REMOTE: &str = r#"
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
    let Some(python) = python("COHORT_TEST_SAGEMAKER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    let [script, packages] = ["remote.py", "environment.yml"].map(|name| folder.join(name));
    fs::write(&script, REMOTE).expect("written");
    fs::write(&packages, "dependencies:\n  - libgcc-ng\n  - six=1.16\n").expect("written");
    let [script, packages] = [&script, &packages].map(|path| path.to_str().expect("UTF-8"));
    let told = client(&python, &dir, &[script, packages]).expect_code(0).stdout;
    assert!(told.contains("raised 1.5 1.16.0 [] cohort"), "{told}");
}

#[test]
fn the_sagemaker_sdk_trains_and_serves() {
    let Some(python) = python("COHORT_TEST_SAGEMAKER") else { return };
    let dir = &*scratch().join("c");
    let _up = up_with_slots(dir, 2, &[]);
    let script = repository("examples/sagemaker/sdk.py");
    let trained = client(&python, dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    for expected in ["accuracy 0.9", "/output/model.tar.gz", "prediction ['setosa' 'virginica']"] {
        assert!(trained.stdout.contains(expected), "{trained:?}");
    }
}
