//! `cluster launch`: starts a cluster with Slurm, ssh or Kubernetes. It uses the files in `examples/launch`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::config::ClusterConfig;
use api::spec::buckets::is_object_uri;
use regex::Regex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::args::{GlobalArgs, LaunchArgs, LaunchTarget};
use crate::certificates::{
    CertificateAuthority, create_private_folder, ensure_token, write_private,
};
use crate::context::DEFAULT_DIR;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::processes::current_binary;

const SLURM_SCRIPT: &str = include_str!("../../examples/launch/slurm.sh");
const SSH_SCRIPT: &str = include_str!("../../examples/launch/ssh.sh");
const K8S_TEMPLATE: &str = include_str!("../../examples/launch/helm/templates/cluster.yaml");
const SYSTEMD_UNIT: &str = include_str!("../../examples/launch/systemd/cohort@.service");
/// The line of `ssh.sh` that reads the systemd unit from a checkout. The written script inlines the
/// unit instead.
const READ_UNIT_LINE: &str = r#"cat "$(dirname "$0")/systemd/cohort@.service""#;
/// SHA-256 digests of the scripts that earlier releases wrote, which are safe to overwrite.
const RELEASED_SCRIPT_DIGESTS: [&str; 6] = [
    "1286e895b969fbcec49cf9aa833e8162c6d64d12426ee4f19e1e7b58ec6e156a",
    "4a94067b49aab9114b300da15fab2d90d4882e025c43b7cd67180b01d523af74",
    "d693ecec8c82fc46eab69419b7ef0b54db260fd894d5b868b9654d8ab3290855",
    "965d586d2dde52658a09bd6b6eb10c0f035b323984ba319d6ea0ccf450be04fa",
    "8f0c0f712be853e16929334d68155d4a47d80c4c6263aeab9254bd315ab4ad2d",
    "efed664dcbe78704c362be6521e20d30710f5fae3e3efa58c648d823f0154583",
];
/// The command that forwards local ports to the cluster.
const PORT_FORWARD_COMMAND: &str = "kubectl port-forward service/cohort 7070 7080";

/// Writes the launch script or manifests and, with `--apply`, runs them.
pub fn launch(global: &GlobalArgs, args: &LaunchArgs) -> Result<()> {
    check_store(&args.place)?;
    let (default_file_name, (text, client_config)) = match &args.place {
        LaunchTarget::Slurm { .. } => ("slurm.sh", (SLURM_SCRIPT.to_owned(), None)),
        LaunchTarget::Ssh { .. } => (
            "ssh.sh",
            (
                SSH_SCRIPT.replace(READ_UNIT_LINE, &format!("cat <<'UNIT'\n{SYSTEMD_UNIT}UNIT")),
                None,
            ),
        ),
        target @ LaunchTarget::K8s { .. } => ("k8s.yaml", render_manifests(target)?),
    };

    let file = args.output.clone().unwrap_or_else(|| default_file_name.into());
    let command = launch_command(&args.place, &file);
    write_launch_file(&file, &text)?;
    if let Some((path, client_config)) = client_config {
        write_private(&path, client_config.as_bytes())?;
    }

    if args.apply {
        return run_launch_command(&command);
    }
    let document = json!({ "file": file, "command": command });
    let message = format!("wrote {}; now run: {}", file.display(), shell_join(&command)?);
    output::print_result(global, &document, &message);
    Ok(())
}

/// Rejects a store URI that the hosts cannot share.
fn check_store(target: &LaunchTarget) -> Result<()> {
    let store = match target {
        LaunchTarget::Slurm { store: None, .. } => return Ok(()),
        LaunchTarget::Slurm { store: Some(store), .. }
        | LaunchTarget::Ssh { store, .. }
        | LaunchTarget::K8s { store, .. } => store,
    };

    // Kubernetes pods have no shared folder.
    let is_shared_folder =
        !matches!(target, LaunchTarget::K8s { .. }) && store.starts_with("file:///");
    if !(is_shared_folder || is_object_uri(store)) || store.contains(char::is_control) {
        return Err(CliError::usage(format!(
            "--store {store}: expected an address such as s3://bucket/cohort"
        )));
    }
    Ok(())
}

/// Writes the launch file, but refuses to overwrite one that the user may have changed.
fn write_launch_file(file: &Path, text: &str) -> Result<()> {
    let is_unmodified_old_script =
        |contents: &str| RELEASED_SCRIPT_DIGESTS.contains(&&*api::hex(Sha256::digest(contents)));
    if fs::read_to_string(file)
        .is_ok_and(|contents| contents != text && !is_unmodified_old_script(&contents))
    {
        let error = format!("`{}` exists with different content", file.display());
        return Err(
            CliError::usage(error).with_hint("delete it, or choose another path with --output")
        );
    }

    // Keep the file private, because the manifests contain the cluster's token.
    write_private(file, text.as_bytes())?;
    let executable = fs::Permissions::from_mode(0o700);
    match text.starts_with("#!") {
        true => fs::set_permissions(file, executable).or_usage(file.display().to_string()),
        false => Ok(()),
    }
}

/// Returns the command line that runs the launch file.
fn launch_command(target: &LaunchTarget, file: &Path) -> Vec<String> {
    let file = Path::new(".").join(file).to_string_lossy().into_owned();
    match target {
        LaunchTarget::Slurm { nodes, option, store, name, command } => {
            let mut words = vec!["sbatch".to_owned(), format!("--nodes={nodes}")];
            words.extend_from_slice(option);
            words.push(file);
            words.extend(store.iter().map(|store| format!("--store={store}")));
            words.extend(name.iter().map(|name| format!("--name={name}")));
            words.extend_from_slice(command);
            words
        }
        LaunchTarget::Ssh { store, hosts } => {
            [file, store.clone()].into_iter().chain(hosts.clone()).collect()
        }
        LaunchTarget::K8s { .. } => ["kubectl", "apply", "-f", &file].map(str::to_owned).to_vec(),
    }
}

/// Formats a command line with shell quoting.
fn shell_join(command: &[String]) -> Result<String> {
    shlex::try_join(command.iter().map(String::as_str)).or_usage("cannot show the command")
}

fn run_launch_command(command: &[String]) -> Result<()> {
    let program = &command[0];
    let arguments = &command[1..];
    // Add this binary's folder to PATH, because the scripts call `cluster` by name.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let current_exe = current_binary()?;
    let folders = std::env::split_paths(&path).chain(current_exe.parent().map(Path::to_owned));
    let path = std::env::join_paths(folders).unwrap_or(path.clone());

    let status = Command::new(program).args(arguments).env("PATH", path).status();
    let status = status.or_usage(program.clone())?;
    match status.success() {
        true => Ok(()),
        false => Err(CliError::usage(format!("`{}` failed: {status}", shell_join(command)?))),
    }
}

/// Renders the Kubernetes manifests, creating certificates unless an earlier call already did. Also
/// returns the path and content of a client cluster.toml for this machine.
fn render_manifests(target: &LaunchTarget) -> Result<(String, Option<(PathBuf, String)>)> {
    let LaunchTarget::K8s { store, image, workers, gpus } = target else {
        return Ok((K8S_TEMPLATE.to_owned(), None));
    };

    let folder = std::path::absolute(Path::new(DEFAULT_DIR).join("k8s"));
    let folder = folder.or_usage("cannot find the current folder")?;
    create_private_folder(&folder)?;
    let tls = CertificateAuthority::open(&folder)?.issue("host", &["127.0.0.1".to_owned()])?;
    let token_file = folder.join("token");
    ensure_token(&token_file)?;

    let mut client_config = ClusterConfig { tls: tls.clone(), ..ClusterConfig::default() };
    client_config.cluster.id = "k8s".into();
    client_config.cluster.token_file = token_file.clone();
    client_config.store.uri.clone_from(store);
    let client_config = toml::to_string(&client_config).or_internal("cannot write the settings")?;
    let client_config = format!("# Needs `{PORT_FORWARD_COMMAND}`.\n{client_config}");

    let read = |path: &PathBuf| {
        let text = fs::read_to_string(path).or_usage(path.display().to_string())?;
        Ok::<_, CliError>(text.trim().to_owned())
    };
    let values = json!({
        "token": read(&token_file)?, "ca": read(&tls.ca)?, "certificate": read(&tls.certificate)?, "key": read(&tls.key)?,
        "store": store, "image": image, "workers": workers, "gpus": gpus, "storage": "10Gi",
    });
    Ok((
        render_template(K8S_TEMPLATE, &values)?,
        Some((folder.join("cluster.toml"), client_config)),
    ))
}

/// Renders the chart's template as Helm would, so that users do not need Helm. An `if` condition is
/// true if it names a key of `values`. A test compares the result with Helm's.
fn render_template(template: &str, values: &Value) -> Result<String> {
    let placeholder = Regex::new(r"\{\{ \.Values\.(\w+)( \| trim)?( \| toJson)? \}\}");
    let placeholder = placeholder.or_internal("cannot read the chart")?;

    let mut text = String::new();
    let mut open_conditions = Vec::<bool>::new();
    for line in template.lines() {
        match line.trim().strip_prefix("{{- ").and_then(|it| it.strip_suffix("}}")).map(str::trim) {
            Some("else") => open_conditions.last_mut().into_iter().for_each(|it| *it = !*it),
            Some("end") => open_conditions.truncate(open_conditions.len().saturating_sub(1)),
            Some(action) => open_conditions.extend(action.strip_prefix("if ").map(|condition| {
                condition.strip_prefix(".Values.").is_some_and(|name| values.get(name).is_some())
            })),
            None if open_conditions.contains(&false) => {}
            None => {
                // A JSON string is also a valid string of YAML and TOML.
                text +=
                    &placeholder.replace_all(line, |captures: &regex::Captures<'_>| match &values
                        [&captures[1]]
                    {
                        // Group 3 is the `toJson` filter. Without it, a string is inserted
                        // unquoted.
                        Value::String(string) if captures.get(3).is_none() => string.clone(),
                        other => other.to_string(),
                    });
                text.push('\n');
            }
        }
    }
    Ok(text)
}
