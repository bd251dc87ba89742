//! OpenAI's API, which many programs speak. It is a translation of requests and answers.

pub(crate) mod chat;
pub(crate) mod completions;
mod envelope;
pub(crate) mod format;
pub(crate) mod models;
#[cfg(test)]
mod recited;
#[cfg(test)]
mod tests;
mod tools;
