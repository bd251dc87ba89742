//! A mock language model that echoes its prompt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use algorithms::{ModelDescriptor, TextGenerator};
use inference::{Backend, PAGE_TOKENS, SequenceChunk};
use serde_json::{Map, Value, json};

use crate::ModelGate;

/// The vocabulary has the first 256 characters, this one-megabyte token, and the end token.
const FLOOD_TOKEN: u32 = 256;
const END_TOKEN: u32 = 257;
const VOCABULARY_SIZE: usize = 258;
const CONTEXT_LENGTH: usize = 256;

/// Creates the mock. A chat gets its last message back. The prompt `endless` generates slowly
/// without stopping, `flood` yields a megabyte per token, and `too long` and `fault` raise GPU
/// errors.
pub(crate) fn create_generator(gate: Arc<ModelGate>) -> TextGenerator {
    let letters = (0..=u8::MAX).map(|letter| char::from(letter).to_string());
    let tokens = letters.chain(["x".repeat(1 << 20), "<end>".into()]);
    let vocabulary: Map<String, Value> = tokens.zip((0..).map(Value::from)).collect();
    let tokenizer = json!({
        "version": "1.0", "decoder": {"type": "Fuse"},
        "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
    });

    let parameters = json!({
        "architecture": {
            "layers": 1, "width": 8, "heads": 1, "sequence_length": CONTEXT_LENGTH, "vocabulary": VOCABULARY_SIZE,
        },
        "tokenizer": tokenizer.to_string(),
        "chat_template": "{{ messages[-1].content }}",
        "end_tokens": [END_TOKEN],
        "adapters": {"shop": {"rank": 1, "alpha": 1.0, "targets": ["attn.c_proj"]}},
        "removed_adapters": ["bank"],
    });

    let backend = EchoBackend {
        gate,
        pages: 0,
        cache: BTreeMap::new(),
        prompt_lengths: BTreeMap::new(),
        logits: Vec::new(),
    };
    TextGenerator::with_backend(
        &ModelDescriptor::new("transformer", &parameters),
        Box::new(backend),
    )
    .expect("a language model")
}

struct EchoBackend {
    gate: Arc<ModelGate>,
    pages: usize,
    /// The tokens of each page.
    cache: BTreeMap<u32, [u32; PAGE_TOKENS]>,
    /// The prompt length of each sequence seen so far.
    prompt_lengths: BTreeMap<Vec<u32>, usize>,
    logits: Vec<f32>,
}

fn decode(tokens: &[u32]) -> String {
    tokens.iter().filter_map(|token| char::from_u32(*token)).collect()
}

impl Backend for EchoBackend {
    fn vocab_size(&self) -> usize {
        VOCABULARY_SIZE
    }

    fn context_length(&self) -> usize {
        CONTEXT_LENGTH
    }

    fn page_bytes(&self) -> usize {
        1
    }

    fn reserve_cache(&mut self, cache_bytes: usize, _threads: usize) {
        self.pages = cache_bytes;
    }

    fn page_count(&self) -> usize {
        self.pages
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        let mut new_prompts = Vec::new();
        let mut sequences = Vec::new();
        for chunk in chunks {
            for (position, token) in (chunk.position..).zip(chunk.tokens) {
                self.cache.entry(chunk.pages[position / PAGE_TOKENS]).or_default()
                    [position % PAGE_TOKENS] = *token;
            }

            let sequence = chunk.pages.iter().flat_map(|page| self.cache[page]);
            let sequence: Vec<u32> = sequence.take(chunk.position + chunk.tokens.len()).collect();
            let known_prompt_length = self
                .prompt_lengths
                .get(&sequence[..chunk.position])
                .filter(|_| chunk.tokens.len() == 1);
            new_prompts.extend(known_prompt_length.is_none().then(|| decode(&sequence)));
            sequences.push((known_prompt_length.copied().unwrap_or(sequence.len()), sequence));
        }

        if !new_prompts.is_empty() {
            self.gate.record_and_wait(new_prompts);
        }

        self.logits = vec![0.0; chunks.len() * VOCABULARY_SIZE];
        for ((prompt_length, sequence), logits) in
            sequences.into_iter().zip(self.logits.chunks_mut(VOCABULARY_SIZE))
        {
            let prompt = &sequence[..prompt_length];
            let generated_count = sequence.len() - prompt_length;
            let token = match decode(prompt).as_str() {
                "endless" => {
                    std::thread::sleep(Duration::from_millis(5));
                    0
                }
                "flood" => FLOOD_TOKEN,
                "too long" => {
                    cuda::Error::OutOfMemory { requested: 1, free: 0, total: 1 << 30 }.raise()
                }
                "fault" => {
                    cuda::Error::Failed { call: "attention".into(), message: "ECC".into() }.raise()
                }
                _ => prompt.get(generated_count).copied().unwrap_or(END_TOKEN),
            };
            logits[token as usize] = 1e6;
            self.prompt_lengths.insert(sequence, prompt_length);
        }
        &mut self.logits
    }
}
