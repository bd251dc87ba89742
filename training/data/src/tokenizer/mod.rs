//! Between text and tokens: plain bytes, or a Hugging Face `tokenizer.json`.

mod pieces;
mod stream;
mod text_tokenizer;

pub use stream::TextStream;
pub use text_tokenizer::TOKENIZER_BYTES_MAX;
pub use text_tokenizer::{TextTokenizer, TokenizerError};
pub use text_tokenizer::{byte_level_json, json_with_start};
