//! The tokens of a long text, encoded in overlapping pieces on all processors.
//!
//! The tokens are those of the whole text encoded at once. The cuts change the tokens near them (a
//! word is cut, a tokenizer puts a `▁` in front), so neighbours overlap, and one follows the other
//! only where both give the same tokens over the middle half of the overlap. Why that is enough:
//!
//! - Where the pre-tokenizer splits text into words, each word is encoded by itself. Both pieces begin
//!   the same words there. The left one sees everything before them, the right one everything after.
//!   A pre-tokenizer may look ahead to the end of a run of letters, digits or spaces, so the left
//!   piece must see such a run end after the words that are compared.
//! - Where a word is longer than that, a BPE model merges pairs of neighbours in an order that depends
//!   on nothing else. No merge crosses the border between two tokens that both pieces have, and the
//!   same two would have merged in the whole text only if they had merged in a piece.
//!
//! Where neighbours do not agree, the left one grows until they do, at worst to the end of the text.
//! So a Unigram or WordPiece model without a pre-tokenizer encodes the whole text at once. If a piece
//! that has grown no longer gives the tokens where it was joined, the text is cut into larger pieces.

use std::ops::Range;

use rayon::prelude::*;
use tokenizers::{ModelWrapper, Tokenizer};

/// How a long text is cut, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// From the begin of a piece to that of the next one.
    pub(super) piece: usize,
    /// What two neighbours both encode. A quarter of it must be longer than every added token.
    pub(super) overlap: usize,
}

impl Cut {
    /// Small enough for memory (a piece that is being encoded takes about 120 times its text) and for
    /// the processor's caches.
    pub(super) const DEFAULT: Self = Self { piece: 64 << 10, overlap: 8 << 10 };
}

/// Pieces per thread that are encoded before they are joined.
const PIECES_PER_THREAD: usize = 4;

/// A token and the bytes of the text that it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Token {
    id: u32,
    start: usize,
    end: usize,
    begins_word: bool,
}

/// A part of the text with its tokens.
struct Piece {
    range: Range<usize>,
    tokens: Vec<Token>,
}

/// The tokens of `text`, the same for every `cut`. The tokenizer has no post-processor.
pub(super) fn encode(tokenizer: &Tokenizer, text: &str, cut: Cut) -> tokenizers::Result<Vec<u32>> {
    if text.len() <= cut.piece + cut.overlap {
        return Ok(tokenizer.encode_fast(text, false)?.get_ids().to_vec());
    }
    let begins: Vec<usize> = (0..text.len() - cut.overlap).step_by(cut.piece).collect();
    let piece = |from: usize, length: usize| Piece::encode(tokenizer, text, from..from + length);
    let mut ids = Vec::with_capacity(text.len() / 4);
    let mut left = piece(0, cut.piece + cut.overlap)?;
    // Where `left` follows the piece before it, and the tokens that both have there.
    let (mut joint, mut shared) = (0..0, Vec::new());
    for batch in begins[1..].chunks(PIECES_PER_THREAD * rayon::current_num_threads()) {
        let batch = batch.par_iter().map(|begin| piece(*begin, cut.piece + cut.overlap));
        for right in batch.collect::<tokenizers::Result<Vec<Piece>>>()? {
            if right.range.end <= left.range.end {
                // The left piece has grown over it.
                continue;
            }
            let quarter = cut.overlap / 4;
            let middle = left.range.end - 3 * quarter..left.range.end - quarter;
            if left.agrees(&right, &middle, tokenizer, text) {
                ids.extend(left.between(joint.start..middle.start).iter().map(|token| token.id));
                shared = left.between(middle.clone()).to_vec();
                (left, joint) = (right, middle);
            } else {
                left = piece(left.range.start, 2 * left.range.len())?;
                if left.between(joint.clone()) != shared {
                    let cut = Cut { piece: 4 * cut.piece, overlap: 4 * cut.overlap };
                    return encode(tokenizer, text, cut);
                }
            }
        }
    }
    ids.extend(left.between(joint.start..text.len()).iter().map(|token| token.id));
    Ok(ids)
}

impl Piece {
    /// Encodes a part of the text; an end inside a character moves to its beginning.
    fn encode(tokenizer: &Tokenizer, text: &str, range: Range<usize>) -> tokenizers::Result<Self> {
        let range = text.floor_char_boundary(range.start)..text.floor_char_boundary(range.end);
        let encoding = tokenizer.encode(&text[range.clone()], false)?;
        let mut last_word = None;
        let tokens =
            encoding.get_ids().iter().zip(encoding.get_offsets()).zip(encoding.get_word_ids());
        let tokens = tokens.map(|((&id, offsets), &word)| {
            let begins_word = last_word.replace(word) != Some(word);
            Token { id, start: range.start + offsets.0, end: range.start + offsets.1, begins_word }
        });
        Ok(Self { tokens: tokens.collect(), range })
    }

    /// The tokens that begin in a range of the text.
    fn between(&self, range: Range<usize>) -> &[Token] {
        let at = |place| self.tokens.partition_point(|token| token.start < place);
        &self.tokens[at(range.start)..at(range.end)]
    }

    /// Whether the tokens of the whole text are those of this piece up to some place in `middle`, and
    /// those of the next piece from there on.
    fn agrees(
        &self,
        next: &Self,
        middle: &Range<usize>,
        tokenizer: &Tokenizer,
        text: &str,
    ) -> bool {
        let tokens = self.between(middle.clone());
        if tokens.len() < 2 || tokens != next.between(middle.clone()) {
            return false;
        }
        let is_exact = matches!(tokenizer.get_model(), ModelWrapper::BPE(_))
            || tokens.iter().any(|token| token.begins_word);
        let rest = text.floor_char_boundary(middle.end)..self.range.end;
        is_exact && (tokenizer.get_pre_tokenizer().is_none() || is_mixed(&text[rest]))
    }
}

/// Whether a text is more than one run of letters, digits, spaces or other characters.
fn is_mixed(text: &str) -> bool {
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

    /// Numbers that are the same in every run (Knuth's MMIX generator).
    struct Numbers(u64);

    impl Numbers {
        fn below(&mut self, bound: usize) -> usize {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) as usize % bound
        }
    }

    /// Parts of real texts, with runs that are longer than an overlap.
    fn text(numbers: &mut Numbers, bytes: usize) -> String {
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
            match numbers.below(150) {
                0 => text.push_str(&RUNS[numbers.below(RUNS.len())].repeat(numbers.below(400))),
                _ => text.push_str(PARTS[numbers.below(PARTS.len())]),
            }
        }
        text
    }

    fn tokenizer(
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
        let mut numbers = Numbers(1);
        let texts = (0..40).map(|_| text(&mut numbers, 500));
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

    /// Whether two pieces of plain prose are joined; else every text is encoded at once.
    fn joins(tokenizer: &Tokenizer) -> bool {
        let text = "it resumes from the last checkpoint, and the loss is falling. ".repeat(20);
        let piece = |from| Piece::encode(tokenizer, &text, from..from + 600).expect("encodes");
        piece(0).agrees(&piece(400), &(450..550), tokenizer, &text)
    }

    fn assert_exact(name: &str, tokenizer: &Tokenizer) {
        let mut numbers = Numbers(7);
        for round in 0..5 {
            let text = text(&mut numbers, 5000);
            let whole = tokenizer.encode_fast(text.as_str(), false).expect("encodes");
            for (piece, overlap) in [(300, 200), (701, 256), (1500, 600)] {
                let cut = Cut { piece, overlap };
                let found = encode(tokenizer, &text, cut).expect("encodes");
                let first = found.iter().zip(whole.get_ids()).position(|(a, b)| a != b);
                assert!(
                    found == whole.get_ids(),
                    "{name}, round {round}, {cut:?}: {} tokens, expected {}, other from {first:?}",
                    found.len(),
                    whole.get_ids().len()
                );
            }
        }
    }

    fn bpe() -> (BPE, BpeTrainer) {
        let builder = BPE::builder().unk_token("<unk>".into()).fuse_unk(true);
        let unknown = AddedToken::from("<unk>", true);
        let trainer = BpeTrainer::builder().show_progress(false).vocab_size(500);
        (
            builder.build().expect("a model"),
            trainer.special_tokens(vec![unknown]).limit_alphabet(60).build(),
        )
    }

    #[test]
    fn bpe_gives_the_tokens_of_the_whole_text() {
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
            let (model, trainer) = bpe();
            let tokenizer = tokenizer(model, trainer, normalizer, pre_tokenizer);
            assert!(joins(&tokenizer), "{name}");
            assert_exact(name, &tokenizer);
        }
    }

    #[test]
    fn bytes_for_unknown_characters_are_joined_too() {
        let bytes: Vec<AddedToken> =
            (0..=255).map(|byte| AddedToken::from(format!("<0x{byte:02X}>"), false)).collect();
        let trainer = BpeTrainer::builder().show_progress(false).vocab_size(700).limit_alphabet(60);
        let model = BPE::builder().byte_fallback(true).build().expect("a model");
        let normalizer = json!({"type": "Prepend", "prepend": "▁"});
        let trainer = trainer.special_tokens(bytes).build();
        assert_exact("byte fallback", &tokenizer(model, trainer, normalizer, Value::Null));
    }

    /// A cut in a run of one letter leaves smaller tokens, sometimes the same in two pieces.
    #[test]
    fn tokens_as_long_as_a_piece_are_whole() {
        let runs: Vec<String> = (0..9).map(|power| "a".repeat(1 << power)).collect();
        let vocabulary = runs.iter().cloned().chain(["語".into()]).zip(0..).collect();
        let merges = runs[..8].iter().map(|run| (run.clone(), run.clone())).collect();
        let tokenizer = Tokenizer::new(BPE::new(vocabulary, merges));
        let mut numbers = Numbers(2);
        for round in 0..5 {
            let runs =
                (0..30).map(|_| "a".repeat(numbers.below(400)) + &"語".repeat(numbers.below(200)));
            let text: String = runs.collect();
            let whole = tokenizer.encode_fast(text.as_str(), false).expect("encodes");
            let found = encode(&tokenizer, &text, Cut { piece: 300, overlap: 200 });
            assert_eq!(found.expect("encodes"), whole.get_ids(), "round {round}");
        }
    }

    #[test]
    fn other_models_give_the_tokens_of_the_whole_text() {
        let unknown = vec![AddedToken::from("[UNK]", true)];
        let trainer = WordPieceTrainer::builder().show_progress(false).vocab_size(400);
        let trainer = trainer.special_tokens(unknown.clone()).build();
        let bert = json!({"type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
            "strip_accents": null, "lowercase": true});
        let words = json!({"type": "BertPreTokenizer"});
        let model = WordPiece::builder().build().expect("a model");
        let bert = tokenizer(model.clone(), trainer.clone(), bert, words);
        let one_word = tokenizer(model, trainer, Value::Null, Value::Null);
        assert!(joins(&bert) && !joins(&one_word));
        assert_exact("bert", &bert);
        assert_exact("one word", &one_word);

        let mut trainer = UnigramTrainer::builder();
        trainer.show_progress(false).vocab_size(300).special_tokens(unknown);
        let trainer = trainer.unk_token(Some("[UNK]".into())).build().expect("a trainer");
        for split in [true, false] {
            let words = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": split});
            let normalizer = json!({"type": "NFKC"});
            let tokenizer = tokenizer(Unigram::default(), trainer.clone(), normalizer, words);
            assert_eq!(joins(&tokenizer), split);
            assert_exact(&format!("unigram, split: {split}"), &tokenizer);
        }
    }
}
