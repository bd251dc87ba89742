//! Converts between text and tokens, using raw bytes or a Hugging Face `tokenizer.json`.

mod chunked;
mod stream;
mod text_tokenizer;

pub use stream::StreamingDecoder;
pub use text_tokenizer::MAX_TOKENIZER_BYTES;
pub use text_tokenizer::{TextTokenizer, TokenizerError};
pub use text_tokenizer::{byte_level_json, json_with_start_token};
