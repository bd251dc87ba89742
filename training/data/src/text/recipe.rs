//! Builds a missing pack (a pre-tokenized corpus file) from the recipe next to it. For example,
//! `rust.pack.recipe.toml` lists the locally available crates that make up `rust.pack`, and the
//! expected digest.
//!
//! An existing pack is never replaced. If its digest differs, that is an error.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::error::DataError;
use crate::files::limits::MAX_DOCUMENT_BYTES;
use crate::files::source::DataSource;
use crate::text::crates::find_crate_sources;
use crate::text::pack::PackHeader;
use crate::text::packer::{PackOptions, pack_sources};

/// The recipe file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PackRecipe {
    /// Names of crates, packed in this order.
    crates: Vec<String>,
    /// The `Cargo.lock` that gives their versions; relative to the recipe's folder.
    lock: PathBuf,
    /// Extensions of the files to include.
    extensions: Vec<String>,
    /// The expected BLAKE3 hash of the tokens, in hex.
    digest: String,
}

/// Builds the pack at `path` if it is missing and `<path>.recipe.toml` exists. Returns whether a
/// pack was built. `progress` receives the processed and total byte counts.
///
/// # Errors
/// Fails if the pack's digest differs from the recipe's. A newly built pack is then removed.
pub fn build_pack_from_recipe(
    path: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<bool, DataError> {
    build_with_registry(path, None, progress)
}

/// Implements [`build_pack_from_recipe`], with an optional override for Cargo's folder of unpacked
/// crates.
fn build_with_registry(
    path: &Path,
    registry: Option<&Path>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<bool, DataError> {
    let mut recipe_path = path.as_os_str().to_owned();
    recipe_path.push(".recipe.toml");
    let recipe_path = PathBuf::from(recipe_path);
    if !recipe_path.is_file() {
        return Ok(false);
    }

    let text = DataSource::without_channel(&recipe_path).read_text(MAX_DOCUMENT_BYTES)?;
    let recipe: PackRecipe = api_job::document::parse(&text, &recipe_path.display().to_string())
        .map_err(|e| DataError::Mismatch(e.to_string()))?;
    if path.exists() {
        check_digest(path, &recipe_path, &recipe)?;
        return Ok(false);
    }

    let folder = recipe_path.parent().unwrap_or(Path::new("."));
    let lock = folder.join(&recipe.lock);
    let temp_path = path.with_extension(format!("{}.partial", std::process::id()));
    let report = pack_sources(PackOptions {
        inputs: find_crate_sources(&lock, registry, &recipe.crates)?,
        output: temp_path.clone(),
        tokenizer: None,
        extensions: recipe.extensions.clone(),
        encoding: None,
        text_column: None,
        end_token: None,
        allow_skipped: false,
        progress,
    })?;

    if report.digest != recipe.digest {
        // Ignore a failure to remove the file, because the digest mismatch is the more important
        // error.
        let _ = std::fs::remove_file(&temp_path);
        return Err(DataSource::without_channel(&recipe_path).malformed(format!(
            "the pack was built with digest `{}`, expected `{}`: either `{}` locks different \
             versions than the recipe was written for (then update `digest`), or the unpacked \
             sources were changed",
            report.digest,
            recipe.digest,
            lock.display()
        )));
    }

    let target = DataSource::without_channel(path);
    std::fs::rename(&temp_path, path).map_err(|e| target.unwritable(&e))?;
    tracing::info!(
        path = %path.display(),
        files = report.channel_report.files,
        tokens = report.channel_report.tokens,
        digest = report.digest,
        unigram_entropy = report.unigram_entropy,
        "built the pack from its recipe"
    );
    Ok(true)
}

/// Rejects a pack whose digest differs from the recipe's. Reads only the header, because the tokens
/// are verified when the channel is opened.
fn check_digest(path: &Path, recipe_path: &Path, recipe: &PackRecipe) -> Result<(), DataError> {
    let source = DataSource::without_channel(path);
    let mut file = File::open(path).map_err(|e| source.unreadable(e))?;
    let actual_digest = PackHeader::read(&source, &mut file)?.digest.to_hex();
    if actual_digest.as_str() != recipe.digest {
        return Err(source.malformed(format!(
            "has digest `{actual_digest}`, but `{}` expects `{}`: remove the pack to rebuild it",
            recipe_path.display(),
            recipe.digest
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::Dataset;
    use crate::{Channel, open_tokens, read_crate_names};

    #[test]
    fn missing_pack_is_built_once_and_its_digest_is_checked() {
        let folder = tempfile::tempdir().expect("a folder");
        let path_of = |name: &str| folder.path().join(name);
        let source = "source = \"registry+https://example.org/index\"";
        let package = format!("[[package]]\nname = \"a\"\nversion = \"1.0.0\"\n{source}\n");
        std::fs::write(path_of("Cargo.lock"), package).expect("writes");
        std::fs::create_dir_all(path_of("src/a-1.0.0")).expect("creates");
        std::fs::write(path_of("src/a-1.0.0/lib.rs"), "fn main() {}").expect("writes");

        let path = path_of("a.pack");
        let registry = path_of("src");
        let run = || {
            build_with_registry(&path, Some(&registry), &mut |_, _| {}).map_err(|e| e.to_string())
        };
        let write_recipe = |digest: &str| {
            let text = format!(
                "crates = [\"a\"]\nlock = \"Cargo.lock\"\nextensions = [\"rs\"]\n\
                 digest = \"{digest}\""
            );
            std::fs::write(path_of("a.pack.recipe.toml"), text).expect("writes");
        };

        assert_eq!(run(), Ok(false), "no recipe, nothing to do");

        write_recipe("00");
        let error = run().expect_err("a different digest");
        assert!(
            error.contains("expected `00`") && error.contains("locks different versions"),
            "{error}"
        );
        assert_eq!(std::fs::read_dir(folder.path()).expect("lists").count(), 3, "left behind");

        write_recipe(blake3::hash(b"fn main() {}").to_hex().as_str());
        assert_eq!(run(), Ok(true));
        assert_eq!(run(), Ok(false), "made once");
        assert_eq!(open_tokens(&Channel::new("train", &path), 4, 256).expect("opens").len(), 2);

        write_recipe("00");
        assert!(run().expect_err("found another").contains("remove the pack"));

        std::fs::write(path_of("a.pack.recipe.toml"), "crate = []\n").expect("writes");
        assert!(run().expect_err("unknown key").contains("unknown key `crate`"));
    }

    /// The recipe in `examples/rust-lm` must stay in sync with `Cargo.lock`. Any machine that built
    /// this test has the sources.
    #[test]
    fn the_shipped_recipe_gives_its_digest() {
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/rust-lm");
        let recipe_path = example.join("data/rust.pack.recipe.toml");
        let text =
            DataSource::without_channel(&recipe_path).read_text(MAX_DOCUMENT_BYTES).expect("reads");
        let recipe: PackRecipe = api_job::document::parse(&text, "recipe").expect("parses");
        assert_eq!(recipe.crates, read_crate_names(&example.join("crates.txt")).expect("reads"));

        let folder = tempfile::tempdir().expect("a folder");
        let lock = example.join("data").join(&recipe.lock);
        let report = pack_sources(PackOptions {
            inputs: find_crate_sources(&lock, None, &recipe.crates).expect("built, so unpacked"),
            output: folder.path().join("rust.pack"),
            tokenizer: None,
            extensions: recipe.extensions,
            encoding: None,
            text_column: None,
            end_token: None,
            allow_skipped: false,
            progress: &mut |_, _| {},
        });
        let report = report.expect("packs");
        assert_eq!(report.digest, recipe.digest, "update the recipe: {report:?}");
    }
}
