//! Converts words and sentences to features, with exactly fastText's rules and hashes so that
//! models are interchangeable.
//!
//! A feature ID is either a word ID, or the word count plus an n-gram's hash bucket. Only buckets
//! that occur get an embedding row.

use serde::{Deserialize, Serialize};

/// The word that ends every sentence.
pub(super) const END_OF_SENTENCE: &str = "</s>";
/// Marks a token as a label.
pub(super) const LABEL_PREFIX: &str = "__label__";
/// The model stores bucket IDs as `f32`, which is exact up to this value.
pub(super) const MAX_BUCKETS: u32 = 1 << 24;
/// Applies to both word and character n-grams.
pub(super) const MAX_NGRAM_LENGTH: usize = 32;

/// Returns whether `byte` separates words.
#[inline]
pub(super) fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r' | 0)
}

/// Splits `text` into words and labels.
pub(super) fn split_tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    text.as_bytes().split(|byte| is_space(*byte)).filter_map(move |bytes| {
        let token = &text[start..start + bytes.len()];
        start += bytes.len() + 1;
        Some(token).filter(|token| !token.is_empty())
    })
}

/// Computes FNV-1a over sign-extended bytes, as fastText does.
#[inline]
fn fnv_hash(text: &[u8]) -> u32 {
    text.iter().fold(2_166_136_261, fnv_step)
}

#[inline]
fn fnv_step(hash: u32, byte: &u8) -> u32 {
    (hash ^ *byte as i8 as u32).wrapping_mul(16_777_619)
}

/// Interns words and assigns them consecutive IDs.
#[derive(Clone, Debug, Default)]
pub(super) struct WordTable {
    /// Each word is followed by a space.
    text: String,
    end_offsets: Vec<usize>,
    /// An open-addressing hash table of `[hash, id + 1]`. An ID field of 0 marks an empty slot.
    slots: Vec<[u32; 2]>,
}

impl WordTable {
    #[inline]
    pub fn len(&self) -> usize {
        self.end_offsets.len()
    }

    /// Returns all words, each followed by a space.
    pub fn text(&self) -> &str {
        &self.text
    }

    #[inline]
    pub fn get(&self, id: usize) -> &str {
        let start = id.checked_sub(1).map_or(0, |previous| self.end_offsets[previous] + 1);
        &self.text[start..self.end_offsets[id]]
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.text.split_terminator(' ')
    }

    pub fn find(&self, word: &str) -> Option<u32> {
        self.find_hashed(word, fnv_hash(word.as_bytes()))
    }

    #[inline]
    fn find_hashed(&self, word: &str, hash: u32) -> Option<u32> {
        let mut index = self.initial_slot(hash);
        loop {
            let [slot_hash, id] = *self.slots.get(index)?;
            let id = id.checked_sub(1)?;
            if slot_hash == hash && self.get(id as usize) == word {
                return Some(id);
            }
            index = (index + 1) & (self.slots.len() - 1);
        }
    }

    /// Appends a word, which must contain no spaces, and returns its ID.
    pub fn push(&mut self, word: &str) -> u32 {
        if self.slots.len() <= 2 * self.len() {
            let new_slots = vec![[0; 2]; (2 * self.slots.len()).max(64)];
            let old_slots = std::mem::replace(&mut self.slots, new_slots);
            old_slots
                .into_iter()
                .filter(|slot| slot[1] > 0)
                .for_each(|slot| self.insert_slot(slot));
        }

        self.text.push_str(word);
        self.end_offsets.push(self.text.len());
        self.text.push(' ');
        self.insert_slot([fnv_hash(word.as_bytes()), self.len() as u32]);
        self.len() as u32 - 1
    }

    fn insert_slot(&mut self, slot: [u32; 2]) {
        let mut index = self.initial_slot(slot[0]);
        while self.slots[index][1] > 0 {
            index = (index + 1) & (self.slots.len() - 1);
        }
        self.slots[index] = slot;
    }

    #[inline]
    fn initial_slot(&self, hash: u32) -> usize {
        ((u64::from(hash.wrapping_mul(0x9e37_79b1)) * self.slots.len() as u64) >> 32) as usize
    }
}

impl<'a> FromIterator<&'a str> for WordTable {
    fn from_iter<T: IntoIterator<Item = &'a str>>(items: T) -> Self {
        let mut words = Self::default();
        for word in items {
            words.push(word);
        }
        words
    }
}

/// Selects the word and character n-grams that are hashed to buckets.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct NgramConfig {
    pub word_ngrams: usize,
    pub min_char: usize,
    /// 0 disables subwords.
    pub max_char: usize,
    /// 0 if there are no n-grams.
    pub buckets: u32,
}

impl NgramConfig {
    pub fn new(settings: &super::BlazingTextSettings, word_ngrams: usize) -> Self {
        let (min_char, max_char) =
            if settings.subwords { (settings.min_char, settings.max_char) } else { (0, 0) };
        let buckets = if word_ngrams > 1 || max_char > 0 { settings.buckets } else { 0 };
        Self { word_ngrams, min_char, max_char, buckets }
    }
}

/// The words and n-grams of a model.
#[derive(Clone, Debug)]
pub(super) struct Dictionary {
    pub words: WordTable,
    pub grams: NgramConfig,
}

impl Dictionary {
    /// Appends the word's ID, if it is known, and its subword features. Returns the word's hash.
    pub fn append_word_features(&self, word: &str, features: &mut Vec<u32>) -> u32 {
        let word_hash = fnv_hash(word.as_bytes());
        features.extend(self.words.find_hashed(word, word_hash));
        let NgramConfig { min_char, max_char, buckets, .. } = self.grams;
        if max_char == 0 || word == END_OF_SENTENCE {
            return word_hash;
        }

        let bracketed_word = format!("<{word}>");
        for (start, _) in bracketed_word.char_indices() {
            let mut state = fnv_hash(&[]);
            let mut end = start;
            for (length, character) in (1..=max_char).zip(bracketed_word[start..].chars()) {
                state = bracketed_word.as_bytes()[end..][..character.len_utf8()]
                    .iter()
                    .fold(state, fnv_step);
                end += character.len_utf8();
                let is_lone_bracket = length == 1 && (start == 0 || end == bracketed_word.len());
                if length >= min_char && !is_lone_bracket {
                    features.push(self.words.len() as u32 + state % buckets);
                }
            }
        }

        word_hash
    }

    /// Appends the features of a sentence up to its first [`END_OF_SENTENCE`], skipping labels.
    pub fn append_sentence_features(&self, sentence: &str, features: &mut Vec<u32>) {
        let words = split_tokens(sentence)
            .take_while(|word| *word != END_OF_SENTENCE)
            .chain([END_OF_SENTENCE]);
        let words = words.filter(|word| !word.starts_with(LABEL_PREFIX));
        // fastText stores word hashes as signed integers, so sign-extend them.
        let hashes: Vec<u64> =
            words.map(|word| self.append_word_features(word, features) as i32 as u64).collect();

        for (index, &first) in hashes.iter().enumerate() {
            let mut ngram_hash = first;
            for &next in hashes[index + 1..].iter().take(self.grams.word_ngrams.saturating_sub(1)) {
                // The multiplier is fastText's.
                ngram_hash = ngram_hash.wrapping_mul(116_049_371).wrapping_add(next);
                let bucket = ngram_hash % u64::from(self.grams.buckets);
                features.push(self.words.len() as u32 + bucket as u32);
            }
        }
    }

    /// Returns a feature set with every word and no buckets.
    pub fn word_feature_set(&self) -> FeatureSet {
        let features = self.words.len() + self.grams.buckets as usize;
        let mut feature_set = FeatureSet(vec![0; features.div_ceil(32)]);
        feature_set.add(0..self.words.len() as u32);
        feature_set
    }
}

/// A bitset of feature IDs.
pub(super) struct FeatureSet(Vec<u32>);

impl FeatureSet {
    pub fn add(&mut self, features: impl IntoIterator<Item = u32>) {
        features.into_iter().for_each(|it| self.0[it as usize / 32] |= 1 << (it % 32));
    }

    /// Assigns rows in feature order, so a word's row equals its ID.
    pub fn assign_rows(self) -> FeatureRows {
        let mut count = 0;
        let blocks = self.0.into_iter().map(|bits| {
            count += bits.count_ones();
            [bits, count - bits.count_ones()]
        });
        FeatureRows { blocks: blocks.collect(), count: count as usize }
    }
}

/// Maps features to embedding rows. A feature without a row has a zero vector.
#[derive(Clone, Debug)]
pub(super) struct FeatureRows {
    /// For each group of 32 features, its presence bits and the number of rows before it.
    blocks: Vec<[u32; 2]>,
    count: usize,
}

impl FeatureRows {
    pub fn len(&self) -> usize {
        self.count
    }

    #[inline(always)]
    pub fn row_of(&self, feature: u32) -> Option<u32> {
        let [bits, rows_before] = self.blocks[feature as usize / 32];
        let bit = 1 << (feature % 32);
        (bits & bit != 0).then_some(rows_before + (bits & (bit - 1)).count_ones())
    }

    /// Returns the feature of each row, in order.
    pub fn features(&self) -> impl Iterator<Item = u32> {
        (0..self.blocks.len() as u32 * 32).filter(|feature| self.row_of(*feature).is_some())
    }
}
