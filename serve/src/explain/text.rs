//! Splits a text feature into the units that get separate attributions. The rules are the same in
//! every language.

use std::ops::Range;

use api::spec::explainer::TextUnit;

/// Returns the byte range of each unit. No unit starts or ends with white space.
pub(super) fn split(text: &str, unit: TextUnit) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut start = None;
    let mut characters = text.char_indices().peekable();

    while let Some((position, character)) = characters.next() {
        if start.is_none() && !character.is_whitespace() {
            start = Some(position);
        }

        let is_last = characters.peek().is_none_or(|(_, next)| ends_unit(character, *next, unit));
        if let Some(start) = start.take_if(|_| is_last) {
            let end = position + character.len_utf8();
            ranges.push(start..start + text[start..end].trim_end().len());
        }
    }
    ranges
}

fn ends_unit(character: char, next: char, unit: TextUnit) -> bool {
    match unit {
        _ if next == '\n' => true,
        TextUnit::Token => !is_part_of_word(character) || !is_part_of_word(next),
        TextUnit::Sentence => {
            "。！？".contains(character) || (".!?".contains(character) && next.is_whitespace())
        }
        TextUnit::Paragraph => false,
    }
}

fn is_part_of_word(character: char) -> bool {
    // From U+2000 to U+9FFF come punctuation, symbols, and the scripts of Chinese and Japanese,
    // which have no spaces. Each of these characters is a token.
    let stands_alone = matches!(character, '\u{2000}'..='\u{9fff}' | '\u{ff00}'..='\u{ff0f}');
    let is_separator = character.is_whitespace() || character.is_ascii_punctuation();
    "'’".contains(character) || !(stands_alone || is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_into_tokens_sentences_and_paragraphs() {
        let text = " Café isn't 2.5! Good. \n\n好吃。x ";
        let units = |unit| Vec::from_iter(split(text, unit).into_iter().map(|it| &text[it]));
        assert_eq!(units(TextUnit::Token).join("|"), "Café|isn't|2|.|5|!|Good|.|好|吃|。|x");
        assert_eq!(units(TextUnit::Sentence), ["Café isn't 2.5!", "Good.", "好吃。", "x"]);
        assert_eq!(units(TextUnit::Paragraph), ["Café isn't 2.5! Good.", "好吃。x"]);
    }
}
