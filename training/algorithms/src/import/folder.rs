//! Reads the folder of a model on the Hugging Face hub, as `git clone` or `hf download` makes it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use inference::Format;
use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};
use serde_json::Value;
use sniff::Content;

use super::{ForeignModel, ForeignTensors};
use crate::error::AlgorithmError;

/// Longest header of a safetensors file: what the format allows.
const HEADER_BYTES_MAX: u64 = 100_000_000;

/// How a file begins that git has cloned without its content.
const LFS: &str = "version https://git-lfs";
const ONLY_POINTER: &str =
    "is only a pointer of git LFS: run `git lfs pull`, or import hf://ORG/NAME";

/// The files of PEFT.
const ADAPTER_FILES: [&str; 3] =
    ["adapter_config.json", "adapter_model.safetensors", "adapter_model.bin"];

/// Where `transformers` saves the chat template for conversations with tools.
pub const TOOL_TEMPLATE: &str = "additional_chat_templates/tool_use.jinja";

/// Weights in PyTorch's own format, in one file or in several.
pub const PICKLES: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];
/// What is said about one of them.
pub const ONLY_PICKLES: &str = "holds the weights as a pickle, which can run code, expected \
    safetensors: load the model with `transformers`, call `save_pretrained`, and import that folder";

/// Opens the model in `folder`.
///
/// # Errors
/// If a file is missing or damaged; the message names it.
pub fn open_folder(folder: &Path) -> Result<ForeignModel, AlgorithmError> {
    let refuse = |name: &str, message: String| AlgorithmError::foreign(folder.join(name), message);
    let documents = Documents(folder);
    let json = |name: &str| documents.json(name);
    if let Some(name) = ADAPTER_FILES.into_iter().find(|name| folder.join(name).exists()) {
        let message = "belongs to an adapter: import the model that it was trained for, and add \
                       the adapter with `cluster adapt`";
        return Err(refuse(name, message.into()));
    }
    let config = json("config.json")?;
    if !config.is_object() {
        let message = "is missing, expected a folder with a model of Hugging Face's `transformers`";
        return Err(refuse("config.json", message.into()));
    }
    let mut left_out = Vec::new();
    if !config["auto_map"].is_null() {
        left_out.push("the Python code that `auto_map` in config.json names is not used".into());
    }
    let mut index = json("model.safetensors.index.json")?;
    // As in `transformers`. Saving a model again leaves the older index in place.
    if !index.is_null() && folder.join("model.safetensors").exists() {
        let is_other = |file: &Value| file != "model.safetensors";
        if index.take()["weight_map"].as_object().is_some_and(|map| map.values().any(is_other)) {
            left_out.push("model.safetensors is used, and not the files of the index".into());
        }
    }
    let files = match index["weight_map"].as_object() {
        None => vec!["model.safetensors"],
        Some(map) => {
            let mut files: Vec<&str> = map.values().filter_map(Value::as_str).collect();
            files.sort_unstable();
            files.dedup();
            files
        }
    };
    if !folder.join(files.first().unwrap_or(&"")).exists()
        && let Some(name) = PICKLES.into_iter().find(|name| folder.join(name).exists())
    {
        return Err(refuse(name, ONLY_PICKLES.into()));
    }
    let mut tensors = FolderTensors::default();
    for name in files {
        if Path::new(name).file_name() != Some(name.as_ref()) {
            let message = format!("names the file `{name}`, expected one in the same folder");
            return Err(refuse("model.safetensors.index.json", message));
        }
        tensors.add(folder.join(name))?;
    }
    let tokenizer_config = documents.tokenizer_config()?;
    // Older models have these settings among the others.
    let generation = Some(json("generation_config.json")?).filter(Value::is_object);
    let generation = generation.unwrap_or_else(|| config.clone());
    let [chat_template, tool_template] = documents.templates()?;
    if chat_template.is_none()
        && (tool_template.is_some() || tokenizer_config["chat_template"].is_array())
    {
        left_out.push("none of the chat templates is called `default`, so none is used".into());
    } else if chat_template.is_none() && folder.join("chat_template.json").exists() {
        left_out.push(
            "chat_template.json is not used: save its template as chat_template.jinja".into(),
        );
    }
    let tokenizer = documents.text("tokenizer.json")?;
    let tensors = Box::new(tensors);
    Ok(ForeignModel {
        config,
        tokenizer,
        tokenizer_config,
        generation,
        left_out,
        chat_template,
        tool_template,
        tensors,
        format: None,
    })
}

/// The texts in the folder of a model or of an adapter.
pub(crate) struct Documents<'a>(pub(crate) &'a Path);

impl Documents<'_> {
    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, AlgorithmError> {
        let refuse = |message: String| Err(AlgorithmError::foreign(self.0.join(name), message));
        match std::fs::read(self.0.join(name)).map(sniff::decode) {
            Ok(Content::Text(text, _)) if text.starts_with(LFS) => refuse(ONLY_POINTER.into()),
            // Python reads all line ends as one, so git's on Windows must not reach a prompt.
            Ok(Content::Text(text, encoding)) if encoding.name().starts_with("UTF") => {
                Ok(Some(text.replace("\r\n", "\n").replace('\r', "\n")))
            }
            Ok(_) => refuse("is not text in UTF-8".into()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => refuse(format!("cannot be read: {error}")),
        }
    }

    /// Null if the file is missing.
    pub(crate) fn json(&self, name: &str) -> Result<Value, AlgorithmError> {
        let Some(text) = self.text(name)? else { return Ok(Value::Null) };
        serde_json::from_str(&text).map_err(|error| {
            AlgorithmError::foreign(self.0.join(name), format!("is not JSON: {error}"))
        })
    }

    pub(crate) fn tokenizer_config(&self) -> Result<Value, AlgorithmError> {
        let config = self.json("tokenizer_config.json")?;
        // As in `transformers`, this older file counts only beside older settings.
        if let Value::Object(older) = self.json("special_tokens_map.json")?
            && config["added_tokens_decoder"].is_null()
        {
            let mut keys = config.as_object().cloned().unwrap_or_default();
            keys.extend(older);
            return Ok(keys.into());
        }
        Ok(config)
    }

    /// The chat templates called `default` and `tool_use`. As in `transformers`, files replace those of the settings.
    pub(crate) fn templates(&self) -> Result<[Option<String>; 2], AlgorithmError> {
        let files = [self.text("chat_template.jinja")?, self.text(TOOL_TEMPLATE)?];
        if files[0].is_some() {
            return Ok(files);
        }
        let ([_, of_file], config) = (files, self.json("tokenizer_config.json")?);
        let found = &config["chat_template"];
        let named = |name: &str| {
            let listed = found.as_array().and_then(|all| all.iter().find(|it| it["name"] == name));
            listed.map_or(&found[name], |it| &it["template"]).as_str().map(str::to_owned)
        };
        let default = found.as_str().map(str::to_owned).or_else(|| named("default"));
        Ok([default, of_file.or_else(|| named("tool_use"))])
    }
}

/// The tensors of some safetensors files.
#[derive(Default)]
pub(crate) struct FolderTensors {
    files: Vec<(PathBuf, File)>,
    /// Of each tensor: its file, where the file's tensors begin, and its place among them.
    places: BTreeMap<String, (usize, u64, TensorInfo)>,
}

impl FolderTensors {
    pub(crate) fn add(&mut self, path: PathBuf) -> Result<(), AlgorithmError> {
        let refuse = |message: String| AlgorithmError::foreign(&path, message);
        let unreadable = |error: std::io::Error| refuse(format!("cannot be read: {error}"));
        let mut file = File::open(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => refuse("is missing, expected weights as safetensors".into()),
            _ => unreadable(error),
        })?;
        let mut length = [0; 8];
        file.read_exact(&mut length).map_err(unreadable)?;
        if LFS.as_bytes().starts_with(&length) {
            return Err(refuse(ONLY_POINTER.into()));
        }
        let length = u64::from_le_bytes(length);
        if length > HEADER_BYTES_MAX {
            return Err(refuse("is not a safetensors file".into()));
        }
        let mut header = Vec::new();
        (&file).take(length).read_to_end(&mut header).map_err(unreadable)?;
        let header: Metadata = serde_json::from_slice(&header)
            .map_err(|error| refuse(format!("is not a safetensors file: {error}")))?;
        let (found, start) = (file.metadata().map_err(unreadable)?.len(), 8 + length);
        let expected = start + header.data_len() as u64;
        if found != expected {
            return Err(refuse(format!("has {found} bytes, expected {expected}: copy it again")));
        }
        for (name, info) in header.tensors() {
            if self.places.contains_key(&name) {
                return Err(refuse(format!("tensor `{name}` is in another file, too")));
            }
            self.places.insert(name, (self.files.len(), start, info.clone()));
        }
        self.files.push((path, file));
        Ok(())
    }
}

impl ForeignTensors for FolderTensors {
    fn list(&self) -> Vec<(String, Vec<usize>)> {
        let shape = |(name, (_, _, info)): (&String, &(usize, u64, TensorInfo))| {
            (name.clone(), info.shape.clone())
        };
        self.places.iter().map(shape).collect()
    }

    fn format(&self, name: &str) -> Result<Format, AlgorithmError> {
        let Some((file, _, info)) = self.places.get(name) else {
            return Err(AlgorithmError::weights(format!("tensor `{name}` is missing")));
        };
        match info.dtype {
            Dtype::F32 => Ok(Format::F32),
            Dtype::F16 => Ok(Format::F16),
            Dtype::BF16 => Ok(Format::Bf16),
            other => Err(AlgorithmError::foreign(
                &self.files[*file].0,
                format!("tensor `{name}` has the type {other:?}, supported are F32, F16 and BF16"),
            )),
        }
    }

    fn rows(&mut self, name: &str) -> Result<(Format, Vec<u8>), AlgorithmError> {
        let format = self.format(name)?;
        let (file, start, TensorInfo { data_offsets: (from, to), .. }) = &self.places[name];
        let (path, file) = &mut self.files[*file];
        let mut bytes = vec![0; to - from];
        file.seek(SeekFrom::Start(start + *from as u64))
            .and_then(|_| file.read_exact(&mut bytes))
            .map_err(|error| AlgorithmError::foreign(&*path, format!("cannot be read: {error}")))?;
        Ok((format, bytes))
    }
}
