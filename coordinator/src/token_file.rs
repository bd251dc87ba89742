//! Keeps this coordinator's token file current, because the coordinator restarts with that token.
//! Previous tokens are saved next to the file, because restoring a backup needs the token from that
//! time.

use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Secret;
use api::config::former_tokens;
use api::protocol::connect::read_token;
use store::SigningKeys;
use store::signing::{number_in_use, token_id};
use tracing::{info, warn};

/// Returns the path at which the previous token with this id is saved.
pub fn former_token_file(token_file: &Path, id: &str) -> PathBuf {
    former_tokens(token_file).join(id)
}

/// Returns the id of the token in a file. The result is never empty, even if the file is
/// unreadable.
pub(crate) fn id_in_file(path: &Path) -> String {
    read_token(path).map_or_else(|_| "unreadable".to_owned(), |token| token_id(&token))
}

/// Updates the token file whenever a new token takes effect.
pub(crate) async fn follow(keys: SigningKeys, path: PathBuf) {
    let mut changes = keys.watch();
    loop {
        let tokens = changes.borrow_and_update().tokens.clone();
        let in_use = number_in_use(&tokens);
        let is_former = |token: Secret| tokens[..in_use].iter().any(|it| it.secret == token);
        if in_use > 0 && read_token(&path).is_ok_and(is_former) {
            let file = path.display();
            // Save all older tokens, since this coordinator may have been down during several
            // renewals.
            let former = tokens[..in_use].iter().map(|it| it.secret.clone());
            match replace_token(&path, &tokens[in_use].secret, former) {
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

/// Atomically replaces the token in a file, after saving that token and the `previous` ones. An
/// existing file keeps its owner and mode, and a new one is private.
///
/// # Errors
/// Fails if the file's folder is not writable.
pub fn replace_token(
    path: &Path,
    token: &Secret,
    former: impl IntoIterator<Item = Secret>,
) -> io::Result<()> {
    let found = fs::metadata(path).ok();
    let (found, folder) = (found.as_ref(), former_tokens(path));
    match DirBuilder::new().mode(0o700).create(&folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => {
            created?;
            chown(&folder, found.map(Metadata::uid), found.map(Metadata::gid))?;
        }
    }

    for former in former.into_iter().chain(read_token(path).ok()).filter(|it| it != token) {
        write(&former_token_file(path, &token_id(&former)), &former, found, None)?;
    }
    write(path, token, found, found.map(Metadata::permissions))
}

/// Writes a token file atomically. The file is private if `mode` is `None`.
fn write(
    path: &Path,
    token: &Secret,
    owner: Option<&Metadata>,
    mode: Option<Permissions>,
) -> io::Result<()> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    // Use a unique temporary name, because several coordinators can share the file.
    let partial = path.with_extension(store::nonce());

    let write = || {
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
        fchown(&file, owner.map(Metadata::uid), owner.map(Metadata::gid))?;
        if let Some(mode) = mode {
            file.set_permissions(mode)?;
        }

        writeln!(file, "{}", token.reveal())?;
        file.sync_all()?;
        fs::rename(&partial, &path)?;
        path.parent().into_iter().try_for_each(|folder| fs::File::open(folder)?.sync_all())
    };

    write().inspect_err(|_| drop(fs::remove_file(&partial)))
}
