//! Reads a Hugging Face model folder, as created by `git clone` or `hf download`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use inference::WeightFormat;
use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};
use serde_json::Value;
use table_reader::DecodedContent;

use super::index::{ShardIndex, check_index_exists};
use super::{ExternalModel, ExternalTensors};
use crate::error::AlgorithmError;

/// The header size limit of the safetensors format.
const MAX_HEADER_BYTES: u64 = 100_000_000;

/// The start of a Git LFS pointer file, left when a repository is cloned without its content.
const LFS_POINTER_PREFIX: &str = "version https://git-lfs";
const LFS_POINTER_MESSAGE: &str =
    "is only a Git LFS pointer: run `git lfs pull`, or import hf://ORG/NAME";

/// The files that identify a PEFT adapter.
const ADAPTER_FILES: [&str; 3] =
    ["adapter_config.json", "adapter_model.safetensors", "adapter_model.bin"];

/// The file in which `transformers` saves the chat template for tool use.
pub const TOOL_TEMPLATE_FILE: &str = "additional_chat_templates/tool_use.jinja";

/// The file in which older versions of `transformers` save a processor's chat template.
pub const JSON_TEMPLATE_FILE: &str = "chat_template.json";

/// The files that indicate pickled PyTorch weights, either single-file or sharded.
pub const PICKLE_FILES: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];
/// The error message for a model that has only pickled weights.
pub const PICKLE_ONLY_MESSAGE: &str = "stores the weights as a pickle, which can run code, expected safetensors: load the model with \
    `transformers`, call `save_pretrained`, and import that folder";

/// Opens the model in `folder`.
///
/// # Errors
/// If a file is missing or damaged; the message names it.
pub fn open_folder(folder: &Path) -> Result<ExternalModel, AlgorithmError> {
    let file_error =
        |name: &str, message: String| AlgorithmError::model_file(folder.join(name), message);
    let config_files = ConfigFiles(folder);
    let load_json = |name: &str| config_files.read_json(name);
    if let Some(name) = ADAPTER_FILES.into_iter().find(|name| folder.join(name).exists()) {
        let message = "belongs to an adapter: import the model that it was trained for, and add \
                       the adapter with `cluster adapt`";
        return Err(file_error(name, message.into()));
    }

    check_index_exists(folder)?;

    let config = load_json("config.json")?;
    if !config.is_object() {
        let message = "is missing, expected a folder with a Hugging Face `transformers` model";
        return Err(file_error("config.json", message.into()));
    }

    let mut import_warnings = Vec::new();
    if !config["auto_map"].is_null() {
        import_warnings
            .push("the Python code referenced by `auto_map` in config.json is not used".into());
    }

    let mut index = load_json("model.safetensors.index.json")?;
    // Like `transformers`, prefer the single file, because re-saving a model leaves a stale index
    // behind.
    if !index.is_null() && folder.join("model.safetensors").exists() {
        let is_other_file = |file: &Value| file != "model.safetensors";
        // `take` leaves `index` null, so the code below ignores it.
        if index.take()["weight_map"].as_object().is_some_and(|map| map.values().any(is_other_file))
        {
            import_warnings
                .push("model.safetensors is used, and not the files of the index".into());
        }
    }

    let index = (!index.is_null()).then(|| ShardIndex::new(folder, &index));
    let files = match &index {
        None => vec!["model.safetensors"],
        Some(index) => Vec::from_iter(index.shard_names()),
    };
    if !folder.join(files.first().unwrap_or(&"")).exists()
        && let Some(name) = PICKLE_FILES.into_iter().find(|name| folder.join(name).exists())
    {
        return Err(file_error(name, PICKLE_ONLY_MESSAGE.into()));
    }

    if let Some(index) = &index {
        index.check_shards_exist()?;
    }

    let mut tensors = FolderTensors::default();
    for name in files {
        tensors.add_file(folder.join(name))?;
    }
    tensors.index = index;
    import_warnings.extend(tensors.misplacement_warning());

    let tokenizer_config = config_files.tokenizer_config()?;
    // Older models keep their generation settings in config.json.
    let generation_config = Some(load_json("generation_config.json")?).filter(Value::is_object);
    let generation_config = generation_config.unwrap_or_else(|| config.clone());

    let [chat_template, tool_template] = config_files.chat_templates()?;
    let tokenizer = config_files.read_text("tokenizer.json")?;
    let tensors = Box::new(tensors);
    Ok(ExternalModel {
        config,
        tokenizer,
        tokenizer_config,
        generation_config,
        import_warnings,
        chat_template,
        tool_template,
        tensors,
        format: None,
    })
}

/// Reads the text and JSON files in a model or adapter folder.
pub(crate) struct ConfigFiles<'a>(pub(crate) &'a Path);

impl ConfigFiles<'_> {
    pub(crate) fn read_text(&self, name: &str) -> Result<Option<String>, AlgorithmError> {
        let file_error =
            |message: String| Err(AlgorithmError::model_file(self.0.join(name), message));
        match std::fs::read(self.0.join(name)).map(table_reader::decode) {
            Ok(DecodedContent::Text(text, _)) if text.starts_with(LFS_POINTER_PREFIX) => {
                file_error(LFS_POINTER_MESSAGE.into())
            }
            // Normalize line endings as Python does, so that CRLFs from Git on Windows never reach
            // a prompt.
            Ok(DecodedContent::Text(text, encoding)) if encoding.name().starts_with("UTF") => {
                Ok(Some(text.replace("\r\n", "\n").replace('\r', "\n")))
            }
            Ok(_) => file_error("is not text in UTF-8".into()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => file_error(format!("cannot be read: {error}")),
        }
    }

    /// Parses a JSON file, or returns null if it is missing.
    pub(crate) fn read_json(&self, name: &str) -> Result<Value, AlgorithmError> {
        let Some(text) = self.read_text(name)? else { return Ok(Value::Null) };
        serde_json::from_str(&text).map_err(|error| {
            AlgorithmError::model_file(self.0.join(name), format!("is not JSON: {error}"))
        })
    }

    pub(crate) fn tokenizer_config(&self) -> Result<Value, AlgorithmError> {
        let config = self.read_json("tokenizer_config.json")?;
        // As in `transformers`, the legacy `special_tokens_map.json` applies only if the config
        // also has the legacy format, which lacks `added_tokens_decoder`.
        if let Value::Object(legacy_tokens) = self.read_json("special_tokens_map.json")?
            && config["added_tokens_decoder"].is_null()
        {
            let mut keys = config.as_object().cloned().unwrap_or_default();
            keys.extend(legacy_tokens);
            return Ok(keys.into());
        }
        Ok(config)
    }

    /// Returns the `default` and `tool_use` chat templates. As in `transformers`, template files
    /// override the tokenizer config. A model's only template is its default, whatever its name.
    pub(crate) fn chat_templates(&self) -> Result<[Option<String>; 2], AlgorithmError> {
        let files = [self.read_text("chat_template.jinja")?, self.read_text(TOOL_TEMPLATE_FILE)?];
        if files[0].is_some() {
            return Ok(files);
        }

        let [_, tool_template_file] = files;
        let mut file_name = "tokenizer_config.json";
        let mut config = self.read_json(file_name)?;
        if config["chat_template"].is_null() {
            file_name = JSON_TEMPLATE_FILE;
            config = self.read_json(file_name)?;
        }
        let configured_templates = &config["chat_template"];
        let template_named = |name: &str| {
            let list_entry = configured_templates
                .as_array()
                .and_then(|entries| entries.iter().find(|it| it["name"] == name));
            list_entry
                .map_or(&configured_templates[name], |it| &it["template"])
                .as_str()
                .map(str::to_owned)
        };
        let default =
            configured_templates.as_str().map(str::to_owned).or_else(|| template_named("default"));
        if default.is_some() {
            return Ok([default, tool_template_file.or_else(|| template_named("tool_use"))]);
        }

        let listed = configured_templates.as_array().into_iter().flatten();
        let keyed = configured_templates.as_object().into_iter().flat_map(|map| map.values());
        let values = listed.map(|entry| &entry["template"]).chain(keyed);
        let texts = values.filter_map(Value::as_str).map(str::to_owned);
        let mut templates = Vec::from_iter(texts.chain(tool_template_file));
        if templates.len() > 1 {
            return Err(AlgorithmError::model_file(
                self.0.join(file_name),
                "has several chat templates, but none is called `default`: save the one to use as \
                 chat_template.jinja",
            ));
        }
        Ok([templates.pop(), None])
    }
}

/// The tensors in a set of safetensors files.
#[derive(Default)]
pub(crate) struct FolderTensors {
    files: Vec<(PathBuf, File)>,
    /// Maps a tensor name to its file index, the offset of that file's data section, and its header
    /// entry.
    locations: BTreeMap<String, (usize, u64, TensorInfo)>,
    index: Option<ShardIndex>,
}

impl FolderTensors {
    pub(crate) fn add_file(&mut self, path: PathBuf) -> Result<(), AlgorithmError> {
        let file_error = |message: String| AlgorithmError::model_file(&path, message);
        let read_error = |error: std::io::Error| file_error(format!("cannot be read: {error}"));
        let mut file = File::open(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => file_error("is missing, expected weights as safetensors".into()),
            _ => read_error(error),
        })?;

        let mut length_bytes = [0; 8];
        file.read_exact(&mut length_bytes).map_err(read_error)?;
        if LFS_POINTER_PREFIX.as_bytes().starts_with(&length_bytes) {
            return Err(file_error(LFS_POINTER_MESSAGE.into()));
        }
        let header_len = u64::from_le_bytes(length_bytes);
        if header_len > MAX_HEADER_BYTES {
            return Err(file_error("is not a safetensors file".into()));
        }

        let mut header = Vec::new();
        (&file).take(header_len).read_to_end(&mut header).map_err(read_error)?;
        let header: Metadata = serde_json::from_slice(&header)
            .map_err(|error| file_error(format!("is not a safetensors file: {error}")))?;

        let file_size = file.metadata().map_err(read_error)?.len();
        let data_start = 8 + header_len;
        let expected_size = data_start + header.data_len() as u64;
        if file_size != expected_size {
            return Err(file_error(format!(
                "has {file_size} bytes, expected {expected_size}: copy it again"
            )));
        }

        for (name, info) in header.tensors() {
            if let Some((other_file, ..)) = self.locations.get(&name) {
                return Err(file_error(format!(
                    "tensor `{name}` also appears in another file, `{}`: copy all files from the \
                     same revision of the model",
                    self.files[*other_file].0.display()
                )));
            }
            self.locations.insert(name, (self.files.len(), data_start, info.clone()));
        }
        self.files.push((path, file));
        Ok(())
    }

    /// Describes the first tensor that is not where the index says.
    fn misplacement_warning(&self) -> Option<String> {
        let index = self.index.as_ref()?;
        self.locations
            .iter()
            .find_map(|(name, (file, ..))| index.misplacement_warning(name, &self.files[*file].0))
    }

    /// Reads a range of an existing tensor's bytes.
    fn read_bytes(&self, name: &str, range: Range<usize>) -> Result<Vec<u8>, AlgorithmError> {
        let (file, data_start, info) = &self.locations[name];
        let (path, file) = &self.files[*file];
        let offset = data_start + (info.data_offsets.0 + range.start) as u64;

        let mut bytes = vec![0; range.len()];
        file.read_exact_at(&mut bytes, offset).map_err(|error| {
            AlgorithmError::model_file(path, format!("cannot be read: {error}"))
        })?;
        Ok(bytes)
    }
}

impl ExternalTensors for FolderTensors {
    fn list(&self) -> Vec<(String, Vec<usize>)> {
        let shape = |(name, (_, _, info)): (&String, &(usize, u64, TensorInfo))| {
            (name.clone(), info.shape.clone())
        };
        self.locations.iter().map(shape).collect()
    }

    fn format(&self, name: &str) -> Result<WeightFormat, AlgorithmError> {
        let Some((file, _, info)) = self.locations.get(name) else {
            return Err(AlgorithmError::weights(format!("tensor `{name}` is missing")));
        };
        match info.dtype {
            Dtype::F32 => Ok(WeightFormat::F32),
            Dtype::F16 => Ok(WeightFormat::F16),
            Dtype::BF16 => Ok(WeightFormat::Bf16),
            other => Err(AlgorithmError::model_file(
                &self.files[*file].0,
                format!("tensor `{name}` has the type {other:?}, expected F32, F16 or BF16"),
            )),
        }
    }

    fn read_rows(&mut self, name: &str) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let format = self.format(name)?;
        let (_, _, info) = &self.locations[name];
        let (start, end) = info.data_offsets;
        Ok((format, self.read_bytes(name, 0..end - start)?))
    }

    fn read_row_range(
        &mut self,
        name: &str,
        rows: Range<usize>,
    ) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let format = self.format(name)?;
        let (_, _, info) = &self.locations[name];
        let (start, end) = info.data_offsets;
        let row_bytes = (end - start) / info.shape[0];
        Ok((format, self.read_bytes(name, rows.start * row_bytes..rows.end * row_bytes)?))
    }

    fn explain_missing(&self, name: &str) -> Option<AlgorithmError> {
        Some(self.index.as_ref()?.missing_tensor_error(name))
    }
}
