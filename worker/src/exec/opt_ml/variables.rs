//! Builds the environment variables that the `sagemaker-training` toolkit sets for a script.
//! Source: `environment.py` and `mapping.py` in version 5.1.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use crate::exec::variable_suffix;

/// Hyperparameters with this prefix are not for the script.
const RESERVED_PREFIX: &str = "sagemaker_";
/// The hyperparameters that the toolkit uses itself. Others with the prefix are for the framework.
const TOOLKIT_HYPERPARAMETERS: [&str; 9] = [
    "_tuning_objective_metric",
    "default_user_module_name",
    "sagemaker_container_log_level",
    "sagemaker_enable_cloudwatch_metrics",
    "sagemaker_job_name",
    "sagemaker_program",
    "sagemaker_region",
    "sagemaker_s3_output",
    "sagemaker_submit_directory",
];
/// The distribution strategies, each enabled by `sagemaker_NAME_enabled`.
const DISTRIBUTIONS: [&str; 7] = [
    "distributed_dataparallel",
    "mpi",
    "multi_worker_mirrored_strategy",
    "parameter_server",
    "pytorch_ddp",
    "pytorch_xla_multi_worker",
    "torch_distributed",
];
/// The fields of `SM_TRAINING_ENV` that are also exported as separate `SM_*` variables.
const EXPORTED_FIELDS: [&str; 26] = [
    "current_host",
    "current_instance_group",
    "current_instance_group_hosts",
    "current_instance_type",
    "distribution_instance_groups",
    "framework_module",
    "hosts",
    "input_config_dir",
    "input_data_config",
    "input_dir",
    "instance_groups",
    "instance_groups_dict",
    "is_hetero",
    "log_level",
    "model_dir",
    "module_dir",
    "module_name",
    "network_interface_name",
    "num_cpus",
    "num_gpus",
    "num_neurons",
    "output_data_dir",
    "output_dir",
    "output_intermediate_dir",
    "resource_config",
    "user_entry_point",
];
/// Linux rejects `exec` with a longer variable (`MAX_ARG_STRLEN`).
const MAX_VARIABLE_BYTES: usize = (128 << 10) - 2;

/// The job properties from which the variables are derived.
pub(super) struct VariableInputs<'a> {
    /// `/opt/ml`, or its fallback folder.
    pub(super) base_dir: &'a Path,
    pub(super) argv: &'a [String],
    pub(super) job_name: &'a str,
    /// This field and the next two hold the contents of the files in `input/config`.
    pub(super) hyperparameters: &'a BTreeMap<String, String>,
    pub(super) resource_config: Value,
    pub(super) input_data_config: Value,
    /// Each channel's path relative to `base_dir`.
    pub(super) channels: BTreeMap<&'a str, PathBuf>,
    pub(super) framework_module: Option<String>,
    pub(super) region: Option<String>,
    pub(super) gpus: u32,
    pub(super) cpus: u32,
}

pub(super) fn build_variables(inputs: &VariableInputs<'_>) -> BTreeMap<String, String> {
    let [toolkit, framework, script] = split_hyperparameters(inputs.hyperparameters);
    let (entry_script, arguments) =
        find_entry_point(inputs.argv, toolkit["sagemaker_program"].as_str());
    let env_json = build_training_env(inputs, entry_script, [&toolkit, &framework, &script]);
    let region = toolkit["sagemaker_region"].as_str().or(inputs.region.as_deref());

    let fixed_variables = [
        ("SAGEMAKER_BASE_DIR", json!(inputs.base_dir.to_string_lossy())),
        ("SAGEMAKER_JOB_NAME", toolkit["sagemaker_job_name"].clone()),
        ("SAGEMAKER_REGION", json!(region)),
        ("CURRENT_HOST", env_json["current_host"].clone()),
        ("TRAINING_JOB_NAME", json!(inputs.job_name)),
        ("SM_CHANNELS", json!(inputs.channels.keys().collect::<Vec<_>>())),
        ("SM_FRAMEWORK_PARAMS", framework),
        ("SM_HPS", script),
        ("SM_USER_ARGS", json!(arguments)),
        ("SM_TRAINING_ENV", env_json.clone()),
    ];
    let fixed_variables = fixed_variables.iter().filter(|(_, value)| !value.is_null());
    let mut variables: BTreeMap<String, String> =
        fixed_variables.map(|(name, value)| ((*name).to_owned(), format_value(value))).collect();

    variables.extend(
        EXPORTED_FIELDS
            .map(|name| (format!("SM_{}", variable_suffix(name)), format_value(&env_json[name]))),
    );
    for (prefix, field) in [("SM_CHANNEL", "channel_input_dirs"), ("SM_HP", "hyperparameters")] {
        for (name, value) in env_json[field].as_object().into_iter().flatten() {
            variables
                .entry(format!("{prefix}_{}", variable_suffix(name)))
                .or_insert_with(|| format_value(value));
            // The toolkit's spelling keeps hyphens, which shells cannot use, so both spellings are
            // set.
            variables.insert(format!("{prefix}_{}", name.to_uppercase()), format_value(value));
        }
    }

    variables.retain(|name, value| {
        let fits = name.len() + value.len() <= MAX_VARIABLE_BYTES && !value.contains('\0');
        if !fits {
            eprintln!("cluster: {name} is not set: it is longer than 128 KiB, or contains a NUL");
        }
        fits && !name.contains('=')
    });
    variables
}

/// Splits the hyperparameters into those for the toolkit, the framework and the script. Values are
/// parsed as JSON where possible.
fn split_hyperparameters(hyperparameters: &BTreeMap<String, String>) -> [Value; 3] {
    let [mut toolkit, mut framework, mut script] = [Map::new(), Map::new(), Map::new()];
    for (name, value) in hyperparameters {
        let value = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
        match name {
            _ if TOOLKIT_HYPERPARAMETERS.contains(&name.as_str()) => &mut toolkit,
            _ if name.starts_with(RESERVED_PREFIX) => &mut framework,
            _ => &mut script,
        }
        .insert(name.clone(), value);
    }
    [toolkit, framework, script].map(Value::from)
}

/// Returns the script and its arguments. `declared_script` is the script named by the job, which
/// `argv` may run as a module.
fn find_entry_point<'a>(
    argv: &'a [String],
    declared_script: Option<&'a str>,
) -> (&'a str, &'a [String]) {
    let detected_script = argv.iter().find(|argument| argument.ends_with(".py")).or(argv.first());
    let entry_script = declared_script.or(detected_script.map(String::as_str)).unwrap_or_default();
    let module = entry_script.trim_end_matches(".py").replace('/', ".");
    let script_index = argv
        .iter()
        .position(|argument| Path::new(argument).ends_with(entry_script) || *argument == module);
    (entry_script, script_index.map_or(&[][..], |index| &argv[index + 1..]))
}

/// Returns the contents of `SM_TRAINING_ENV`.
fn build_training_env(
    inputs: &VariableInputs<'_>,
    entry_script: &str,
    hyperparameters: [&Value; 3],
) -> Value {
    let [toolkit, framework, script] = hyperparameters;
    let resource_config = &inputs.resource_config;
    let absolute_path = |path: &str| json!(inputs.base_dir.join(path).to_string_lossy());
    let toolkit_value_or =
        |name: &str, default: Value| toolkit.get(name).cloned().unwrap_or(default);

    let hosts = &resource_config["hosts"];
    let group = &resource_config["current_group_name"];
    let is_distributed = DISTRIBUTIONS
        .iter()
        .any(|name| framework[format!("{RESERVED_PREFIX}{name}_enabled")] == true);
    let if_distributed = |value: Value| if is_distributed { value } else { json!([]) };
    let channels = inputs.channels.iter();
    let channels =
        channels.map(|(name, path)| ((*name).to_owned(), absolute_path(&path.to_string_lossy())));
    let groups = [(format_value(group), resource_config["instance_groups"][0].clone())];

    let fields = [
        ("additional_framework_parameters", framework.clone()),
        ("channel_input_dirs", channels.collect()),
        ("current_host", resource_config["current_host"].clone()),
        ("current_instance_group", group.clone()),
        ("current_instance_group_hosts", hosts.clone()),
        ("current_instance_type", resource_config["current_instance_type"].clone()),
        ("distribution_hosts", if_distributed(hosts.clone())),
        ("distribution_instance_groups", if_distributed(json!([group]))),
        ("framework_module", json!(inputs.framework_module)),
        ("hosts", hosts.clone()),
        ("hyperparameters", script.clone()),
        ("input_config_dir", absolute_path("input/config")),
        ("input_data_config", inputs.input_data_config.clone()),
        ("input_dir", absolute_path("input")),
        ("instance_groups", json!([group])),
        ("instance_groups_dict", groups.into_iter().collect()),
        ("is_hetero", false.into()),
        ("is_master", (resource_config["current_host"] == hosts[0]).into()),
        ("is_modelparallel_enabled", Value::Null),
        ("is_smddpmprun_installed", false.into()),
        ("is_smddprun_installed", false.into()),
        ("job_name", inputs.job_name.into()),
        // 20 is Python's `logging.INFO`.
        ("log_level", toolkit_value_or("sagemaker_container_log_level", 20.into())),
        ("master_hostname", hosts[0].clone()),
        ("model_dir", absolute_path("model")),
        ("module_dir", toolkit_value_or("sagemaker_submit_directory", absolute_path("code"))),
        ("module_name", entry_script.strip_suffix(".py").unwrap_or(entry_script).into()),
        ("network_interface_name", resource_config["network_interface_name"].clone()),
        ("num_cpus", inputs.cpus.into()),
        ("num_gpus", inputs.gpus.into()),
        ("num_neurons", 0.into()),
        ("output_data_dir", absolute_path("output/data")),
        ("output_dir", absolute_path("output")),
        ("output_intermediate_dir", absolute_path("output/intermediate")),
        ("resource_config", resource_config.clone()),
        ("topology", json!([])),
        ("user_entry_point", entry_script.into()),
    ];
    fields.into_iter().collect()
}

/// Formats a variable's value: null is empty, a string is unchanged, and anything else becomes
/// ASCII-only JSON.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        value => {
            let escape = |unit: u16| match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
                _ => format!("\\u{unit:04x}"),
            };
            value.to_string().encode_utf16().map(escape).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_gets_toolkit_variables() {
        let hyperparameters = [
            ("_tuning_objective_metric", "loss"),
            ("a-b", r#"["ü", 2]"#),
            ("none", "null"),
            ("sagemaker_mpi_enabled", "true"),
            ("sagemaker_program", r#""src/train.py""#),
            ("sagemaker_submit_directory", r#""s3://b/s.tar.gz""#),
        ];
        let hosts = ["algo-1", "algo-2"];

        let variables = build_variables(&VariableInputs {
            base_dir: Path::new("/opt/ml"),
            argv: &["python", "-m", "src.train", "--none", ""].map(String::from),
            job_name: "MyJob",
            hyperparameters: &hyperparameters.map(|(k, v)| (k.into(), v.into())).into(),
            resource_config: json!({ "current_host": "algo-2", "hosts": hosts, "current_group_name": "g" }),
            input_data_config: json!({}),
            channels: [("train", "input/data/train".into())].into(),
            framework_module: None,
            region: None,
            gpus: 0,
            cpus: 2,
        });

        for (name, value) in [
            ("SM_HPS", r#"{"a-b":["\u00fc",2],"none":null}"#),
            ("SM_HP_A-B", r#"["\u00fc",2]"#),
            ("SM_HP_A_B", r#"["\u00fc",2]"#),
            ("SM_HP_NONE", ""),
            ("SM_FRAMEWORK_PARAMS", r#"{"sagemaker_mpi_enabled":true}"#),
            ("SM_DISTRIBUTION_INSTANCE_GROUPS", r#"["g"]"#),
            ("SM_USER_ARGS", r#"["--none",""]"#),
            ("SM_MODULE_NAME", "src/train"),
            ("SM_MODULE_DIR", "s3://b/s.tar.gz"),
            ("SM_CHANNEL_TRAIN", "/opt/ml/input/data/train"),
            ("SM_IS_HETERO", "false"),
            ("TRAINING_JOB_NAME", "MyJob"),
        ] {
            assert_eq!(variables[name], value, "{name}");
        }

        let env_json: Value = serde_json::from_str(&variables["SM_TRAINING_ENV"]).expect("JSON");
        assert_eq!(
            (&env_json["is_master"], &env_json["master_hostname"]),
            (&json!(false), &json!("algo-1"))
        );
    }
}
