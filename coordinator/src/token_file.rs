//! Keeps the token in this coordinator's file current, because it starts again with that one.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Secret;
use api::protocol::connect::read_token;
use store::signing::number_in_use;
use store::{SigningKeys, derive_secret};
use tracing::{info, warn};

/// Tells tokens apart, and gives nothing of them away.
pub(crate) fn token_id(token: &Secret) -> String {
    derive_secret(token, "the id of the token").reveal().chars().take(16).collect()
}

/// The id of the token in a file. It is never empty.
pub(crate) fn id_in_file(path: &Path) -> String {
    read_token(path).map_or_else(|_| "unreadable".to_owned(), |token| token_id(&token))
}

/// Replaces a former token in the file as soon as a new one is used.
pub(crate) async fn follow(keys: SigningKeys, path: PathBuf) {
    let mut changes = keys.watch();
    loop {
        let tokens = changes.borrow_and_update().tokens.clone();
        let in_use = number_in_use(&tokens);
        let is_former = |token: Secret| tokens[..in_use].iter().any(|it| it.secret == token);
        if in_use > 0 && read_token(&path).is_ok_and(is_former) {
            let file = path.display();
            match replace_token(&path, &tokens[in_use].secret) {
                Ok(()) => info!(%file, "saved the new token"),
                Err(error) => {
                    warn!(%file, %error, "cannot save the new token: copy it there before the former one is retired");
                }
            }
        }
        let next = tokens.get(in_use + 1).map(|it| it.since_ms.saturating_sub(api::now_ms()));
        let due = tokio::time::sleep(Duration::from_millis(next.unwrap_or_default()));
        tokio::select! {
            _ = changes.changed() => {}
            () = due, if next.is_some() => {}
        }
    }
}

/// Writes a token in one step. A file that exists keeps its owner and its mode; a new one is private.
///
/// # Errors
/// If its folder cannot be written to.
pub fn replace_token(path: &Path, token: &Secret) -> io::Result<()> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    // Several coordinators can share the file.
    let partial = path.with_extension(store::nonce());
    let write = || {
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
        if let Ok(former) = fs::metadata(&path) {
            fchown(&file, Some(former.uid()), Some(former.gid()))?;
            file.set_permissions(former.permissions())?;
        }
        writeln!(file, "{}", token.reveal())?;
        file.sync_all()?;
        fs::rename(&partial, &path)?;
        path.parent().into_iter().try_for_each(|folder| fs::File::open(folder)?.sync_all())
    };
    write().inspect_err(|_| drop(fs::remove_file(&partial)))
}
