//! `cluster env` prints the environment variables that point AWS and MLflow clients at the cluster,
//! and that let Python import the package `cohort`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::ExitClass;
use api::records::{DEFAULT_PROJECT, project_folder, project_name};
use api::spec::buckets::is_object_uri;
use python::{SDK_ADMIN_FILE, SDK_ADMIN_VARIABLE, sdk_settings};
use sagemaker::{client_variables, credential_variables, jumpstart};
use store::buckets::default_uri;
use store::{Credential, TrackingIdentity};

use crate::args::{EnvArgs, GlobalArgs};
use crate::certificates::{create_private_folder, write_private};
use crate::context::{ClusterAccess, cluster_dir};
use crate::error::{CliError, ErrorContext, Result};
use crate::{http, output, python_package};

const S3_ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL_S3";
/// The file in which `sitecustomize.py` looks for the folder of the package `cohort`.
const PACKAGE_LINK_FILE: &str = "cohort_user_package";

/// Where Debian, Red Hat and SUSE keep the public certificate authorities.
const SYSTEM_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Writes the SageMaker SDK's support files, and prints `export` lines for a shell.
pub async fn env(global: &GlobalArgs, args: &EnvArgs) -> Result<()> {
    if let Some(python) = &args.install_into {
        return install_package(global, python);
    }

    let (access, mut store) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let credential = access.credential()?;
    let url = http::url_for_programs(&access, &client).await?.ok_or_else(|| {
        CliError::usage("no coordinator serves HTTP: see http.listen in cluster.toml")
    })?;
    output::make_stdout_private()?;

    let mut project = project_name(&access.project).to_owned();
    if credential.is_some() {
        if args.user.is_some() {
            return Err(CliError::usage(
                "--user has no effect with a key, which already identifies the user",
            ));
        }
        let permissions = client.whoami().await?;
        project = permissions.project().to_owned();
        store.uri = permissions.store_uri;
    } else if project != DEFAULT_PROJECT || client.whoami().await.is_ok_and(|it| it.are_roles_on) {
        let message =
            "with roles or projects, AWS and MLflow clients need a key, not the cluster's token";
        let hint = "COHORT_KEY=$(cluster key create --user NAME) cluster env, or run `cluster login` first";
        return Err(CliError::new(ExitClass::Denied, message).with_hint(hint));
    }

    let user = args.user.clone().or_else(|| std::env::var("USER").ok());
    let user = user.as_deref().unwrap_or("user");

    let dir = cluster_dir(global);
    let mut settings_dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    create_private_folder(&settings_dir)?;
    // Each project has its own folder, so that two shells can work in different projects.
    if project != DEFAULT_PROJECT {
        settings_dir.push(format!("project-{project}"));
        create_private_folder(&settings_dir)?;
    }
    let settings_file = settings_dir.join("sagemaker.yaml");

    let identity = TrackingIdentity { user: user.to_owned(), task: None, worker: String::new() };
    let mut mlflow_variables = identity.env_vars(&access.token()?, &url).to_vec();
    if let Some(credential) = &credential {
        mlflow_variables.retain(|(name, _)| *name != TrackingIdentity::TOKEN_VARIABLE);
        mlflow_variables
            .push((TrackingIdentity::TOKEN_VARIABLE, credential.to_token().reveal().to_owned()));
    }

    // Warn if MLflow currently points at another server, with a token that is not from a cluster.
    let read_env = |name| std::env::var(name).unwrap_or_default();
    if !["", url.as_str()].contains(&read_env(TrackingIdentity::URI_VARIABLE).as_str())
        && !read_env(TrackingIdentity::TOKEN_VARIABLE).starts_with(TrackingIdentity::PREFIX)
        && Credential::parse(&read_env(TrackingIdentity::TOKEN_VARIABLE)).is_none()
    {
        // Do not print the old URI, which can contain a password.
        eprintln!(
            "warning: this replaces your MLFLOW_TRACKING_URI, so MLflow logs to the cluster; to keep your server, set \
             it again, and set or unset MLFLOW_TRACKING_TOKEN"
        );
    }

    let mut variables = match &credential {
        Some(credential) => credential_variables(credential, &url),
        None => client_variables(&store, &access.token()?, user, &url),
    };
    // Override the user's S3 endpoint, or clients would send the cluster's key to that server.
    let uses_s3_directly = credential.is_none() && sagemaker::clients_use_s3_directly(&store);
    if !uses_s3_directly && !read_env(S3_ENDPOINT_VARIABLE).is_empty() {
        variables.push((S3_ENDPOINT_VARIABLE, url.clone()));
    }

    if url.starts_with("https:") {
        http::warn_if_unreachable(&access, &url).await?;
        let bundle = settings_file.with_file_name("ca-bundle.pem");
        write_private(&bundle, build_ca_bundle(&access.tls.ca)?.as_bytes())?;
        let bundle = bundle.to_string_lossy().into_owned();
        mlflow_variables.push(("MLFLOW_TRACKING_SERVER_CERT_PATH", bundle.clone()));
        variables.push(("AWS_CA_BUNDLE", bundle));
    }

    // On real S3, the SDK's default bucket `cohort` may belong to someone else.
    let needs_explicit_bucket =
        credential.is_some() || (store.uri.starts_with("s3://") && !uses_s3_directly);
    let files_uri =
        needs_explicit_bucket.then(|| default_uri(&store.uri, &project_folder(&project, "")));
    write_private(&settings_file, sdk_settings(files_uri.as_deref()).as_bytes())?;

    // Python imports `sitecustomize.py` at startup.
    let python_dir = settings_file.with_file_name("python");
    create_private_folder(&python_dir)?;
    write_private(&python_dir.join("sitecustomize.py"), python::script("sdk.py").as_bytes())?;
    link_package(&python_dir)?;
    let current_paths = std::env::var_os("PYTHONPATH").map(|it| it.to_string_lossy().into_owned());
    let current_paths = current_paths.iter().flat_map(|paths| paths.split(':')).map(Path::new);
    let paths = current_paths.filter(|path| *path != python_dir && !path.as_os_str().is_empty());
    let paths = std::env::join_paths([&*python_dir].into_iter().chain(paths));
    let paths = paths.or_usage("PYTHONPATH")?;

    // The SageMaker SDK reads a user config and an admin config. Notebooks replace the user config,
    // so also use our settings file as the admin config, unless the host already has an admin
    // config.
    let has_admin_file = match std::env::var_os(SDK_ADMIN_VARIABLE) {
        Some(file) => !Path::new(&file).ends_with("sagemaker.yaml"),
        None => Path::new(SDK_ADMIN_FILE).exists(),
    };
    if !has_admin_file {
        variables.push((SDK_ADMIN_VARIABLE, settings_file.to_string_lossy().into_owned()));
    }
    variables.extend([
        ("SAGEMAKER_USER_CONFIG_OVERRIDE", settings_file.to_string_lossy().into_owned()),
        ("PYTHONPATH", paths.to_string_lossy().into_owned()),
    ]);

    // Earlier releases pointed SageMaker JumpStart at a local folder that lacks the model
    // catalogue. Clear that setting, but keep a folder that the user chose.
    let jumpstart_folder = std::env::var(jumpstart::FOLDER_VARIABLES[0]).unwrap_or_default();
    let is_cohort_folder = !jumpstart_folder.is_empty()
        && Path::new(&jumpstart_folder).with_file_name("sagemaker.yaml").exists();
    if is_cohort_folder || (jumpstart_folder.is_empty() && !is_object_uri(&store.uri)) {
        variables.extend(jumpstart::FOLDER_VARIABLES.map(|name| (name, String::new())));
        variables.push((jumpstart::BUCKET_VARIABLE.0, jumpstart::BUCKET_VARIABLE.1.into()));
    }

    if args.docker {
        let bin_dir = settings_file.with_file_name("bin");
        variables.extend(super::build::docker::install_shim(global, &access, &bin_dir)?);
    }
    variables.extend(mlflow_variables);

    if global.json {
        output::print_json(
            &variables.iter().cloned().collect::<std::collections::BTreeMap<_, _>>(),
        );
        return Ok(());
    }
    print_exports(variables)
}

/// Unpacks the package `cohort`, and tells the `sitecustomize.py` in `python_dir` where it is.
fn link_package(python_dir: &Path) -> Result<()> {
    if python_package::is_provided_by_worker() {
        return Ok(());
    }

    // The home folder may be missing or read-only, as in a container.
    let folder = python_package::unpack_for_user().or_else(|_| {
        let folder = python_dir.join("package");
        python_package::unpack(&folder).map(|()| folder)
    })?;
    write_private(&python_dir.join(PACKAGE_LINK_FILE), folder.as_os_str().as_bytes())
}

fn install_package(global: &GlobalArgs, python: &Path) -> Result<()> {
    let path_file = python_package::install_into(python)?;
    let text = format!(
        "`{}` can now import cohort; to undo this, delete `{}`",
        python.display(),
        path_file.display()
    );
    output::print_result(global, &serde_json::json!({ "file": path_file }), &text);
    Ok(())
}

fn print_exports(variables: Vec<(&str, String)>) -> Result<()> {
    for (name, value) in variables {
        let value = shlex::try_quote(&value).or_usage(name)?.into_owned();
        output::print_line(&format!("export {name}={value}"));
    }
    Ok(())
}

/// Returns a PEM bundle with the cluster's certificate authority and the authorities that clients
/// already trust. Clients still need the latter to reach S3.
fn build_ca_bundle(ca: &Path) -> Result<String> {
    let cluster_ca =
        std::fs::read_to_string(ca).or_usage(format!("cannot read `{}`", ca.display()))?;
    let user_bundle = std::env::var_os("AWS_CA_BUNDLE").map(PathBuf::from);
    let mut files = user_bundle.into_iter().chain(SYSTEM_BUNDLES.map(PathBuf::from));
    let trusted_cas = files.find_map(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    Ok(if trusted_cas.contains(&cluster_ca) {
        trusted_cas
    } else {
        format!("{cluster_ca}\n{trusted_cas}")
    })
}
