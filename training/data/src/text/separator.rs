//! Chooses the token between the documents of a pack.

use std::path::Path;

use serde_json::Value;

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::tokenizer::{MAX_TOKENIZER_BYTES, TextTokenizer};

pub(super) const NO_SEPARATOR_ERROR: &str = "there are several texts, but the tokenizer has no \
    known end token to separate them: name one with --end-token, or pass --end-token '' to let \
    them run together";

/// Returns the ID of `end_token`, else of a usual end token, else of the `eos_token` in the
/// `tokenizer_config.json` next to the tokenizer. The usual one comes first because a chat model's
/// `eos_token` also occurs inside documents.
pub(super) fn find_separator(
    tokenizer: &TextTokenizer,
    tokenizer_path: &Path,
    end_token: Option<&str>,
) -> Result<Option<u32>, DataError> {
    let name = match (end_token, tokenizer.end_of_text()) {
        (Some(name), _) => name.to_owned(),
        (None, Some(id)) => return Ok(Some(id)),
        (None, None) => read_configured_token(tokenizer_path)?.unwrap_or_default(),
    };
    if name.is_empty() {
        return Ok(None);
    }

    tokenizer.token_to_id(&name).map(Some).ok_or_else(|| {
        DataError::Mismatch(format!(
            "the end token `{name}` is not in the tokenizer's vocabulary: name one of its tokens \
             with --end-token"
        ))
    })
}

fn read_configured_token(tokenizer_path: &Path) -> Result<Option<String>, DataError> {
    let path = tokenizer_path.with_file_name("tokenizer_config.json");
    if !path.exists() {
        return Ok(None);
    }

    let source = DataSource::without_channel(&path);
    let config: Value = serde_json::from_str(&source.read_text(MAX_TOKENIZER_BYTES)?)
        .map_err(|error| source.malformed(format!("{error}: repair it, or pass --end-token")))?;
    let token = &config["eos_token"];
    Ok(token.as_str().or(token["content"].as_str()).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use crate::testing::TestFolder;
    use crate::{
        Channel, Dataset, PackOptions, SpecialTokens, TextLayout, TextTokenizer, open_text, pack,
    };

    const TOKENIZER: &str = r#"{"model": {"type": "BPE", "vocab": {"a": 0, "£": 1, "<s>": 2, "<e>": 3}, "merges": []}}"#;

    #[test]
    fn a_pack_of_several_texts_needs_an_end_token() {
        let folder = TestFolder::with_files(&[
            ("tokenizer.json", TOKENIZER.as_bytes()),
            ("rows.jsonl", b"{\"body\": \"a\"}\n{\"body\": \"\xa3\"}\n".as_slice()),
        ]);
        let output = folder.path("rows.pack");
        let pack_digest = |end_token: Option<&str>| {
            let report = pack(PackOptions {
                inputs: vec![folder.path("rows.jsonl")],
                output: output.clone(),
                tokenizer: Some(folder.path("tokenizer.json")),
                extensions: Vec::new(),
                encoding: Some("cp1252"),
                text_column: Some("body"),
                end_token,
                allow_skipped: false,
                progress: &mut |_, _| {},
            });
            report.map(|report| report.digest).map_err(|error| error.to_string())
        };
        let digest = |tokens: &[u8]| blake3::hash(tokens).to_string();

        assert!(pack_digest(None).unwrap_err().contains("--end-token"));
        assert!(pack_digest(Some("<x>")).unwrap_err().contains("`<x>`"));
        assert!(!output.exists());
        assert_eq!(pack_digest(Some("")), Ok(digest(&[0, 1])));
        assert_eq!(pack_digest(Some("<s>")), Ok(digest(&[0, 2, 1])));

        std::fs::write(folder.path("tokenizer_config.json"), r#"{"eos_token": "<e>"}"#).unwrap();
        assert_eq!(pack_digest(None), Ok(digest(&[0, 3, 1])));

        let tokenizer = TextTokenizer::from_json(TOKENIZER).unwrap();
        let special_tokens = Some(SpecialTokens { start: Some(2), ends: &[3] });
        let layout = TextLayout { special_tokens, ..TextLayout::default() };
        let dataset = open_text(&Channel::new("train", &output), 1, 4, &tokenizer, layout).unwrap();
        assert_eq!(dataset.digest(), digest(&[2, 0, 3, 2, 1, 3]).as_str());
    }
}
