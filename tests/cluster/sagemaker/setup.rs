//! Tests the calls with which projects set up their resources: buckets and their settings, IAM
//! roles, tags, and Terraform's AWS provider.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{find_python, run_boto3_scripts, run_client_script};
use crate::common::network::enter_network_namespace;
use crate::common::{
    CommandOutput, assert_output_contains, binary_under_test, cluster_up_with_config,
    cluster_up_with_slots, invoke_cli_json, invoke_cli_ok, moto, new_scratch_dir, repo_path, run,
};
use nix::sys::signal::Signal;

const REFUSE_PROTECTIONS: &str = "[coordinator]\nrefuse_ignored_protections = true\n";

/// Asks for encryption as the SageMaker SDK does, and sets the bucket's tags.
const WRITE_ENCRYPTED_SCRIPT: &str = r#"
import boto3
s3 = boto3.client("s3")
s3.put_object(Bucket="cohort", Key="a", Body=b"1", ServerSideEncryption="aws:kms")
rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}, "BucketKeyEnabled": True}
s3.put_bucket_encryption(Bucket="cohort", ServerSideEncryptionConfiguration={"Rules": [rule]})
s3.put_bucket_tagging(Bucket="cohort", Tagging={"TagSet": [{"Key": "team", "Value": "risk"}]})
"#;
const READ_ENCRYPTED_SCRIPT: &str = r#"
import boto3
s3 = boto3.client("s3")
print(s3.head_object(Bucket="cohort", Key="a")["ServerSideEncryption"], s3.get_bucket_tagging(Bucket="cohort")["TagSet"])
"#;
/// Starts the example's model once, so that the host's cache has its packages.
const INSTALL_PACKAGES_SCRIPT: &str = r#"
import boto3, sys
s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
s3.upload_file(sys.argv[1], "cohort", "model/inference.py")
container = {"Image": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "ModelDataUrl": "s3://cohort/model/"}
sagemaker.create_model(ModelName="m", PrimaryContainer=container)
variant = {"VariantName": "all", "ModelName": "m", "InitialInstanceCount": 1}
sagemaker.create_endpoint_config(EndpointConfigName="m", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="m", EndpointConfigName="m")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="m")
"#;
const INVOKE_SCRIPT: &str = r#"
import boto3
runtime = boto3.client("sagemaker-runtime")
print(runtime.invoke_endpoint(EndpointName="churn", ContentType="text/csv", Body="1,2.5")["Body"].read().decode())
"#;

fn as_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs a script from this folder, with the arguments that `support.py` expects.
fn run_script_file(python: &Path, cluster_dir: &Path, name: &str) -> CommandOutput {
    let script = repo_path(&format!("tests/cluster/sagemaker/{name}.py"));
    let binary = binary_under_test();
    let arguments = [&script, &binary, cluster_dir].map(as_str);
    run_client_script(python, cluster_dir, &arguments).expect_code(0)
}

fn run_script_text(python: &Path, cluster_dir: &Path, text: &str, arguments: &[&str]) -> String {
    let script = cluster_dir.with_file_name("script.py");
    fs::write(&script, text).expect("written");
    let arguments = [&[as_str(&script)], arguments].concat();
    run_client_script(python, cluster_dir, &arguments).expect_code(0).stdout
}

#[test]
fn bucket_settings_roles_and_tags_are_read_back() {
    run_boto3_scripts("bucket_settings iam");
}

#[test]
fn every_unapplied_s3_member_is_refused_or_reported() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = new_scratch_dir();
    let (cluster, cluster_dir) = cluster_up_with_config(&temp_dir, REFUSE_PROTECTIONS, 1);

    let result = run_script_file(&python, &cluster_dir, "s3_members").last_json();
    cluster.signal(Signal::SIGTERM);
    let cluster_output = cluster.finish();

    let expected_texts = result["expected_log_texts"].as_array().expect("a list");
    assert!(expected_texts.len() > 30, "{result}");
    for text in expected_texts {
        assert_output_contains(&cluster_output, text.as_str().expect("a string"));
    }
}

#[test]
fn an_encrypted_store_grants_encryption_and_keeps_settings_over_a_restart() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = new_scratch_dir();
    let key_file = temp_dir.join("store.key");
    fs::write(&key_file, "7".repeat(64)).expect("written");
    fs::set_permissions(&key_file, PermissionsExt::from_mode(0o600)).expect("changed");
    let config = format!("{REFUSE_PROTECTIONS}[store.encryption]\nkey_file = {key_file:?}\n");

    let (cluster, cluster_dir) = cluster_up_with_config(&temp_dir, &config, 1);
    run_script_text(&python, &cluster_dir, WRITE_ENCRYPTED_SCRIPT, &[]);
    cluster.stop();

    let (_cluster, cluster_dir) = cluster_up_with_config(&temp_dir, &config, 1);
    let output = run_script_text(&python, &cluster_dir, READ_ENCRYPTED_SCRIPT, &[]);
    assert_eq!(output, "AES256 [{'Key': 'team', 'Value': 'risk'}]");
}

#[test]
fn an_s3_server_receives_protections_but_no_grants() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(server) = moto::MockS3Server::start() else { return };
    let temp_dir = new_scratch_dir();
    server.create_bucket("store");

    let config = moto::write_s3_config(&temp_dir, &server.address, "store");
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 1, &["--config", as_str(&config)]);
    run_script_file(&python, &cluster_dir, "s3_server");
}

/// OpenTofu, with a copy of the example and the variables of one cluster.
struct OpenTofu {
    installation: PathBuf,
    project_dir: PathBuf,
    variables: Vec<(String, String)>,
}

impl OpenTofu {
    fn init(installation: PathBuf, cluster_dir: &Path) -> Self {
        let project_dir = cluster_dir.with_file_name("project");
        fs::create_dir(&project_dir).expect("created");
        for name in ["main.tf", "inference.py"] {
            let source = repo_path("examples/terraform").join(name);
            fs::copy(source, project_dir.join(name)).expect("copied");
        }

        let variables = invoke_cli_json(cluster_dir, &["env"]).expect_code(0).last_json();
        let variables = serde_json::from_value::<std::collections::BTreeMap<_, _>>(variables);
        let variables = Vec::from_iter(variables.expect("strings"));

        let plugins = format!("-plugin-dir={}", installation.join("plugins").display());
        let tofu = Self { installation, project_dir, variables };
        tofu.run(&["init", &plugins]).expect_code(0);
        tofu
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(self.installation.join("bin/tofu"));
        command.args(arguments).args(["-no-color", "-input=false"]).current_dir(&self.project_dir);
        command.env_clear().envs(self.variables.iter().cloned()).env("HOME", &self.project_dir);
        command.env("AWS_EC2_METADATA_DISABLED", "true").env("CHECKPOINT_DISABLE", "1");
        run(command.env("AWS_MAX_ATTEMPTS", "3"))
    }
}

#[test]
fn opentofu_applies_the_example_plans_no_change_and_destroys_it() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(installation) = std::env::var_os("COHORT_TEST_OPENTOFU") else {
        return eprintln!("SKIPPED: OpenTofu: COHORT_TEST_OPENTOFU is not set");
    };
    let temp_dir = new_scratch_dir();

    let online_dir = temp_dir.join("online");
    let online_cluster = cluster_up_with_slots(&online_dir, 1, &[]);
    let handler = repo_path("examples/terraform/inference.py");
    run_script_text(&python, &online_dir, INSTALL_PACKAGES_SCRIPT, &[as_str(&handler)]);
    online_cluster.stop();

    // With loopback alone, no request of the provider can reach AWS.
    let Some(_network) = enter_network_namespace() else { return };
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);
    let tofu = OpenTofu::init(installation.into(), &cluster_dir);

    // `-detailed-exitcode` makes a plan with changes exit with 2.
    let applied = tofu.run(&["apply", "-auto-approve"]).expect_code(0);
    assert_output_contains(&applied, "14 added");
    tofu.run(&["plan", "-detailed-exitcode"]).expect_code(0);
    assert_eq!(run_script_text(&python, &cluster_dir, INVOKE_SCRIPT, &[]), "3.5");

    let [team, limit] = ["-var=team=fraud", "-var=max_instances=3"];
    let updated = tofu.run(&["apply", "-auto-approve", team, limit]).expect_code(0);
    assert_output_contains(&updated, "0 added");
    tofu.run(&["plan", "-detailed-exitcode", team, limit]).expect_code(0);

    let destroyed = tofu.run(&["destroy", "-auto-approve", team, limit]).expect_code(0);
    assert_output_contains(&destroyed, "14 destroyed");
    for kind in ["endpoint", "endpoint-config", "alarm", "image", "iam-policy"] {
        let listing = invoke_cli_ok(&cluster_dir, &format!("--json get {kind}"));
        assert!(!listing.stdout.to_lowercase().contains("churn"), "{listing:?}");
    }
}
