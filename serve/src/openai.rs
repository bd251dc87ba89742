//! Translates requests and responses to and from the OpenAI API.

pub(crate) mod chat;
pub(crate) mod completions;
mod envelope;
pub(crate) mod format;
pub(crate) mod models;
#[cfg(test)]
mod scripted_tests;
#[cfg(test)]
mod tests;
mod tools;
