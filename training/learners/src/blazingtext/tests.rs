use super::dictionary::{Dictionary, NgramConfig};

/// The expected IDs come from fastText's `get_subwords`, and from the rows that its
/// `get_sentence_vector` reads.
#[test]
fn features_match_fasttext() {
    let grams = NgramConfig { word_ngrams: 3, min_char: 1, max_char: 3, buckets: 1000 };
    let mut dictionary = Dictionary { words: ["</s>", "né"].into_iter().collect(), grams };
    let mut features = Vec::new();
    dictionary.append_word_features("né", &mut features);
    assert_eq!(features, [1, 657, 145, 555, 167, 739, 779, 783]);

    dictionary.grams.max_char = 0;
    features.clear();
    dictionary.append_sentence_features("né __label__a\tunknown  né", &mut features);
    features.sort_unstable();
    assert_eq!(features, [0, 1, 1, 2, 18, 698, 903, 947]);
}
