//! Keeps this coordinator's token file up to date, because the coordinator reads it when it
//! restarts. Previous tokens are saved next to the file, because restoring a backup needs the token
//! that was in use when the backup was made.

use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Secret;
use api::config::previous_tokens_dir;
use api::protocol::connect::read_token;
use store::SigningKeys;
use store::signing::{active_index, token_id};
use tracing::{info, warn};

/// Returns the path at which the previous token with this id is saved.
pub fn previous_token_file(token_file: &Path, id: &str) -> PathBuf {
    previous_tokens_dir(token_file).join(id)
}

/// Returns the id of the token in a file, or a placeholder if the file is unreadable.
pub(crate) fn token_id_in_file(path: &Path) -> String {
    read_token(path).map_or_else(|_| "unreadable".to_owned(), |token| token_id(&token))
}

/// Updates the token file whenever a new token takes effect.
pub(crate) async fn sync_token_file(keys: SigningKeys, path: PathBuf) {
    let mut changes = keys.watch();
    loop {
        let tokens = changes.borrow_and_update().tokens.clone();
        let active_token_index = active_index(&tokens);
        let is_outdated =
            |token: Secret| tokens[..active_token_index].iter().any(|it| it.secret == token);
        if active_token_index > 0 && read_token(&path).is_ok_and(is_outdated) {
            let file = path.display();
            // Save all older tokens, since this coordinator may have been down during several
            // renewals.
            let previous_tokens = tokens[..active_token_index].iter().map(|it| it.secret.clone());
            match replace_token(&path, &tokens[active_token_index].secret, previous_tokens) {
                Ok(()) => info!(%file, "saved the new token"),
                Err(error) => {
                    warn!(%file, %error, "cannot save the new token: copy it there before the previous token is retired");
                }
            }
        }

        let ms_until_activation =
            tokens.get(active_token_index + 1).map(|it| it.since_ms.saturating_sub(api::now_ms()));
        let activation =
            tokio::time::sleep(Duration::from_millis(ms_until_activation.unwrap_or_default()));
        tokio::select! {
            _ = changes.changed() => {}
            () = activation, if ms_until_activation.is_some() => {}
        }
    }
}

/// Atomically replaces the token in a file, after saving the file's old token and
/// `previous_tokens`. An existing file keeps its owner and mode. A new file is readable only by its
/// owner.
///
/// # Errors
/// Fails if the file's folder is not writable.
pub fn replace_token(
    path: &Path,
    token: &Secret,
    previous_tokens: impl IntoIterator<Item = Secret>,
) -> io::Result<()> {
    let metadata = fs::metadata(path).ok();
    let metadata = metadata.as_ref();
    let folder = previous_tokens_dir(path);
    match DirBuilder::new().mode(0o700).create(&folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        result => {
            result?;
            chown(&folder, metadata.map(Metadata::uid), metadata.map(Metadata::gid))?;
        }
    }

    for old_token in
        previous_tokens.into_iter().chain(read_token(path).ok()).filter(|it| it != token)
    {
        write_token_file(
            &previous_token_file(path, &token_id(&old_token)),
            &old_token,
            metadata,
            None,
        )?;
    }
    write_token_file(path, token, metadata, metadata.map(Metadata::permissions))
}

/// Writes a token file atomically. The file is private if `mode` is `None`.
fn write_token_file(
    path: &Path,
    token: &Secret,
    owner: Option<&Metadata>,
    mode: Option<Permissions>,
) -> io::Result<()> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    // Use a unique temporary name, because several coordinators can share the file.
    let temp_path = path.with_extension(store::nonce());

    let write = || {
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
        fchown(&file, owner.map(Metadata::uid), owner.map(Metadata::gid))?;
        if let Some(mode) = mode {
            file.set_permissions(mode)?;
        }

        writeln!(file, "{}", token.reveal())?;
        file.sync_all()?;
        fs::rename(&temp_path, &path)?;
        path.parent().into_iter().try_for_each(|folder| fs::File::open(folder)?.sync_all())
    };

    write().inspect_err(|_| drop(fs::remove_file(&temp_path)))
}
