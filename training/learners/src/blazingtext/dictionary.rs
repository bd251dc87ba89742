//! Turns words and sentences into features, with fastText's rules and hashes, so that it finds the same ones.
//!
//! A feature is the number of a word, or the number of words plus a bucket. Only buckets that occur have a row.

use serde::{Deserialize, Serialize};

/// The word that ends every sentence.
pub(super) const END: &str = "</s>";
/// Labels begin with this.
pub(super) const LABEL: &str = "__label__";
/// The model lists its buckets as `f32`, which is exact up to here.
pub(super) const BUCKETS_MAX: u32 = 1 << 24;
/// Most words or characters of an n-gram.
pub(super) const GRAM_MAX: usize = 32;

/// Whether a byte separates words.
#[inline]
pub(super) fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r' | 0)
}

/// The words and labels of a text.
pub(super) fn tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    text.as_bytes().split(|byte| is_space(*byte)).filter_map(move |bytes| {
        let token = &text[start..start + bytes.len()];
        start += bytes.len() + 1;
        Some(token).filter(|token| !token.is_empty())
    })
}

/// FNV-1a over signed bytes.
#[inline]
fn hash(text: &[u8]) -> u32 {
    text.iter().fold(2_166_136_261, hash_more)
}

#[inline]
fn hash_more(hash: u32, byte: &u8) -> u32 {
    (hash ^ *byte as i8 as u32).wrapping_mul(16_777_619)
}

/// Numbered words.
#[derive(Clone, Debug, Default)]
pub(super) struct Words {
    /// Each word is followed by a space.
    text: String,
    ends: Vec<usize>,
    /// Open addressing: the hash, and the number plus 1.
    slots: Vec<[u32; 2]>,
}

impl Words {
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// All words, each followed by a space.
    pub fn text(&self) -> &str {
        &self.text
    }

    #[inline]
    pub fn get(&self, number: usize) -> &str {
        let start = number.checked_sub(1).map_or(0, |before| self.ends[before] + 1);
        &self.text[start..self.ends[number]]
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.text.split_terminator(' ')
    }

    pub fn find(&self, word: &str) -> Option<u32> {
        self.find_hashed(word, hash(word.as_bytes()))
    }

    #[inline]
    fn find_hashed(&self, word: &str, hash: u32) -> Option<u32> {
        let mut at = self.home(hash);
        loop {
            let [found, number] = *self.slots.get(at)?;
            let number = number.checked_sub(1)?;
            if found == hash && self.get(number as usize) == word {
                return Some(number);
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
    }

    /// Appends a word without spaces, and returns its number.
    pub fn push(&mut self, word: &str) -> u32 {
        if self.slots.len() <= 2 * self.len() {
            let larger = vec![[0; 2]; (2 * self.slots.len()).max(64)];
            let old = std::mem::replace(&mut self.slots, larger);
            old.into_iter().filter(|slot| slot[1] > 0).for_each(|slot| self.place(slot));
        }
        self.text.push_str(word);
        self.ends.push(self.text.len());
        self.text.push(' ');
        self.place([hash(word.as_bytes()), self.len() as u32]);
        self.len() as u32 - 1
    }

    fn place(&mut self, slot: [u32; 2]) {
        let mut at = self.home(slot[0]);
        while self.slots[at][1] > 0 {
            at = (at + 1) & (self.slots.len() - 1);
        }
        self.slots[at] = slot;
    }

    #[inline]
    fn home(&self, hash: u32) -> usize {
        ((u64::from(hash.wrapping_mul(0x9e37_79b1)) * self.slots.len() as u64) >> 32) as usize
    }
}

impl<'a> FromIterator<&'a str> for Words {
    fn from_iter<T: IntoIterator<Item = &'a str>>(all: T) -> Self {
        let mut words = Self::default();
        for word in all {
            words.push(word);
        }
        words
    }
}

/// The n-grams that are hashed to buckets.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Grams {
    pub word_ngrams: usize,
    pub min_char: usize,
    /// 0: no subwords.
    pub max_char: usize,
    /// 0 if there are no n-grams.
    pub buckets: u32,
}

impl Grams {
    pub fn new(settings: &super::Settings, word_ngrams: usize) -> Self {
        let (min_char, max_char) =
            if settings.subwords { (settings.min_char, settings.max_char) } else { (0, 0) };
        let buckets = if word_ngrams > 1 || max_char > 0 { settings.buckets } else { 0 };
        Self { word_ngrams, min_char, max_char, buckets }
    }
}

/// The words and n-grams of a model.
#[derive(Clone, Debug)]
pub(super) struct Dictionary {
    pub words: Words,
    pub grams: Grams,
}

impl Dictionary {
    /// Appends the features of a word: itself if it is known, and its subwords. Returns its hash.
    pub fn add_word(&self, word: &str, features: &mut Vec<u32>) -> u32 {
        let whole = hash(word.as_bytes());
        features.extend(self.words.find_hashed(word, whole));
        let Grams { min_char, max_char, buckets, .. } = self.grams;
        if max_char == 0 || word == END {
            return whole;
        }
        let marked = format!("<{word}>");
        for (start, _) in marked.char_indices() {
            let (mut state, mut end) = (hash(&[]), start);
            for (length, letter) in (1..=max_char).zip(marked[start..].chars()) {
                state = marked.as_bytes()[end..][..letter.len_utf8()].iter().fold(state, hash_more);
                end += letter.len_utf8();
                let is_mark = length == 1 && (start == 0 || end == marked.len());
                if length >= min_char && !is_mark {
                    features.push(self.words.len() as u32 + state % buckets);
                }
            }
        }
        whole
    }

    /// Appends the features of a sentence, which ends at the first [`END`]. Labels are left out.
    pub fn add_sentence(&self, sentence: &str, features: &mut Vec<u32>) {
        let words = tokens(sentence).take_while(|word| *word != END).chain([END]);
        let words = words.filter(|word| !word.starts_with(LABEL));
        // fastText keeps them as signed numbers.
        let hashes: Vec<u64> =
            words.map(|word| self.add_word(word, features) as i32 as u64).collect();
        for (at, &first) in hashes.iter().enumerate() {
            let mut gram = first;
            for &next in hashes[at + 1..].iter().take(self.grams.word_ngrams.saturating_sub(1)) {
                gram = gram.wrapping_mul(116_049_371).wrapping_add(next);
                let bucket = gram % u64::from(self.grams.buckets);
                features.push(self.words.len() as u32 + bucket as u32);
            }
        }
    }

    /// No bucket has a row yet.
    pub fn no_buckets(&self) -> Used {
        let features = self.words.len() + self.grams.buckets as usize;
        let mut used = Used(vec![0; features.div_ceil(32)]);
        used.add(0..self.words.len() as u32);
        used
    }
}

/// A set of features, as bits.
pub(super) struct Used(Vec<u32>);

impl Used {
    pub fn add(&mut self, features: impl IntoIterator<Item = u32>) {
        features.into_iter().for_each(|it| self.0[it as usize / 32] |= 1 << (it % 32));
    }

    /// Gives them rows, in their order. So a word's row is its number.
    pub fn numbered(self) -> Rows {
        let mut count = 0;
        let blocks = self.0.into_iter().map(|bits| {
            count += bits.count_ones();
            [bits, count - bits.count_ones()]
        });
        Rows { blocks: blocks.collect(), count: count as usize }
    }
}

/// The row of each feature that has one. The others count as zeros.
#[derive(Clone, Debug)]
pub(super) struct Rows {
    /// The bits of 32 features, and the number of rows before them.
    blocks: Vec<[u32; 2]>,
    count: usize,
}

impl Rows {
    pub fn len(&self) -> usize {
        self.count
    }

    #[inline(always)]
    pub fn of(&self, feature: u32) -> Option<u32> {
        let ([bits, before], bit) = (self.blocks[feature as usize / 32], 1 << (feature % 32));
        (bits & bit != 0).then_some(before + (bits & (bit - 1)).count_ones())
    }

    /// The feature of each row.
    pub fn features(&self) -> impl Iterator<Item = u32> {
        (0..self.blocks.len() as u32 * 32).filter(|feature| self.of(*feature).is_some())
    }
}
