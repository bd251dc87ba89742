//! The variables that the toolkit `sagemaker-training` gives a script. Source: `environment.py` and `mapping.py` of its
//! version 5.1.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use crate::exec::variable;

/// Hyperparameters with this prefix are not for the script.
const PREFIX: &str = "sagemaker_";
/// The hyperparameters that the toolkit uses itself. Others with the prefix are for the framework.
const OF_TOOLKIT: [&str; 9] = [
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
/// Each is switched on by `sagemaker_NAME_enabled`.
const DISTRIBUTIONS: [&str; 7] = [
    "distributed_dataparallel",
    "mpi",
    "multi_worker_mirrored_strategy",
    "parameter_server",
    "pytorch_ddp",
    "pytorch_xla_multi_worker",
    "torch_distributed",
];
/// The members of `SM_TRAINING_ENV` that are variables of the same name, too.
const REPEATED: [&str; 26] = [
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
/// Linux starts no program with a longer variable (`MAX_ARG_STRLEN`).
const VARIABLE_BYTES_MAX: usize = (128 << 10) - 2;

/// What the variables are made of.
pub(super) struct Facts<'a> {
    /// `/opt/ml`, or what takes its place.
    pub(super) base: &'a Path,
    pub(super) argv: &'a [String],
    pub(super) job: &'a str,
    /// The content of the three files in `input/config`.
    pub(super) hyperparameters: &'a BTreeMap<String, String>,
    pub(super) resources: Value,
    pub(super) input_data: Value,
    /// Their paths below `base`.
    pub(super) channels: BTreeMap<&'a str, PathBuf>,
    pub(super) framework_module: Option<String>,
    pub(super) region: Option<String>,
    pub(super) gpus: u32,
    pub(super) cpus: u32,
}

pub(super) fn of(facts: &Facts<'_>) -> BTreeMap<String, String> {
    let [toolkit, framework, script] = split(facts.hyperparameters);
    let (entry, arguments) = entry_point(facts.argv, toolkit["sagemaker_program"].as_str());
    let all = training_env(facts, entry, [&toolkit, &framework, &script]);
    let region = toolkit["sagemaker_region"].as_str().or(facts.region.as_deref());
    let own = [
        ("SAGEMAKER_BASE_DIR", json!(facts.base.to_string_lossy())),
        ("SAGEMAKER_JOB_NAME", toolkit["sagemaker_job_name"].clone()),
        ("SAGEMAKER_REGION", json!(region)),
        ("CURRENT_HOST", all["current_host"].clone()),
        ("TRAINING_JOB_NAME", json!(facts.job)),
        ("SM_CHANNELS", json!(facts.channels.keys().collect::<Vec<_>>())),
        ("SM_FRAMEWORK_PARAMS", framework),
        ("SM_HPS", script),
        ("SM_USER_ARGS", json!(arguments)),
        ("SM_TRAINING_ENV", all.clone()),
    ];
    let own = own.iter().filter(|(_, value)| !value.is_null());
    let mut variables: BTreeMap<String, String> =
        own.map(|(name, value)| ((*name).to_owned(), text(value))).collect();
    variables.extend(REPEATED.map(|name| (format!("SM_{}", variable(name)), text(&all[name]))));
    for (prefix, member) in [("SM_CHANNEL", "channel_input_dirs"), ("SM_HP", "hyperparameters")] {
        for (name, value) in all[member].as_object().into_iter().flatten() {
            variables.entry(format!("{prefix}_{}", variable(name))).or_insert_with(|| text(value));
            // The toolkit keeps hyphens, with which shells cannot use a variable.
            variables.insert(format!("{prefix}_{}", name.to_uppercase()), text(value));
        }
    }
    variables.retain(|name, value| {
        let fits = name.len() + value.len() <= VARIABLE_BYTES_MAX && !value.contains('\0');
        if !fits {
            eprintln!("cluster: {name} is not set: it is longer than 128 KiB, or contains a NUL");
        }
        fits && !name.contains('=')
    });
    variables
}

/// The hyperparameters for the toolkit, for the framework and for the script. Values are read as JSON where that works.
fn split(hyperparameters: &BTreeMap<String, String>) -> [Value; 3] {
    let [mut toolkit, mut framework, mut script] = [Map::new(), Map::new(), Map::new()];
    for (name, value) in hyperparameters {
        let value = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
        match name {
            _ if OF_TOOLKIT.contains(&name.as_str()) => &mut toolkit,
            _ if name.starts_with(PREFIX) => &mut framework,
            _ => &mut script,
        }
        .insert(name.clone(), value);
    }
    [toolkit, framework, script].map(Value::from)
}

/// The script and its arguments. `named`: the script that the job names. It may run as a module.
fn entry_point<'a>(argv: &'a [String], named: Option<&'a str>) -> (&'a str, &'a [String]) {
    let found = argv.iter().find(|word| word.ends_with(".py")).or(argv.first());
    let entry = named.or(found.map(String::as_str)).unwrap_or_default();
    let module = entry.trim_end_matches(".py").replace('/', ".");
    let at = argv.iter().position(|word| Path::new(word).ends_with(entry) || *word == module);
    (entry, at.map_or(&[][..], |at| &argv[at + 1..]))
}

/// What `SM_TRAINING_ENV` contains.
fn training_env(facts: &Facts<'_>, entry: &str, hyperparameters: [&Value; 3]) -> Value {
    let ([toolkit, framework, script], resources) = (hyperparameters, &facts.resources);
    let at = |path: &str| json!(facts.base.join(path).to_string_lossy());
    let or = |name: &str, default: Value| toolkit.get(name).cloned().unwrap_or(default);
    let (hosts, group) = (&resources["hosts"], &resources["current_group_name"]);
    let is_distributed =
        DISTRIBUTIONS.iter().any(|name| framework[format!("{PREFIX}{name}_enabled")] == true);
    let distributed = |value: Value| if is_distributed { value } else { json!([]) };
    let channels = facts.channels.iter();
    let channels = channels.map(|(name, path)| ((*name).to_owned(), at(&path.to_string_lossy())));
    let groups = [(text(group), resources["instance_groups"][0].clone())];
    let members = [
        ("additional_framework_parameters", framework.clone()),
        ("channel_input_dirs", channels.collect()),
        ("current_host", resources["current_host"].clone()),
        ("current_instance_group", group.clone()),
        ("current_instance_group_hosts", hosts.clone()),
        ("current_instance_type", resources["current_instance_type"].clone()),
        ("distribution_hosts", distributed(hosts.clone())),
        ("distribution_instance_groups", distributed(json!([group]))),
        ("framework_module", json!(facts.framework_module)),
        ("hosts", hosts.clone()),
        ("hyperparameters", script.clone()),
        ("input_config_dir", at("input/config")),
        ("input_data_config", facts.input_data.clone()),
        ("input_dir", at("input")),
        ("instance_groups", json!([group])),
        ("instance_groups_dict", groups.into_iter().collect()),
        ("is_hetero", false.into()),
        ("is_master", (resources["current_host"] == hosts[0]).into()),
        ("is_modelparallel_enabled", Value::Null),
        ("is_smddpmprun_installed", false.into()),
        ("is_smddprun_installed", false.into()),
        ("job_name", facts.job.into()),
        ("log_level", or("sagemaker_container_log_level", 20.into())),
        ("master_hostname", hosts[0].clone()),
        ("model_dir", at("model")),
        ("module_dir", or("sagemaker_submit_directory", at("code"))),
        ("module_name", entry.strip_suffix(".py").unwrap_or(entry).into()),
        ("network_interface_name", resources["network_interface_name"].clone()),
        ("num_cpus", facts.cpus.into()),
        ("num_gpus", facts.gpus.into()),
        ("num_neurons", 0.into()),
        ("output_data_dir", at("output/data")),
        ("output_dir", at("output")),
        ("output_intermediate_dir", at("output/intermediate")),
        ("resource_config", resources.clone()),
        ("topology", json!([])),
        ("user_entry_point", entry.into()),
    ];
    members.into_iter().collect()
}

/// The value of a variable: a text stays as it is, and everything else is JSON in ASCII.
fn text(value: &Value) -> String {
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
    fn a_script_gets_the_variables_of_the_toolkit() {
        let hyperparameters = [
            ("_tuning_objective_metric", "loss"),
            ("a-b", r#"["ü", 2]"#),
            ("none", "null"),
            ("sagemaker_mpi_enabled", "true"),
            ("sagemaker_program", r#""src/train.py""#),
            ("sagemaker_submit_directory", r#""s3://b/s.tar.gz""#),
        ];
        let hosts = ["algo-1", "algo-2"];
        let found = of(&Facts {
            base: Path::new("/opt/ml"),
            argv: &["python", "-m", "src.train", "--none", ""].map(String::from),
            job: "MyJob",
            hyperparameters: &hyperparameters.map(|(k, v)| (k.into(), v.into())).into(),
            resources: json!({ "current_host": "algo-2", "hosts": hosts, "current_group_name": "g" }),
            input_data: json!({}),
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
            assert_eq!(found[name], value, "{name}");
        }
        let all: Value = serde_json::from_str(&found["SM_TRAINING_ENV"]).expect("JSON");
        assert_eq!((&all["is_master"], &all["master_hostname"]), (&json!(false), &json!("algo-1")));
    }
}
