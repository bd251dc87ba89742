//! Tokenizes long text in overlapping chunks on all CPUs.
//!
//! The result is identical to encoding the whole text at once. Cutting the text changes nearby
//! tokens, for example by splitting a word. Adjacent chunks therefore overlap, and are joined only
//! if they produce the same tokens over the middle half of the overlap. The next two paragraphs
//! explain why this check is sufficient.
//!
//! If the pre-tokenizer splits text into words, each word is encoded independently. Both chunks
//! agree on the words in the overlap, so the left chunk is correct up to there, and the right chunk
//! from there on. However, a pre-tokenizer may look ahead to the end of a run of letters, digits or
//! spaces. The left chunk must therefore contain the end of such a run after the compared words.
//!
//! If a word is longer than the overlap, a BPE model merges adjacent pairs in an order that depends
//! only on the pairs. No merge crosses a token boundary that both chunks share, because those two
//! tokens could only merge in the whole text if they also merged in a chunk.
//!
//! If adjacent chunks disagree, the left one grows until they agree, at worst to the end of the
//! text. A Unigram or WordPiece model without a pre-tokenizer therefore encodes the whole text at
//! once. If growing a chunk changes the tokens at its previous join, encoding restarts with larger
//! chunks.

use std::ops::Range;

use rayon::prelude::*;
use tokenizers::{ModelWrapper, Tokenizer};

/// Chunking parameters, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkSizes {
    /// The distance between the starts of adjacent chunks.
    pub(super) stride: usize,
    /// Bytes shared by adjacent chunks. A quarter of this must be longer than every added token.
    pub(super) overlap: usize,
}

impl ChunkSizes {
    /// Small enough for the CPU caches and for memory: encoding a chunk takes about 120 times its
    /// size.
    pub(super) const DEFAULT: Self = Self { stride: 64 << 10, overlap: 8 << 10 };
}

/// Chunks encoded per thread before the results are joined.
const CHUNKS_PER_THREAD: usize = 4;

/// A token and its byte range in the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SpannedToken {
    id: u32,
    start: usize,
    end: usize,
    starts_word: bool,
}

/// A range of the text and its tokens.
struct EncodedChunk {
    range: Range<usize>,
    tokens: Vec<SpannedToken>,
}

/// Tokenizes `text`. The result does not depend on `sizes`. The tokenizer must have no
/// post-processor.
pub(super) fn encode(
    tokenizer: &Tokenizer,
    text: &str,
    sizes: ChunkSizes,
) -> tokenizers::Result<Vec<u32>> {
    if text.len() <= sizes.stride + sizes.overlap {
        return Ok(tokenizer.encode_fast(text, false)?.get_ids().to_vec());
    }

    let chunk_starts: Vec<usize> = (0..text.len() - sizes.overlap).step_by(sizes.stride).collect();
    let encode_chunk =
        |start: usize, length: usize| EncodedChunk::encode(tokenizer, text, start..start + length);
    let mut ids = Vec::with_capacity(text.len() / 4);
    let mut left = encode_chunk(0, sizes.stride + sizes.overlap)?;
    // The range where `left` was joined to the previous chunk, and the tokens that both have there.
    let mut seam = 0..0;
    let mut seam_tokens = Vec::new();

    for batch in chunk_starts[1..].chunks(CHUNKS_PER_THREAD * rayon::current_num_threads()) {
        let batch =
            batch.par_iter().map(|start| encode_chunk(*start, sizes.stride + sizes.overlap));
        for right in batch.collect::<tokenizers::Result<Vec<EncodedChunk>>>()? {
            if right.range.end <= left.range.end {
                // The left chunk has grown to cover this one.
                continue;
            }

            let quarter = sizes.overlap / 4;
            let middle = left.range.end - 3 * quarter..left.range.end - quarter;
            if left.can_join(&right, &middle, tokenizer, text) {
                ids.extend(left.tokens_in(seam.start..middle.start).iter().map(|token| token.id));
                seam_tokens = left.tokens_in(middle.clone()).to_vec();
                left = right;
                seam = middle;
            } else {
                left = encode_chunk(left.range.start, 2 * left.range.len())?;
                if left.tokens_in(seam.clone()) != seam_tokens {
                    let sizes = ChunkSizes { stride: 4 * sizes.stride, overlap: 4 * sizes.overlap };
                    return encode(tokenizer, text, sizes);
                }
            }
        }
    }

    ids.extend(left.tokens_in(seam.start..text.len()).iter().map(|token| token.id));
    Ok(ids)
}

impl EncodedChunk {
    /// Encodes `range`, rounding both ends down to character boundaries.
    fn encode(tokenizer: &Tokenizer, text: &str, range: Range<usize>) -> tokenizers::Result<Self> {
        let range = text.floor_char_boundary(range.start)..text.floor_char_boundary(range.end);
        let encoding = tokenizer.encode(&text[range.clone()], false)?;

        let mut last_word = None;
        let tokens =
            encoding.get_ids().iter().zip(encoding.get_offsets()).zip(encoding.get_word_ids());
        let tokens = tokens.map(|((&id, offsets), &word)| {
            let starts_word = last_word.replace(word) != Some(word);
            SpannedToken {
                id,
                start: range.start + offsets.0,
                end: range.start + offsets.1,
                starts_word,
            }
        });
        Ok(Self { tokens: tokens.collect(), range })
    }

    /// Returns the tokens that start within `range`.
    fn tokens_in(&self, range: Range<usize>) -> &[SpannedToken] {
        let token_index = |offset| self.tokens.partition_point(|token| token.start < offset);
        &self.tokens[token_index(range.start)..token_index(range.end)]
    }

    /// Returns whether switching from this chunk to `next` within `middle` gives the same tokens as
    /// encoding the whole text.
    fn can_join(
        &self,
        next: &Self,
        middle: &Range<usize>,
        tokenizer: &Tokenizer,
        text: &str,
    ) -> bool {
        let tokens = self.tokens_in(middle.clone());
        if tokens.len() < 2 || tokens != next.tokens_in(middle.clone()) {
            return false;
        }

        let is_exact = matches!(tokenizer.get_model(), ModelWrapper::BPE(_))
            || tokens.iter().any(|token| token.starts_word);
        let rest = text.floor_char_boundary(middle.end)..self.range.end;
        is_exact
            && (tokenizer.get_pre_tokenizer().is_none() || has_mixed_character_classes(&text[rest]))
    }
}

/// Returns whether `text` has more than one run of letters, digits, spaces or other characters.
fn has_mixed_character_classes(text: &str) -> bool {
    let kind = |c: char| (c.is_alphabetic(), c.is_numeric(), c.is_whitespace());
    let mut kinds = text.chars().map(kind);
    let first = kinds.next();
    kinds.any(|kind| Some(kind) != first)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokenizers::models::TrainerWrapper;
    use tokenizers::models::bpe::{BPE, BpeTrainer};
    use tokenizers::models::unigram::{Unigram, UnigramTrainer};
    use tokenizers::models::wordpiece::{WordPiece, WordPieceTrainer};
    use tokenizers::{AddedToken, Model};

    use super::*;

    /// A deterministic RNG (Knuth's MMIX generator).
    struct TestRng(u64);

    impl TestRng {
        fn below(&mut self, bound: usize) -> usize {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) as usize % bound
        }
    }

    /// Generates text from realistic fragments, with some repeated runs longer than an overlap.
    fn random_text(rng: &mut TestRng, bytes: usize) -> String {
        const PARTS: [&str; 24] = [
            "the ",
            "model ",
            "resumes ",
            "checkpoint",
            "ing ",
            " it's",
            "we'll ",
            "Straße ",
            "é",
            "e\u{301}",
            "ﬁ½ ",
            "日本語の文章",
            "。",
            "😀👩‍🚀 ",
            "12",
            "3456",
            "\n",
            "\n\n",
            "  ",
            "\t",
            ". ",
            "<s>",
            "</s>",
            "==",
        ];
        const RUNS: [&str; 9] = ["a", "ab", "7", "1234", " ", "\n", " \n", "=", "语"];

        let mut text = String::new();
        while text.len() < bytes {
            match rng.below(150) {
                0 => text.push_str(&RUNS[rng.below(RUNS.len())].repeat(rng.below(400))),
                _ => text.push_str(PARTS[rng.below(PARTS.len())]),
            }
        }
        text
    }

    fn train_tokenizer(
        model: impl Into<ModelWrapper>,
        trainer: impl Into<TrainerWrapper>,
        normalizer: Value,
        pre_tokenizer: Value,
    ) -> Tokenizer {
        let mut tokenizer = Tokenizer::new(model.into());
        let normalizer: Option<tokenizers::NormalizerWrapper> =
            serde_json::from_value(normalizer).expect("a normalizer");
        let pre_tokenizer: Option<tokenizers::PreTokenizerWrapper> =
            serde_json::from_value(pre_tokenizer).expect("a pre-tokenizer");
        tokenizer.with_normalizer(normalizer).with_pre_tokenizer(pre_tokenizer);

        let mut rng = TestRng(1);
        let texts = (0..40).map(|_| random_text(&mut rng, 500));
        tokenizer.train(&mut trainer.into(), texts).expect("trains");

        tokenizer
            .add_special_tokens(&[AddedToken::from("<s>", true), AddedToken::from("</s>", true)]);
        tokenizer.add_tokens(&[
            AddedToken::from("\n\n", false).normalized(false),
            AddedToken::from("model", false),
        ]);

        assert!(tokenizer.get_model().get_vocab_size() > 50);
        tokenizer
    }

    /// Returns whether two chunks of plain prose can be joined. If not, encoding falls back to a
    /// single chunk.
    fn can_join_chunks(tokenizer: &Tokenizer) -> bool {
        let text = "it resumes from the last checkpoint, and the loss is falling. ".repeat(20);
        let encode_chunk =
            |start| EncodedChunk::encode(tokenizer, &text, start..start + 600).expect("encodes");
        encode_chunk(0).can_join(&encode_chunk(400), &(450..550), tokenizer, &text)
    }

    fn assert_matches_unchunked(name: &str, tokenizer: &Tokenizer) {
        let mut rng = TestRng(7);
        for round in 0..5 {
            let text = random_text(&mut rng, 5000);
            let unchunked = tokenizer.encode_fast(text.as_str(), false).expect("encodes");
            for (stride, overlap) in [(300, 200), (701, 256), (1500, 600)] {
                let sizes = ChunkSizes { stride, overlap };
                let chunked_ids = encode(tokenizer, &text, sizes).expect("encodes");
                let first_mismatch =
                    chunked_ids.iter().zip(unchunked.get_ids()).position(|(a, b)| a != b);
                assert!(
                    chunked_ids == unchunked.get_ids(),
                    "{name}, round {round}, {sizes:?}: {} tokens, expected {}, other from {first_mismatch:?}",
                    chunked_ids.len(),
                    unchunked.get_ids().len()
                );
            }
        }
    }

    fn bpe_model_and_trainer() -> (BPE, BpeTrainer) {
        let builder = BPE::builder().unk_token("<unk>".into()).fuse_unk(true);
        let unknown_token = AddedToken::from("<unk>", true);
        let trainer = BpeTrainer::builder().show_progress(false).vocab_size(500);
        (
            builder.build().expect("a model"),
            trainer.special_tokens(vec![unknown_token]).limit_alphabet(60).build(),
        )
    }

    #[test]
    fn chunked_bpe_matches_unchunked() {
        let llama = json!({"type": "Sequence", "normalizers": [
            {"type": "Prepend", "prepend": "▁"},
            {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
        ]});
        let strip = json!({"type": "Sequence", "normalizers": [
            {"type": "Strip", "strip_left": true, "strip_right": true},
            {"type": "NFKC"},
            {"type": "Lowercase"},
            {"type": "Replace", "pattern": {"Regex": " {2,}"}, "content": " "},
        ]});
        let metaspace = |scheme: &str, split: bool| json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": split});
        let byte_level = |prefix: bool, regex: bool| json!({"type": "ByteLevel", "add_prefix_space": prefix, "trim_offsets": true, "use_regex": regex});
        let pattern = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
        let gpt4 = json!({"type": "Sequence", "pretokenizers": [
            {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false},
            byte_level(false, false),
        ]});

        for (name, normalizer, pre_tokenizer) in [
            ("llama 2", llama, Value::Null),
            ("no splits", Value::Null, Value::Null),
            ("strip", strip.clone(), Value::Null),
            ("strip, words", strip, json!({"type": "Whitespace"})),
            ("gpt 2", json!({"type": "NFC"}), byte_level(false, true)),
            ("roberta", Value::Null, byte_level(true, true)),
            ("bytes, no splits", Value::Null, byte_level(true, false)),
            ("gpt 4", Value::Null, gpt4),
            ("metaspace", Value::Null, metaspace("always", true)),
            ("metaspace, no splits", Value::Null, metaspace("first", false)),
        ] {
            let (model, trainer) = bpe_model_and_trainer();
            let tokenizer = train_tokenizer(model, trainer, normalizer, pre_tokenizer);
            assert!(can_join_chunks(&tokenizer), "{name}");
            assert_matches_unchunked(name, &tokenizer);
        }
    }

    #[test]
    fn chunked_byte_fallback_matches_unchunked() {
        let bytes: Vec<AddedToken> =
            (0..=255).map(|byte| AddedToken::from(format!("<0x{byte:02X}>"), false)).collect();
        let trainer = BpeTrainer::builder().show_progress(false).vocab_size(700).limit_alphabet(60);
        let model = BPE::builder().byte_fallback(true).build().expect("a model");
        let normalizer = json!({"type": "Prepend", "prepend": "▁"});
        let trainer = trainer.special_tokens(bytes).build();
        assert_matches_unchunked(
            "byte fallback",
            &train_tokenizer(model, trainer, normalizer, Value::Null),
        );
    }

    /// Splitting a run of one letter produces shorter tokens, which can happen to match in both
    /// chunks.
    #[test]
    fn tokens_as_long_as_a_chunk_are_not_split() {
        let runs: Vec<String> = (0..9).map(|power| "a".repeat(1 << power)).collect();
        let vocabulary = runs.iter().cloned().chain(["語".into()]).zip(0..).collect();
        let merges = runs[..8].iter().map(|run| (run.clone(), run.clone())).collect();
        let tokenizer = Tokenizer::new(BPE::new(vocabulary, merges));

        let mut rng = TestRng(2);
        for round in 0..5 {
            let runs = (0..30).map(|_| "a".repeat(rng.below(400)) + &"語".repeat(rng.below(200)));
            let text: String = runs.collect();
            let unchunked = tokenizer.encode_fast(text.as_str(), false).expect("encodes");
            let chunked_ids = encode(&tokenizer, &text, ChunkSizes { stride: 300, overlap: 200 });
            assert_eq!(chunked_ids.expect("encodes"), unchunked.get_ids(), "round {round}");
        }
    }

    #[test]
    fn chunked_wordpiece_and_unigram_match_unchunked() {
        let unknown_token = vec![AddedToken::from("[UNK]", true)];
        let trainer = WordPieceTrainer::builder().show_progress(false).vocab_size(400);
        let trainer = trainer.special_tokens(unknown_token.clone()).build();
        let bert = json!({"type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
            "strip_accents": null, "lowercase": true});
        let pre_tokenizer = json!({"type": "BertPreTokenizer"});
        let model = WordPiece::builder().build().expect("a model");
        let bert = train_tokenizer(model.clone(), trainer.clone(), bert, pre_tokenizer);
        let one_word = train_tokenizer(model, trainer, Value::Null, Value::Null);

        assert!(can_join_chunks(&bert) && !can_join_chunks(&one_word));
        assert_matches_unchunked("bert", &bert);
        assert_matches_unchunked("one word", &one_word);

        let mut trainer = UnigramTrainer::builder();
        trainer.show_progress(false).vocab_size(300).special_tokens(unknown_token);
        let trainer = trainer.unk_token(Some("[UNK]".into())).build().expect("a trainer");
        for split in [true, false] {
            let pre_tokenizer = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": split});
            let normalizer = json!({"type": "NFKC"});
            let tokenizer =
                train_tokenizer(Unigram::default(), trainer.clone(), normalizer, pre_tokenizer);
            assert_eq!(can_join_chunks(&tokenizer), split);
            assert_matches_unchunked(&format!("unigram, split: {split}"), &tokenizer);
        }
    }
}
