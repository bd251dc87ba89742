//! Fuzzes the headers of safetensors files, and the index of a sharded model.

#![no_main]

extern crate self as inference;

#[path = "../../compute/inference/src/format.rs"]
mod format;
#[path = "../../training/algorithms/src/weights/header.rs"]
mod header;

mod block {
    pub struct ParamSpec {
        pub shape: Vec<usize>,
    }
}

mod error {
    pub struct AlgorithmError;

    impl AlgorithmError {
        pub fn model_file(_path: &std::path::Path, _message: String) -> Self {
            Self
        }
    }
}

use std::path::Path;

use api_job::weight_index::WeightIndex;

use self::format::WeightFormat;

/// A stub, because the real type needs the matrix kernels.
#[derive(Clone, serde::Deserialize)]
struct MatrixPacking {
    is_table: bool,
}

impl MatrixPacking {
    fn shape(&self) -> [usize; 2] {
        [0, 0]
    }
}

fn tensor_error(_spec: &block::ParamSpec) -> fn(String) -> error::AlgorithmError {
    |_| error::AlgorithmError
}

cohort_fuzz::items!("training/algorithms/src/weights.rs", "const PACKINGS_KEY");
cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    check_index(bytes);
    check_header(bytes);

    // Few mutations keep the length prefix right, so also try the first line as the header.
    if let Some((json, data)) = cohort_fuzz::split_first_line(bytes) {
        let prefix = (json.len() as u64).to_le_bytes();
        check_header(&[prefix.as_slice(), json.as_bytes(), data.as_bytes()].concat());
    }
}

fn check_header(file: &[u8]) {
    let tensors = header::read_header(Path::new(""), file.len(), |range| Ok(file[range].to_vec()));
    for tensor in tensors.unwrap_or_default().into_values() {
        assert_eq!(file[tensor.range].len(), tensor.header.byte_len());
    }
}

fn check_index(json: &[u8]) {
    let Ok(index) = WeightIndex::parse(json) else { return };
    for name in index.metadata.shards.keys().chain(index.weight_map.values()) {
        assert_eq!(Path::new(name).file_name().unwrap(), name.as_str());
        assert!(index.metadata.shards[name].bytes <= index.file_bytes());
    }
    assert_eq!(WeightIndex::parse(&index.to_json()).unwrap(), index);
}
