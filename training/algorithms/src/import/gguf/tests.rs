//! Tests GGUF import. The expected values come from `gguf`, the format's reference Python package.

use half::f16;

use super::*;
use data::TextTokenizer;

/// Writes a GGUF file.
#[derive(Default)]
struct GgufBuilder {
    metadata: Vec<u8>,
    entries: u64,
    table: Vec<u8>,
    tensors: u64,
    data: Vec<u8>,
}

fn encode_string(value: &str) -> Vec<u8> {
    [&(value.len() as u64).to_le_bytes(), value.as_bytes()].concat()
}

impl GgufBuilder {
    /// Adds a metadata entry. Type codes: 4 `u32`, 5 `i32`, 6 `f32`, 7 bool, 8 string, 9 list.
    fn entry(mut self, key: &str, type_code: u32, value: &[u8]) -> Self {
        self.metadata
            .extend([encode_string(key).as_slice(), &type_code.to_le_bytes(), value].concat());
        self.entries += 1;
        self
    }

    fn number(self, key: &str, value: u32) -> Self {
        self.entry(key, 4, &value.to_le_bytes())
    }

    fn string(self, key: &str, value: &str) -> Self {
        self.entry(key, 8, &encode_string(value))
    }

    fn list(self, key: &str, element_type: u32, values: &[Vec<u8>]) -> Self {
        let header =
            [&element_type.to_le_bytes()[..], &(values.len() as u64).to_le_bytes()].concat();
        self.entry(key, 9, &[header, values.concat()].concat())
    }

    /// Adds an `f32` tensor with the values 0, 1, 2, ….
    fn tensor(mut self, name: &str, shape: &[u64]) -> Self {
        self.table
            .extend([encode_string(name), (shape.len() as u32).to_le_bytes().to_vec()].concat());
        self.table.extend(shape.iter().rev().flat_map(|size| size.to_le_bytes()));
        self.table.extend(0u32.to_le_bytes());
        self.table.extend((self.data.len() as u64).to_le_bytes());
        self.tensors += 1;
        self.data.extend(
            (0..shape.iter().product()).flat_map(|index: u64| (index as f32).to_le_bytes()),
        );
        self.data.resize(self.data.len().next_multiple_of(32), 0);
        self
    }

    fn build(self) -> Vec<u8> {
        let version_and_tensor_count =
            [3u32.to_le_bytes().as_slice(), &self.tensors.to_le_bytes()].concat();
        let header =
            [b"GGUF".to_vec(), version_and_tensor_count, self.entries.to_le_bytes().to_vec()]
                .concat();
        let mut file = [header, self.metadata, self.table].concat();
        file.resize(file.len().next_multiple_of(32), 0);
        [file, self.data].concat()
    }
}

fn small_model() -> GgufBuilder {
    let tokens = ["<|end|>", "h", "e", "he"].map(encode_string);
    GgufBuilder::default()
        .string("general.architecture", "llama")
        .number("llama.block_count", 1)
        .number("llama.context_length", 16)
        .number("llama.embedding_length", 4)
        .number("llama.feed_forward_length", 8)
        .number("llama.attention.head_count", 2)
        .number("llama.attention.head_count_kv", 1)
        .entry("llama.attention.layer_norm_rms_epsilon", 6, &1e-5f32.to_le_bytes())
        .string("tokenizer.ggml.model", "gpt2")
        .string("tokenizer.ggml.pre", "smollm")
        .list("tokenizer.ggml.tokens", 8, &tokens)
        .list(
            "tokenizer.ggml.token_type",
            5,
            &[3u32, 1, 1, 1].map(|kind| kind.to_le_bytes().to_vec()),
        )
        .list("tokenizer.ggml.merges", 8, &[encode_string("h e")])
        .number("tokenizer.ggml.eos_token_id", 0)
        .number("tokenizer.ggml.eot_token_id", 3)
        .number("tokenizer.ggml.bos_token_id", 0)
        .entry("tokenizer.ggml.add_bos_token", 7, &[1])
        .tensor("token_embd.weight", &[4, 4])
        .tensor("blk.0.attn_q.weight", &[8, 1])
        .tensor("blk.0.ffn_norm.weight", &[4])
}

fn open(bytes: &[u8]) -> Result<ExternalModel, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("model.gguf");
    std::fs::write(&path, bytes).expect("written");
    open_gguf(&path).map_err(|error| error.to_string())
}

#[test]
fn converts_gguf_to_hugging_face_layout() {
    let mut model = open(&small_model().build()).expect("a model");
    assert_eq!(model.config["num_key_value_heads"], 1);
    assert_eq!(model.config["vocab_size"], 4);
    assert_eq!(model.config["tie_word_embeddings"], true);
    assert_eq!(
        model.generation_config["eos_token_id"],
        json!([0, 3, 0]),
        "by number, then by name"
    );

    let expected = [
        ("model.embed_tokens.weight", vec![4, 4]),
        ("model.layers.0.post_attention_layernorm.weight", vec![4]),
        ("model.layers.0.self_attn.q_proj.weight", vec![8, 1]),
    ];
    assert_eq!(model.tensors.list(), expected.map(|(name, shape)| (name.to_owned(), shape)));

    // Each of the two heads has four rows, whose interleaved pairs are split into halves.
    let queries = model.tensors.read("model.layers.0.self_attn.q_proj.weight").expect("read");
    assert_eq!(queries, [0.0, 2.0, 1.0, 3.0, 4.0, 6.0, 5.0, 7.0]);

    let tokenizer = TextTokenizer::from_json(&model.tokenizer.expect("one")).expect("valid");
    assert_eq!(tokenizer.encode("hehe<|end|>h").ok(), Some(vec![3, 3, 0, 1]));
    assert_eq!(tokenizer.added_start_token(), Some(0));
}

#[test]
fn qwen_keeps_row_order_and_reads_head_dim() {
    let mut file =
        small_model().string("general.architecture", "qwen3").string("tokenizer.ggml.pre", "qwen2");
    for key in ["block_count", "context_length", "embedding_length", "feed_forward_length"] {
        file = file.number(&format!("qwen3.{key}"), 4);
    }
    for key in ["head_count", "key_length", "layer_norm_rms_epsilon"] {
        file = file.number(&format!("qwen3.attention.{key}"), 2);
    }

    let mut model = open(&file.tensor("blk.0.attn_k_norm.weight", &[2]).build()).expect("a model");
    assert_eq!(
        (&model.config["model_type"], &model.config["head_dim"]),
        (&"qwen3".into(), &2.into())
    );

    let mut read =
        |name: &str| model.tensors.read(&format!("model.layers.0.self_attn.{name}.weight"));
    assert_eq!(read("q_proj").expect("read"), [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]);
    assert_eq!(read("k_norm").expect("read"), [0.0, 1.0]);
}

#[test]
fn corrupt_file_errors_report_the_offset() {
    let valid_file = small_model().build();
    // The last 16 bytes are padding, so truncating there does not corrupt the file.
    for length in (0..valid_file.len() - 16).step_by(5) {
        let error = open(&valid_file[..length])
            .err()
            .unwrap_or_else(|| panic!("{length} bytes are enough"));
        assert!(error.contains("at byte") && !error.contains('\n'), "{length} bytes: {error}");
    }

    for position in (0..valid_file.len()).step_by(3) {
        let mut bytes = valid_file.clone();
        bytes[position] ^= 0xff;
        if let Ok(mut model) = open(&bytes) {
            for (name, _) in model.tensors.list() {
                let _ = model.tensors.read(&name);
            }
        }
    }
}

#[test]
fn errors_name_the_unsupported_feature() {
    let unknown_pre_tokenizer = small_model().string("tokenizer.ggml.pre", "deepseek-llm").build();
    assert!(open(&unknown_pre_tokenizer).err().expect("refused").contains("`deepseek-llm`"));
    let unknown_architecture = small_model().string("general.architecture", "mamba").build();
    assert!(open(&unknown_architecture).err().expect("refused").contains("`mamba`"));
    let partial_rope = small_model().number("llama.rope.dimension_count", 1).build();
    assert!(open(&partial_rope).err().expect("refused").contains("dimension_count"));
    assert!(TensorEncoding::from_type_code(39).expect_err("refused").contains("MXFP4"));
}

#[test]
fn rare_encodings_match_the_reference_implementation() {
    // Each case is the GGUF type code, the offsets of `f16` fields in a block, the
    // position-weighted sum of the values, and the last value.
    let cases: [(u32, &[usize], f64, f32); 4] = [
        (10, &[80, 82], 625_221.0, 22.5),
        (11, &[108], -11_162.5, 9.0),
        (20, &[0], -11_669.0, -156.0),
        (23, &[0], 3_441_492.5, 2_047.5),
    ];
    for (code, f16_offsets, sum, last) in cases {
        let encoding = TensorEncoding::from_type_code(code).expect("known");
        let (_, size) = encoding.block_layout();
        let mut bytes: Vec<u8> = (0..2 * size).map(|index| (index * 37 + 11) as u8).collect();
        for (block, value) in bytes.chunks_exact_mut(size).zip([0.5, 1.5]) {
            for &index in f16_offsets {
                block[index..index + 2].copy_from_slice(&f16::from_f32(value).to_le_bytes());
            }
        }

        let (format, bytes) = encoding.into_native(bytes);
        let values = format.decode(&bytes);
        let weighted_sum: f64 =
            values.iter().zip(1..).map(|(&v, index)| f64::from(v) * f64::from(index)).sum();
        assert_eq!((weighted_sum, values.last().copied()), (sum, Some(last)), "{encoding:?}");
    }
}
